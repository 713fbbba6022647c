//! Shards and their replicas, as all tables, findings and plans see them.
//!
//! The coordinator reports a replica in two places: as a row of the catalog, with what its agent
//! and its heartbeats say, and as an entry in the configuration of its shard. Either may be missing
//! while the replica is added or removed. A [`ReplicaEntry`] joins the two.
//!
//! A replica is a *member* if it is in the recorded in-sync set, *alive* if the coordinator hears
//! from it, and *sound* if it is both and is not cut off from its primary.

use std::collections::BTreeMap;

use outrigger_cluster::internals::admin::{
    ClusterState, InstanceCondition, InstanceState, ReplicaState, ShardCondition, ShardState,
};
pub(in crate::cli) use outrigger_cluster::internals::placement::CATALOG;
use outrigger_cluster::internals::placement::Role;
use outrigger_cluster::internals::{
    Dbid, DesiredState, ProcessState, Readiness, SyncMode, UpStatus, short_id,
};
use outrigger_input::split_address;
use outrigger_wal::{InstanceId, Lsn, ShardId};

/// One replica of a shard.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct ReplicaEntry<'a> {
    pub(in crate::cli) shard: ShardId,
    /// Its catalog row; `None` before the catalog has one.
    pub(in crate::cli) instance: Option<&'a InstanceState>,
    /// Its entry in the configuration; `None` if it has none.
    pub(in crate::cli) status: Option<&'a ReplicaState>,
    /// The LSN at which this mirror's state was found to differ from its primary's.
    pub(in crate::cli) differs_at: Option<Lsn>,
}

/// A shard with its replicas; WarehousePG calls it a segment pair.
#[derive(Clone, Debug)]
pub(in crate::cli) struct Pair<'a> {
    pub(in crate::cli) shard: ShardId,
    /// The recorded configuration; `None` if there is none yet.
    pub(in crate::cli) state: Option<&'a ShardState>,
    /// The preferred primary first, then ordered by dbid.
    pub(in crate::cli) replicas: Vec<ReplicaEntry<'a>>,
    /// Whether an expansion has added it, and it serves no rows yet.
    pub(in crate::cli) is_unused: bool,
}

/// The state of a replication stream, as WarehousePG's tables know it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cli) enum StreamState {
    /// The mirror has not reported any log yet.
    Startup,
    /// The mirror copies the files of its primary.
    Backup,
    /// The mirror receives log, but commits do not wait for it yet.
    Catchup,
    /// The mirror is in sync.
    Streaming,
}

impl StreamState {
    pub(in crate::cli) const fn as_str(self) -> &'static str {
        match self {
            Self::Startup => "startup",
            Self::Backup => "backup",
            Self::Catchup => "catchup",
            Self::Streaming => "streaming",
        }
    }
}

/// Returns all shards, ordered by id; the catalog's own (-1) comes first.
pub(in crate::cli) fn pairs(state: &ClusterState) -> Vec<Pair<'_>> {
    let recorded: BTreeMap<_, _> = state.shards.iter().map(|shard| (shard.shard, shard)).collect();
    let mut rows: BTreeMap<_, _> = recorded.keys().map(|shard| (*shard, Vec::new())).collect();
    for instance in &state.instances {
        rows.entry(instance.row.shard).or_default().push(instance);
    }

    rows.into_iter()
        .map(|(shard, rows)| pair(state, shard, recorded.get(&shard).copied(), rows))
        .collect()
}

/// Returns all shards but the catalog.
pub(in crate::cli) fn data_pairs(state: &ClusterState) -> Vec<Pair<'_>> {
    pairs(state).into_iter().filter(|pair| pair.shard != CATALOG).collect()
}

/// Returns the coordinator and its standby.
pub(super) fn catalog_pair(state: &ClusterState) -> Option<Pair<'_>> {
    pairs(state).into_iter().find(|pair| pair.shard == CATALOG)
}

