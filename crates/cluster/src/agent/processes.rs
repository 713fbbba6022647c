//! How an agent tracks the process of each instance, and brings it into its desired state.
//!
//! [`LocalProcess::next_step`] compares the two and chooses one step at a time. A rebuild, for
//! example, takes three: the old process is stopped, a process is started that copies the data, and
//! when that has succeeded, the instance is started on the new data.

use super::{Agent, AgentAction, ExitCause, InstanceSpec, ProcessState};
use crate::catalog::tables::{Dbid, DesiredState};

/// The process of an instance, as the agent tracks it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct LocalProcess {
    state: ProcessState,
    /// Whether the driver has yet to report the result of a start or a removal.
    awaits_driver: bool,
    /// Why the process was told to stop, if it was.
    stop_reason: Option<StopReason>,
    /// Whether the process has exited, and is due to start again without a new order.
    starts_again: bool,
    /// Why the last process exited, unless that was intended.
    last_exit: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StopReason {
    /// The specification of the instance, or the end of its generation, requires it.
    Required,
    /// The process stops only to be started again.
    Restart,
}

/// What brings an instance closer to its desired state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProcessStep {
    Stop,
    /// Start the process that the specification asks for, which may be a rebuild.
    Start,
    /// Start the instance on the data that its rebuild has produced.
    StartRebuilt,
    Remove,
}

impl LocalProcess {
    /// Chooses the next step. `is_new_order` says that the run number has not been carried out yet.
    fn next_step(&self, desired: DesiredState, is_new_order: bool) -> Option<ProcessStep> {
        if self.state.has_process() {
            let must_stop = match desired {
                DesiredState::New | DesiredState::Up => false,
                DesiredState::Down => true,
                // Once a rebuild has begun, the process is that rebuild, and must be left running.
                DesiredState::Rebuild(_) | DesiredState::Removed => is_new_order,
            };
            return (must_stop && !self.is_stopping()).then_some(ProcessStep::Stop);
        }

        match desired {
            DesiredState::New | DesiredState::Up if is_new_order || self.starts_again => {
                Some(ProcessStep::Start)
            }
            DesiredState::Rebuild(_) if self.state == ProcessState::Rebuilt => {
                Some(ProcessStep::StartRebuilt)
            }
            DesiredState::Rebuild(_) if is_new_order => Some(ProcessStep::Start),
            DesiredState::Removed if is_new_order => Some(ProcessStep::Remove),
            _ => None,
        }
    }

    /// Notes that a step has begun, and returns the action that performs it.
    fn begin(&mut self, step: ProcessStep, dbid: Dbid, spec: &InstanceSpec) -> AgentAction {
        let spec = spec.clone();
        let action = match step {
            ProcessStep::Stop => return self.stop(dbid, StopReason::Required),
            ProcessStep::Start => AgentAction::Start { dbid, spec },
            ProcessStep::StartRebuilt => {
                let spec = InstanceSpec { desired_state: DesiredState::Up, ..spec };
                AgentAction::Start { dbid, spec }
            }
            ProcessStep::Remove => AgentAction::Remove { dbid, spec },
        };

        self.awaits_driver = true;
        self.state = ProcessState::Starting;
        action
    }

    const fn stop(&mut self, dbid: Dbid, reason: StopReason) -> AgentAction {
        self.stop_reason = Some(reason);
        AgentAction::Stop { dbid }
    }

    const fn is_stopping(&self) -> bool {
        self.stop_reason.is_some()
    }

    /// Returns whether nothing runs, and nothing is being started or removed.
    pub(super) const fn is_idle(&self) -> bool {
        !self.awaits_driver && !self.state.has_process()
    }
}

impl Agent {
    /// Starts, stops or removes each instance that is not in its desired state.
    pub(super) fn reconcile(&mut self, out: &mut Vec<AgentAction>) {
        let mut carried_out = Vec::new();
        for (&dbid, spec) in &self.state.specs {
            let local = self.processes.entry(dbid).or_default();
            if local.awaits_driver {
                continue;
            }

            let is_new_order = self.state.done.get(&dbid).is_none_or(|done| *done < spec.run);
            let step = local.next_step(spec.desired_state, is_new_order);
            local.starts_again = false;
            if let Some(step) = step {
                out.push(local.begin(step, dbid, spec));
            }

            // An order stays new while its process stops, because a rebuild or a removal may have
            // to follow. An order that needs no step at all is carried out as it is.
            let is_carried_out = match step {
                Some(step) => step != ProcessStep::Stop,
                None => is_new_order && !local.is_stopping(),
            };
            if is_carried_out {
                carried_out.push((dbid, spec.run));
            }
        }

        self.record_carried_out(carried_out, out);
    }

    fn record_carried_out(&mut self, runs: Vec<(Dbid, u64)>, out: &mut Vec<AgentAction>) {
        if runs.is_empty() {
            return;
        }

        let has_new_run = runs.iter().any(|(dbid, run)| self.state.done.get(dbid) != Some(run));
        self.state.done.extend(runs);
        self.advance_revision();

        // The actions do not wait for this save. If the agent restarts before it is durable, it
        // carries the specification out again, which is harmless.
        if has_new_run {
            self.save(out);
        }
    }

