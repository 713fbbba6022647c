//! The first catalog of a new generation.
//!
//! Hosts, instances and settings come from the newest copy of the old catalog. The configuration of
//! each shard is built from the logs alone: the replica with the best log is the primary and the
//! only member, and its mirror joins like any replica that has lagged. No configuration of the old
//! generation is read, because it may be stale.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrigger_input::join_address;
use outrigger_net::{MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::Register;
use outrigger_replica::internals::first_config;
use outrigger_replica::internals::generation::Choice;
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{DurableMark, InstanceId, LogId, ShardId};

use super::inventory::Inventory;
use super::new_coordinator::CatalogReplica;
use super::risk::{ArchiveLead, ContentRisk, Survivor};
use super::{Attempt, ClusterRecoveryError};
use crate::catalog::state::WHEN_RESTORED;
use crate::catalog::tables::{ClusterRunState, DesiredState, Host, Instance, truncate_text};
use crate::catalog::{CatalogState, PartitionMap, ShardEntry};
use crate::config::settings::{self, ClusterSettings};
use crate::placement::{CATALOG, Role};

/// A shard runs a primary and one mirror. It has a third replica only while a mirror is moved.
pub(super) const MAX_RUNNING_REPLICAS: usize = 2;

/// Turns the rows of the old catalog into the first catalog of the generation. Its coordinator
/// begins after `coordinator_epoch`.
pub(super) fn recovered_catalog(
    mut state: CatalogState,
    inventory: &Inventory,
    attempt: &Attempt,
    choices: &BTreeMap<ShardId, Choice>,
    coordinator_epoch: u64,
    random: &mut fastrand::Rng,
) -> Result<CatalogState, ClusterRecoveryError> {
    let Attempt { recovery, coordinator, emptied, .. } = attempt;
    for content in emptied.values() {
        content.record(&mut state, coordinator.dbid);
    }

    // Rows may have moved to a new shard, although this copy of the map does not know it yet.
    state.has_expanded |= state.partition_map.is_some() && !state.unused_shards().is_empty();

    configure_shards(&mut state, inventory, attempt, choices, random)?;

    // For the same reason, an unfinished expansion can no longer be cancelled.
    let is_expanding = state.move_progress().is_some() || !state.unused_shards().is_empty();
    state.has_inherited_expansion = is_expanding && !state.is_undoing_expansion();

    replace_catalog_replicas(&mut state, coordinator, recovery.survivors());
    raise_map_version(&mut state, coordinator_epoch);
    add_history(&mut state, attempt);

    state.cluster = Some(recovery.fence().generation);
    state.run_state = ClusterRunState::Running;
    state.revision = state.revision.saturating_add(1);
    Ok(state)
}

/// Gives every shard its first configuration, and each of its replicas an order.
fn configure_shards(
    state: &mut CatalogState,
    inventory: &Inventory,
    attempt: &Attempt,
    choices: &BTreeMap<ShardId, Choice>,
    random: &mut fastrand::Rng,
) -> Result<(), ClusterRecoveryError> {
    let settings: ClusterSettings = settings::of(state);

    let mut shards: BTreeMap<ShardId, Vec<&mut Instance>> = BTreeMap::new();
    for row in state.instances.values_mut().filter(|row| row.shard != CATALOG) {
        shards.entry(row.shard).or_default().push(row);
    }

    let any_spec = shards.values().flatten().find_map(|row| inventory.spec(row));
    let builder = ShardBuilder {
        inventory,
        survivors: attempt.recovery.survivors(),
        emptied_shards: &state.emptied_shards,
        has_expanded: state.has_expanded,
        min_in_sync: if settings.min_in_sync > 1 { MinInSync::Two } else { MinInSync::One },
        usual_segment_bytes: any_spec.map_or(DEFAULT_SEGMENT_BYTES, |spec| spec.segment_bytes),
    };

    let mut recovered = BTreeMap::new();
    for (shard, rows) in shards {
        recovered.insert(shard, builder.build(shard, rows, choices.get(&shard), random)?);
    }

    state.in_sync_sets.clear();
    for (shard, RecoveredShard { log, segment_bytes, config }) in recovered {
        state.note_in_sync_set(attempt.began_at, shard, &config);
        let register = Register::from_parts(Some(config), BTreeMap::new());
        state.shards.insert(shard, ShardEntry { log, segment_bytes, register });
    }
    Ok(())
}

/// What the first configurations of all shards are built from.
struct ShardBuilder<'a> {
    inventory: &'a Inventory,
    survivors: &'a BTreeSet<String>,
    emptied_shards: &'a BTreeMap<ShardId, LogId>,
    has_expanded: bool,
    min_in_sync: MinInSync,
    /// The segment size of a shard for which no survivor has an order.
    usual_segment_bytes: u64,
}

