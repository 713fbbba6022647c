//! State of the catalog, as a pure function of its records.
//!
//! Every change is decided here when its record is applied, in log order. A refused change has no
//! effect, except that its reports still count. If a change affects an instance's role, mode or
//! status, the history gets a row in the same step.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_replica::internals::Rules;
use outrigger_replica::{DurableReport, Initiator, Register};
use outrigger_wal::internals::format::MAX_SEGMENT_BYTES;
use outrigger_wal::{ClusterId, InstanceId, LogId, MIN_SEGMENT_BYTES, ShardId};
use serde::{Deserialize, Serialize};

use super::MoveProgress;
use super::error::CatalogError;
use super::in_sync_set::InSyncSet;
use super::invariants::check_succession;
use super::operation::{Operation, OperationId};
use super::partition_map::PartitionMap;
use super::record::{Change, ShardDurableReport};
use super::segment_status::SegmentStatus;
use super::tables::{
    ClusterRunState, Dbid, HistoryEntry, Host, Instance, MAX_HISTORY, MAX_HOSTS, MAX_INSTANCES,
    MAX_SHARDS, STATUS_ROW_PREFIX,
};

/// The time of a history row that a forced recovery has written. [`Change::Restore`] replaces it
/// with the time of its own record.
pub(crate) const WHEN_RESTORED: u64 = 0;

/// Catalog entry of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardEntry {
    /// Identity of the shard's log.
    pub log: LogId,
    /// Segment size of the log, in bytes.
    pub segment_bytes: u64,
    /// The shard's configuration, and the durable floor of each replica.
    pub register: Register,
}

/// The applied state of the catalog.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct CatalogState {
    /// Identity of the cluster; `None` before it was created.
    pub cluster: Option<ClusterId>,
    /// The name by which administrators know the cluster. Unlike its id, it need not be unique.
    pub name: String,
    pub shards: BTreeMap<ShardId, ShardEntry>,
    /// The in-sync set of each shard that has had a primary.
    pub in_sync_sets: BTreeMap<ShardId, InSyncSet>,
    /// The shards that have begun empty after the loss of all replicas, each with its new log. No
    /// forced recovery counts a replica with another log.
    pub emptied_shards: BTreeMap<ShardId, LogId>,
    /// Hosts by name.
    pub hosts: BTreeMap<String, Host>,
    pub instances: BTreeMap<Dbid, Instance>,
    /// Explicit settings by name; all others have their defaults.
    pub settings: BTreeMap<String, u64>,
    /// Whether the cluster should be up.
    pub run_state: ClusterRunState,
    /// History, oldest row first; limited to [`MAX_HISTORY`] rows.
    pub history: VecDeque<HistoryEntry>,
    /// Number of history rows dropped so far.
    pub dropped_history: u64,
    /// Distribution of rows over shards; `None` until the service sets one.
    pub partition_map: Option<Arc<PartitionMap>>,
    /// Whether rows may ever have moved from one shard to another.
    pub has_expanded: bool,
    /// Whether the unfinished expansion began in an earlier generation, so that rows may have moved
    /// which the partition map does not know of.
    pub has_inherited_expansion: bool,
    /// The settings of the archive, which only the processes read; `None` if it never had any.
    pub archive_settings: Option<Bytes>,
    /// The running and the latest finished operations, in the order of their last change.
    pub operations: Vec<Operation>,
    /// The highest id that an operation has had.
    pub last_operation: OperationId,
    /// Counts the changes of what a [`CatalogBackup`](super::CatalogBackup) holds, so that a forced
    /// recovery can tell which copy of that is the newest.
    pub revision: u64,
}

impl CatalogState {
    /// Returns the shard that `instance` serves.
    #[must_use]
    pub fn shard_of(&self, instance: InstanceId) -> Option<ShardId> {
        let (shard, _) = self.shards.iter().find(|(_, entry)| {
            entry.register.config().is_some_and(|config| config.replica(instance).is_some())
        })?;
        Some(*shard)
    }

    /// Returns the dbid and the row of an instance.
    #[must_use]
    pub fn row_of(&self, instance: InstanceId) -> Option<(Dbid, &Instance)> {
        let mut rows = self.instances.iter();
        rows.find(|(_, row)| row.instance == instance).map(|(dbid, row)| (*dbid, row))
    }

    /// Returns the recorded configuration of a shard.
    pub(super) fn recorded_config(&self, shard: ShardId) -> Option<&ShardConfig> {
        self.shards.get(&shard)?.register.config()
    }

