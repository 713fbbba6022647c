//! The agent of a host, as a step function: it starts, stops and watches the host's instances.
//!
//! A coordinator sends the desired state of each instance ([`InstanceSpec`]), any number of times.
//! Each specification has a run number, and the agent carries out each number once, so repeated and
//! late messages have no effect. Every [step](Agent::step) has the same stages:
//!
//! 1. The input changes what the agent knows: [`requests`] records what should run, and
//!    [`processes`] what does run.
//! 2. The responses that have waited for a save are sent, if that save is now durable.
//! 3. If nothing is unsaved, [`processes`] starts, stops or removes each instance that is not in
//!    its desired state. An agent that must leave its generation stops them all ([`generations`]).
//! 4. If the status has changed, the watchers receive it. That is how the coordinator learns that
//!    a process has exited.
//!
//! An instance that exits by itself is started again, after a pause or when the agent starts. That
//! is safe because the coordinator still decides whether its replica takes part. A rebuild that
//! exits is left to the coordinator.
//!
//! # Guarantees
//! - The agent refuses coordinators of a lower epoch. The highest epoch is durable before the agent
//!   responds (S0).
//! - A specification is durable before it is carried out.
//! - The agent never runs two processes in one data directory.
//! - An agent that is fenced for a new generation, or left out of one, runs nothing (S11).
//! - A host that has the only vote starts nothing after a boot until it has heard all others.
//!
//! This module does no I/O. Its driver, [`crate::daemon::agent`], handles processes, files and the
//! host's vote.

pub(crate) mod certificate;
mod generations;
mod message;
mod processes;
mod requests;
mod state;
mod step;

use std::collections::{BTreeMap, VecDeque};

use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::{Denial, Rules};
use outrigger_wal::ClusterId;

use self::processes::LocalProcess;
use crate::catalog::tables::Dbid;

pub(crate) use message::LastUpload;
pub use message::{
    AgentRequest, AgentResponse, ControlState, DataDirState, ExitCause, InstanceInventory,
    InstanceSpec, InstanceStatus, NetworkView, NewDataDir, ProcessState, ResolvedAddress,
    StoredCatalogBackup,
};
pub(crate) use requests::is_plausible_epoch;
pub use state::AgentState;
pub use step::{AgentAction, AgentInput};

/// The run number of an instance that has had no order in this generation.
const NO_ORDER: u64 = 0;

/// The agent of a host. See the module documentation.
#[derive(Debug, Default)]
pub struct Agent {
    state: AgentState,
    processes: BTreeMap<Dbid, LocalProcess>,
    /// Increases with every change of the status, so that watchers can wait for the next one.
    revision: u64,
    last_save: u64,
    last_durable_save: u64,
    pending_responses: Vec<PendingResponse>,
    watchers: Vec<Watcher>,
    /// The requests for a fence that have no answer yet, oldest first.
    fence_requests: VecDeque<u64>,
    /// Whether the driver is fencing the data directories for the oldest one.
    is_fencing: bool,
    /// How many hosts must answer before anything starts. See [`Self::require_generation_check`].
    awaited_peers: usize,
    rules: Rules,
}

/// A response that is sent once the save with this number is durable.
#[derive(Debug)]
struct PendingResponse {
    save: u64,
    op: u64,
    response: AgentResponse,
}

/// A request that waits for the status to change.
#[derive(Debug)]
struct Watcher {
    op: u64,
    known_revision: Option<u64>,
}

impl Agent {
    /// Creates an agent with this persistent state.
    #[must_use]
    pub fn new(state: AgentState) -> Self {
        Self { state, revision: 1, ..Self::default() }
    }

    /// Sets the safety rules that it enforces. Only a simulator leaves any out.
    #[must_use]
    pub const fn with_rules(mut self, rules: Rules) -> Self {
        self.rules = rules;
        self
    }

    /// Returns the persistent state.
    #[must_use]
    pub const fn state(&self) -> &AgentState {
        &self.state
    }

    /// Assigns the agent of a copied machine to the new cluster that the copies form. The caller
    /// saves the state.
    pub fn set_cluster(&mut self, cluster: ClusterId) {
        self.state.generation_state = GenerationState::new(cluster);
    }

    /// Starts the agent. `running` has the process id of each instance that has outlived the
    /// previous agent. The other instances are started if they should run.
    pub fn start(&mut self, running: &[(Dbid, u32)], out: &mut Vec<AgentAction>) {
        for (dbid, spec) in self.specs() {
            match running.iter().find(|(found, _)| *found == dbid) {
                Some(&(_, pid)) => self.resume_with_process(dbid, pid),
                None => self.resume_without_process(dbid, &spec),
            }
        }

        self.finish_step(out);
    }

