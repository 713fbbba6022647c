//! A survey: one round in which the coordinator sends an archiving order to all instances.
//!
//! Each instance answers with the status of its archiver, and a primary also with its position in
//! the log. The positions form a *consistent cut*, a point to which all shards can be restored
//! together, if every shard has reported one and the partition map was the same before and after.
//! If some are silent, the positions of the others still show how far they got under that map.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_archive::internals::{ConsistentCut, Layout, Position, RowMap};
use outrigger_archive::{Failure, Time};
use outrigger_net::Role;
use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcTarget};
use outrigger_wal::{InstanceId, ShardId};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::instance::{Order, Outcome};
use super::settings::{ArchiveReport, ArchiveSettings, ShardReport};
use crate::catalog::{Catalog, CatalogState};

/// How long one instance may take to accept the connection and answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The most errors that one report spells out, so that it fits into a message.
const MAX_FAILURES: usize = 64;

/// The result of a round.
#[derive(Clone, Default)]
pub(super) struct Survey {
    pub(super) layout: Layout,
    /// `None` if a primary did not answer, or the partition map changed meanwhile.
    pub(super) cut: Option<ConsistentCut>,
    /// The positions of the primaries that have answered, if there is no cut only for want of others.
    pub(super) partial_cut: BTreeMap<i32, Position>,
    /// Whether no expansion is under way: no rows are moving, and every shard is in the layout.
    pub(super) is_settled: bool,
    /// Whether an instance has written to the archive's URL before; `None` if none answered.
    pub(super) has_archive: Option<bool>,
    pub(super) shards: Vec<ShardReport>,
}

impl Survey {
    /// Adds the new shards of an expansion to the layout, once all shards are ready for rows. This
    /// applies only if the cluster runs an embedder's program instead of the key-value store.
    ///
    /// That program's clients write to a new shard as soon as the partition map lists it, and no
    /// older shard has that data, so the archive has to list the shard first. `admitted` remembers
    /// the shards for later surveys, because the map may list them at any moment from then on.
    pub(super) fn admit_new_shards(&mut self, ready_shards: usize, admitted: &mut BTreeSet<i32>) {
        if self.layout.is_key_value || self.layout.map.is_none() {
            return;
        }

        let all: BTreeSet<_> = self.shards.iter().map(|report| report.shard.0).collect();
        if ready_shards == all.len() {
            admitted.extend(&all);
        }
        self.layout.shards.extend(&*admitted);
        self.is_settled = self.layout.shards == all;
    }
}

impl ArchiveReport {
    pub(super) fn note_survey(&mut self, survey: &Survey) {
        self.shards.clone_from(&survey.shards);

        // An embedder's clients write to every shard in the layout, and no other shard has that
        // data. So the archive is expected to have each of them, even if no cut was recorded.
        if !survey.layout.is_key_value {
            self.layout_shards.extend(survey.layout.shards.iter().copied().map(ShardId));
        }
    }
}

/// What a survey takes from the catalog, all at one moment.
struct Roster {
    layout: Layout,
    shards: Vec<ShardId>,
    recipients: Vec<Recipient>,
}

struct Recipient {
    target: RpcTarget,
    is_in_sync: bool,
}

impl Roster {
    fn of(state: &CatalogState) -> Self {
        let mut recipients = Vec::new();
        for (shard, entry) in &state.shards {
            for replica in entry.register.config().iter().flat_map(|config| &config.replicas) {
                let target = RpcTarget {
                    addresses: replica.addresses.clone(),
                    cluster: state.cluster.unwrap_or_default(),
                    shard: *shard,
                    instance: replica.instance,
                    role: Role::Operator,
                };
                recipients.push(Recipient { target, is_in_sync: replica.is_member });
            }
        }

        Self { layout: layout(state), shards: state.shards.keys().copied().collect(), recipients }
    }
}

/// The answer of one instance.
struct Response {
    from: RpcTarget,
    outcome: Outcome,
    connection: RpcConnection,
}

/// The answers of a round, by shard.
struct Answers {
    reports: BTreeMap<i32, Vec<ShardReport>>,
    /// The position of each primary. The archive identifies a shard by its plain number.
    positions: BTreeMap<i32, Position>,
    /// As [`Survey::has_archive`].
    has_archive: Option<bool>,
    /// The number of errors so far, which is compared with `MAX_FAILURES`.
    failures: usize,
}