    /// Returns the rows of a shard's instances, in the order of their dbids.
    pub(crate) fn instances_of(&self, shard: ShardId) -> impl Iterator<Item = &Instance> {
        self.instances.values().filter(move |row| row.shard == shard)
    }

    /// Returns the progress of the current expansion, if rows are moving.
    #[must_use]
    pub fn move_progress(&self) -> Option<MoveProgress> {
        self.partition_map.as_ref()?.moves
    }

    /// Applies one change, which was appended at `at` (microseconds UTC).
    ///
    /// # Errors
    /// Returns why the change has no effect.
    pub fn apply(&mut self, at: u64, change: &Change, rules: Rules) -> Result<(), CatalogError> {
        self.decide(at, change, rules)?;
        if change.affects_backup() {
            self.revision = self.revision.saturating_add(1);
        }
        Ok(())
    }

    fn decide(&mut self, at: u64, change: &Change, rules: Rules) -> Result<(), CatalogError> {
        match change {
            Change::CreateCluster { cluster } => self.create_cluster(*cluster)?,
            Change::AdoptCopy { cluster } => self.adopt_copy(at, *cluster),
            Change::Restore { body } => self.restore(at, body)?,
            Change::SetName(name) => self.name.clone_from(name),
            Change::SetRunState(run_state) => self.set_run_state(at, run_state),
            Change::Set { key, value } => {
                self.settings.insert(key.clone(), *value);
            }
            Change::SetArchiveSettings { expected, value } => {
                self.set_archive_settings(at, expected.as_ref(), value)?;
            }
            Change::Note { dbid, text } => self.add_history(at, *dbid, text.clone()),

            Change::CreateShard { shard, log, segment_bytes, config } => {
                self.create_shard(*shard, *log, *segment_bytes, config)?;
            }
            Change::SwapConfig { shard, seen, new, proposer, reports } => {
                // ORDER: the reports come first, because they count even if the swap is refused.
                for report in reports {
                    self.record_report(*shard, report);
                }
                self.swap_config(at, *shard, *seen, new, *proposer, rules)?;
            }
            Change::RecordReports { reports } => {
                for ShardDurableReport { shard, report } in reports {
                    self.record_report(*shard, report);
                }
            }
            Change::RemoveShard { shard } => self.remove_shard(at, *shard)?,
            Change::SetPartitionMap { expected, map } => {
                self.set_partition_map(at, *expected, map)?;
            }

            Change::PutHost(host) => self.put_host(host)?,
            Change::RemoveHost { name } => self.remove_host(name)?,
            Change::PutInstance { dbid, row } => self.put_instance(at, *dbid, row)?,
            Change::OrderInstance { dbid, run, desired_state, max_rate_bytes } => {
                self.order_instance(*dbid, *run, *desired_state, *max_rate_bytes)?;
            }
            Change::ConfirmOrder { dbid, run } => self.confirm_order(*dbid, *run),
            Change::RemoveInstance { dbid } => self.remove_instance(at, *dbid)?,

            Change::PutOperations(operations) => {
                for operation in operations {
                    self.put_operation(at, operation);
                }
            }
            Change::CancelExpansion(id) => self.cancel_expansion(*id)?,
        }
        Ok(())
    }

    /// Gives the catalog its cluster's id. Repeating the same id succeeds.
    fn create_cluster(&mut self, cluster: ClusterId) -> Result<(), CatalogError> {
        if let Some(found) = self.cluster
            && found != cluster
        {
            return Err(CatalogError::WrongCluster { found, expected: cluster });
        }
        self.cluster = Some(cluster);
        Ok(())
    }

    /// Turns a copy of a cluster into a cluster of its own.
    fn adopt_copy(&mut self, at: u64, cluster: ClusterId) {
        let original = self.cluster.replace(cluster).unwrap_or_default();

        // The archive belongs to the original, so the copy must not write to it.
        self.archive_settings = None;

        let text = format!("this copy of cluster {original} has become cluster {cluster}");
        self.add_history(at, None, text);
    }

    fn set_run_state(&mut self, at: u64, run_state: &ClusterRunState) {
        if self.run_state != *run_state {
            let text = format!("the cluster is {}", describe_run_state(run_state));
            self.add_history(at, None, text);
        }
        self.run_state = run_state.clone();
    }

    fn set_archive_settings(
        &mut self,
        at: u64,
        expected: Option<&Bytes>,
        value: &Bytes,
    ) -> Result<(), CatalogError> {
        // A request that is repeated after a lost answer finds its own value.
        let found = self.archive_settings.as_ref();
        if found != expected && found != Some(value) {
            return Err(CatalogError::ArchiveSettingsChanged);
        }

        self.archive_settings = Some(value.clone());
        self.add_history(at, None, "the settings of the archive were changed".into());
        Ok(())
    }