    /// Handles one event and appends the actions that follow.
    pub fn step(&mut self, input: AgentInput, out: &mut Vec<AgentAction>) {
        match input {
            AgentInput::Request { op, request } => self.handle_request(op, request, out),
            AgentInput::Saved { number } => {
                self.last_durable_save = self.last_durable_save.max(number);
            }
            AgentInput::PeerGenerations(peers) => self.on_peer_generations(&peers, out),
            AgentInput::Started { dbid, pid } => {
                self.set_process(dbid, ProcessState::Running { pid });
            }
            AgentInput::Exited { dbid, cause, text } => self.on_exit(dbid, cause, text, out),
            AgentInput::StartAgain { dbid } => self.on_pause_over(dbid),
            AgentInput::RebuildProgress { dbid, done_bytes, total_bytes } => {
                self.set_process(dbid, ProcessState::Rebuilding { done_bytes, total_bytes });
            }
            AgentInput::Removed { dbid } => self.set_process(dbid, ProcessState::Removed),
            AgentInput::DataDirsChecked { op, unusable } => {
                respond(op, AgentResponse::DataDirsChecked { unusable }, out);
            }
            AgentInput::DataDirsInspected { op, data } => {
                self.finish_fence(op);
                respond(op, self.inventory(data), out);
            }
        }

        self.finish_step(out);
    }

    /// Runs the stages that follow every input.
    fn finish_step(&mut self, out: &mut Vec<AgentAction>) {
        self.send_saved_responses(out);

        // ORDER: a specification is durable before it is carried out.
        if self.last_durable_save == self.last_save {
            if !self.state.generation_state.is_active() {
                self.stand_down(out);
            } else if !self.awaits_generation_check() {
                self.reconcile(out);
            }
        }

        self.notify_watchers(out);
    }

    fn save(&mut self, out: &mut Vec<AgentAction>) {
        self.last_save = self.last_save.saturating_add(1);
        out.push(AgentAction::Save { number: self.last_save, state: self.state.clone() });
    }

    fn respond_when_saved(&mut self, op: u64, response: AgentResponse, out: &mut Vec<AgentAction>) {
        self.save(out);
        self.pending_responses.push(PendingResponse { save: self.last_save, op, response });
    }

    fn send_saved_responses(&mut self, out: &mut Vec<AgentAction>) {
        for pending in std::mem::take(&mut self.pending_responses) {
            if pending.save <= self.last_durable_save {
                respond(pending.op, pending.response, out);
            } else {
                self.pending_responses.push(pending);
            }
        }
    }

    /// Notes a change of the status, which the watchers receive at the end of the step.
    const fn advance_revision(&mut self) {
        self.revision = self.revision.saturating_add(1);
    }

    /// Responds to the watchers that do not know the current revision.
    fn notify_watchers(&mut self, out: &mut Vec<AgentAction>) {
        for watcher in std::mem::take(&mut self.watchers) {
            if watcher.known_revision == Some(self.revision) {
                self.watchers.push(watcher);
            } else {
                respond(watcher.op, self.status(), out);
            }
        }
    }

    /// Responds to all watchers, whether the status changed or not. The driver calls this when they
    /// have waited long enough.
    pub fn notify_all_watchers(&mut self, out: &mut Vec<AgentAction>) {
        for watcher in std::mem::take(&mut self.watchers) {
            respond(watcher.op, self.status(), out);
        }
    }

    /// Returns the status of all instances.
    #[must_use]
    pub fn status(&self) -> AgentResponse {
        let specs = self.state.specs.iter();
        AgentResponse::Status {
            revision: self.revision,
            cluster: self.state.is_claimed().then_some(self.state.cluster()),
            is_active: self.state.generation_state.is_active(),
            host: self.state.host.clone(),
            coordinator_epoch: self.state.coordinator_epoch,
            instances: specs.map(|(dbid, spec)| self.instance_status(*dbid, spec)).collect(),
        }
    }

    fn instance_status(&self, dbid: Dbid, spec: &InstanceSpec) -> InstanceStatus {
        InstanceStatus {
            dbid,
            shard: spec.shard,
            instance: spec.instance,
            run: self.state.done.get(&dbid).copied().unwrap_or(NO_ORDER),
            process: self.process_state(dbid),
            last_exit: self.last_exit(dbid),
        }
    }

    /// Combines what the driver has found in the data directories with the agent's own state.
    fn inventory(&self, data_dirs: Vec<(Dbid, DataDirState)>) -> AgentResponse {
        let instances = data_dirs.into_iter().filter_map(|(dbid, data)| {
            let spec = self.state.specs.get(&dbid)?.clone();
            Some(InstanceInventory { dbid, spec, process: self.process_state(dbid), data })
        });

        AgentResponse::Inventory {
            generation_state: self.state.generation_state.clone(),
            awaits_generation_check: self.awaits_generation_check(),
            host: self.state.host.clone(),
            coordinator_epoch: self.state.coordinator_epoch,
            catalog_backup: self.state.catalog_backup.clone(),
            instances: instances.collect(),
        }
    }

    fn specs(&self) -> Vec<(Dbid, InstanceSpec)> {
        self.state.specs.iter().map(|(dbid, spec)| (*dbid, spec.clone())).collect()
    }
}

fn respond(op: u64, response: AgentResponse, out: &mut Vec<AgentAction>) {
    out.push(AgentAction::Respond { op, response });
}

fn deny(op: u64, denial: impl Into<Denial>, out: &mut Vec<AgentAction>) {
    respond(op, AgentResponse::Denied(denial.into()), out);
}