impl Answers {
    /// Each shard gets an entry, so that a silent one is reported too.
    fn new(shards: &[ShardId]) -> Self {
        let reports = shards.iter().map(|shard| (shard.0, Vec::new())).collect();
        Self { reports, positions: BTreeMap::new(), has_archive: None, failures: 0 }
    }

    fn add(&mut self, from: &RpcTarget, outcome: Outcome) {
        let Outcome { position, mut report, has_archive } = outcome;
        let shard = from.shard.0;
        self.has_archive = Some(has_archive || self.has_archive == Some(true));
        if let Some(position) = position {
            self.positions.insert(shard, position);
        }

        // The reports of a shard are merged, so each error must name its instance.
        let address = from.addresses.first().map_or("", String::as_str);
        for failure in report.archive.failure.iter_mut().chain(&mut report.follow.failure) {
            self.failures += 1;
            let cause = if self.failures > MAX_FAILURES { "see its log" } else { &failure.cause };
            failure.cause = format!("content {shard} at {address}: {cause}");
        }
        self.reports.entry(shard).or_default().push(report);
    }
}

/// Runs surveys, and reuses its connections from one to the next.
pub(super) struct Surveyor {
    client: RpcClient,
    /// The connections to the instances that answered last time.
    connections: BTreeMap<InstanceId, RpcConnection>,
}

impl Surveyor {
    pub(super) fn new(client: &RpcClient) -> Self {
        Self { client: client.clone(), connections: BTreeMap::new() }
    }

    /// Sends an order to all instances, and collects the answers of those that are in sync.
    pub(super) async fn ask(&mut self, catalog: &Catalog, order: &Order) -> Survey {
        let began = Time::now();
        let Roster { layout, shards, recipients } = catalog.read(Roster::of);
        let responses = self.send_to_all(recipients, order).join_all().await;

        let mut answers = Answers::new(&shards);
        for Response { from, outcome, connection } in responses.into_iter().flatten() {
            self.connections.insert(from.instance, connection);
            answers.add(&from, outcome);
        }

        // ORDER: the layout is read again after all positions were taken. If it has changed, rows
        // may have moved between two shards' positions.
        let Answers { reports, mut positions, has_archive, .. } = answers;
        if is_in_transit(catalog, &layout) || layout != catalog.read(self::layout) {
            positions.clear();
        }

        let is_cut = layout.map.is_some()
            && !positions.is_empty()
            && layout.shards.iter().all(|shard| positions.contains_key(shard));
        let cut = is_cut.then(|| ConsistentCut {
            began,
            ended: Time::now(),
            positions: std::mem::take(&mut positions),
        });
        let has_no_moves = layout.map.as_ref().is_some_and(|map| map.moves.is_none());
        Survey {
            has_archive,
            cut,
            partial_cut: positions,
            is_settled: has_no_moves && reports.keys().eq(&layout.shards),
            shards: reports.iter().map(|(shard, all)| merge(ShardId(*shard), all)).collect(),
            layout,
        }
    }

    /// Starts a request to each recipient, and returns those that the survey waits for.
    fn send_to_all(
        &mut self,
        recipients: Vec<Recipient>,
        order: &Order,
    ) -> JoinSet<Option<Response>> {
        let mut cached = std::mem::take(&mut self.connections);
        let mut awaited = JoinSet::new();
        for Recipient { target, is_in_sync } in recipients {
            let open = cached.remove(&target.instance).filter(|connection| !connection.is_closed());
            let request = timeout(
                REQUEST_TIMEOUT,
                send_order(self.client.clone(), open, target, order.clone()),
            );

            // Replicas that are out of sync get their orders too, but nothing waits for them, so
            // that a lost host delays no round.
            if is_in_sync {
                awaited.spawn(async move { request.await.ok()? });
            } else {
                tokio::spawn(request);
            }
        }
        awaited
    }
}

async fn send_order(
    client: RpcClient,
    open: Option<RpcConnection>,
    target: RpcTarget,
    order: Order,
) -> Option<Response> {
    let connection = match open {
        Some(connection) => connection,
        None => client.connect(&target).await.ok()?,
    };
    let outcome = connection.call(&order).await.ok()?;
    Some(Response { from: target, outcome, connection })
}

