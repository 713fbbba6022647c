//! The step that brings replicas in sync: the work behind `outrigger recover`.
//!
//! Each replica advances by itself, so that one lost host holds up no other. Its [`RecoveryStage`]
//! is stored in the catalog, so that another coordinator can continue.
//!
//! 1. `Hung`: its agent ends a process that no longer works.
//! 2. `Planned`: it is readmitted, and started on the data that it has. Its primary then sends only
//!    the log that it has missed, as [`crate::coordinator::replica_recovery`] describes. If a full
//!    rebuild was asked for, it is stopped first, and its files are replaced.
//! 3. `Started`: it was started while it still counted as in sync. If its primary removes it for
//!    its earlier absence, it is readmitted once more.
//! 4. `Readmitted`: the step waits until it takes part in commits, and fails if it is excluded
//!    again. A `New` replica begins here.
//!
//! A mirror whose store is corrupt, or differs from its primary's, begins as `Unsound`, and is
//! stopped to be rebuilt.

use outrigger_net::{ReplicaKind, ShardConfig};
use outrigger_wal::ShardId;

use super::StepContext;
use crate::admin::{RecoverMode, ReplicaResult, Wait};
use crate::catalog::operation::{Recovery, RecoveryStage, Step};
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{Change, state_mismatch};
use crate::coordinator::replica_changes::{bump_version, set_replicas};
use crate::coordinator::replica_recovery::Readmission;
use crate::coordinator::{CATALOG, Coordinator};
use crate::fingerprints::StateComparison;

/// Why the recovery of a replica is given up.
#[derive(Debug, thiserror::Error)]
enum RecoveryError {
    #[error("it was removed")]
    Removed,
    #[error(
        "data loss was accepted for its content after this operation began, so its files are kept"
    )]
    LossAccepted,
    #[error("it was stopped, or could not be rebuilt; see `outrigger state -e`")]
    Stopped,
    #[error("its primary has a faulty store and has refused the rebuild, so its files are kept")]
    RebuildRefused,
    #[error("its primary has failed during the rebuild; see `outrigger state -e`")]
    SourceFailed,
    #[error("its primary has failed or has a faulty store too, so its files are kept")]
    NoSoundSource,
    #[error("it has failed again; see `outrigger state -e`")]
    FailedAgain,
    #[error(
        "the replica that it replaces is primary now; switch over, and run `outrigger recover`"
    )]
    ReplacesPrimary,
    #[error(
        "its state differs from that of its primary even after a rebuild, so the program does not \
         apply its records deterministically"
    )]
    StillDiffers,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Pending,
    Finished,
}

impl Coordinator {
    /// Advances each recovery, and keeps those that the operation still waits for.
    pub(super) fn recover(
        &mut self,
        recoveries: &mut Vec<Recovery>,
        context: &mut StepContext<'_>,
    ) {
        if !context.state.run_state.is_running() {
            return context.wait("the cluster is not up");
        }

        recoveries.retain_mut(|recovery| match self.recover_one(recovery, context) {
            Ok(None) => false,
            Ok(Some(wait)) => {
                context.waits.push(wait);
                true
            }
            Err(reason) => {
                let name = self.catalog.name_of(recovery.instance);
                context.fail(format!("{name} is not recovered: {reason}"));
                // A rolling restart must not carry a bad release to the next replica.
                context
                    .operation
                    .steps
                    .retain(|step| matches!(step, Step::Remove(_) | Step::AwaitVotes));
                false
            }
        });
    }

