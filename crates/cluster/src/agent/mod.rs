//! The agent of a host, as a step function: it starts, stops and watches the host's instances.
//!
//! A coordinator sends the desired states of all instances ([`InstanceSpec`]), any number of times.
//! Each specification has a number (`run`), and the agent carries out each number once. Repeated
//! and late messages therefore have no effect. An instance that exits by itself is started again:
//! after a pause, or when the agent starts, as after a reboot. Whether its replica takes part is
//! for the coordinator to decide. A rebuild that exits is left to the coordinator.
//!
//! # Guarantees
//! - The agent refuses coordinators of a lower epoch. The highest epoch is durable before the agent
//!   responds (S0).
//! - A specification is durable before it is carried out.
//! - The agent never runs two processes in one data directory.
//! - An agent that is fenced for a new generation, or left out of one, runs nothing (S11).
//! - A host that has the only vote starts nothing after a boot until it has heard all others.
//!
//! [`crate::daemon`] handles processes and files. [`outrigger_replica::internals::voters`] has the
//! voter of the host.

pub(crate) mod certificate;
mod generations;
mod message;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use outrigger_net::derive_encoding;
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::{Denial, DenialReason, Rules};
use outrigger_wal::ClusterId;
use serde::{Deserialize, Serialize};

use crate::catalog::tables::{Dbid, DesiredState};

pub(crate) use message::LastUpload;
pub use message::{
    AgentRequest, AgentResponse, ControlState, DataDirState, ExitCause, InstanceInventory,
    InstanceSpec, InstanceStatus, NetworkView, NewDataDir, ProcessState, ResolvedAddress,
    StoredCatalogBackup,
};

/// The most by which an epoch may exceed the newest one that a host knows.
const MAX_EPOCH_STEP: u64 = 1 << 20;

/// Returns whether elections can have led from the epoch `known` to `claimed`; 0 is not known.
///
/// Each election adds one. A peer that could jump to the last number would leave none for the next
/// coordinator, even after its certificate is revoked.
#[must_use]
pub(crate) const fn is_plausible_epoch(known: u64, claimed: u64) -> bool {
    known == 0 || claimed.saturating_sub(known) <= MAX_EPOCH_STEP
}

/// The persistent state of an agent.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct AgentState {
    /// The generation of the cluster that claimed the agent; nil if none did yet.
    pub generation_state: GenerationState,
    /// The name of its host in the cluster.
    pub host: String,
    /// The highest epoch of a coordinator that it has seen (S0).
    pub coordinator_epoch: u64,
    /// The specification of each instance.
    pub specs: BTreeMap<Dbid, InstanceSpec>,
    /// The number of the last specification that was carried out, for each instance.
    pub done: BTreeMap<Dbid, u64>,
    /// The newest catalog backup that a coordinator has stored here.
    pub catalog_backup: Option<StoredCatalogBackup>,
}

impl AgentState {
    /// Returns the id of its cluster, in the last generation that it has entered.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.generation_state.generation()
    }

    /// Returns the encoded catalog backup, unless none was stored yet.
    pub(crate) fn backup_body(&self) -> Option<&Bytes> {
        self.catalog_backup.as_ref().map(|stored| &stored.body)
    }
}

/// An event for the agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AgentInput {
    Request {
        /// Identifies the response.
        op: u64,
        request: AgentRequest,
    },
    /// A requested save is durable.
    Saved {
        /// The number of the save.
        number: u64,
    },
    /// The generation states of those [`AgentState::peers_to_ask`] that have answered.
    PeerGenerations(Vec<GenerationState>),
    /// A process was started.
    Started { dbid: Dbid, pid: u32 },
    /// A process exited, or could not be started.
    Exited {
        dbid: Dbid,
        cause: ExitCause,
        /// The message for administrators.
        text: String,
    },
    /// The pause after [`AgentAction::StartAgain`] is over.
    StartAgain { dbid: Dbid },
    /// A rebuild has started, or has made progress.
    RebuildProgress {
        dbid: Dbid,
        /// The number of bytes copied.
        done_bytes: u64,
        /// The number of bytes to copy.
        total_bytes: u64,
    },
    /// A data directory was removed.
    Removed { dbid: Dbid },
    /// The data directories were checked.
    DataDirsChecked {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        /// The instances that cannot be started, with reasons.
        unusable: BTreeMap<Dbid, String>,
    },
    /// The control files were read.
    DataDirsInspected {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        /// The state of each data directory.
        data: Vec<(Dbid, DataDirState)>,
    },
}

