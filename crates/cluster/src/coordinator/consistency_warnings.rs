//! What the coordinator cannot prove about a replica, or has found to contradict its catalog.
//!
//! Each warning enters the history once, and shows in the state while it holds. S0, S6 and S8 are
//! enforced elsewhere.

use std::collections::BTreeMap;

use outrigger_net::{Envelope, ShardConfig};
use outrigger_wal::{Epoch, InstanceId, ShardId};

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
}

impl Coordinator {
    /// Compares a report that has passed the fence with what the primary had in its epoch.
    ///
    /// A replica that was only late after a restart of the cluster is readmitted here, whatever
    /// `auto_rejoin` says: hosts never boot at the same moment.
    pub(super) fn compare_report(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        report: ReportedProgress,
        out: &mut Vec<Action>,
    ) {
        self.consistency_warnings.unheard.remove(&instance);
        let is_late = self.consistency_warnings.has(instance, ConsistencyWarningKind::NotCompared);
        for kind in [
            ConsistencyWarningKind::NotCompared,
            ConsistencyWarningKind::EpochConflict,
            ConsistencyWarningKind::AheadOfCatalog,
        ] {
            self.consistency_warnings.clear(instance, kind);
        }

        let Some(config) = self.catalog.config(shard) else { return };
        if !config.may_rebuild(instance) {
            return;
        }

        // A member that `min_in_sync` keeps in the set causes no change that would record the
        // primary's floor, so that is taken from its reports.
        let is_member = config.is_member(instance);
        let primary_floor = if is_member {
            let register = self.reports.register(shard, &self.catalog);
            register.map(|register| register.durable_floor(config.primary))
        } else {
            config.replica(config.primary).map(|primary| primary.durable)
        };
        let primary_floor = primary_floor.unwrap_or_default();
        if is_member && report.epoch == config.epoch.number {
            self.consistency_warnings.clear(instance, ConsistencyWarningKind::HasLostCommits);
        }

        let is_loss_accepted = config.accepted_loss.is_some_and(|loss| loss.epoch > report.epoch);
        let should_run = |state: &CatalogState| {
            state.row_of(instance).is_some_and(|(_, row)| row.desired_state.should_run())
        };

        if report.epoch < primary_floor.epoch
            && report.commit > primary_floor.lsn
            && !is_loss_accepted
        {
            let text = format!(
                "has commits up to {}, but its primary went on from {} or earlier, as after a \
                 restore from a disk snapshot: this replica holds acknowledged rows that are not \
                 served",
                report.commit, primary_floor.lsn
            );
            self.add_consistency_warning(
                shard,
                instance,
                ConsistencyWarningKind::HasLostCommits,
                &text,
                out,
            );
        } else if is_late && !is_loss_accepted && self.catalog.read(should_run) {
            self.recovery.readmit_late(shard);
        }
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
                // The replica may come in sync before its next report. A warning that still holds
                // will be found again, except that of a member which the primary has turned away.
                let is_turned_away = config.may_rebuild(instance)
                    && self
                        .consistency_warnings
                        .has(instance, ConsistencyWarningKind::HasLostCommits);
                if !is_turned_away {
                    self.consistency_warnings.found.remove(&instance);
                }
            } else if self
                .consistency_warnings
                .unheard
                .remove(&instance)
                .is_some_and(|epoch| epoch != config.epoch)
            {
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
                for replica in
                    replicas.iter().filter(|replica| replica.is_member && replica.below_floor)
                {
                    let text = format!(
                        "went back in time, as after a restore from a disk snapshot: its log ends \
                         at {}, before commits that it has acknowledged; it does not serve",
                        replica.durable.unwrap_or_default()
                    );
                    self.add_consistency_warning(shard, replica.instance, kind, &text, out);
                }
            }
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
        let since_micros = self.utc_micros();
        self.consistency_warnings
            .found
            .insert(instance, ConsistencyWarning { kind, dbid, since_micros, text });
    }
}