    /// Advances one recovery. Returns what it waits for, or `None` if the operation can move on.
    fn recover_one(
        &mut self,
        recovery: &mut Recovery,
        context: &mut StepContext<'_>,
    ) -> Result<Option<Wait>, RecoveryError> {
        let state = context.state;
        let (dbid, row) = match state.row_of(recovery.instance) {
            Some((dbid, row)) if row.desired_state != DesiredState::Removed => (dbid, row),
            _ => return Err(RecoveryError::Removed),
        };

        // Two changes of the same configuration version would fail the whole batch, every time.
        if !changes_config(&context.changes, row.shard) {
            if let Some(pid) = self.hung_process(recovery, row) {
                self.ask_to_restart(row, pid, context);
                let text = format!("{}: its old process has not exited yet", row.label(dbid));
                return Ok(Some(Wait { text, ..Wait::default() }));
            }

            if self.advance_recovery(recovery, dbid, row, context)? == Progress::Finished {
                return Ok(None);
            }
        }

        Ok(recovery.is_awaited.then(|| self.replica_wait(state, dbid, row)))
    }

    /// Returns the process that has to exit before a recovery can begin. A primary that has begun
    /// to serve since the plan was made is left running.
    fn hung_process(&self, recovery: &Recovery, row: &Instance) -> Option<u32> {
        let RecoveryStage::Hung { pid } = recovery.stage else { return None };
        (self.pid_of(row) == Some(pid) && !self.readiness(row).is_serving).then_some(pid)
    }

    /// Checks that a recovery still makes sense, and does the work of its stage.
    fn advance_recovery(
        &mut self,
        recovery: &mut Recovery,
        dbid: Dbid,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) -> Result<Progress, RecoveryError> {
        // S10: after a loss that the administrator did not know of, this replica or the one that it
        // replaces may hold the only copy of some commits.
        let has_new_loss = self.loss_epoch(row) != recovery.loss_epoch;
        let discards_data = !self.is_member(context.state, row) || recovery.replaces.is_some();
        if has_new_loss && discards_data {
            return Err(RecoveryError::LossAccepted);
        }

        // An interrupted move has already replaced this replica, so it has no place to return to.
        let config = self.catalog.config_in(context.state, row.shard);
        if config.is_some_and(|config| config.is_replaced(row.instance)) {
            self.retire(Some(row.instance), context);
            return Ok(Progress::Finished);
        }

        match recovery.stage {
            RecoveryStage::Unsound => self.replace_unsound(recovery, dbid, row, context)?,
            RecoveryStage::Hung { .. } | RecoveryStage::Planned => {
                self.begin_recovery(recovery, dbid, row, context);
            }
            RecoveryStage::Started | RecoveryStage::Readmitted | RecoveryStage::New => {
                return self.await_in_sync(recovery, dbid, row, context);
            }
        }
        Ok(Progress::Pending)
    }

    /// Readmits a replica. One that is to be rebuilt is stopped first.
    fn begin_recovery(
        &mut self,
        recovery: &mut Recovery,
        dbid: Dbid,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) {
        let config = self.catalog.config_in(context.state, row.shard);
        let is_excluded = config.is_some_and(|config| config.is_excluded(row.instance));
        let is_rebuild = recovery.mode == RecoverMode::Full && row.shard != CATALOG;

        // ORDER: a process that still ran when it was readmitted would join with its old data.
        let must_stop = is_rebuild && is_excluded && self.may_run(dbid, row);
        if !must_stop {
            self.readmit(recovery, dbid, row, context);
        } else if row.desired_state.should_run() {
            context.changes.push(self.order(dbid, row, DesiredState::Down));
        }
    }

