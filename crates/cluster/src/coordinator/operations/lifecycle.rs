//! The steps that start and stop a cluster. [`crate::coordinator::instance_specs`] has the order in
//! which processes stop.

use std::time::Duration;

use outrigger_replica::internals::{Denial, DenialReason};

use super::StepContext;
use super::start_check::StartCheck;
use crate::admin::Wait;
use crate::agent::ProcessState;
use crate::catalog::Change;
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Instance};
use crate::coordinator::{CATALOG, Coordinator};

/// How long a start waits for the agents that it needs. Hours later, when one of them returns, a
/// second site may be serving instead.
const AGENTS_TIMEOUT: Duration = Duration::from_secs(50);
/// How long a start waits for a standby that is not in sync. The cluster works without it.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Records the stop, and waits until the instances have exited. The standby and this
    /// coordinator stop only after the operation has ended.
    pub(super) fn stop_cluster(&self, context: &mut StepContext<'_>) {
        let state = context.state;
        if state.run_state != ClusterRunState::Stopped {
            context.changes.push(Change::SetRunState(ClusterRunState::Stopped));
            return context.wait("the stop is not recorded yet");
        }

        for (dbid, row) in state.instances.iter().filter(|(_, row)| row.shard != CATALOG) {
            if self.agents.may_have_process(*dbid, row, self.now) {
                context.wait(format!("{}: it is still running", row.label(*dbid)));
            }
        }
    }

    /// Starts the cluster if every shard has a replica that can start, or else the instances that
    /// should run and do not.
    pub(super) fn start_cluster(&mut self, context: &mut StepContext<'_>) -> Result<(), Denial> {
        let state = context.state;
        if state.run_state.is_running() {
            self.start_missing_instances(context);
            return Ok(());
        }

        // A process that is still stopping would report a failure, and the cluster would shut down
        // again.
        if self.agents.has_data_process(state) {
            context.wait("the cluster is still shutting down");
            return Ok(());
        }

        let is_early = self.now.since(context.since) < AGENTS_TIMEOUT;
        let check = self.operations.start_check.get_or_insert_with(StartCheck::default);
        match check.advance(state, &self.agents, context.out) {
            Err(Denial { reason: DenialReason::NotReady, text }) if is_early => context.wait(text),
            result => {
                self.operations.start_check = None;
                context.changes = result?;
                context.changes.push(Change::SetRunState(ClusterRunState::Running));
            }
        }
        Ok(())
    }

    /// Repeats the order of each instance that should run, but whose process has exited or is
    /// stopped.
    fn start_missing_instances(&self, context: &mut StepContext<'_>) {
        for (dbid, row) in &context.state.instances {
            let process = self.wanted_process(*dbid, row);
            if matches!(process, Some(ProcessState::Exited { .. } | ProcessState::Stopped)) {
                context.changes.push(self.order(*dbid, row, row.desired_state));
            }
        }
    }

    /// Waits until all replicas that commits wait for are up. An excluded replica stays excluded.
    pub(super) fn await_started(&self, context: &mut StepContext<'_>) -> Result<(), Denial> {
        let state = context.state;
        match &state.run_state {
            ClusterRunState::Running => {}
            ClusterRunState::ShutDown { reason } => {
                return Err(format!("the cluster has shut down: {reason}").into());
            }
            _ => return Err("the cluster was stopped again".into()),
        }

        context.waits = self.replicas_to_await(context);

        // The start check orders only the instances with data, so a stopped standby is ordered
        // here.
        for (dbid, row) in state.instances.iter().filter(|(_, row)| row.shard == CATALOG) {
            if self.wanted_process(*dbid, row) == Some(&ProcessState::Stopped) {
                context.changes.push(self.order(*dbid, row, row.desired_state));
            }
        }
        Ok(())
    }

    /// Returns the replicas that a new coordinator must hear before it can call the cluster
    /// healthy.
    pub(super) fn replicas_to_await(&self, context: &StepContext<'_>) -> Vec<Wait> {
        let state = context.state;
        let is_early = self.now.since(context.since) < STANDBY_TIMEOUT;
        let missing = state.instances.iter().filter(|(_, row)| {
            let is_expected = self.is_member(state, row) || (row.shard == CATALOG && is_early);
            is_expected && row.desired_state.should_run() && !self.has_joined(row, context)
        });
        missing.map(|(dbid, row)| self.replica_wait(state, *dbid, row)).collect()
    }

    /// Returns the process of an instance that should run, once its agent knows the last order.
    fn wanted_process(&self, dbid: Dbid, row: &Instance) -> Option<&ProcessState> {
        let is_wanted = matches!(row.desired_state, DesiredState::New | DesiredState::Up);
        let status = self.agents.status(dbid, row)?;
        if is_wanted && status.run >= row.run { Some(&status.process) } else { None }
    }
}