fn pair<'a>(
    state: &ClusterState,
    shard: ShardId,
    recorded: Option<&'a ShardState>,
    rows: Vec<&'a InstanceState>,
) -> Pair<'a> {
    let statuses = recorded.map_or(&[][..], |recorded| &recorded.replicas[..]);
    let mut replicas: Vec<_> = rows
        .into_iter()
        .map(|instance| ReplicaEntry {
            shard,
            instance: Some(instance),
            status: statuses.iter().find(|status| status.instance == instance.row.instance),
            differs_at: None,
        })
        .collect();

    // The configuration may also list replicas for which the catalog has no row.
    let known: Vec<InstanceId> = replicas.iter().map(ReplicaEntry::id).collect();
    let unlisted = statuses.iter().filter(|status| !known.contains(&status.instance));
    replicas.extend(unlisted.map(|status| ReplicaEntry {
        shard,
        instance: None,
        status: Some(status),
        differs_at: None,
    }));
    replicas.sort_by_key(|replica| (!replica.prefers_primary(), replica.dbid()));

    for mirror in replicas.iter_mut().filter(|replica| !replica.is_primary()) {
        mirror.differs_at = state.state_mismatch(mirror.id());
    }

    let is_unused = state.expansion.as_ref().is_some_and(|it| it.unused_shards.contains(&shard));
    Pair { shard, state: recorded, replicas, is_unused }
}

impl<'a> Pair<'a> {
    pub(in crate::cli) fn primary(&self) -> Option<&ReplicaEntry<'a>> {
        self.replicas.iter().find(|replica| replica.is_primary())
    }

    pub(in crate::cli) fn mirrors(&self) -> impl Iterator<Item = &ReplicaEntry<'a>> {
        self.replicas.iter().filter(|replica| !replica.is_primary())
    }

    /// Returns the mirrors that are not being removed.
    pub(in crate::cli) fn remaining_mirrors(&self) -> impl Iterator<Item = &ReplicaEntry<'a>> {
        self.remaining().filter(|replica| !replica.is_primary())
    }

    /// Returns the replicas that are not being removed. The removal may have to wait long for a
    /// lost host.
    pub(in crate::cli) fn remaining(&self) -> impl Iterator<Item = &ReplicaEntry<'a>> {
        self.replicas.iter().filter(|replica| !replica.is_being_removed())
    }

    /// Returns a description of what happens to the shard; `ok` if nothing does.
    pub(in crate::cli) fn note(&self) -> &'a str {
        self.state.map_or("not created yet", |state| state.note.as_str())
    }

    fn condition(&self) -> ShardCondition {
        self.state.map_or(ShardCondition::Steady, |state| state.condition)
    }

    pub(in crate::cli) fn is_double_fault(&self) -> bool {
        self.condition() == ShardCondition::DoubleFault
    }

    pub(in crate::cli) fn is_below_min_in_sync(&self) -> bool {
        self.condition() == ShardCondition::BelowMinInSync
    }

    /// Returns whether the coordinator is changing the configuration, or waits until it can.
    pub(in crate::cli) fn is_changing(&self) -> bool {
        self.condition() == ShardCondition::Changing
    }

    /// Returns whether a replica with every commit is alive.
    pub(in crate::cli) fn is_usable(&self) -> bool {
        !self.is_double_fault() && self.replicas.iter().any(ReplicaEntry::is_sound)
    }

    /// Returns whether a primary serves the shard. A mirror that could take over is not enough.
    pub(in crate::cli) fn is_available(&self) -> bool {
        self.is_usable() && self.primary().is_some_and(ReplicaEntry::is_serving)
    }

    pub(in crate::cli) fn takes_writes(&self) -> bool {
        let is_waiting = self.primary().is_some_and(ReplicaEntry::is_waiting);
        self.is_available() && !self.is_below_min_in_sync() && !is_waiting
    }

    /// Returns whether every replica is in sync, and reports that it could serve.
    pub(in crate::cli) fn is_ready(&self) -> bool {
        self.takes_writes() && self.is_complete() && !self.remaining().any(ReplicaEntry::is_waiting)
    }

    /// Returns whether every replica is sound.
    pub(in crate::cli) fn is_complete(&self) -> bool {
        self.remaining().all(ReplicaEntry::is_sound)
    }

    /// Returns whether the state of a mirror differs from the primary's.
    pub(in crate::cli) fn has_state_mismatch(&self) -> bool {
        self.remaining().any(|replica| replica.differs_at.is_some())
    }

    /// Returns whether commits wait for a mirror that the coordinator does not hear from.
    pub(super) fn has_dead_member(&self) -> bool {
        self.mirrors().any(|mirror| mirror.is_member() && !mirror.is_alive())
    }

    /// Returns whether only one replica with every commit is left. A shard that never had a
    /// mirror has lost nothing, and does not count.
    pub(in crate::cli) fn has_single_copy_left(&self) -> bool {
        let copies = self.remaining().filter(|replica| {
            replica.is_member() && replica.condition() != InstanceCondition::Dead
        });
        copies.count() == 1 && self.remaining().count() > 1
    }

    /// Returns whether a replica other than the preferred one is the primary. The catalog does not
    /// count, because an activated standby is the coordinator for good.
    pub(in crate::cli) fn is_served_by_mirror(&self) -> bool {
        self.shard != CATALOG && self.remaining().count() > 1 && self.roles_are_switched()
    }

    /// Returns whether there are at least two replicas, and all of them are in sync.
    pub(in crate::cli) fn is_synchronized(&self) -> bool {
        self.remaining().count() > 1 && self.remaining().all(ReplicaEntry::in_sync)
    }

    pub(in crate::cli) fn roles_are_switched(&self) -> bool {
        self.remaining().any(|replica| replica.is_primary() != replica.prefers_primary())
    }

    /// Returns the names of the members.
    pub(in crate::cli) fn in_sync_set(&self) -> String {
        let names =
            self.replicas.iter().filter(|replica| replica.is_member()).map(ReplicaEntry::name);
        names.collect::<Vec<_>>().join(", ")
    }
}