    /// Records the durable LSN that a replica has reported (S6), unless the report has become
    /// stale.
    fn record_report(&mut self, shard: ShardId, report: &DurableReport) {
        let Some(entry) = self.shards.get_mut(&shard) else { return };
        if let Err(refused) = entry.register.report(report) {
            tracing::debug!(%shard, %refused, "ignored a stale durability report");
        }
    }

    /// Replaces version `seen` of a shard's configuration. Every failover, switchover and change of
    /// an in-sync set takes effect here. The register checks the safety rules.
    fn swap_config(
        &mut self,
        at: u64,
        shard: ShardId,
        seen: ConfigVersion,
        new: &ShardConfig,
        proposer: Initiator,
        rules: Rules,
    ) -> Result<(), CatalogError> {
        if !self.shards.contains_key(&shard) {
            return Err(CatalogError::NoShard { shard });
        }
        self.check_unassigned(shard, new)?;
        self.check_promotable(new.primary)?;

        let has_agents = self.instances_of(shard).next().is_some();
        let entry = self.shards.get_mut(&shard).ok_or(CatalogError::NoShard { shard })?;
        let before = entry.register.config().cloned();

        // A replica that an agent manages stays excluded until it is recovered.
        entry.register.manual_rejoin = has_agents;
        entry.register.compare_and_swap(seen, new, proposer, rules)?;

        let after = entry.register.config().cloned();
        if let (Some(before), Some(after)) = (before, after) {
            check_succession(&before, &after, rules);
            self.record_status_changes(at, shard, &before, &after);
            self.note_in_sync_set(at, shard, &after);
            self.finish_builds(shard, &before, &after);
        }
        Ok(())
    }

    fn create_shard(
        &mut self,
        shard: ShardId,
        log: LogId,
        segment_bytes: u64,
        config: &ShardConfig,
    ) -> Result<(), CatalogError> {
        if self.shards.contains_key(&shard) {
            return Err(CatalogError::ShardExists { shard });
        }
        if self.shards.len() >= MAX_SHARDS {
            return Err(CatalogError::TooManyShards);
        }
        if !is_segment_size(segment_bytes) {
            return Err(CatalogError::SegmentBytes { found: segment_bytes });
        }
        self.check_unassigned(shard, config)?;

        let mut register = Register::default();
        register.create(config.clone())?;
        self.shards.insert(shard, ShardEntry { log, segment_bytes, register });
        Ok(())
    }

    /// Restores the catalog of a forced recovery, completely or not at all.
    fn restore(&mut self, at: u64, body: &[u8]) -> Result<(), CatalogError> {
        let is_empty = self.shards.is_empty() && self.instances.is_empty() && self.hosts.is_empty();
        if !is_empty || self.run_state != ClusterRunState::Creating {
            return Err(CatalogError::NotEmpty);
        }

        let (restored, _) = match super::image::decode(body) {
            Ok(decoded) => decoded,
            Err(error) => {
                tracing::warn!(%error, "the recovered catalog cannot be decoded");
                return Err(CatalogError::NotACatalog);
            }
        };
        if let (Some(expected), Some(found)) = (self.cluster, restored.cluster)
            && expected != found
        {
            return Err(CatalogError::WrongCluster { found, expected });
        }

        let before = std::mem::replace(self, restored);
        self.cluster = before.cluster.or(self.cluster);
        for row in self.history.iter_mut().filter(|row| row.at == WHEN_RESTORED) {
            row.at = at;
        }
        self.resume_expansion(at);
        Ok(())
    }

    fn put_host(&mut self, host: &Host) -> Result<(), CatalogError> {
        if self.hosts.len() >= MAX_HOSTS && !self.hosts.contains_key(&host.name) {
            return Err(CatalogError::TooManyRows);
        }
        self.hosts.insert(host.name.clone(), host.clone());
        Ok(())
    }

    fn remove_host(&mut self, name: &str) -> Result<(), CatalogError> {
        if let Some((&dbid, _)) = self.instances.iter().find(|(_, row)| row.host == name) {
            return Err(CatalogError::HostInUse { dbid });
        }
        self.hosts.remove(name);
        Ok(())
    }