/// A shard as the new generation begins it.
struct RecoveredShard {
    log: LogId,
    segment_bytes: u64,
    config: ShardConfig,
}

impl ShardBuilder<'_> {
    /// Builds one shard, and writes the new orders into its `rows`. `choice` is `None` if the shard
    /// has no log yet.
    fn build(
        &self,
        shard: ShardId,
        mut rows: Vec<&mut Instance>,
        choice: Option<&Choice>,
        random: &mut fastrand::Rng,
    ) -> Result<RecoveredShard, ClusterRecoveryError> {
        let primary = match choice {
            Some(choice) => choice.primary,
            None => self.first_primary(&rows).ok_or(ClusterRecoveryError::NoPlace { shard })?,
        };
        rows.sort_by_key(|row| (row.instance != primary, !is_follower(choice, row)));

        // A backup of the catalog has no shards, but the agents' orders name each log.
        let spec = rows.iter().find_map(|row| self.inventory.spec(row));
        let segment_bytes = spec.map_or(self.usual_segment_bytes, |spec| spec.segment_bytes);
        let known_log = spec.map_or_else(|| LogId(random.u128(..)), |spec| spec.log);
        let log = self.emptied_shards.get(&shard).copied().unwrap_or(known_log);

        let replicas = self.order_replicas(rows, primary, choice);
        let min_in_sync = self.min_in_sync;
        let mut config = match choice {
            Some(choice) => choice.config(replicas, min_in_sync, random.u128(..)),
            None => ShardConfig { replicas, min_in_sync, ..first_config(primary, Vec::new()) },
        };

        // Any survivor may have missed a move of buckets, so the shard takes no write until its
        // buckets have been checked. A shard without a log is yet to begin epoch 1.
        if self.has_expanded {
            config.recheck_epoch = config.epoch.number.max(1);
        }

        Ok(RecoveredShard { log, segment_bytes, config })
    }

    /// Chooses the primary of a shard that has no log yet: a replica that is about to be created on
    /// a survivor, and if possible the preferred primary.
    fn first_primary(&self, rows: &[&mut Instance]) -> Option<InstanceId> {
        let surviving = rows.iter().filter(|row| self.survivors.contains(&row.host));
        let best = surviving.min_by_key(|row| {
            (row.desired_state != DesiredState::New, row.preferred_role != Role::Primary)
        });
        best.map(|row| row.instance)
    }

    /// Gives each row its order, and returns the replicas of the configuration. The primary must be
    /// the first of `rows`.
    fn order_replicas(
        &self,
        rows: Vec<&mut Instance>,
        primary: InstanceId,
        choice: Option<&Choice>,
    ) -> Vec<ReplicaInfo> {
        let mut replicas = Vec::new();
        for row in rows {
            let has_room = replicas.len() < MAX_RUNNING_REPLICAS;
            let desired_state = match row.desired_state {
                _ if has_room && self.is_yet_to_be_created(row) => DesiredState::New,
                // The best log wins, even if its replica was stopped or was being removed.
                _ if row.instance == primary => DesiredState::Up,
                DesiredState::Removed => continue,
                DesiredState::Down => DesiredState::Down,
                _ if has_room && is_follower(choice, row) => DesiredState::Up,
                // All others wait for `outrigger recover`.
                _ => DesiredState::Down,
            };

            *row = with_new_order(row, desired_state);
            replicas.push(replica_info(row, &replicas));
        }
        replicas
    }

    /// Returns whether a survivor is to create this instance, and has no files of it yet.
    fn is_yet_to_be_created(&self, row: &Instance) -> bool {
        row.desired_state == DesiredState::New
            && self.survivors.contains(&row.host)
            && self.inventory.is_blank(row, self.emptied_shards)
    }
}

/// Returns whether a replica's log was compared with the chosen one, and may follow it.
fn is_follower(choice: Option<&Choice>, row: &Instance) -> bool {
    choice.is_some_and(|choice| choice.followers.contains(&row.instance))
}

/// Returns the entry of a replica that follows the `earlier` ones, of which the first is the
/// primary.
///
/// A shard has three replicas while a mirror is being moved. The third one then replaces the
/// second, once an administrator recovers it.
fn replica_info(row: &Instance, earlier: &[ReplicaInfo]) -> ReplicaInfo {
    let kind = match earlier {
        [_primary, mirror, ..] => ReplicaKind::Replacement { of: mirror.instance },
        _ => ReplicaKind::Full,
    };

    ReplicaInfo {
        instance: row.instance,
        addresses: row.addresses.clone(),
        is_member: earlier.is_empty(),
        excluded: !row.desired_state.should_run(),
        kind,
        durable: DurableMark::NONE,
        command_version: 0,
    }
}