    /// Follows a replica that has been started, until it takes part in commits.
    fn await_in_sync(
        &mut self,
        recovery: &mut Recovery,
        dbid: Dbid,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) -> Result<Progress, RecoveryError> {
        let state = context.state;
        let instance = row.instance;
        let config = self.catalog.config_in(state, row.shard);
        self.check_can_finish(dbid, row, config)?;

        // Its primary has removed it for its earlier absence, which is no new failure.
        let was_started_in_sync = recovery.stage == RecoveryStage::Started;
        if was_started_in_sync && !self.is_member(state, row) {
            self.readmit(recovery, dbid, row, context);
            return Ok(Progress::Pending);
        }

        if let Some(config) = config {
            if config.is_excluded(instance) {
                return Err(RecoveryError::FailedAgain);
            }
            if config.displaced_by(instance) == Some(config.primary) {
                self.redirect_replacement(recovery, row, config, context)?;
                return Ok(Progress::Pending);
            }

            // Its primary may still be asking to remove it for its earlier absence. A new version
            // of the configuration makes that request fail, and the primary decides again.
            if was_started_in_sync && row.shard != CATALOG {
                if self.has_joined(row, context) {
                    context.changes.push(bump_version(row.shard, config));
                    recovery.stage = RecoveryStage::Readmitted;
                }
                return Ok(Progress::Pending);
            }
        }

        if self.has_joined(row, context) && self.blocking_warning(state, dbid).is_none() {
            if recovery.mode == RecoverMode::Full && self.row_differs(row) {
                match self.latest_comparison(row) {
                    None => return Ok(Progress::Pending),
                    Some(StateComparison::Different { .. }) => {
                        return Err(RecoveryError::StillDiffers);
                    }
                    // Even if the new store cannot be compared, the one that differed is gone.
                    Some(_) => context.changes.push(state_mismatch::record(instance, None)),
                }
            }

            context.operation.replicas.push(ReplicaResult { instance, mode: recovery.mode });
            self.retire(recovery.replaces, context);
            return Ok(Progress::Finished);
        }

        // The missing log may not have been enough. The result names the method that was used.
        if let DesiredState::Rebuild(_) = row.desired_state {
            recovery.mode = RecoverMode::Full;
        }
        Ok(Progress::Pending)
    }

    /// Fails if a replica that has been started can no longer come in sync.
    fn check_can_finish(
        &self,
        dbid: Dbid,
        row: &Instance,
        config: Option<&ShardConfig>,
    ) -> Result<(), RecoveryError> {
        if !row.desired_state.should_run() {
            return Err(RecoveryError::Stopped);
        }

        let Some(config) = config else { return Ok(()) };
        if self.is_refused_member(dbid, row, config) {
            return Err(RecoveryError::RebuildRefused);
        }
        if self.has_lost_source(row, config) {
            return Err(RecoveryError::SourceFailed);
        }
        Ok(())
    }

    /// Returns whether a mirror's store is corrupt or supplies no snapshot, unlike its primary's.
    pub(super) fn is_unsound_mirror(&self, row: &Instance) -> bool {
        let Some(config) = self.catalog.config(row.shard) else { return false };
        self.detection.is_unsound(row.instance) && !self.detection.is_unsound(config.primary)
    }

    /// Returns whether a mirror's state differs from that of a primary that could supply its own.
    pub(super) fn needs_primarys_state(&self, row: &Instance) -> bool {
        let Some(config) = self.catalog.config(row.shard) else { return false };
        self.differs(&config, row.instance)
            && !self.detection.is_dead(config.primary)
            && !self.detection.is_unsound(config.primary)
    }

    /// Stops a running mirror, and orders its rebuild once the primary can do without its files.
    fn replace_unsound(
        &mut self,
        recovery: &mut Recovery,
        dbid: Dbid,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) -> Result<(), RecoveryError> {
        let Some(config) = self.catalog.config(row.shard) else { return Ok(()) };

        // Without a sound primary, the mirror's log may be the only one with every commit. So the
        // mirror is started again if it was already stopped.
        let is_source_unusable =
            self.detection.is_dead(config.primary) || self.detection.is_unsound(config.primary);
        if self.is_primary(row) || is_source_unusable {
            if !row.desired_state.should_run() {
                context.changes.push(self.order(dbid, row, DesiredState::Up));
            }
            return Err(RecoveryError::NoSoundSource);
        }
        // The primary is neither known to be dead nor known to be up, so the decision waits.
        if !self.detection.is_up(config.primary) || !self.is_reachable(row.shard, config.primary) {
            return Ok(());
        }

        if row.desired_state.should_run() {
            context.changes.push(self.order(dbid, row, DesiredState::Down));
        } else if !self.may_run(dbid, row) && config.may_rebuild(row.instance) {
            self.readmit(recovery, dbid, row, context);
        }
        Ok(())
    }

