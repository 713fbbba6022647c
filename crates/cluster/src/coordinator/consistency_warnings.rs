//! Warnings about replicas whose logs may contradict the catalog or their primary.
//!
//! They arise when a disk or a whole machine was restored from a snapshot, so that a replica or the
//! catalog has gone back in time. The safety rules that stop such a replica are enforced elsewhere
//! (S0, S6, S8). A warning tells the administrator which replica holds which commits, and keeps an
//! automatic recovery from overwriting them.
//!
//! A replica has at most one warning. It enters the history once, and shows in the state of the
//! cluster for as long as it holds.

use std::collections::BTreeMap;

use outrigger_net::{Envelope, ShardConfig};
use outrigger_wal::{DurableMark, Epoch, InstanceId, ShardId};

use super::Coordinator;
use super::event::Action;
use super::handshake::are_rival_epochs;
use super::replica_reports::ReportedProgress;
use crate::admin::{ConsistencyWarning, ConsistencyWarningKind};
use crate::agent::{ExitCause, InstanceStatus, ProcessState};
use crate::catalog::CatalogState;
use crate::failover::Decision;

/// The consistency warnings of this epoch.
#[derive(Debug, Default)]
pub(super) struct ConsistencyWarnings {
    found: BTreeMap<InstanceId, ConsistencyWarning>,
    /// The replicas that were in sync when the coordinator began, and have not reported since,
    /// with the epoch of their shard at that time.
    unheard: BTreeMap<InstanceId, Epoch>,
}

impl ConsistencyWarnings {
    pub(super) fn new(state: &CatalogState) -> Self {
        let mut unheard = BTreeMap::new();
        for config in state.shards.values().filter_map(|entry| entry.register.config()) {
            if config.epoch.number > 0 {
                unheard.extend(config.members().map(|instance| (instance, config.epoch)));
            }
        }

        Self { unheard, ..Self::default() }
    }

    fn clear(&mut self, instance: InstanceId, kind: ConsistencyWarningKind) {
        if self.has(instance, kind) {
            self.found.remove(&instance);
        }
    }

    /// Returns the warnings about the replicas that still exist.
    pub(super) fn list(&self, state: &CatalogState) -> Vec<ConsistencyWarning> {
        let found = self.found.iter().filter(|(instance, _)| state.shard_of(**instance).is_some());
        found.map(|(_, warning)| warning.clone()).collect()
    }

    pub(super) fn has(&self, instance: InstanceId, kind: ConsistencyWarningKind) -> bool {
        self.found.get(&instance).is_some_and(|warning| warning.kind == kind)
    }

    /// Withdraws the warnings that a report disproves just by passing the fence.
    fn record_report(&mut self, instance: InstanceId) {
        self.unheard.remove(&instance);
        self.clear(instance, ConsistencyWarningKind::NotCompared);
        self.clear(instance, ConsistencyWarningKind::EpochConflict);
        self.clear(instance, ConsistencyWarningKind::AheadOfCatalog);
    }

    /// Withdraws the warning about a member, which may have come in sync since its last report. One
    /// that still holds is found again, except for a member that its primary has turned away.
    fn record_member(&mut self, instance: InstanceId, config: &ShardConfig) {
        let is_turned_away = config.may_rebuild(instance)
            && self.has(instance, ConsistencyWarningKind::HasLostCommits);
        if !is_turned_away {
            self.found.remove(&instance);
        }
    }

    /// Returns, once, whether a shard has begun `epoch` before this former member reported.
    fn take_uncompared(&mut self, instance: InstanceId, epoch: Epoch) -> bool {
        self.unheard.remove(&instance).is_some_and(|last_known| last_known != epoch)
    }
}

impl Coordinator {
    /// Checks whether a replica reports commits that its primary lacks.
    ///
    /// A replica that has none, and was only late after a start of the cluster, is readmitted
    /// whatever `auto_rejoin` says, because hosts never boot at the same moment.
    pub(super) fn compare_report(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        report: ReportedProgress,
        out: &mut Vec<Action>,
    ) {
        let was_late = self.consistency_warnings.has(instance, ConsistencyWarningKind::NotCompared);
        self.consistency_warnings.record_report(instance);

        // Only a replica that a recovery could overwrite needs a warning to protect it.
        let Some(config) = self.catalog.config(shard) else { return };
        if !config.may_rebuild(instance) {
            return;
        }

        // A member that follows the recorded epoch has been accepted by its primary.
        let kind = ConsistencyWarningKind::HasLostCommits;
        if config.is_member(instance) && report.epoch == config.epoch.number {
            self.consistency_warnings.clear(instance, kind);
        }

        // S10: an administrator has given up the commits of this replica's epoch knowingly.
        if config.accepted_loss.is_some_and(|loss| loss.epoch > report.epoch) {
            return;
        }

        let primary_floor = self.primary_floor(shard, instance, &config).unwrap_or_default();
        if report.has_commits_missing_from(primary_floor) {
            let text = format!(
                "has commits up to {}, but its primary went on from {} or earlier, perhaps \
                 because it was restored from a disk snapshot: this replica holds acknowledged \
                 rows that are not served",
                report.commit, primary_floor.lsn
            );
            self.add_consistency_warning(shard, instance, kind, &text, out);
        } else if was_late && self.should_run(instance) {
            self.recovery.readmit_late(shard);
        }
    }