/// An action that the agent requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AgentAction {
    /// Save the persistent state durably. [`AgentInput::Saved`] follows.
    Save {
        /// The number of the save.
        number: u64,
        state: AgentState,
    },
    /// Start the process of an instance. [`AgentInput::Started`] and later [`AgentInput::Exited`] follow.
    Start {
        dbid: Dbid,
        /// Its specification. `desired_state` says whether to create the data directory first, or
        /// to rebuild it from the primary.
        spec: InstanceSpec,
    },
    /// Wait before an instance that has exited is started again, longer each time.
    /// [`AgentInput::StartAgain`] follows.
    StartAgain { dbid: Dbid },
    /// Stop a process in order, with SIGTERM. [`AgentInput::Exited`] follows.
    Stop { dbid: Dbid },
    /// Remove a data directory. [`AgentInput::Removed`] follows.
    Remove {
        dbid: Dbid,
        /// Its specification, with the directory.
        spec: InstanceSpec,
    },
    /// Check these data directories. [`AgentInput::DataDirsChecked`] follows.
    CheckDataDirs {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        specs: Vec<(Dbid, InstanceSpec)>,
    },
    /// Read the control files in these data directories. [`AgentInput::DataDirsInspected`] follows.
    InspectDataDirs {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        specs: Vec<(Dbid, InstanceSpec)>,
        /// If present, no process runs. Fence the replicas of data by it, and read their logs too.
        fenced: Option<GenerationState>,
    },
    /// Send a response.
    Respond {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        response: AgentResponse,
    },
}

fn deny(op: u64, denial: impl Into<Denial>, out: &mut Vec<AgentAction>) {
    out.push(AgentAction::Respond { op, response: AgentResponse::Denied(denial.into()) });
}

/// Returns whether an instance has the directory of one that was removed.
fn reuses_directory(new: &InstanceSpec, old: &InstanceSpec) -> bool {
    old.desired_state == DesiredState::Removed
        && new.desired_state != DesiredState::Removed
        && new.data_dir == old.data_dir
}

