//! The steps that disturb a healthy cluster: switchovers (S9), restarts, and the stop of a host.
//!
//! A switchover of a data shard asks the primary to step down, and [`crate::coordinator::failover`]
//! then promotes the mirror. For the catalog the standby reads the step from its own replica, and
//! activates itself.
//!
//! These steps have a time limit, so that none happens long after its administrator has given up.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Denial;
use outrigger_wal::{InstanceId, ShardId};

use super::StepContext;
use super::planning::{check_host, row_of};
use crate::agent::AgentRequest;
use crate::catalog::CatalogState;
use crate::catalog::operation::Step;
use crate::catalog::tables::{DesiredState, Instance};
use crate::coordinator::event::Action;
use crate::coordinator::replica_changes::bump_version;
use crate::coordinator::replica_recovery::Readmission;
use crate::coordinator::{CATALOG, Coordinator};
use crate::failover::readiness::WaitReason;

const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than an agent waits by default before it kills a process.
const RESTART_TIMEOUT: Duration = Duration::from_secs(50);
/// The pause before a standby repeats an activation.
const ACTIVATION_PAUSE: Duration = Duration::from_secs(2);

impl Coordinator {
    /// Makes `to` the primary of its shard. If that is not possible, an optional switchover lets
    /// the operation go on, and any other ends it.
    pub(super) fn switch_over(
        &mut self,
        to: InstanceId,
        is_optional: bool,
        context: &mut StepContext<'_>,
    ) -> Result<(), Denial> {
        let row = row_of(context.state, to)?;
        let shard = row.shard;
        let is_late = self.now.since(context.since) >= STEP_TIMEOUT;
        let Some(config) = self.catalog.config(shard) else {
            context.wait(format!("content {shard} has no configuration yet"));
            return Ok(());
        };
        if config.primary == to {
            return self.await_redundancy(row, &config, context);
        }

        let is_switching = self.primary_changes.pending(shard, config.epoch).is_some()
            || self.records.has_failover(shard);
        let reason = match self.switchover_obstacle(row, &config) {
            Some(obstacle) => obstacle,
            None => {
                if context.may_ask && !is_switching && !is_late {
                    self.request_switchover(shard, to, config.primary, context.out);
                }
                "the primary has not stepped down".to_owned()
            }
        };

        // A switchover that has begun is awaited even after the time limit, because it may
        // complete.
        let may_succeed = is_running_member(row, &config)
            && !self.is_held_by_old_store(row)
            && !self.differs(&config, to);
        if is_switching || (may_succeed && !is_late) {
            context.wait(format!("content {shard}: {reason}"));
            return Ok(());
        }

        let failure = format!("content {shard} could not switch over: {reason}");
        if !is_optional {
            return Err(failure.into());
        }
        context.fail(failure);
        Ok(())
    }

    /// Returns why the primary cannot be asked now to switch over to this mirror.
    fn switchover_obstacle(&self, mirror: &Instance, config: &ShardConfig) -> Option<String> {
        if let Err(denial) = self.check_same_state(mirror) {
            return Some(denial.text);
        }

        let text = if !is_running_member(mirror, config) {
            "the replicas are not in sync; run `outrigger recover` first"
        } else if mirror.shard == CATALOG {
            // The coordinator never asks: see `take_over_if_planned`.
            "the standby has not been activated, which needs a majority of the agents"
        } else if !self.detection.is_up(mirror.instance) || !self.detection.is_up(config.primary) {
            "the primary or its mirror is not up"
        } else {
            let reason = self.detection.why_unready(mirror.instance, config.epoch)?;
            return Some(self.cannot_serve_text(mirror, reason));
        };
        Some(text.to_owned())
    }

    /// Refuses a switchover to a mirror that has been unable to serve for a while. A store that is
    /// only busy gets the time of the step to catch up.
    pub(super) fn check_successor(&self, row: &Instance) -> Result<(), Denial> {
        self.check_same_state(row)?;
        match self.readiness(row).waits_for {
            None | Some(WaitReason::Apply) => Ok(()),
            Some(reason) => Err(self.cannot_serve_text(row, reason).into()),
        }
    }

    fn cannot_serve_text(&self, row: &Instance, reason: WaitReason) -> String {
        let name = self.catalog.name_of(row.instance);
        let advice =
            if self.is_held_by_old_store(row) { "; `outrigger recover` restarts it" } else { "" };
        format!("{name} could not serve as primary: {reason}{advice}")
    }

