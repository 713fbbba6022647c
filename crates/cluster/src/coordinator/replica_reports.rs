//! The progress that replicas have reported to this coordinator.
//!
//! Each replica reports once a second how much log it holds durably. The highest report is its
//! *durable floor*, and a replica that returns with less has lost data (S6). Reports are collected
//! here, and enter the catalog with the next change of their shard, or after [`RECORD_INTERVAL`].
//! Only recorded reports survive the coordinator, but its decisions already consider the others.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Growth;
use outrigger_replica::{DurableReport, Register};
use outrigger_wal::{DurableMark, InstanceId, Lsn, Micros, ShardId};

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
    /// The epoch that the replica has accepted.
    pub(super) epoch: u64,
    /// The last epoch in its log.
    pub(super) log_epoch: u64,
    pub(super) durable: Lsn,
    pub(super) commit: Lsn,
    pub(super) applied: Lsn,
}

impl ReportedProgress {
    /// Returns whether the primary is in a later epoch, and yet its log ends below the commits of
    /// this replica. It must then have begun that epoch without them.
    pub(super) fn has_commits_missing_from(&self, primary_floor: DurableMark) -> bool {
        self.epoch < primary_floor.epoch && self.commit > primary_floor.lsn
    }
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
        let have_all_reported = config.members().all(|member| {
            self.progress(shard, member).is_some_and(|report| report.epoch == config.epoch.number)
        });
        config.members().count() > 1 && have_all_reported
    }

    /// Returns the epoch and LSN at which the log of a replica ends, from its last report on this
    /// connection.
    pub(super) fn log_end(&self, shard: ShardId, instance: InstanceId) -> Option<DurableMark> {
        let report = self.latest.get(&(shard, instance))?;
        Some(DurableMark { epoch: report.epoch, lsn: report.durable })
    }

    /// Returns the key by which an election would rank the log of a connected replica (S5).
    pub(super) fn rank(&self, shard: ShardId, instance: InstanceId) -> Option<DurableMark> {
        let report = self.latest.get(&(shard, instance))?;
        Some(DurableMark { epoch: report.log_epoch, lsn: report.durable })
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