/// Returns whether this cluster is a second site whose layout differs from the one that it follows.
/// Its shards replay a move of rows independently, so a row may be in none of them meanwhile.
fn is_in_transit(catalog: &Catalog, layout: &Layout) -> bool {
    match catalog.read(ArchiveSettings::of) {
        Ok(settings) => settings.follow.is_some_and(|follow| follow.is_in_transit(layout)),
        // A newer release has written the settings. Assume a transit, which only costs a cut.
        Err(_) => true,
    }
}

/// Returns the distribution of the rows in a catalog, in the archive's terms.
pub(crate) fn layout(state: &CatalogState) -> Layout {
    let map = state.partition_map.as_deref();
    Layout {
        shards: state.shards_in_use().iter().map(|shard| shard.0).collect(),
        map: map.map(|map| RowMap {
            version: map.version,
            moves: map.moves,
            value: map.value.to_vec(),
        }),
        is_key_value: !state.has_embedders_program(),
    }
}

/// Combines the reports of a shard's replicas. They have read the archive at different times, so
/// the most advanced report counts: the one that can restore the latest time, then the least lag.
fn merge(shard: ShardId, reports: &[ShardReport]) -> ShardReport {
    let newest = reports
        .iter()
        .map(|report| &report.archive)
        .max_by_key(|status| (status.restorable_until, std::cmp::Reverse(status.lag_bytes)));
    let mut archive = newest.cloned().unwrap_or_default();

    let failures = reports.iter().flat_map(|report| &report.archive.failure);
    archive.failure = Failure::most_relevant(failures).cloned();

    // Among equally advanced followers, one that reports a failure wins, so that it is shown.
    let follow = reports
        .iter()
        .map(|report| &report.follow)
        .max_by_key(|status| (status.complete_until, status.failure.is_some()));
    ShardReport { shard, archive, follow: follow.cloned().unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use outrigger_replica::Register;
    use outrigger_wal::{LogId, ShardId};

    use super::*;
    use crate::catalog::tables::Host;
    use crate::catalog::{PartitionMap, ShardEntry};

    /// Returns the layout's size and `is_settled` after surveys of an expansion from one shard to
    /// three, in which these numbers of shards were ready.
    fn size_and_settled_after(is_key_value: bool, ready: &[usize]) -> (usize, bool) {
        let map = Some(RowMap { version: 1, moves: None, value: Vec::new() });
        let expanding = Survey {
            layout: Layout { shards: [0].into(), map, is_key_value },
            shards: (0..3)
                .map(ShardId)
                .map(|shard| ShardReport { shard, ..ShardReport::default() })
                .collect(),
            ..Survey::default()
        };

        let mut admitted = BTreeSet::new();
        let mut survey = Survey::default();
        for ready in ready {
            survey = expanding.clone();
            survey.admit_new_shards(*ready, &mut admitted);
        }
        (survey.layout.shards.len(), survey.is_settled)
    }

    #[test]
    fn the_archive_lists_the_new_shards_of_an_embedder_before_the_catalog_and_for_good() {
        assert_eq!(size_and_settled_after(false, &[2]), (1, false));
        assert_eq!(size_and_settled_after(false, &[2, 3]), (3, true));
        assert_eq!(size_and_settled_after(false, &[3, 2]), (3, true));
        assert_eq!(size_and_settled_after(true, &[3]), (1, false), "rows are about to move");
    }

    #[test]
    fn the_shards_of_an_embedder_are_expected_in_the_archive_without_a_cut() {
        let layout = Layout { shards: [0, 1].into(), ..Layout::default() };
        let mut report = ArchiveReport::default();
        report.note_survey(&Survey { layout, ..Survey::default() });
        assert_eq!(report.layout_shards, [0, 1].map(ShardId).into());
    }

    #[test]
    fn the_shards_that_a_forced_recovery_shows_to_an_embedders_clients_are_archived() {
        let mut state = CatalogState { has_inherited_expansion: true, ..CatalogState::default() };
        let map =
            PartitionMap { version: 1, shards: [ShardId(0)].into(), moves: None, value: "".into() };
        state.partition_map = Some(map.into());
        for shard in [0, 1] {
            let entry =
                ShardEntry { log: LogId(1), segment_bytes: 0, register: Register::default() };
            state.shards.insert(ShardId(shard), entry);
        }
        assert_eq!(layout(&state).shards, [0].into());

        let host = Host { program: Some("engine".to_owned()), ..Host::default() };
        state.hosts.insert("sdw1".to_owned(), host);
        assert_eq!(layout(&state).shards, [0, 1].into());
    }
}