/// Leaves the catalog with its new coordinator and at most one standby.
fn replace_catalog_replicas(
    state: &mut CatalogState,
    coordinator: &CatalogReplica,
    survivors: &BTreeSet<String>,
) {
    let standby = choose_standby(state, &coordinator.row, survivors);

    state.instances.retain(|_, row| row.shard != CATALOG);
    if let Some(CatalogReplica { dbid, row }) = standby {
        state.instances.insert(dbid, row);
    }
    state.instances.insert(coordinator.dbid, coordinator.row.clone());
}

/// Chooses the standby among the old replicas of the catalog on other hosts. On a survivor it is
/// created again, with an empty log. On a lost host it stays down until that host is recovered.
fn choose_standby(
    state: &CatalogState,
    coordinator: &Instance,
    survivors: &BTreeSet<String>,
) -> Option<CatalogReplica> {
    let (&dbid, old) = state
        .instances
        .iter()
        .filter(|(_, row)| row.shard == CATALOG && row.desired_state != DesiredState::Removed)
        .filter(|(_, row)| row.host != coordinator.host)
        .min_by_key(|(_, row)| !survivors.contains(&row.host))?;

    let has_survived = survivors.contains(&old.host);
    let desired_state = if has_survived { DesiredState::New } else { DesiredState::Down };
    let mut row = with_new_order(old, desired_state);

    // Only one of the two can be the preferred coordinator.
    if coordinator.preferred_role == Role::Primary {
        row.preferred_role = Role::Mirror;
    }
    Some(CatalogReplica { dbid, row })
}

/// Lets the next version of the partition map exceed every one that a surviving shard may have
/// seen.
fn raise_map_version(state: &mut CatalogState, coordinator_epoch: u64) {
    // A cluster that was restored from an archive counts on from the epochs of its source.
    let earlier_epochs = settings::mark(state, settings::RESTORED_EPOCH);
    let next_epoch = coordinator_epoch.saturating_add(earlier_epochs).saturating_add(1);

    if let Some(map) = &mut state.partition_map {
        let map = Arc::make_mut(map);
        map.version = map.version.max(PartitionMap::first_version(next_epoch).saturating_sub(1));
    }
}

/// Notes in the history that the generation was started, and what it may have lost.
fn add_history(state: &mut CatalogState, attempt: &Attempt) {
    let Attempt { recovery, at_risk, .. } = attempt;

    let lost = state.hosts.keys().filter(|host| !recovery.survivors().contains(*host));
    let lost: Vec<_> = lost.map(String::as_str).collect();
    let mut text = format!("generation {} was started", recovery.fence().generation);
    if !lost.is_empty() {
        text.push_str(&format!(" without {}", lost.join(", ")));
    }
    state.add_history(WHEN_RESTORED, None, truncate_text(text));

    if !at_risk.is_empty() {
        let contents: Vec<_> = at_risk.keys().map(ShardId::to_string).collect();
        let text = format!("these contents may have lost commits: {}", contents.join(", "));
        state.add_history(WHEN_RESTORED, None, truncate_text(text));
    }

    for (shard, risk) in at_risk {
        if let Some(text) = describe_known_loss(*shard, risk) {
            state.add_history(WHEN_RESTORED, None, text);
        }
    }
}

/// Describes the loss of a content for the history; `None` if a loss is only possible.
fn describe_known_loss(shard: ShardId, risk: &ContentRisk) -> Option<String> {
    let mut text = match risk.survivor {
        Survivor::None => format!("content {shard} had no replica left, and began empty"),
        _ if risk.is_stale() => format!("content {shard} continued from an out-of-sync replica"),
        _ if risk.differs => format!("content {shard} continued from a replica that differed"),
        _ => return None,
    };
    if let ArchiveLead::More { point } = risk.archive {
        text.push_str(&format!("; the archive can restore its rows as of {point}"));
    }
    Some(text)
}

/// Returns a row with its first order of the new generation.
pub(super) fn with_new_order(row: &Instance, desired_state: DesiredState) -> Instance {
    Instance {
        desired_state,
        run: row.run.saturating_add(1),
        max_rate_bytes: None,
        // The agents drop the orders of the old generation, so no rebuild can still be pending.
        may_be_rebuilding: false,
        ..row.clone()
    }
}

/// Returns the addresses of an instance that listens at this port of `host`.
pub(super) fn addresses_on(host: &Host, port: u16) -> Vec<String> {
    host.addresses.iter().map(|address| join_address(address, port)).collect()
}

/// Returns the directory of `model`, with `host` wherever the path names the model's own host.
pub(super) fn data_dir_on(host: &str, model: &Instance) -> String {
    let parts = model.data_dir.split('/').map(|part| if part == model.host { host } else { part });
    parts.collect::<Vec<_>>().join("/")
}