    /// Returns the durable floor of the primary, to compare the report of `mirror` with.
    fn primary_floor(
        &self,
        shard: ShardId,
        mirror: InstanceId,
        config: &ShardConfig,
    ) -> Option<DurableMark> {
        // The configuration in which a mirror leaves the in-sync set records the primary's floor.
        // One that `min_in_sync` keeps in the set causes no such change, so the reports are used.
        if config.is_member(mirror) {
            Some(self.reports.register(shard, &self.catalog)?.durable_floor(config.primary))
        } else {
            Some(config.replica(config.primary)?.durable)
        }
    }

    fn should_run(&self, instance: InstanceId) -> bool {
        self.catalog.read(|state| {
            state.row_of(instance).is_some_and(|(_, row)| row.desired_state.should_run())
        })
    }

    /// Notes an instance that was refused because it knows what the catalog does not.
    pub(super) fn note_contradiction(
        &mut self,
        instance: InstanceId,
        envelope: &Envelope,
        out: &mut Vec<Action>,
    ) {
        let Some(config) = self.catalog.config(envelope.shard) else { return };
        self.consistency_warnings.unheard.remove(&instance);

        let known = envelope.epoch;
        let recorded = config.epoch;
        let (kind, text) = if are_rival_epochs(known, recorded) {
            let text = format!(
                "is in epoch {known}, but {recorded} is recorded: two epochs have one number, and \
                 each may have commits that the other lacks"
            );
            (ConsistencyWarningKind::EpochConflict, text)
        } else {
            let text = format!(
                "knows coordinator epoch {} and configuration {}, but this catalog has {} and {}: \
                 the catalog lacks changes",
                envelope.coordinator_epoch,
                envelope.version.0,
                self.catalog.epoch_number(),
                config.version.0
            );
            (ConsistencyWarningKind::AheadOfCatalog, text)
        };

        self.add_consistency_warning(envelope.shard, instance, kind, &text, out);
    }

    /// Notes the replicas that a new configuration drops from the in-sync set before they reported.
    pub(super) fn note_uncompared(
        &mut self,
        shard: ShardId,
        config: &ShardConfig,
        out: &mut Vec<Action>,
    ) {
        for replica in &config.replicas {
            let instance = replica.instance;
            let kind = ConsistencyWarningKind::NotCompared;
            if replica.is_member {
                self.consistency_warnings.record_member(instance, config);
            } else if self.consistency_warnings.take_uncompared(instance, config.epoch) {
                let primary = self.catalog.printed_dbid(config.primary);
                let text = format!(
                    "was absent when dbid {primary} began to serve, so their logs were not \
                     compared; if dbid {primary} was restored from a disk snapshot, it may lack \
                     commits that are newer than the last record of the previous coordinator"
                );
                self.add_consistency_warning(shard, instance, kind, &text, out);
            }
        }
    }

    /// Notes the replicas that cannot end a double fault because they went back in time.
    pub(super) fn note_below_floor(
        &mut self,
        shard: ShardId,
        decision: &Decision,
        out: &mut Vec<Action>,
    ) {
        let kind = ConsistencyWarningKind::BelowFloor;
        match (decision, self.primary_changes.decision(shard)) {
            (Decision::DoubleFault { replicas }, _) => {
                let members = replicas.iter().filter(|replica| replica.is_member);
                for replica in members.filter(|member| member.below_floor) {
                    let text = format!(
                        "went back in time, perhaps because it was restored from a disk snapshot: \
                         its log ends at {}, before commits that it has acknowledged; it does not \
                         serve",
                        replica.durable.unwrap_or_default()
                    );
                    self.add_consistency_warning(shard, replica.instance, kind, &text, out);
                }
            }
            // The double fault is over.
            (_, Some(Decision::DoubleFault { replicas })) => {
                for replica in replicas {
                    self.consistency_warnings.clear(replica.instance, kind);
                }
            }
            _ => {}
        }
    }

    /// S11: notes the replicas of a host that were not admitted, because of what they have
    /// committed in an earlier generation.
    pub(super) fn note_other_commits(
        &mut self,
        statuses: &[InstanceStatus],
        out: &mut Vec<Action>,
    ) {
        let kind = ConsistencyWarningKind::HasLostCommits;
        for status in statuses {
            if let ProcessState::Exited { cause: ExitCause::HasOtherCommits, .. } = status.process {
                let text = "has commits of an earlier generation that the cluster lacks: this \
                            replica holds acknowledged rows that are not served";
                self.add_consistency_warning(status.shard, status.instance, kind, text, out);
            }
        }
    }

    fn add_consistency_warning(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        kind: ConsistencyWarningKind,
        text: &str,
        out: &mut Vec<Action>,
    ) {
        if self.consistency_warnings.has(instance, kind) {
            return;
        }

        let dbid = self.catalog.dbid_of(instance);
        let text =
            format!("dbid {} of content {shard} {text}", self.catalog.printed_dbid(instance));
        self.add_history(dbid, text.clone(), out);
        let warning = ConsistencyWarning { kind, dbid, since_micros: self.utc_micros(), text };
        self.consistency_warnings.found.insert(instance, warning);
    }
}