    /// Waits until a shard is redundant again after a switchover, so that no other shard is
    /// disturbed before that.
    fn await_redundancy(
        &self,
        primary: &Instance,
        config: &ShardConfig,
        context: &mut StepContext<'_>,
    ) -> Result<(), Denial> {
        let shard = primary.shard;
        let elapsed = self.now.since(context.since);
        if shard != CATALOG && config.members().count() == 1 {
            self.readmit_old_primary(shard, config, context);
        }

        // After the activation of a standby, the new coordinator first has to hear every replica.
        let is_settled = if shard == CATALOG {
            self.replicas_to_await(context).is_empty() || elapsed >= STEP_TIMEOUT
        } else {
            self.is_redundant_again(shard, config, context)
        };
        if is_settled {
            // The new primary may already have asked to remove a mirror that was late. A new
            // version of the configuration makes that request fail, and the primary decides again.
            if shard != CATALOG {
                context.changes.push(bump_version(shard, config));
            }
            return Ok(());
        }

        let text = format!("content {shard} has switched over, but is not in sync again");
        if elapsed >= 2 * STEP_TIMEOUT {
            return Err(text.into());
        }
        context.wait(text);
        Ok(())
    }

    /// Returns whether a shard has a working mirror in its new epoch. The in-sync set does not
    /// change with the primary, so only reports and heartbeats can show that.
    fn is_redundant_again(
        &self,
        shard: ShardId,
        config: &ShardConfig,
        context: &StepContext<'_>,
    ) -> bool {
        let mut rows = config.members().filter_map(|member| context.state.row_of(member));
        self.reports.is_settled(shard, config) && rows.all(|(_, row)| self.has_joined(row, context))
    }

    /// Readmits the old primary after a switchover. The new one goes on alone if the old one does
    /// not connect within the grace period, but that is no failure which needs an administrator.
    fn readmit_old_primary(
        &self,
        shard: ShardId,
        config: &ShardConfig,
        context: &mut StepContext<'_>,
    ) {
        let left_out = config
            .replicas
            .iter()
            .find(|replica| replica.excluded && self.detection.is_up(replica.instance));

        if let Some(replica) = left_out
            && let Ok(row) = row_of(context.state, replica.instance)
            && !self.may_have_lost_commits(context.state, row)
        {
            let readmission =
                Readmission { instance: Some(row.instance), ..Readmission::default() };
            self.readmission_changes(
                context.state,
                shard,
                config,
                readmission,
                &mut context.changes,
            );
        }
    }

    /// Activates this standby if an operation waits for that. The voters decide as for any other
    /// activation (S8), so a request at the wrong moment loses nothing.
    pub(super) fn take_over_if_planned(&mut self, out: &mut Vec<Action>) {
        let own = self.catalog.identity().instance;
        let config = self.catalog.own_config();
        let is_standby =
            config.is_some_and(|config| config.primary != own && config.is_member(own));

        // A standby that replays its log passes through steps that were completed long ago.
        let applied = self.catalog.revision().applied;
        let is_current =
            self.reports.progress(CATALOG, own).is_some_and(|progress| progress.durable <= applied);
        if !is_standby || !is_current || self.now < self.operations.activate_at {
            return;
        }

        if let Some(administrator) = self.switchover_requester(own) {
            self.operations.activate_at = self.now.plus(ACTIVATION_PAUSE);
            out.push(Action::Activate { administrator });
        }
    }

    /// Returns the administrator of the operation that waits for a switchover to `standby`.
    fn switchover_requester(&self, standby: InstanceId) -> Option<String> {
        self.catalog.read(|state| {
            let waiting = state.running_operations().find(|operation| {
                let step = operation.steps.front();
                matches!(step, Some(Step::Switchover { to, .. }) if *to == standby)
            })?;
            (!waiting.is_stale(self.utc_micros())).then(|| waiting.administrator.clone())
        })
    }

    /// Has the agent replace the process `pid` of an instance. A data replica is restarted only
    /// while it is the mirror of a running primary, so that its shard keeps serving.
    pub(super) fn restart(&self, instance: InstanceId, pid: u32, context: &mut StepContext<'_>) {
        let Some((dbid, row)) = context.state.row_of(instance) else { return };
        let config = self.catalog.config_in(context.state, row.shard);
        let is_redundant = config.is_some_and(|config| {
            config.primary != instance && self.detection.is_up(config.primary)
        });

        let obstacle = if self.agents.status(dbid, row).is_none() {
            "its agent does not answer"
        } else if self.pid_of(row) != Some(pid) {
            // The old process is gone, which completes the step.
            return;
        } else if row.shard != CATALOG && !is_redundant {
            "it is not the mirror of a running primary"
        } else {
            self.ask_to_restart(row, pid, context);
            "its old process has not exited yet"
        };

        let has_failed_over = row.shard != CATALOG && self.is_primary(row);
        if self.now.since(context.since) < RESTART_TIMEOUT && !has_failed_over {
            context.wait(format!("{}: {obstacle}", row.label(dbid)));
        } else {
            context.fail(format!("{} was not restarted: {obstacle}", row.label(dbid)));
        }
    }