    /// Returns whether a replica has a process, or could get one without a further order. An agent
    /// restarts a process by itself until it has carried out an order to stop it.
    fn may_run(&self, dbid: Dbid, row: &Instance) -> bool {
        let may_be_restarted = self.agents.status(dbid, row).is_some_and(|status| {
            let is_stopping = row.desired_state == DesiredState::Down && status.run < row.run;
            row.desired_state.is_started_again() || is_stopping
        });
        may_be_restarted || self.pid_of(row).is_some() || self.is_reachable(row.shard, row.instance)
    }

    /// Clears the exclusion of a replica, and orders its start.
    fn readmit(
        &mut self,
        recovery: &mut Recovery,
        dbid: Dbid,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) {
        let state = context.state;
        let in_sync = self.is_member(state, row);
        recovery.stage = if in_sync { RecoveryStage::Started } else { RecoveryStage::Readmitted };

        // A standby is never excluded, so it only has to be started. If its directory is empty, as
        // on a replaced machine, `New` creates it again.
        if row.shard == CATALOG {
            let wanted = if in_sync { DesiredState::Up } else { DesiredState::New };
            if !self.is_alive(row) {
                context.changes.push(self.order(dbid, row, wanted));
            }
            return;
        }
        let Some(config) = self.catalog.config(row.shard) else { return };

        // A replica that has every commit now must not be rebuilt unasked much later. The exception
        // is one that has lost its files, and stays in sync only for `min_in_sync`.
        let may_be_kept_for_minimum =
            config.required_copies() > 1 && self.detection.is_up(config.primary);
        if in_sync && !may_be_kept_for_minimum {
            recovery.mode = RecoverMode::Auto;
        }

        // An administrator has intervened, so earlier attempts no longer count.
        self.recovery.forget(dbid);
        self.recovery.mark_requested(row.instance);
        self.outages.leave_to_recovery(row.instance);
        self.detection.clock.forget_stalls(row.instance);
        self.detection.forget_flapping(&config);

        let Recovery { instance, mode, max_rate_bytes, .. } = *recovery;
        let readmission = Readmission { instance: Some(instance), mode, max_rate_bytes };
        self.readmission_changes(state, row.shard, &config, readmission, &mut context.changes);
    }

    /// Handles a new replica that cannot join, because the one that it replaces has become primary.
    /// It takes the place of the former primary instead, if the administrator has asked for that or
    /// if that one has left the set.
    fn redirect_replacement(
        &self,
        recovery: &Recovery,
        row: &Instance,
        config: &ShardConfig,
        context: &mut StepContext<'_>,
    ) -> Result<(), RecoveryError> {
        let mut instances = config.replicas.iter().map(|replica| replica.instance);
        let former = instances.find(|other| *other != config.primary && *other != row.instance);
        let Some(former) = former else { return Ok(()) };

        if !config.is_member(former) || recovery.replaces == Some(former) {
            let new = config.with_kind(row.instance, ReplicaKind::Replacement { of: former });
            context.changes.push(set_replicas(row.shard, config, new.replicas));
            return Ok(());
        }

        // A former primary that has failed is about to leave the set, so that is worth waiting for.
        if self.detection.is_up(former) { Err(RecoveryError::ReplacesPrimary) } else { Ok(()) }
    }
}

/// Returns whether one of these changes replaces the configuration of a shard.
fn changes_config(changes: &[Change], of: ShardId) -> bool {
    changes.iter().any(|change| matches!(change, Change::SwapConfig { shard, .. } if *shard == of))
}
