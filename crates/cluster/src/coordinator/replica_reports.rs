//! What the replicas have reported in this epoch.
//!
//! Durable reports are collected until the next record contains them. Only recorded reports count
//! (S6), but decisions consider the others too.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Growth;
use outrigger_replica::{DurableReport, Register};
use outrigger_wal::{InstanceId, Lsn, Micros, ShardId};

use super::CATALOG;
use super::connections::Connections;
use super::served_catalog::ServedCatalog;
use crate::catalog::ShardDurableReport;
use crate::catalog::record::MAX_REPORTS;

/// How long a report may be known to this coordinator alone. A disk that is rolled back to an
/// earlier state while all hosts are down is noticed if it lacks more than this.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// The reported progress of a replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReportedProgress {
    pub(super) epoch: u64,
    pub(super) log_epoch: u64,
    pub(super) durable: Lsn,
    pub(super) commit: Lsn,
    pub(super) applied: Lsn,
}

/// The reports of all replicas.
#[derive(Debug, Default)]
pub(super) struct ReplicaReports {
    /// Reports that no record contains yet.
    unrecorded: BTreeMap<(ShardId, InstanceId), DurableReport>,
    /// When they are recorded, if no change of their shard contains them before.
    record_at: Option<Micros>,
    /// The last accepted report of each replica.
    progress: BTreeMap<(ShardId, InstanceId), ReportedProgress>,
    /// The last report on the current connection of each instance, accepted or not. After a rebuild
    /// a replica has less than its durable floor.
    latest: BTreeMap<(ShardId, InstanceId), ReportedProgress>,
    /// The growth rate of each log, from the reports of its primary.
    log_growth: BTreeMap<ShardId, Growth>,
}

impl ReplicaReports {
    /// Records a report. Returns false if the register ignores it as outdated.
    #[must_use]
    pub(super) fn record(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        progress: ReportedProgress,
        catalog: &ServedCatalog,
        now: Micros,
    ) -> bool {
        if shard == CATALOG {
            self.set_progress(shard, instance, progress);
            return true;
        }

        self.latest.insert((shard, instance), progress);
        let ReportedProgress { epoch, durable, .. } = progress;
        let report = DurableReport { instance, epoch, durable };
        let Some(mut register) = self.register(shard, catalog) else { return true };

        let recorded =
            catalog.read(|state| Some(state.shards.get(&shard)?.register.durable_floor(instance)));
        if let Err(refused) = register.report(&report) {
            tracing::debug!(%shard, %instance, %refused, "ignored a report of an instance");
            return false;
        }

        self.set_progress(shard, instance, progress);
        if register.config().is_some_and(|config| config.primary == instance) {
            self.log_growth.entry(shard).or_default().measure(now, durable);
        }

        // An idle cluster writes nothing to its catalog.
        if recorded == Some(register.durable_floor(instance)) {
            return true;
        }

        let kept = self.unrecorded.entry((shard, instance)).or_insert(report);
        *kept = kept.merge(report);
        self.record_at.get_or_insert(now.plus(RECORD_INTERVAL));
        true
    }

    /// Removes and returns reports that must be recorded now.
    pub(super) fn take_due(&mut self, now: Micros) -> Vec<ShardDurableReport> {
        if self.record_at.take_if(|record_at| *record_at <= now).is_none() {
            return Vec::new();
        }

        let mut due = Vec::new();
        while due.len() < MAX_REPORTS
            && let Some(((shard, _), report)) = self.unrecorded.pop_first()
        {
            due.push(ShardDurableReport { shard, report });
        }

        if !self.unrecorded.is_empty() {
            self.record_at = Some(now);
        }
        due
    }

    /// Returns when reports must be recorded.
    pub(super) const fn deadline(&self) -> Option<Micros> {
        self.record_at
    }

    /// Records progress that no register has to accept.
    pub(super) fn set_progress(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        progress: ReportedProgress,
    ) {
        self.progress.insert((shard, instance), progress);
    }

    /// Returns the register of a shard, with the reports that no record contains yet.
    pub(super) fn register(&self, shard: ShardId, catalog: &ServedCatalog) -> Option<Register> {
        let mut register =
            catalog.read(|state| state.shards.get(&shard).map(|row| row.register.clone()))?;
        for (_, report) in self.unrecorded.range(replicas_of(shard)) {
            if register.report(report).is_err() {
                // A newer recorded configuration has outdated this report.
                continue;
            }
        }
        Some(register)
    }

    /// Removes and returns the reports that the next record of a shard must contain.
    pub(super) fn take_unrecorded(&mut self, shard: ShardId) -> Vec<DurableReport> {
        let keys: Vec<_> = self.unrecorded.range(replicas_of(shard)).map(|(key, _)| *key).collect();
        keys.iter().filter_map(|key| self.unrecorded.remove(key)).collect()
    }

    /// Returns the last accepted report of a replica.
    pub(super) fn progress(
        &self,
        shard: ShardId,
        instance: InstanceId,
    ) -> Option<ReportedProgress> {
        self.progress.get(&(shard, instance)).copied()
    }

    /// Returns whether a mirror is in sync, and all in-sync replicas have reported in this epoch.
    pub(super) fn is_settled(&self, shard: ShardId, config: &ShardConfig) -> bool {
        let epoch_of = |instance| self.progress(shard, instance).map(|progress| progress.epoch);
        config.members().count() > 1
            && config.members().all(|instance| epoch_of(instance) == Some(config.epoch.number))
    }

    /// Returns the epoch and LSN at which the log of a replica ends, from its last report on this
    /// connection.
    pub(super) fn log_end(&self, shard: ShardId, instance: InstanceId) -> Option<(u64, Lsn)> {
        self.latest.get(&(shard, instance)).map(|report| (report.epoch, report.durable))
    }

    /// Returns the key by which an election would rank the log of a connected replica (S5).
    pub(super) fn rank(&self, shard: ShardId, instance: InstanceId) -> Option<(u64, Lsn)> {
        self.latest.get(&(shard, instance)).map(|report| (report.log_epoch, report.durable))
    }

    /// Forgets where the log of a disconnected replica ends.
    pub(super) fn forget_log_end(&mut self, shard: ShardId, instance: InstanceId) {
        self.latest.remove(&(shard, instance));
    }

    /// Returns the growth rate of a shard's log, in bytes per second.
    pub(super) fn log_growth(&self, shard: ShardId) -> u64 {
        self.log_growth.get(&shard).map_or(0, Growth::bytes_per_second)
    }

    pub(super) fn check_invariants(&self, connections: &Connections) {
        assert!(
            self.unrecorded.is_empty() || self.record_at.is_some(),
            "S6: a report is not scheduled to be recorded"
        );

        for &(shard, instance) in self.latest.keys() {
            assert!(
                connections.to(shard, instance).is_some(),
                "S10: the log end of {instance} has outlived its connection"
            );
        }
    }
}

const fn replicas_of(shard: ShardId) -> RangeInclusive<(ShardId, InstanceId)> {
    (shard, InstanceId(0))..=(shard, InstanceId(u128::MAX))
}