    /// Takes over a process that the previous agent has started.
    pub(super) fn resume_with_process(&mut self, dbid: Dbid, pid: u32) {
        self.processes.entry(dbid).or_default().state = ProcessState::Running { pid };
    }

    /// Works out what has become of an instance that has no process when the agent starts.
    pub(super) fn resume_without_process(&mut self, dbid: Dbid, spec: &InstanceSpec) {
        let local = self.processes.entry(dbid).or_default();

        // An order that the previous agent has not begun is carried out like any new one.
        if self.state.done.get(&dbid) != Some(&spec.run) {
            return;
        }

        match spec.desired_state {
            DesiredState::New | DesiredState::Up => local.starts_again = true,
            DesiredState::Down => {}
            // The coordinator decides whether a rebuild is repeated.
            DesiredState::Rebuild(_) => {
                let text = "it was not running when its agent started".to_owned();
                local.state = ProcessState::Exited { cause: ExitCause::Interrupted, text };
            }
            // The directory belongs to another instance by now, so the removal must not run again.
            DesiredState::Removed if self.state.uses_directory(&spec.data_dir) => {
                local.state = ProcessState::Removed;
            }
            // The previous agent may have exited before the data was removed and reported.
            DesiredState::Removed => {
                self.state.done.remove(&dbid);
            }
        }
    }

    /// Records that a process has exited, and asks for a pause if it is to be started again.
    pub(super) fn on_exit(
        &mut self,
        dbid: Dbid,
        cause: ExitCause,
        text: String,
        out: &mut Vec<AgentAction>,
    ) {
        let desired = self.state.specs.get(&dbid).map(|spec| spec.desired_state);
        let Some(local) = self.processes.get_mut(&dbid) else { return };

        let stop_reason = local.stop_reason.take();
        local.starts_again = stop_reason == Some(StopReason::Restart);
        local.last_exit = None;

        let was_rebuild = matches!(desired, Some(DesiredState::Rebuild(_)))
            && matches!(local.state, ProcessState::Rebuilding { .. });
        if stop_reason.is_some() {
            self.set_process(dbid, ProcessState::Stopped);
        } else if was_rebuild && cause.is_success() {
            self.set_process(dbid, ProcessState::Rebuilt);
        } else {
            local.last_exit = Some(text.clone());
            self.set_process(dbid, ProcessState::Exited { cause, text });
            if desired.is_some_and(DesiredState::is_started_again) {
                out.push(AgentAction::StartAgain { dbid });
            }
        }
    }

    /// Lets an instance start again, unless a new order has dealt with it during the pause.
    pub(super) fn on_pause_over(&mut self, dbid: Dbid) {
        if let Some(local) = self.processes.get_mut(&dbid)
            && !local.awaits_driver
            && matches!(local.state, ProcessState::Exited { .. })
        {
            local.starts_again = true;
        }
    }

    /// Stops the process `pid` in order to start a new one. A repeated request finds another
    /// process id, and so has no effect.
    pub(super) fn restart(&mut self, dbid: Dbid, pid: u32, out: &mut Vec<AgentAction>) {
        if let Some(local) = self.processes.get_mut(&dbid)
            && local.state == (ProcessState::Running { pid })
            && !local.is_stopping()
        {
            out.push(local.stop(dbid, StopReason::Restart));
        }
    }

    /// Stops every process, whatever its specification says.
    pub(super) fn stop_all(&mut self, out: &mut Vec<AgentAction>) {
        for (&dbid, local) in &mut self.processes {
            if local.state.has_process() && !local.is_stopping() {
                out.push(local.stop(dbid, StopReason::Required));
            }
        }
    }

    /// Records what the driver reports, which also answers the last action for this instance.
    pub(super) fn set_process(&mut self, dbid: Dbid, state: ProcessState) {
        let local = self.processes.entry(dbid).or_default();
        local.awaits_driver = false;
        if local.state != state {
            local.state = state;
            self.advance_revision();
        }
    }

    pub(super) fn process_state(&self, dbid: Dbid) -> ProcessState {
        self.processes.get(&dbid).map_or(ProcessState::Stopped, |local| local.state.clone())
    }

    pub(super) fn last_exit(&self, dbid: Dbid) -> Option<String> {
        self.processes.get(&dbid)?.last_exit.clone()
    }

    /// Returns whether the instance itself runs. Its rebuild does not count.
    pub(super) fn is_running(&self, dbid: Dbid) -> bool {
        matches!(self.process_state(dbid), ProcessState::Running { .. })
    }
}

impl ProcessState {
    /// Returns whether a process uses the data directory: the instance, or its rebuild.
    const fn has_process(&self) -> bool {
        matches!(self, Self::Running { .. } | Self::Rebuilding { .. })
    }
}

impl DesiredState {
    /// Returns whether a process should run in this state.
    #[must_use]
    pub const fn should_run(self) -> bool {
        matches!(self, Self::New | Self::Up | Self::Rebuild(_))
    }

    /// Returns whether an agent restarts a process that has exited in this state.
    pub(crate) const fn is_started_again(self) -> bool {
        matches!(self, Self::New | Self::Up)
    }
}