    /// Adds an instance, or changes the location of an existing one.
    fn put_instance(&mut self, at: u64, dbid: Dbid, row: &Instance) -> Result<(), CatalogError> {
        if !self.hosts.contains_key(&row.host) {
            return Err(CatalogError::NoHost);
        }

        let mut others = self.instances.iter().filter(|(other, _)| **other != dbid);
        if let Some((&dbid, _)) = others.find(|(_, other)| other.collides_with(row)) {
            return Err(CatalogError::AlreadyInUse { dbid });
        }

        let Some(existing) = self.instances.get_mut(&dbid) else {
            return self.add_instance(at, dbid, row);
        };
        if existing.shard != row.shard || existing.instance != row.instance {
            return Err(CatalogError::IdentityMismatch { dbid });
        }

        // Its order stays, because `row` may have been read before a later order was recorded.
        existing.host.clone_from(&row.host);
        existing.addresses.clone_from(&row.addresses);
        existing.data_dir.clone_from(&row.data_dir);
        Ok(())
    }

    fn add_instance(&mut self, at: u64, dbid: Dbid, row: &Instance) -> Result<(), CatalogError> {
        if self.instances.len() >= MAX_INSTANCES {
            return Err(CatalogError::TooManyRows);
        }
        let row = self.with_order(dbid, row, row.desired_state)?;

        let text = format!("added for contentid {} on host {}", row.shard, row.host);
        self.add_history(at, Some(dbid), text);
        self.instances.insert(dbid, row);
        Ok(())
    }

    fn remove_instance(&mut self, at: u64, dbid: Dbid) -> Result<(), CatalogError> {
        let row = self.instances.get(&dbid).ok_or(CatalogError::NoInstance { dbid })?;
        if self.shard_of(row.instance).is_some() {
            return Err(CatalogError::InstanceInUse { dbid });
        }

        let text = format!("removed, was for contentid {} on host {}", row.shard, row.host);
        self.instances.remove(&dbid);
        self.add_history(at, Some(dbid), text);
        Ok(())
    }

    /// Adds a history row for each instance whose status has changed.
    fn record_status_changes(
        &mut self,
        at: u64,
        shard: ShardId,
        before: &ShardConfig,
        after: &ShardConfig,
    ) {
        let mut changed = Vec::new();
        for (dbid, row) in self.instances.iter().filter(|(_, row)| row.shard == shard) {
            let Some(status) = status_in(after, row.instance) else { continue };
            if status_in(before, row.instance) != Some(status) {
                changed.push((*dbid, describe_status_change(*dbid, shard, status)));
            }
        }

        for (dbid, text) in changed {
            self.add_history(at, Some(dbid), text);
        }
    }

    /// Appends a row to the history, and drops the oldest one if it is full.
    pub(crate) fn add_history(&mut self, at: u64, dbid: Option<Dbid>, description: String) {
        self.history.push_back(HistoryEntry { at, dbid, description });
        if self.history.len() > MAX_HISTORY {
            self.history.pop_front();
            self.dropped_history = self.dropped_history.saturating_add(1);
        }
    }

    /// Checks that no replica of this configuration belongs to another shard.
    fn check_unassigned(&self, shard: ShardId, config: &ShardConfig) -> Result<(), CatalogError> {
        for instance in config.replicas.iter().map(|replica| replica.instance) {
            if let Some(other) = self.shard_of(instance)
                && other != shard
            {
                return Err(CatalogError::ServesOtherShard { instance, shard: other });
            }
        }
        Ok(())
    }
}

/// Returns the status of an instance; `None` if the configuration does not name it.
fn status_in(config: &ShardConfig, instance: InstanceId) -> Option<SegmentStatus> {
    config.replica(instance).map(|_| SegmentStatus::of(config, instance))
}

/// Returns the history row for a new status, in WarehousePG's wording.
fn describe_status_change(dbid: Dbid, shard: ShardId, new: SegmentStatus) -> String {
    let role = new.role.letter();
    let status = new.status.letter();
    let mode = new.mode.letter();
    format!(
        "{STATUS_ROW_PREFIX} for dbid {dbid} with contentid {shard} to {role}, {status}, and {mode}"
    )
}

fn describe_run_state(run_state: &ClusterRunState) -> String {
    match run_state {
        ClusterRunState::Creating => "being created".to_owned(),
        ClusterRunState::Running => "up".to_owned(),
        ClusterRunState::Stopped => "stopped".to_owned(),
        ClusterRunState::ShutDown { reason } => format!("down: {reason}"),
    }
}

/// Returns whether a log can have segments of this size.
#[must_use]
pub(crate) const fn is_segment_size(bytes: u64) -> bool {
    bytes.is_power_of_two() && bytes >= MIN_SEGMENT_BYTES && bytes <= MAX_SEGMENT_BYTES
}