/// The process of an instance, as the agent tracks it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct LocalProcess {
    process: ProcessState,
    /// The driver has an unanswered action for this instance.
    busy: bool,
    /// Why the process was told to stop, if it was.
    stop: Option<StopReason>,
    /// The process has exited, and is started again under its number if it should run.
    starts_again: bool,
    last_exit: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StopReason {
    /// The specification of the instance requires the process to exit.
    Specification,
    /// The process stops only to be started again.
    Restart,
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

    /// Assigns the agent of a copied machine to the cluster that the copies become. The caller
    /// saves the state.
    pub fn set_cluster(&mut self, cluster: ClusterId) {
        self.state.generation_state = GenerationState::new(cluster);
    }

    /// Starts the agent. `found` lists the running processes of its instances. The others that
    /// should run are started.
    pub fn start(&mut self, found: &[(Dbid, u32)], out: &mut Vec<AgentAction>) {
        for (dbid, spec) in &self.state.specs {
            let local = self.processes.entry(*dbid).or_default();
            let running = found.iter().find(|(running, _)| running == dbid);
            let carried_out = self.state.done.get(dbid) == Some(&spec.run);
            if let Some((_, pid)) = running {
                local.process = ProcessState::Running { pid: *pid };
            } else if carried_out && spec.desired_state.is_started_again() {
                local.starts_again = true;
            } else if carried_out && spec.desired_state.should_run() {
                let text = "it was not running when its agent started".to_owned();
                local.process = ProcessState::Exited { cause: ExitCause::Interrupted, text };
            } else if carried_out
                && self.state.specs.values().any(|other| reuses_directory(other, spec))
            {
                local.process = ProcessState::Removed;
            } else if carried_out && spec.desired_state == DesiredState::Removed {
                // The previous agent may have exited before the data was removed and reported. The
                // removal runs again.
                self.state.done.remove(dbid);
            }
        }

        self.settle(out);
    }

    /// Handles one event and appends the actions that follow.
    pub fn step(&mut self, input: AgentInput, out: &mut Vec<AgentAction>) {
        match input {
            AgentInput::Request { op, request } => self.handle_request(op, request, out),
            AgentInput::Saved { number } => {
                self.last_durable_save = self.last_durable_save.max(number)
            }
            AgentInput::PeerGenerations(generation_states) => {
                self.on_peer_generations(&generation_states, out)
            }
            AgentInput::Started { dbid, pid } => {
                self.set_process(dbid, ProcessState::Running { pid })
            }
            AgentInput::Exited { dbid, cause, text } => {
                if self.process_exited(dbid, cause, text) {
                    out.push(AgentAction::StartAgain { dbid });
                }
            }
            AgentInput::StartAgain { dbid } => {
                if let Some(local) = self.processes.get_mut(&dbid)
                    && !local.busy
                    && matches!(local.process, ProcessState::Exited { .. })
                {
                    local.starts_again = true;
                }
            }
            AgentInput::RebuildProgress { dbid, done_bytes, total_bytes } => {
                self.set_process(dbid, ProcessState::Rebuilding { done_bytes, total_bytes });
            }
            AgentInput::Removed { dbid } => self.set_process(dbid, ProcessState::Removed),
            AgentInput::DataDirsChecked { op, unusable } => out.push(AgentAction::Respond {
                op,
                response: AgentResponse::DataDirsChecked { unusable },
            }),
            AgentInput::DataDirsInspected { op, data } => {
                self.finish_fence(op);
                out.push(AgentAction::Respond { op, response: self.inventory(data) })
            }
        }

        self.settle(out);
    }

    fn handle_request(&mut self, op: u64, request: AgentRequest, out: &mut Vec<AgentAction>) {
        match request {
            AgentRequest::Claim { cluster, host } => {
                let own = self.state.cluster();
                if own == ClusterId::default() {
                    self.state.generation_state = GenerationState::new(cluster);
                    self.state.host = host;
                } else if own != cluster || self.state.host != host {
                    let text = format!(
                        "this agent belongs to cluster {own} as host {:?}; give the new cluster \
                         an agent with its own directory",
                        self.state.host
                    );
                    return deny(op, text, out);
                }

                self.respond_when_saved(op, AgentResponse::Accepted { number: None }, out);
            }
            AgentRequest::SetDesiredStates {
                number,
                cluster,
                coordinator_epoch,
                specs,
                catalog_backup,
            } => {
                let before = self.state.clone();
                self.observe_generation(cluster, out);
                if let Err(denial) = self.check_coordinator(cluster, coordinator_epoch) {
                    return deny(op, denial, out);
                }

                self.state.coordinator_epoch = coordinator_epoch;
                self.awaited_peers = 0;

                // Only the orders of a coordinator have a catalog backup, and a number that counts.
                let stored = &mut self.state.catalog_backup;
                let newest =
                    stored.as_ref().map(|stored| (stored.coordinator_epoch, stored.number));
                let order = Some((coordinator_epoch, number));
                let is_late = catalog_backup.is_some() && order < newest;
                if let Some(body) = catalog_backup
                    && order > newest
                {
                    *stored = Some(StoredCatalogBackup { coordinator_epoch, number, body });
                }

                for (dbid, spec) in specs {
                    self.accept_spec(dbid, spec, is_late);
                }

                if before == self.state {
                    out.push(AgentAction::Respond {
                        op,
                        response: AgentResponse::Accepted { number: Some(number) },
                    });
                } else {
                    self.respond_when_saved(
                        op,
                        AgentResponse::Accepted { number: Some(number) },
                        out,
                    );
                }
            }
            AgentRequest::SetRunning { dbid, up } => self.set_running(op, dbid, up, out),
            AgentRequest::Restart { cluster, coordinator_epoch, dbid, pid } => {
                if let Err(denial) = self.check_coordinator(cluster, coordinator_epoch) {
                    return deny(op, denial, out);
                }

                if let Some(local) = self.processes.get_mut(&dbid)
                    && local.process == (ProcessState::Running { pid })
                    && local.stop.is_none()
                {
                    local.stop = Some(StopReason::Restart);
                    out.push(AgentAction::Stop { dbid });
                }

                out.push(AgentAction::Respond {
                    op,
                    response: AgentResponse::Accepted { number: None },
                });
            }
            AgentRequest::Inspect => {
                out.push(AgentAction::InspectDataDirs { op, specs: self.specs(), fenced: None });
            }
            AgentRequest::Fence(fence) => self.fence(op, fence, out),
            AgentRequest::Readmit { cluster } => self.readmit(op, cluster, out),
            AgentRequest::Watch { known_revision } => {
                self.watchers.push(Watcher { op, known_revision });
            }
            AgentRequest::CreateVoter { .. } | AgentRequest::ReadVoter => {
                // The driver handles these requests itself, since it has the voter's file.
                deny(op, "this agent has no voter", out);
            }
            AgentRequest::LogEvent { .. }
            | AgentRequest::Certificate
            | AgentRequest::Wipe
            | AgentRequest::CheckNewDirs { .. }
            | AgentRequest::SurveyNetwork { .. } => {
                // The driver handles these requests itself, too.
                deny(op, "this agent has no access to its host", out);
            }
            AgentRequest::CheckDataDirs => {
                let data = self.state.specs.iter().filter(|(dbid, spec)| {
                    let is_data = spec.shard.0 >= 0 && spec.desired_state != DesiredState::Removed;
                    // An instance that was never created has no data directory to check.
                    is_data && !self.is_running(**dbid) && self.state.done.contains_key(*dbid)
                });
                let specs = data.map(|(dbid, spec)| (*dbid, spec.clone())).collect();
                out.push(AgentAction::CheckDataDirs { op, specs });
            }
        }
    }

    /// Starts or stops a coordinator or standby for an administrator.
    fn set_running(&mut self, op: u64, dbid: Dbid, up: bool, out: &mut Vec<AgentAction>) {
        if let Err(denial) = self.check_active() {
            return deny(op, denial, out);
        }

        let is_running = self.is_running(dbid);
        let Some(spec) = self.state.specs.get_mut(&dbid) else {
            return deny(op, format!("instance {dbid} is not on this host"), out);
        };
        if spec.shard.0 >= 0 {
            return deny(op, "only the coordinator starts and stops instances of data", out);
        }

        if up {
            self.awaited_peers = 0;
        }

        // A removed standby stays removed, because a later one may have its directory and port.
        let is_up = spec.desired_state.should_run() && is_running;
        if up != is_up && spec.desired_state != DesiredState::Removed {
            spec.desired_state = if up { DesiredState::Up } else { DesiredState::Down };
            spec.run = spec.run.saturating_add(1);
        }

        self.respond_when_saved(op, AgentResponse::Accepted { number: None }, out);
    }

    /// Stores a specification unless it is outdated. A stop of the cluster keeps the run number, so
    /// `is_late` breaks a tie. A different instance may take the dbid of a removed one.
    fn accept_spec(&mut self, dbid: Dbid, spec: InstanceSpec, is_late: bool) {
        let Some(known) = self.state.specs.get(&dbid) else {
            self.state.specs.insert(dbid, spec);
            return;
        };

        if known.instance != spec.instance {
            let gone = self
                .processes
                .get(&dbid)
                .is_some_and(|local| local.process == ProcessState::Removed);
            let is_removed = known.desired_state == DesiredState::Removed && gone;
            if !is_removed && known.run != generations::NO_ORDER {
                return;
            }

            self.processes.remove(&dbid);
            self.state.done.remove(&dbid);
            self.state.specs.insert(dbid, spec);
        } else if known.run < spec.run || (known.run == spec.run && !is_late) {
            self.state.specs.insert(dbid, spec);
        }
    }

    fn inventory(&self, data: Vec<(Dbid, DataDirState)>) -> AgentResponse {
        let inventory_of = |(dbid, data)| {
            let spec = self.state.specs.get(&dbid)?.clone();
            let process = self
                .processes
                .get(&dbid)
                .map_or(ProcessState::Stopped, |local| local.process.clone());
            Some(InstanceInventory { dbid, spec, process, data })
        };

        AgentResponse::Inventory {
            generation_state: self.state.generation_state.clone(),
            awaits_generation_check: self.awaits_generation_check(),
            host: self.state.host.clone(),
            coordinator_epoch: self.state.coordinator_epoch,
            catalog_backup: self.state.catalog_backup.clone(),
            instances: data.into_iter().filter_map(inventory_of).collect(),
        }
    }

    fn specs(&self) -> Vec<(Dbid, InstanceSpec)> {
        self.state.specs.iter().map(|(dbid, spec)| (*dbid, spec.clone())).collect()
    }

    /// S0: refuses other clusters and generations, and coordinators of a lower epoch.
    fn check_coordinator(&self, cluster: ClusterId, coordinator_epoch: u64) -> Result<(), Denial> {
        let own = self.state.cluster();
        if own == ClusterId::default() {
            let text = "this agent belongs to no cluster yet; `outrigger init` claims it";
            return Err(Denial { reason: DenialReason::Unclaimed, text: text.to_owned() });
        }
        if !cluster.is_same_cluster(own) {
            return Err(format!("this agent belongs to cluster {own}, not {cluster}").into());
        }
        self.check_generation(cluster)?;

        let known_epoch = self.state.coordinator_epoch;
        if coordinator_epoch < known_epoch {
            let text = format!(
                "refused a coordinator of epoch {coordinator_epoch}: this agent follows a newer \
                 one of epoch {known_epoch}; make the old one a standby with `outrigger \
                 standby init`"
            );
            return Err(Denial { reason: DenialReason::StaleEpoch, text });
        }

        if !is_plausible_epoch(known_epoch, coordinator_epoch) {
            return Err(format!(
                "refused a coordinator of epoch {coordinator_epoch}: no elections lead there from \
                 epoch {known_epoch}, which this agent follows"
            )
            .into());
        }
        Ok(())
    }

    fn is_running(&self, dbid: Dbid) -> bool {
        self.processes
            .get(&dbid)
            .is_some_and(|local| matches!(local.process, ProcessState::Running { .. }))
    }

    fn respond_when_saved(&mut self, op: u64, response: AgentResponse, out: &mut Vec<AgentAction>) {
        self.save(out);
        self.pending_responses.push(PendingResponse { save: self.last_save, op, response });
    }

    fn save(&mut self, out: &mut Vec<AgentAction>) {
        self.last_save = self.last_save.saturating_add(1);
        out.push(AgentAction::Save { number: self.last_save, state: self.state.clone() });
    }

    /// Returns whether the instance must be started again.
    fn process_exited(&mut self, dbid: Dbid, cause: ExitCause, text: String) -> bool {
        let spec = self.state.specs.get(&dbid);
        let is_wanted = spec.is_some_and(|spec| spec.desired_state.is_started_again());
        let rebuilding =
            spec.is_some_and(|spec| matches!(spec.desired_state, DesiredState::Rebuild(_)));
        let Some(local) = self.processes.get_mut(&dbid) else { return false };

        let stop = local.stop.take();
        let was_stopping = stop.is_some();
        let rebuilt = rebuilding
            && cause.is_success()
            && matches!(local.process, ProcessState::Rebuilding { .. });
        local.last_exit = if was_stopping || rebuilt { None } else { Some(text.clone()) };
        local.starts_again = stop == Some(StopReason::Restart);

        let process = match (was_stopping, rebuilt) {
            (true, _) => ProcessState::Stopped,
            (false, true) => ProcessState::Rebuilt,
            (false, false) => ProcessState::Exited { cause, text },
        };

        let has_exited = matches!(process, ProcessState::Exited { .. });
        self.set_process(dbid, process);
        has_exited && is_wanted
    }

    /// Records what the driver reports, which also answers its last action.
    fn set_process(&mut self, dbid: Dbid, process: ProcessState) {
        let local = self.processes.entry(dbid).or_default();
        local.busy = false;
        if local.process != process {
            local.process = process;
            self.revision = self.revision.saturating_add(1);
        }
    }

    /// Sends the responses whose save is durable, carries out specifications, and notifies
    /// watchers.
    fn settle(&mut self, out: &mut Vec<AgentAction>) {
        for pending in std::mem::take(&mut self.pending_responses) {
            if pending.save <= self.last_durable_save {
                out.push(AgentAction::Respond { op: pending.op, response: pending.response });
            } else {
                self.pending_responses.push(pending);
            }
        }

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

    /// Starts, stops or removes each instance that is not in its desired state.
    fn reconcile(&mut self, out: &mut Vec<AgentAction>) {
        let mut begun = Vec::new();
        for (dbid, spec) in &self.state.specs {
            let local = self.processes.entry(*dbid).or_default();
            if local.busy {
                continue;
            }

            let running = local.process.is_running();
            let is_new_order = self.state.done.get(dbid).is_none_or(|done| *done < spec.run);
            let starts_again = std::mem::take(&mut local.starts_again);

            let action = match spec.desired_state {
                DesiredState::Down if running && local.stop.is_none() => {
                    Some(AgentAction::Stop { dbid: *dbid })
                }
                DesiredState::Rebuild(_) | DesiredState::Removed
                    if running && is_new_order && local.stop.is_none() =>
                {
                    Some(AgentAction::Stop { dbid: *dbid })
                }
                DesiredState::Rebuild(_) if !running && local.process == ProcessState::Rebuilt => {
                    let spec = InstanceSpec { desired_state: DesiredState::Up, ..spec.clone() };
                    Some(AgentAction::Start { dbid: *dbid, spec })
                }
                DesiredState::New | DesiredState::Up
                    if !running && (is_new_order || starts_again) =>
                {
                    Some(AgentAction::Start { dbid: *dbid, spec: spec.clone() })
                }
                DesiredState::Rebuild(_) if !running && is_new_order => {
                    Some(AgentAction::Start { dbid: *dbid, spec: spec.clone() })
                }
                DesiredState::Removed if !running && is_new_order => {
                    Some(AgentAction::Remove { dbid: *dbid, spec: spec.clone() })
                }
                _ => None,
            };

            match action {
                Some(stop @ AgentAction::Stop { .. }) => {
                    local.stop = Some(StopReason::Specification);
                    out.push(stop);
                }
                Some(action) => {
                    local.busy = true;
                    local.process = ProcessState::Starting;
                    begun.push((*dbid, spec.run));
                    out.push(action);
                }
                None if is_new_order && local.stop.is_none() => begun.push((*dbid, spec.run)),
                None => {}
            }
        }

        if begun.is_empty() {
            return;
        }

        let changed = begun.iter().any(|(dbid, run)| self.state.done.get(dbid) != Some(run));
        self.state.done.extend(begun);
        self.revision = self.revision.saturating_add(1);
        if changed {
            // This save is not waited for. If the agent restarts first, it carries the
            // specification out again, which is harmless.
            self.save(out);
        }
    }

    /// Responds to the watchers that do not know the current revision.
    fn notify_watchers(&mut self, out: &mut Vec<AgentAction>) {
        for watcher in std::mem::take(&mut self.watchers) {
            if watcher.known_revision == Some(self.revision) {
                self.watchers.push(watcher);
            } else {
                out.push(AgentAction::Respond { op: watcher.op, response: self.status() });
            }
        }
    }

    /// Responds to all watchers, whether the status changed or not. The driver calls this when they
    /// have waited long enough.
    pub fn notify_all_watchers(&mut self, out: &mut Vec<AgentAction>) {
        for watcher in std::mem::take(&mut self.watchers) {
            out.push(AgentAction::Respond { op: watcher.op, response: self.status() });
        }
    }

    /// Returns the status of all instances.
    #[must_use]
    pub fn status(&self) -> AgentResponse {
        let status_of = |(dbid, spec): (&Dbid, &InstanceSpec)| InstanceStatus {
            dbid: *dbid,
            shard: spec.shard,
            instance: spec.instance,
            run: self.state.done.get(dbid).copied().unwrap_or(0),
            process: self
                .processes
                .get(dbid)
                .map_or(ProcessState::Stopped, |local| local.process.clone()),
            last_exit: self.processes.get(dbid).and_then(|local| local.last_exit.clone()),
        };

        AgentResponse::Status {
            revision: self.revision,
            cluster: Some(self.state.cluster()).filter(|own| *own != ClusterId::default()),
            is_active: self.state.generation_state.is_active(),
            host: self.state.host.clone(),
            coordinator_epoch: self.state.coordinator_epoch,
            instances: self.state.specs.iter().map(status_of).collect(),
        }
    }
}

impl ProcessState {
    /// Returns whether a process has the data directory.
    const fn is_running(&self) -> bool {
        matches!(self, Self::Running { .. } | Self::Rebuilding { .. })
    }
}

impl DesiredState {
    /// Returns whether a process should run in this state.
    #[must_use]
    pub const fn should_run(self) -> bool {
        matches!(self, Self::New | Self::Up | Self::Rebuild(_))
    }

    /// Returns whether an agent starts a process again that exited in this state.
    pub(crate) const fn is_started_again(self) -> bool {
        matches!(self, Self::New | Self::Up)
    }
}

derive_encoding!(version 1 => AgentState);
