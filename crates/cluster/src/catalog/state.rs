//! State of the catalog, as a pure function of its records.
//!
//! Every change is decided here when its record is applied, in log order. A refused change has no
//! effect, except that its reports still count. If a change affects an instance's role, mode or
//! status, the history gets a row in the same step.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::ShardConfig;
use outrigger_replica::internals::Rules;
use outrigger_replica::{Conflict, DurableReport, Register};
use outrigger_wal::internals::format::MAX_SEGMENT_BYTES;
use outrigger_wal::{ClusterId, InstanceId, LogId, MIN_SEGMENT_BYTES, ShardId};
use serde::{Deserialize, Serialize};

use super::in_sync_set::InSyncSet;
use super::invariants::check_succession;
use super::operation::{Operation, OperationId};
use super::partition_map::{MoveProgress, PartitionMap};
use super::record::{Change, ShardDurableReport};
use super::segment_status::SegmentStatus;
use super::tables::{
    ClusterRunState, Dbid, HistoryEntry, Host, Instance, MAX_HISTORY, MAX_HOSTS, MAX_INSTANCES,
    STATUS_ROW_PREFIX,
};

/// Maximum number of shards in a cluster.
pub(crate) const MAX_SHARDS: usize = u16::MAX as usize;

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
    pub register: Register,
}

/// Reason why an applied change had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CatalogError {
    /// The register refuses this configuration.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    #[error("there is no content {shard}: initialize its first instance")]
    NoShard { shard: ShardId },
    #[error("content {shard} exists already")]
    ShardExists { shard: ShardId },
    /// The catalog belongs to another cluster.
    #[error("this is the catalog of cluster {found}, not of {expected}")]
    WrongCluster {
        /// The catalog's cluster.
        found: ClusterId,
        expected: ClusterId,
    },
    /// The cluster has reached its maximum number of shards.
    #[error("a cluster has at most {MAX_SHARDS} contents")]
    TooManyShards,
    #[error(
        "invalid segment size of {found} bytes: it must be a power of two from \
         {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}"
    )]
    SegmentBytes {
        /// The size, in bytes.
        found: u64,
    },
    /// The cluster has reached its maximum number of hosts or instances.
    #[error("a cluster has at most {MAX_HOSTS} hosts and {MAX_INSTANCES} instances")]
    TooManyRows,
    #[error("the settings of the archive were changed meanwhile: repeat the command")]
    ArchiveSettingsChanged,
    #[error("the instance's host is not in the catalog: add the host first")]
    NoHost,
    /// The host still has instances.
    #[error("instance {dbid} is still on this host: remove it first")]
    HostInUse {
        /// One of its instances.
        dbid: Dbid,
    },
    #[error("there is no instance {dbid}")]
    NoInstance { dbid: Dbid },
    /// Another instance has the same identity, directory or addresses.
    #[error("instance {dbid} already has this identity, data directory or address")]
    AlreadyInUse {
        /// The other instance.
        dbid: Dbid,
    },
    /// A configuration still names the instance.
    #[error(
        "instance {dbid} is still part of its content's configuration: remove it from there \
         first"
    )]
    InstanceInUse { dbid: Dbid },
    /// A recovered catalog can only be restored into an empty one.
    #[error("this coordinator already has a catalog: a recovered one does not replace it")]
    NotEmpty,
    /// The bytes are not a catalog that this release can read.
    #[error("cannot read the recovered catalog; it may come from another release")]
    NotACatalog,
    /// An instance cannot change its identity or its shard.
    #[error("instance {dbid} has another identity, or belongs to another content")]
    IdentityMismatch { dbid: Dbid },
    /// The partition map to replace is not the current one.
    #[error(
        "the distribution of rows has changed meanwhile: its version is {}",
        found.unwrap_or(0)
    )]
    PartitionMapChanged {
        /// The current version; `None` if there is no map.
        found: Option<u64>,
    },
    /// The change would rebuild an in-sync replica or remove a primary.
    #[error("instance {dbid} is the primary or in the in-sync set: its data is needed")]
    DataNeeded { dbid: Dbid },
    /// The order was decided from an outdated row.
    #[error("instance {dbid} has got another order meanwhile")]
    OrderOvertaken { dbid: Dbid },
    /// The change would promote a replica whose data may be replaced at any moment.
    #[error(
        "instance {dbid} was ordered to be rebuilt, and its agent has not reported it running since"
    )]
    MayBeRebuilding { dbid: Dbid },
    #[error("the expansion cannot be cancelled: {reason}")]
    NotCancellable { reason: &'static str },
    #[error("the expansion was cancelled, so no rows may move")]
    ExpansionCancelled,
    #[error("content {shard} may hold rows, so it cannot be removed")]
    ShardInUse { shard: ShardId },
    /// An instance can serve only one shard.
    #[error("instance {instance} already serves content {shard}")]
    ServesOtherShard {
        instance: InstanceId,
        /// The shard that it serves.
        shard: ShardId,
    },
}