impl ReplicaEntry<'_> {
    pub(in crate::cli) fn id(&self) -> InstanceId {
        match (self.instance, self.status) {
            (Some(instance), _) => instance.row.instance,
            (None, Some(status)) => status.instance,
            (None, None) => InstanceId::default(),
        }
    }

    pub(in crate::cli) fn dbid(&self) -> Option<Dbid> {
        self.instance.map(|instance| instance.dbid)
    }

    /// Returns `dbid 5`, or the beginning of the instance id if there is no dbid.
    pub(in crate::cli) fn name(&self) -> String {
        match self.dbid() {
            Some(dbid) => format!("dbid {dbid}"),
            None => short_id(self.id()),
        }
    }

    pub(super) fn addresses(&self) -> &[String] {
        let listed = self.instance.map(|instance| &instance.row.addresses[..]);
        listed.or(self.status.map(|status| &status.addresses[..])).unwrap_or_default()
    }

    fn first_address(&self) -> &str {
        self.addresses().first().map_or("", String::as_str)
    }

    /// Returns the first address without its port.
    pub(in crate::cli) fn address(&self) -> &str {
        split_address(self.first_address()).map_or("", |(address, _)| address)
    }

    pub(super) fn client_addresses(&self) -> &[String] {
        self.status.map_or(&[], |status| &status.client_addresses)
    }

    pub(in crate::cli) fn port(&self) -> u16 {
        split_address(self.first_address()).map_or(0, |(_, port)| port)
    }

    /// Returns the name of the host; without a catalog row, the address.
    pub(in crate::cli) fn host(&self) -> &str {
        self.instance.map_or_else(|| self.address(), |instance| instance.row.host.as_str())
    }

    pub(in crate::cli) fn data_dir(&self) -> &str {
        self.instance.map_or("", |instance| instance.row.data_dir.as_str())
    }

    pub(in crate::cli) fn is_primary(&self) -> bool {
        self.status.is_some_and(|status| status.role == Role::Primary)
    }

    pub(in crate::cli) fn prefers_primary(&self) -> bool {
        match self.instance {
            Some(instance) => instance.row.preferred_role == Role::Primary,
            None => self.is_primary(),
        }
    }

    pub(in crate::cli) fn preferred_role(&self) -> Role {
        if self.prefers_primary() { Role::Primary } else { Role::Mirror }
    }

    /// Returns whether the replica is in the recorded in-sync set, so that commits wait for it.
    pub(in crate::cli) fn is_member(&self) -> bool {
        self.status.is_some_and(|status| status.in_sync)
    }

    /// Returns whether the replica keeps up. With `min_in_sync = 2`, a dead one stays a member.
    pub(in crate::cli) fn in_sync(&self) -> bool {
        self.is_member() && self.is_marked_up()
    }

    /// Returns whether the replica is kept out of the in-sync set until it is recovered.
    pub(in crate::cli) fn is_excluded(&self) -> bool {
        self.status.is_some_and(|status| status.excluded)
    }

    pub(in crate::cli) fn is_being_removed(&self) -> bool {
        self.instance.is_some_and(|instance| instance.row.desired_state == DesiredState::Removed)
    }

    /// Returns what its agent says about its process; `None` if the agent has not reported.
    pub(in crate::cli) fn process(&self) -> Option<&ProcessState> {
        self.instance.and_then(|instance| instance.process.as_ref())
    }

    /// Returns the id of its process, if its agent says that it runs.
    pub(super) fn pid(&self) -> Option<u64> {
        match self.process() {
            Some(ProcessState::Running { pid }) => Some(u64::from(*pid)),
            _ => None,
        }
    }

    /// Returns whether its agent reports that no process runs.
    pub(super) fn has_exited(&self) -> bool {
        self.process().is_some() && self.pid().is_none()
    }

    /// Returns whether its files are being copied from the primary, or have just been.
    pub(super) fn is_rebuilding(&self) -> bool {
        matches!(self.process(), Some(ProcessState::Rebuilding { .. } | ProcessState::Rebuilt))
    }

    fn is_reachable(&self) -> bool {
        self.status.is_some_and(|status| status.is_reachable)
    }

    /// Returns whether the coordinator is in contact with the instance.
    pub(in crate::cli) fn is_alive(&self) -> bool {
        if self.shard == CATALOG {
            // The coordinator itself has answered, so it is alive. A standby counts as alive only
            // if it replicates: its agent may have started a process that finds a corrupt log and
            // exits.
            return self.is_primary() || (!self.has_exited() && self.is_reachable());
        }

        self.condition() != InstanceCondition::Dead && self.is_reachable()
    }

    /// Returns what the instance has reported. One that is not heard does not serve.
    pub(in crate::cli) fn readiness(&self) -> Readiness {
        self.instance.and_then(|instance| instance.readiness).unwrap_or_default()
    }

    /// Returns whether the instance reports that it serves as the primary.
    pub(in crate::cli) fn is_serving(&self) -> bool {
        // The coordinator's report is the state itself. An instance without a row is not asked for
        // heartbeats, so only its connection is known.
        if self.shard == CATALOG || self.instance.is_none() {
            return self.is_primary() && self.is_alive();
        }
        self.is_alive() && self.readiness().is_serving
    }

    /// Returns whether the instance reports something that holds up its work, such as a full disk.
    pub(in crate::cli) fn is_waiting(&self) -> bool {
        self.readiness().waits_for.is_some()
    }

    pub(in crate::cli) fn is_sound(&self) -> bool {
        self.is_member() && self.is_alive() && !self.is_unlinked()
    }

    /// Returns whether this mirror answers the coordinator, but does not hear its primary.
    pub(in crate::cli) fn is_unlinked(&self) -> bool {
        self.condition() == InstanceCondition::Unlinked
    }

    /// Returns whether the replica should take part, does not, and is not on its way back.
    pub(super) fn is_down(&self) -> bool {
        !self.is_being_removed()
            && !self.is_recovering()
            && (self.is_excluded() || !self.is_alive())
    }

    pub(in crate::cli) fn condition(&self) -> InstanceCondition {
        self.instance.map_or(InstanceCondition::Other, |instance| instance.condition)
    }

    /// Returns the instance's condition as text.
    pub(in crate::cli) fn health_text(&self) -> &str {
        match self.instance {
            Some(instance) => &instance.health_text,
            None if self.is_alive() => "up",
            None => "not connected",
        }
    }

    /// Returns what can be seen of an instance that does not take part.
    pub(in crate::cli) fn symptom(&self) -> String {
        // If failure detection has come to a conclusion, its text says more than the process does.
        if self.condition() != InstanceCondition::Other || self.instance.is_none() {
            return self.health_text().to_owned();
        }

        let symptom = match self.process() {
            _ if self.is_alive() && self.is_excluded() => "it runs, but is excluded",
            _ if self.is_alive() => "it runs, but is not in sync",
            Some(ProcessState::Running { .. }) => "it runs, but is not connected",
            Some(_) => self.health_text(),
            None => "neither it nor its agent is connected",
        };
        symptom.to_owned()
    }

    /// Returns its name with its place, such as `dbid 3 (sdw2:6000)`.
    pub(in crate::cli) fn label(&self) -> String {
        format!("{} ({}:{})", self.name(), self.host(), self.port())
    }

    /// Returns its label with its data directory.
    pub(super) fn place(&self) -> String {
        format!("{}, {}", self.label(), self.data_dir())
    }

    /// Returns the column `mode` of WarehousePG's tables.
    pub(in crate::cli) fn sync_mode(&self) -> SyncMode {
        match self.instance.and_then(|instance| instance.segment_status) {
            Some(segment) => segment.mode,
            None if self.is_member() => SyncMode::InSync,
            None => SyncMode::NotInSync,
        }
    }

    /// Returns the column `status` of WarehousePG's tables.
    pub(in crate::cli) fn up_status(&self) -> UpStatus {
        match self.instance.and_then(|instance| instance.segment_status) {
            Some(segment) => segment.status,
            None if self.is_primary() || self.is_member() => UpStatus::Up,
            None => UpStatus::Down,
        }
    }

    /// Returns whether the configuration counts it as up, whatever its process does.
    pub(in crate::cli) fn is_marked_up(&self) -> bool {
        self.up_status() == UpStatus::Up
    }

    pub(in crate::cli) fn durable(&self) -> Lsn {
        self.status.map_or(Lsn::ZERO, |status| status.durable)
    }

    pub(in crate::cli) fn lag_bytes(&self) -> u64 {
        self.status.map_or(0, |status| status.lag_bytes)
    }

    /// Returns whether the replica is catching up or being rebuilt.
    pub(in crate::cli) fn is_recovering(&self) -> bool {
        let is_remaining_mirror = !self.is_primary() && !self.is_being_removed();
        is_remaining_mirror && (self.is_rebuilding() || self.is_catching_up())
    }

    /// Returns whether the replica receives log, and will join the in-sync set by itself.
    fn is_catching_up(&self) -> bool {
        let may_join = self.status.is_some_and(|status| !status.in_sync && !status.excluded);
        may_join && self.is_alive() && !self.is_unlinked()
    }

    /// Returns the state of the stream from its primary; `None` if there is no stream.
    pub(in crate::cli) fn stream_state(&self) -> Option<StreamState> {
        if self.is_primary() || self.is_excluded() {
            return None;
        }
        if matches!(self.process(), Some(ProcessState::Rebuilding { .. })) {
            return Some(StreamState::Backup);
        }
        if !self.is_alive() || self.is_unlinked() {
            return None;
        }

        self.status.map(|status| match (status.in_sync, status.durable) {
            (true, _) => StreamState::Streaming,
            (false, Lsn::ZERO) => StreamState::Startup,
            (false, _) => StreamState::Catchup,
        })
    }
}