    pub(super) fn ask_to_restart(&self, row: &Instance, pid: u32, context: &mut StepContext<'_>) {
        if !context.may_ask {
            return;
        }

        let Some(dbid) = self.catalog.dbid_of(row.instance) else { return };
        let request = AgentRequest::Restart {
            cluster: self.catalog.identity().cluster,
            coordinator_epoch: self.catalog.epoch_number(),
            dbid,
            pid,
        };
        context.out.push(Action::AskAgent { host: row.host.clone(), request });
    }

    /// Orders every instance on a host to stop. Earlier steps have moved its primaries away.
    pub(super) fn stop_host(
        &self,
        host: &str,
        context: &mut StepContext<'_>,
    ) -> Result<(), Denial> {
        // The cluster may have changed since the plan.
        if let Some(shard) = self.primaries_to_move(context.state, host)?.first() {
            return Err(format!("the primary of content {shard} is on host {host} again").into());
        }

        for (dbid, row) in &context.state.instances {
            if row.host == host && row.desired_state.should_run() {
                context.changes.push(self.order(*dbid, row, DesiredState::Down));
            }
        }
        Ok(())
    }

    /// Waits until the host can be switched off: nothing runs there, and no commit waits for it.
    pub(super) fn await_host_stopped(
        &self,
        host: &str,
        context: &mut StepContext<'_>,
    ) -> Result<(), Denial> {
        let state = context.state;
        for (dbid, row) in state.instances.iter().filter(|(_, row)| row.host == host) {
            let name = row.label(*dbid);
            if row.desired_state.should_run() {
                return Err(format!("{name} has been started again in the meantime").into());
            }

            let is_last_copy = self.is_member(state, row) && self.other_copies(state, row) == 0;
            if is_last_copy || self.is_primary(row) {
                context.changes.push(self.order(*dbid, row, DesiredState::Up));
                let text = format!("{name} keeps running, because its content now depends on it");
                return Err(text.into());
            }

            if !self.agents.is_connected(host) && self.is_reachable(row.shard, row.instance) {
                context.waits.push(self.replica_wait(state, *dbid, row));
            } else if self.agents.may_have_process(*dbid, row, self.now) {
                context.wait(format!("{name}: it is still running"));
            } else if self.is_member(state, row) {
                context.wait(format!("{name}: commits still wait for it"));
            }
        }

        Ok(())
    }

    /// Counts the other replicas of its shard that are in sync, should run, and have not failed.
    pub(super) fn other_copies(&self, state: &CatalogState, row: &Instance) -> usize {
        let replicas = state.instances.values().filter(|other| other.shard == row.shard);
        let others = replicas.filter(|other| other.instance != row.instance);
        others.filter(|other| self.is_working_copy(state, other)).count()
    }

    fn is_working_copy(&self, state: &CatalogState, row: &Instance) -> bool {
        row.desired_state.should_run()
            && self.is_member(state, row)
            && !self.detection.is_dead(row.instance)
    }

    /// Returns the shards whose primary is on this host, if every shard would keep enough in-sync
    /// replicas elsewhere.
    pub(super) fn primaries_to_move(
        &self,
        state: &CatalogState,
        host: &str,
    ) -> Result<Vec<ShardId>, Denial> {
        check_host(state, host)?;

        let mut primaries = Vec::new();
        for row in state.instances.values().filter(|row| row.host == host) {
            let shard = row.shard;
            let Some(config) = self.catalog.config_in(state, shard) else { continue };
            self.check_may_stop(state, row, config)?;

            if config.primary == row.instance {
                primaries.push(shard);
            }
        }

        Ok(primaries)
    }

    /// Refuses to stop a replica without which its shard could not commit.
    fn check_may_stop(
        &self,
        state: &CatalogState,
        row: &Instance,
        config: &ShardConfig,
    ) -> Result<(), Denial> {
        let Instance { shard, host, .. } = row;
        let text = match self.other_copies(state, row) {
            0 if *shard == CATALOG => format!(
                "host {host} has the coordinator, and no standby is in sync; see `outrigger state \
                 -f`, or create one with `outrigger standby init`"
            ),
            0 => format!(
                "content {shard} would have no in-sync replica outside of host {host}; recover it \
                 first"
            ),
            copies if copies < config.required_copies() => {
                format!(
                    "writes to content {shard} would block without host {host}; lower \
                     `min_in_sync` first"
                )
            }
            _ => return Ok(()),
        };
        Err(text.into())
    }
}

/// Returns whether a replica is in sync and should run.
fn is_running_member(row: &Instance, config: &ShardConfig) -> bool {
    config.is_member(row.instance) && row.desired_state.should_run()
}
