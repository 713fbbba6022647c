//! The steps that bring replicas in sync and remove them. Each replica advances by itself, so that
//! one lost host holds up no other.

use outrigger_net::ReplicaKind;
use outrigger_wal::InstanceId;

use super::StepContext;
use crate::admin::{
    ConsistencyWarning, ConsistencyWarningKind, RecoverMode, ReplicaResult, Wait, WaitProgress,
};
use crate::agent::{ExitCause, ProcessState};
use crate::catalog::operation::{Recovery, RecoveryStage, Step};
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};
use crate::coordinator::replica_changes::set_replicas;
use crate::coordinator::replica_recovery::Readmission;
use crate::coordinator::{CATALOG, Coordinator};
use crate::failover::readiness::Readiness;

impl Coordinator {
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
    ) -> Result<Option<Wait>, &'static str> {
        let state = context.state;
        let instance = recovery.instance;
        let (dbid, row) = match state.row_of(instance) {
            Some((dbid, row)) if row.desired_state != DesiredState::Removed => (dbid, row),
            _ => return Err("it was removed"),
        };

        let in_sync = self.is_member(state, row);
        let config = self.catalog.config_in(state, row.shard);
        let is_excluded = config.is_some_and(|config| config.is_excluded(instance));

        let rebuilds = recovery.mode != RecoverMode::Auto && row.shard != CATALOG;
        let must_stop = rebuilds && is_excluded && self.may_run(dbid, row);
        let has_pending_swap = context.changes.iter().any(
            |change| matches!(change, Change::SwapConfig { shard, .. } if *shard == row.shard),
        );
        let has_new_loss = self.loss_epoch(row) != recovery.loss_epoch;

        match recovery.stage {
            // A second swap of the same version would fail the whole batch, every time.
            _ if has_pending_swap => {}
            // A primary that has begun to serve since the plan was made is left running.
            RecoveryStage::Hung { pid }
                if self.pid_of(row) == Some(pid) && !self.readiness(row).is_serving =>
            {
                self.ask_to_restart(row, pid, context);
                let text = format!("{}: its old process has not exited yet", row.label(dbid));
                return Ok(Some(Wait { text, ..Wait::default() }));
            }
            _ if has_new_loss && (!in_sync || recovery.replaces.is_some()) => {
                return Err("data loss was accepted since, so its content is left alone");
            }
            // An interrupted move has got as far as replacing it, so there is no place to return to.
            _ if config.is_some_and(|config| config.is_replaced(instance)) => {
                self.retire(Some(instance), context);
                return Ok(None);
            }
            RecoveryStage::Unsound => self.replace_unsound(recovery, dbid, row, context)?,
            // ORDER: a process that still ran when it was readmitted would join with its old data.
            RecoveryStage::Hung { .. } | RecoveryStage::Planned if must_stop => {
                if row.desired_state.should_run() {
                    context.changes.push(self.order(dbid, row, DesiredState::Down));
                }
            }
            RecoveryStage::Hung { .. } | RecoveryStage::Planned => {
                self.readmit(recovery, dbid, row, context);
            }
            _ if !row.desired_state.should_run() => {
                return Err("it was stopped, or could not be rebuilt; see `outrigger state -e`");
            }
            _ if config.is_some_and(|config| self.is_refused_member(dbid, row, config)) => {
                return Err(
                    "its primary is unsound and has refused the rebuild, so its files are kept",
                );
            }
            _ if config.is_some_and(|config| self.has_lost_source(row, config)) => {
                return Err("its primary has failed during the rebuild; see `outrigger state -e`");
            }
            RecoveryStage::Started if !in_sync => self.readmit(recovery, dbid, row, context),
            _ if is_excluded => return Err("it has failed again; see `outrigger state -e`"),
            _ if config
                .is_some_and(|config| config.displaced_by(instance) == Some(config.primary)) =>
            {
                self.redirect_replacement(recovery, row, context)?;
            }
            // Its primary may still be asking to remove it for its earlier absence. A new version
            // of the configuration makes that request fail, and the primary decides again.
            RecoveryStage::Started if row.shard != CATALOG => {
                if let Some(config) = config
                    && self.has_joined(row, context)
                {
                    context.changes.push(set_replicas(row.shard, config, config.replicas.clone()));
                    recovery.stage = RecoveryStage::Readmitted;
                }
            }
            _ if self.has_joined(row, context) && self.blocking_warning(state, dbid).is_none() => {
                context.operation.replicas.push(ReplicaResult { instance, mode: recovery.mode });
                self.retire(recovery.replaces, context);
                return Ok(None);
            }
            _ => {
                if let DesiredState::Rebuild(_) = row.desired_state {
                    recovery.mode = RecoverMode::Full;
                }
            }
        }

        if !recovery.is_awaited {
            return Ok(None);
        }
        Ok(Some(self.replica_wait(state, dbid, row)))
    }

    /// Returns whether a mirror's store is corrupt or supplies no snapshot, unlike its primary's.
    pub(super) fn is_unsound_mirror(&self, row: &Instance) -> bool {
        let is_unsound = |instance| self.detection.is_unsound(instance);
        let config = self.catalog.config(row.shard);
        is_unsound(row.instance) && config.is_some_and(|config| !is_unsound(config.primary))
    }

    /// Stops a running mirror, and orders its rebuild once the primary can do without its files.
    fn replace_unsound(
        &mut self,
        recovery: &mut Recovery,
        dbid: Dbid,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) -> Result<(), &'static str> {
        let Some(config) = self.catalog.config(row.shard) else { return Ok(()) };

        // Its log may be the only one with every commit by now.
        let is_source_unusable =
            self.detection.is_dead(config.primary) || self.detection.is_unsound(config.primary);
        if self.is_primary(row) || is_source_unusable {
            if !row.desired_state.should_run() {
                context.changes.push(self.order(dbid, row, DesiredState::Up));
            }
            return Err("its primary has failed or is unsound too, so its files are kept");
        }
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

    fn readmit(
        &mut self,
        recovery: &mut Recovery,
        dbid: Dbid,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) {
        let in_sync = self.is_member(context.state, row);
        recovery.stage = if in_sync { RecoveryStage::Started } else { RecoveryStage::Readmitted };

        if row.shard == CATALOG {
            // A standby whose directory is empty, as on a replaced machine, is created again.
            let wanted = if in_sync { DesiredState::Up } else { DesiredState::New };
            if !self.is_alive(row) {
                context.changes.push(self.order(dbid, row, wanted));
            }
        } else if let Some(config) = self.catalog.config(row.shard) {
            // A replica that has every commit now must not be rebuilt unasked much later. The
            // exception is one that has lost its files, and stays in sync only for `min_in_sync`.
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
            self.readmission_changes(
                context.state,
                row.shard,
                &config,
                readmission,
                &mut context.changes,
            );
        }
    }

    /// Handles a new replica that cannot join, because the one that it replaces has become primary.
    /// It takes the place of the former primary instead, if the administrator has asked for that or
    /// if that one has left the set.
    fn redirect_replacement(
        &self,
        recovery: &Recovery,
        row: &Instance,
        context: &mut StepContext<'_>,
    ) -> Result<(), &'static str> {
        let Some(config) = self.catalog.config_in(context.state, row.shard) else { return Ok(()) };
        let mut instances = config.replicas.iter().map(|replica| replica.instance);
        let former = instances.find(|other| *other != config.primary && *other != row.instance);
        let Some(former) = former else { return Ok(()) };

        if config.is_member(former) && recovery.replaces != Some(former) {
            // A former primary that has failed is about to leave.
            if self.detection.is_up(former) {
                return Err("the replica that it replaces is primary now; switch over, and run \
                            `outrigger recover`");
            }
        } else {
            let new = config.with_kind(row.instance, ReplicaKind::Replacement { of: former });
            context.changes.push(set_replicas(row.shard, config, new.replicas));
        }
        Ok(())
    }

    /// Removes a replica whose replacement is in sync at this moment.
    fn retire(&self, old: Option<InstanceId>, context: &mut StepContext<'_>) {
        let Some((dbid, row)) = old.and_then(|old| context.state.row_of(old)) else { return };
        if let Err(reason) = self.check_removable(row) {
            return context.fail(reason);
        }

        // The administrator saw older warnings in the plan, and chose to go on.
        if let Some(warning) = self.blocking_warning(context.state, dbid)
            && warning.since_micros > context.operation.submitted_at
        {
            return context.fail(format!("dbid {dbid} is not removed: {}", warning.text));
        }

        if row.desired_state != DesiredState::Removed {
            // S13: the replacement was empty, so it was allowed to copy a corrupt primary.
            if self.has_unsound_peer(row) {
                return context.fail(format!(
                    "dbid {dbid} is not removed: the store that replaces it is unsound, so it may \
                     have the only good copy of some rows"
                ));
            }
            context.changes.push(self.order(dbid, row, DesiredState::Removed));
        }
        context.operation.steps.push_front(Step::Remove(vec![row.instance]));
    }

    /// Returns whether another replica of the same shard reports an unsound store.
    fn has_unsound_peer(&self, row: &Instance) -> bool {
        let Some(config) = self.catalog.config(row.shard) else { return false };
        let mut instances = config.replicas.iter().map(|replica| replica.instance);
        instances.any(|other| other != row.instance && self.detection.is_unsound(other))
    }

    /// Orders the removal of replicas, and waits until the next operation can use their places.
    pub(super) fn remove(
        &self,
        replicas: &[InstanceId],
        context: &mut StepContext<'_>,
    ) -> Result<(), String> {
        let state = context.state;
        let mut unreachable = Vec::new();
        for (dbid, row) in replicas.iter().filter_map(|instance| state.row_of(*instance)) {
            self.check_removable(row)?;
            let config = self.catalog.config_in(state, row.shard);
            if row.desired_state != DesiredState::Removed {
                self.check_replica_is_redundant(state, dbid, row)?;
                context.changes.extend(self.removal(state, dbid, row));
            } else if config.is_none_or(|config| config.replica(row.instance).is_none())
                && !self.agents.is_connected(&row.host)
            {
                unreachable.push(row.label(dbid));
                continue;
            }
            context.wait(format!("{}: it is being removed", row.label(dbid)));
        }

        if context.waits.is_empty() {
            for name in unreachable {
                context
                    .warn(format!("{name}: its data will be removed when its agent is connected"));
            }
        }
        Ok(())
    }

    /// Returns the changes that order the removal of a replica. They must be applied in sequence.
    pub(super) fn removal(&self, state: &CatalogState, dbid: Dbid, row: &Instance) -> Vec<Change> {
        let mut changes = Vec::new();

        // ORDER: a replica that is out of sync is excluded first. That fails if it has just joined,
        // perhaps in the place of the only other mirror, and then the removal is decided again.
        if let Some(config) = state.shards.get(&row.shard).and_then(|it| it.register.config())
            && config.replica(row.instance).is_some_and(|it| !it.is_member && !it.excluded)
        {
            let mut replicas = config.replicas.clone();
            for replica in &mut replicas {
                replica.excluded |= replica.instance == row.instance;
            }
            changes.push(set_replicas(row.shard, config, replicas));
        }

        changes.push(self.order(dbid, row, DesiredState::Removed));
        changes
    }

    /// A replacement that was given up in a plan may have caught up since.
    pub(super) fn check_replica_is_redundant(
        &self,
        state: &CatalogState,
        dbid: Dbid,
        row: &Instance,
    ) -> Result<(), String> {
        let is_needed = row.shard != CATALOG && self.other_copies(state, row) < 2;
        if is_needed && self.is_member(state, row) && self.is_alive(row) {
            return Err(format!("dbid {dbid} is the only mirror of its content in sync by now"));
        }
        Ok(())
    }

    pub(super) fn check_removable(&self, row: &Instance) -> Result<(), String> {
        if self.is_primary(row) {
            let name = self.catalog.name_of(row.instance);
            return Err(format!("{name} is primary; switch over to another replica first"));
        }
        Ok(())
    }

    /// Returns whether the present process of a replica takes part in commits. The configuration
    /// alone may still speak of a process that has just exited.
    pub(super) fn has_joined(&self, row: &Instance, context: &StepContext<'_>) -> bool {
        let is_heard = self.detection.observation(row.instance).is_some_and(|observation| {
            let has_stream = observation
                .last_heartbeat
                .is_some_and(|heartbeat| heartbeat.stream_age_micros.is_some());
            observation.last_heard >= Some(context.since) && (has_stream || self.is_primary(row))
        });
        let is_built =
            !row.may_be_rebuilding && !matches!(row.desired_state, DesiredState::Rebuild(_));

        self.is_member(context.state, row)
            && is_built
            && !self.detection.is_lost(row.instance)
            && self.is_alive(row)
            && (row.shard == CATALOG || (is_heard && !self.is_yet_to_serve(row)))
    }

    /// Returns whether a primary does not serve, although it has the mirrors that it needs.
    fn is_yet_to_serve(&self, row: &Instance) -> bool {
        self.catalog.config(row.shard).is_some_and(|config| {
            config.primary == row.instance
                && !self.readiness(row).is_serving
                && !self.detection.lacks_min_in_sync(&config)
        })
    }

    pub(super) fn readiness(&self, row: &Instance) -> Readiness {
        let config = self.catalog.config(row.shard);
        config.and_then(|config| self.reported_readiness(row, &config)).unwrap_or_default()
    }

    pub(super) fn is_held_by_old_store(&self, row: &Instance) -> bool {
        self.readiness(row).is_held_by_old_store()
    }

    /// Returns why a replica cannot be trusted, even if it counts as in sync.
    fn blocking_warning(&self, state: &CatalogState, dbid: Dbid) -> Option<ConsistencyWarning> {
        let mut consistency_warnings = self.consistency_warnings.list(state).into_iter();
        consistency_warnings.find(|warning| {
            warning.dbid == Some(dbid) && warning.kind != ConsistencyWarningKind::NotCompared
        })
    }

    /// Describes how far a replica is on its way into the in-sync set.
    pub(super) fn replica_wait(&self, state: &CatalogState, dbid: Dbid, row: &Instance) -> Wait {
        let durable =
            |instance| self.reports.progress(row.shard, instance).unwrap_or_default().durable;
        let observation = self.detection.observation(row.instance);
        let recovered = observation.and_then(|observation| observation.recovered_to);
        let applied = observation.and_then(|it| Some(it.last_heartbeat?.progress?.applied));

        // The sum only has to change whenever the replica advances in any of these ways.
        let lsns = [Some(durable(row.instance)), recovered, applied].into_iter().flatten();
        let position = lsns.fold(0, |sum: u64, lsn| sum.wrapping_add(lsn.0));
        let mut wait = Wait { position, ..Wait::default() };

        let status = self.agents.status(dbid, row);
        let text = match (status.map(|status| &status.process), self.blocking_warning(state, dbid))
        {
            (Some(&ProcessState::Rebuilding { done_bytes: done, total_bytes: total }), _) => {
                let progress = Some(WaitProgress { done, total });
                wait = Wait { progress, position: done, ..wait };
                format!("{}/{} kB copied", done / 1024, total / 1024)
            }
            (_, Some(warning)) => {
                wait.is_blocked = true;
                warning.text
            }
            _ if self.is_alive(row) && self.is_primary(row) => {
                match self.readiness(row).waits_for {
                    Some(reason) => format!("it runs, but does not serve yet: {reason}"),
                    None => "it runs, but does not serve yet".to_owned(),
                }
            }
            _ if self.is_alive(row) => {
                let config = self.catalog.config_in(state, row.shard);
                let lag =
                    config.map_or(0, |config| durable(config.primary).since(durable(row.instance)));
                format!("it runs, and is {} kB behind", lag / 1024)
            }
            _ if !self.agents.is_connected(&row.host) => {
                wait.is_blocked = true;
                format!("the agent of {} does not answer; start it first", row.host)
            }
            (Some(ProcessState::Exited { cause, text }), _) => {
                wait.is_blocked = *cause != ExitCause::SourceUnavailable;
                text.clone()
            }
            _ => match status.and_then(|status| status.last_exit.as_ref()) {
                Some(exit) => format!("it does not serve yet; the process before: {exit}"),
                None => "it does not serve yet".to_owned(),
            },
        };

        Wait { text: format!("{}: {text}", row.label(dbid)), ..wait }
    }

    pub(in crate::coordinator) fn may_have_lost_commits(
        &self,
        state: &CatalogState,
        row: &Instance,
    ) -> bool {
        let floor =
            state.shards.get(&row.shard).map(|entry| entry.register.durable_floor(row.instance));
        let predates_loss = floor.map(|floor| floor.epoch) < self.loss_epoch(row);
        let warning =
            self.catalog.dbid_of(row.instance).and_then(|dbid| self.blocking_warning(state, dbid));
        let config = self.catalog.config_in(state, row.shard);
        config.is_none_or(|config| config.may_rebuild(row.instance))
            && (predates_loss || warning.is_some())
    }

    pub(super) fn loss_epoch(&self, row: &Instance) -> Option<u64> {
        if row.shard == CATALOG {
            return None;
        }
        Some(self.catalog.config(row.shard)?.accepted_loss?.epoch)
    }

    pub(super) fn is_member(&self, state: &CatalogState, row: &Instance) -> bool {
        self.catalog
            .config_in(state, row.shard)
            .is_some_and(|config| config.is_member(row.instance))
    }

    pub(super) fn is_primary(&self, row: &Instance) -> bool {
        self.catalog.is_primary(row.shard, row.instance)
    }

    pub(super) fn is_alive(&self, row: &Instance) -> bool {
        let has_process = self.pid_of(row).is_some() || !self.agents.is_connected(&row.host);
        let answers = self.is_reachable(row.shard, row.instance)
            && (row.shard == CATALOG || self.detection.is_up(row.instance));
        row.instance == self.catalog.identity().instance
            || (row.desired_state.should_run() && has_process && answers)
    }

    pub(super) fn pid_of(&self, row: &Instance) -> Option<u32> {
        match self.agents.status(self.catalog.dbid_of(row.instance)?, row)?.process {
            ProcessState::Running { pid } => Some(pid),
            _ => None,
        }
    }
}