impl ShardEntry {
    /// Records a report, unless it has become stale.
    fn record_report(&mut self, shard: ShardId, report: &DurableReport) {
        if let Err(refused) = self.register.report(report) {
            tracing::debug!(%shard, %refused, "ignored a stale durability report");
        }
    }
}

/// The applied state of the catalog.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct CatalogState {
    /// Identity of the cluster; `None` before it was created.
    pub cluster: Option<ClusterId>,
    /// The name by which administrators know the cluster. Unlike its id, it need not be unique.
    pub name: String,
    pub shards: BTreeMap<ShardId, ShardEntry>,
    /// Of the shards that have had a primary.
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

    #[must_use]
    pub fn row_of(&self, instance: InstanceId) -> Option<(Dbid, &Instance)> {
        let mut rows = self.instances.iter();
        rows.find(|(_, row)| row.instance == instance).map(|(dbid, row)| (*dbid, row))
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
            Change::PutHost(host) => {
                if self.hosts.len() >= MAX_HOSTS && !self.hosts.contains_key(&host.name) {
                    return Err(CatalogError::TooManyRows);
                }
                self.hosts.insert(host.name.clone(), host.clone());
                Ok(())
            }
            Change::RemoveHost { name } => {
                if let Some((dbid, _)) = self.instances.iter().find(|(_, row)| row.host == *name) {
                    return Err(CatalogError::HostInUse { dbid: *dbid });
                }
                self.hosts.remove(name);
                Ok(())
            }
            Change::PutInstance { dbid, row } => self.put_instance(at, *dbid, row),
            &Change::OrderInstance { dbid, run, desired_state, max_rate_bytes } => {
                self.order_instance(dbid, run, desired_state, max_rate_bytes)
            }
            Change::ConfirmOrder { dbid, run } => {
                self.confirm_order(*dbid, *run);
                Ok(())
            }
            Change::RemoveInstance { dbid } => self.remove_instance(at, *dbid),
            Change::Set { key, value } => {
                self.settings.insert(key.clone(), *value);
                Ok(())
            }
            Change::SetName(name) => {
                self.name.clone_from(name);
                Ok(())
            }
            Change::SetRunState(run_state) => {
                if self.run_state != *run_state {
                    let text = format!("the cluster is {}", describe_run_state(run_state));
                    self.add_history(at, None, text);
                }

                self.run_state = run_state.clone();
                Ok(())
            }
            Change::RecordReports { reports } => {
                for ShardDurableReport { shard, report } in reports {
                    if let Some(row) = self.shards.get_mut(shard) {
                        row.record_report(*shard, report);
                    }
                }
                Ok(())
            }
            Change::SetArchiveSettings { expected, value } => {
                // A repeated request finds its own value.
                let is_repeated = self.archive_settings.as_ref() == Some(value);
                if self.archive_settings != *expected && !is_repeated {
                    return Err(CatalogError::ArchiveSettingsChanged);
                }
                self.archive_settings = Some(value.clone());
                self.add_history(at, None, "the settings of the archive were changed".into());
                Ok(())
            }
            Change::PutOperations(operations) => {
                for operation in operations {
                    self.put_operation(at, operation);
                }
                Ok(())
            }
            Change::CancelExpansion(id) => self.cancel_expansion(*id),
            Change::RemoveShard { shard } => self.remove_shard(at, *shard),
            Change::Restore { body } => self.restore(at, body),
            Change::SetPartitionMap { expected, map } => self.set_partition_map(at, *expected, map),
            Change::Note { dbid, text } => {
                self.add_history(at, *dbid, text.clone());
                Ok(())
            }
            Change::CreateCluster { cluster } => {
                if let Some(found) = self.cluster
                    && found != *cluster
                {
                    return Err(CatalogError::WrongCluster { found, expected: *cluster });
                }
                self.cluster = Some(*cluster);
                Ok(())
            }
            Change::AdoptCopy { cluster } => {
                let original = self.cluster.replace(*cluster).unwrap_or_default();
                self.archive_settings = None;
                let text = format!("this copy of cluster {original} has become cluster {cluster}");
                self.add_history(at, None, text);
                Ok(())
            }
            Change::CreateShard { shard, log, segment_bytes, config } => {
                self.create_shard(*shard, *log, *segment_bytes, config)
            }
            Change::SwapConfig { shard, seen, new, proposer, reports } => {
                let unassigned = self.check_unassigned(*shard, new);
                let promotable = self.check_promotable(new.primary);
                let Some(row) = self.shards.get_mut(shard) else {
                    return Err(CatalogError::NoShard { shard: *shard });
                };

                // The reports count even if the swap is refused.
                for report in reports {
                    row.record_report(*shard, report);
                }
                unassigned?;
                promotable?;
                let before = row.register.config().cloned();

                // A replica that an agent manages stays excluded until it is recovered.
                row.register.manual_rejoin = self.instances.values().any(|row| row.shard == *shard);
                row.register.compare_and_swap(*seen, new, *proposer, rules)?;

                let after = row.register.config().cloned();
                if let (Some(before), Some(after)) = (before, after) {
                    check_succession(&before, &after, rules);
                    self.record_status_changes(at, *shard, &before, &after);
                    self.note_in_sync_set(at, *shard, &after);
                    self.finish_builds(*shard, &before, &after);
                }
                Ok(())
            }
        }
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

    /// Restores the catalog of a forced recovery completely or not at all. History rows without a
    /// time get that of this record.
    fn restore(&mut self, at: u64, body: &[u8]) -> Result<(), CatalogError> {
        let empty = self.shards.is_empty() && self.instances.is_empty() && self.hosts.is_empty();
        if !empty || self.run_state != ClusterRunState::Creating {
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

    fn put_instance(&mut self, at: u64, dbid: Dbid, row: &Instance) -> Result<(), CatalogError> {
        if !self.hosts.contains_key(&row.host) {
            return Err(CatalogError::NoHost);
        }

        let same_place = |other: &Instance| {
            other.host == row.host
                && (other.data_dir == row.data_dir || other.addresses == row.addresses)
        };
        let taken = self.instances.iter().find(|(id, other)| {
            **id != dbid && (other.instance == row.instance || same_place(other))
        });
        if let Some((dbid, _)) = taken {
            return Err(CatalogError::AlreadyInUse { dbid: *dbid });
        }

        let row = match self.instances.get(&dbid) {
            Some(old) if old.shard != row.shard || old.instance != row.instance => {
                return Err(CatalogError::IdentityMismatch { dbid });
            }
            Some(old) => Instance {
                host: row.host.clone(),
                addresses: row.addresses.clone(),
                data_dir: row.data_dir.clone(),
                ..old.clone()
            },
            None if self.instances.len() >= MAX_INSTANCES => return Err(CatalogError::TooManyRows),
            None => {
                let first = self.with_order(dbid, row, row.desired_state)?;
                let shard = row.shard;
                let host = &row.host;
                self.add_history(
                    at,
                    Some(dbid),
                    format!("added for contentid {shard} on host {host}"),
                );
                first
            }
        };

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
            let old_status =
                before.replica(row.instance).map(|_| SegmentStatus::of(before, row.instance));
            if after.replica(row.instance).is_none() {
                continue;
            }

            let new_status = SegmentStatus::of(after, row.instance);
            if old_status != Some(new_status) {
                let role = new_status.role.letter();
                let status = new_status.status.letter();
                let mode = new_status.mode.letter();
                let text = format!(
                    "{STATUS_ROW_PREFIX} for dbid {dbid} with contentid {shard} to \
                     {role}, {status}, and {mode}"
                );
                changed.push((*dbid, text));
            }
        }

        for (dbid, text) in changed {
            self.add_history(at, Some(dbid), text);
        }
    }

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
