//! The agent of a host: it runs the instances as child processes and keeps its state in a file.
//!
//! One task steps the agent's state machine. The network, the disk and the threads that wait for
//! processes put events into its queue. State is durable before the state machine hears that it was
//! saved. Instances survive an agent that is killed, and the next agent adopts them. SIGTERM and
//! Ctrl-C stop the instances cleanly first.

mod admission;
mod children;
mod data_dirs;
mod inspection;
mod instance_config;
mod listener;
mod log_files;
pub(crate) mod machine;
mod obstacles;
mod process;
pub(crate) mod reload;
mod restores;
mod voter;
mod wipe;

use std::path::Path;
use std::time::{Duration, Instant};

use outrigger_net::internals::rpc::{Encoding, Reply, RpcClient};
use outrigger_node::internals::{check_exposure, create_dir};
use outrigger_node::{Certificates, Error, ProcessKind};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::voters::VoterRequest;
use outrigger_replica::internals::{DualSlotFile, FileKind, FileSlots};
use outrigger_wal::ClusterId;
use outrigger_wal::internals::disk::DirLock;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use self::children::ChildProcesses;
use self::listener::AgentListener;
use self::log_files::LogLimiter;
use self::machine::Machine;
use self::voter::AgentVoter;
use crate::agent::{
    Agent, AgentAction, AgentInput, AgentRequest, AgentResponse, AgentState, ExitCause, NewDataDir,
};
use crate::catalog::tables::DesiredState;
use crate::client::agent_rpc::VoterAnswer;
use crate::client::machine_rpc::{MachineReport, MachineRequest};
use crate::config::AgentConfig;
use crate::daemon::instance_program::{self, Resolution};
use crate::daemon::known_addresses::KnownAddresses;
use crate::daemon::monitoring::report_agent;
use crate::daemon::signals::{Signals, Stop};
use crate::service::application::OnListening;

/// A watch request is answered after this time even if nothing has changed.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before an agent that awaits the generation check asks the other hosts again.
const GENERATION_CHECK_PAUSE: Duration = Duration::from_millis(200);
/// The variable that names systemd's socket. No child gets it, because an embedder's program might
/// report its own readiness or exit there as if it were the service.
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

#[expect(clippy::large_enum_variant, reason = "an agent has few events")]
pub(crate) enum AgentEvent {
    Agent(AgentInput),
    /// The other agents that answered after the start.
    OtherVoters(Vec<VoterAnswer>),
    /// A request about the machine, and where its answer goes.
    Machine(MachineRequest, Reply<MachineRequest>),
    Vote(VoterRequest, Reply<VoterRequest>),
    /// The machine was examined again.
    Examined(Option<admission::Evidence>),
}

/// Whoever can replace the agent's directory can forge its PID files and its orders. That is no
/// reason to refuse, because the volumes of containers are often writable by everybody.
fn warn_if_exposed(dir: &Path) {
    let resolution = std::path::absolute(dir).and_then(|dir| instance_program::resolve(&dir));
    if let Ok(Resolution::Exposed(exposure)) = resolution {
        tracing::warn!(
            "another user could replace the agent's directory, and so control its instances: \
             {exposure}"
        );
    }
}

/// Runs an agent until it is told to stop. With `die_with_agent` its instances are killed when it
/// exits, however it exits.
///
/// # Errors
/// The agent could not start, or it failed.
pub fn run_agent(
    config: &AgentConfig,
    die_with_agent: bool,
    on_listening: OnListening,
) -> Result<Stop, Error> {
    let runtime = outrigger_node::internals::build_runtime()?;
    let _within = runtime.enter();
    let mut signals = Signals::new()?;
    let dir = &config.data_dir;
    // ORDER: the release is the version of the addresses. It is checked again under the lock.
    outrigger_node::internals::check_release(dir)?;
    let mut addresses = KnownAddresses::load(dir)?;

    check_exposure(&config.listen, config.tls.as_ref(), config.plaintext)?;
    let certificates = Certificates::load(config.tls.as_deref(), ProcessKind::Agent)?;
    create_dir(dir)?;
    warn_if_exposed(dir);

    let lock = DirLock::acquire(dir)?;
    outrigger_node::internals::check_release(dir)?;
    outrigger_node::internals::record_release(&lock);

    let advice = "move these two files away; the coordinator then sends its orders again";
    let failed = |error| Error::slots(dir, error, advice);
    let slots = Box::new(FileSlots::new(dir, "agent"));
    let (state_file, body) = DualSlotFile::open(slots, FileKind::Agent).map_err(failed)?;
    let mut state = match body {
        None => AgentState::default(),
        Some(body) => AgentState::decode(&body).map_err(|cause| {
            failed(outrigger_replica::internals::ConfigError::Malformed {
                place: state_file.location(),
                cause,
            })
        })?,
    };

    let (events, queue) = unbounded_channel();
    let children = ChildProcesses::new(config, die_with_agent, events.clone());
    if state == AgentState::default() {
        tracing::info!("a new agent, in no cluster yet; `outrigger init` creates one");
    }

    let voter = AgentVoter::open(dir);
    let machine = Machine::open(dir, &config.listen, &state, certificates.client())?;
    state.coordinator_epoch = inspection::followed_epoch(&state);

    let agent = Agent::new(state);
    let logs = LogLimiter::start(dir.join("instances"))?;
    let mut agent_loop = AgentLoop {
        config: config.clone(),
        client: certificates.client(),
        certificates: certificates.clone(),
        agent,
        state_file,
        children,
        logs,
        listener: None,
        voter,
        machine,
        events: events.clone(),
    };

    runtime.block_on(async {
        let evidence = agent_loop.machine.clone().examine().await;
        agent_loop.machine.judge(evidence.as_ref());
        let listener =
            AgentListener::open(config, agent_loop.agent.state(), &certificates, events).await?;
        let address = listener.local_addr();
        agent_loop.listener = Some(listener);
        agent_loop.start()?;
        on_listening(address);

        let stop = agent_loop.run(queue, &mut signals, &mut addresses).await?;
        let Some(stop) = stop else {
            tracing::info!("SIGHUP: the agent exits, and its instances keep running");
            return Ok(Stop::Terminated);
        };

        agent_loop.children.stop_all().await;
        Ok(stop)
    })
}

struct AgentLoop {
    config: AgentConfig,
    client: RpcClient,
    certificates: Certificates,
    agent: Agent,
    state_file: DualSlotFile,
    children: ChildProcesses,
    logs: LogLimiter,
    listener: Option<AgentListener>,
    voter: AgentVoter,
    machine: Machine,
    events: UnboundedSender<AgentEvent>,
}

impl AgentLoop {
    fn start(&mut self) -> Result<(), Error> {
        let state = self.agent.state();
        self.children.set_cluster(state.cluster());
        let found = self.children.adopt_running(&state.specs);
        for (dbid, _) in &found {
            let dir = state.specs.get(dbid).map(|spec| Path::new(&spec.data_dir));
            if let Some(Err(error)) = dir.map(|dir| self.children.data_dirs.check_permitted(dir)) {
                tracing::warn!(%dbid, %error, "an instance runs on; it will not be started again");
            }
        }

        match self.machine.quarantine_reason() {
            Some(_) => self.examine_later(),
            None => self.begin_generation_check(),
        }

        let mut out = Vec::new();
        self.agent.start(&found, &mut out);
        self.perform(out)
    }

    /// Begins to find out what has happened while this agent was away.
    fn begin_generation_check(&mut self) {
        if let Some(vote) = self.voter.acceptor() {
            self.agent.require_generation_check(vote, |dbid| self.children.has_live_process(dbid));
        }
        if self.agent.awaits_generation_check() {
            tracing::info!(
                "this host has the only vote, so it starts nothing until all others answer or \
                 an administrator runs `outrigger start`"
            );
        }
        self.ask_peer_generations(Duration::ZERO);
    }

    fn ask_peer_generations(&self, delay: Duration) {
        self.voter.ask_others(self.agent.state(), &self.client, self.events.clone(), delay);
    }

    /// Returns the signal that stops the instances, too; `None` after SIGHUP.
    async fn run(
        &mut self,
        mut queue: UnboundedReceiver<AgentEvent>,
        signals: &mut Signals,
        addresses: &mut KnownAddresses,
    ) -> Result<Option<Stop>, Error> {
        // Without a handler, the signal would be ignored under `nohup` and in a container.
        let mut hangup = signal(SignalKind::hangup())
            .inspect_err(|error| tracing::warn!(%error, "the agent cannot handle SIGHUP"))
            .ok();
        let mut last_watch = Instant::now();
        let mut is_quarantined = self.machine.quarantine_reason().is_some();
        let restarts = metrics::counter!("outrigger_agent_restarts_total");

        loop {
            let wait = WATCH_INTERVAL.saturating_sub(last_watch.elapsed());
            let wait = wait.min(self.children.next_kill()).min(self.children.next_start());
            let mut out = Vec::new();
            tokio::select! {
                biased;
                stop = signals.next() => return Ok(Some(stop)),
                Some(()) = async { hangup.as_mut()?.recv().await } => return Ok(None),
                received = queue.recv() => match received {
                    Some(event) => self.handle(event, &mut out),
                    None => return Ok(Some(Stop::Terminated)),
                },
                () = tokio::time::sleep(wait) => {}
            }

            self.children.kill_overdue();
            while let Some(dbid) = self.children.take_due_start() {
                restarts.increment(1);
                self.agent.step(AgentInput::StartAgain { dbid }, &mut out);
            }

            if last_watch.elapsed() >= WATCH_INTERVAL {
                last_watch = Instant::now();
                self.limit_logs();
                addresses.update(self.agent.state());
                self.machine.update(self.agent.state());
                report_agent(&self.agent, &self.certificates);
                self.agent.notify_all_watchers(&mut out);
            }

            self.perform(out)?;
            if is_quarantined && self.machine.quarantine_reason().is_none() {
                is_quarantined = false;
                self.leave_quarantine()?;
            }
        }
    }

    fn handle(&mut self, event: AgentEvent, out: &mut Vec<AgentAction>) {
        match event {
            AgentEvent::Agent(AgentInput::Request { op, request }) => {
                self.handle_request(op, request, out)
            }
            AgentEvent::Agent(input) => {
                let input = self.children.on_event(input);
                self.agent.step(input, out);
            }
            AgentEvent::Vote(request, reply) => self.vote(request, reply),
            AgentEvent::OtherVoters(answers) => {
                // ORDER: a host that was left out of a generation learns that before it votes.
                let generation_states =
                    answers.iter().map(|answer| answer.generation_state.clone()).collect();
                self.agent.step(AgentInput::PeerGenerations(generation_states), out);
                if self.agent.awaits_generation_check() {
                    self.ask_peer_generations(GENERATION_CHECK_PAUSE);
                }

                let others: Vec<_> = answers.into_iter().filter_map(|answer| answer.vote).collect();
                for (request, reply) in self.voter.catch_up(&others) {
                    self.vote(request, reply);
                }
            }
            AgentEvent::Machine(request, reply) => self.ask_machine(request, reply),
            // An administrator may have moved the machine during the examination.
            AgentEvent::Examined(_) if self.machine.quarantine_reason().is_none() => {}
            AgentEvent::Examined(evidence) => {
                self.machine.judge(evidence.as_ref());
                if self.machine.quarantine_reason().is_some() {
                    self.examine_later();
                }
            }
        }
    }

    /// Answers the requests that need the host's files, and passes the rest to the state machine.
    fn handle_request(&mut self, op: u64, request: AgentRequest, out: &mut Vec<AgentAction>) {
        let response = match request {
            AgentRequest::CheckNewDirs { dirs } => self.check_new_dirs(&dirs),
            AgentRequest::Wipe => {
                self.wipe().unwrap_or_else(|error| AgentResponse::Denied(error.to_string().into()))
            }
            AgentRequest::Fence(_) | AgentRequest::Readmit { .. }
                if self.machine.quarantine_reason().is_some() =>
            {
                AgentResponse::Denied(self.machine.quarantine_reason().unwrap_or_default().into())
            }
            request if AgentVoter::handles(&request) => self.ask_voter(&request),
            request => return self.agent.step(AgentInput::Request { op, request }, out),
        };
        out.push(AgentAction::Respond { op, response });
    }

    fn examine_later(&self) {
        let machine = self.machine.clone();
        let events = self.events.clone();
        tokio::spawn(async move {
            tokio::time::sleep(WATCH_INTERVAL).await;
            // If the queue is closed, the process is exiting.
            drop(events.send(AgentEvent::Examined(machine.examine().await)));
        });
    }

    /// Does what the agent has left undone while its machine was quarantined.
    fn leave_quarantine(&mut self) -> Result<(), Error> {
        self.begin_generation_check();
        let mut out = Vec::new();
        for dbid in self.agent.state().specs.keys().copied().collect::<Vec<_>>() {
            self.agent.step(AgentInput::StartAgain { dbid }, &mut out);
        }
        self.perform(out)
    }

    fn ask_machine(&mut self, request: MachineRequest, reply: Reply<MachineRequest>) {
        let (result, resolve) = match request {
            MachineRequest::Describe { resolve } => (Ok(()), resolve),
            MachineRequest::Probe => {
                let machine = self.machine.clone();
                tokio::spawn(async move {
                    let report = machine.report(None);
                    reply.send(&Ok(MachineReport {
                        neighbours: machine.neighbours().await,
                        ..report
                    }))
                });
                return;
            }
            MachineRequest::Move { old, new } => (self.machine.relocate(old, &new), None),
            MachineRequest::NewId { cluster } => (self.set_cluster(cluster), None),
        };

        let report = result.map(|()| self.machine.report(resolve.as_deref()));
        reply.send(&report.map_err(|error| error.to_string()));
    }

    /// Assigns everything on a copied machine to another cluster.
    fn set_cluster(&mut self, cluster: ClusterId) -> Result<(), Error> {
        self.machine.rename_data(self.agent.state(), cluster)?;
        let dir = self.state_file.location();
        self.voter.set_cluster(cluster).map_err(|error| Error::at(dir, error))?;
        // ORDER: the agent's own state is saved last, because it shows that the rest is done.
        self.save(&AgentState {
            generation_state: GenerationState::new(cluster),
            ..self.agent.state().clone()
        })?;
        self.agent.set_cluster(cluster);
        Ok(())
    }

    fn perform(&mut self, actions: Vec<AgentAction>) -> Result<(), Error> {
        let mut waiting = std::collections::VecDeque::from(actions);
        while let Some(action) = waiting.pop_front() {
            let mut next_actions = Vec::new();
            match action {
                AgentAction::Save { number, state } => {
                    self.save(&state)?;

                    // An agent that has lost its state learns only now which processes it has.
                    // ORDER: they are adopted before `Saved` lets the agent start a second one.
                    for (dbid, pid) in self.children.adopt_running(&state.specs) {
                        self.agent.step(AgentInput::Started { dbid, pid }, &mut next_actions);
                    }

                    self.children.configure(&state.specs);
                    self.agent.step(AgentInput::Saved { number }, &mut next_actions);
                }
                AgentAction::Start { dbid, spec } => {
                    let event = match self.machine.quarantine_reason().map(str::to_owned) {
                        Some(text) => {
                            AgentInput::Exited { dbid, cause: ExitCause::Interrupted, text }
                        }
                        None => self.children.start(dbid, &spec, &self.agent.state().specs),
                    };
                    self.agent.step(event, &mut next_actions);
                }
                AgentAction::StartAgain { dbid } => self.children.start_later(dbid),
                AgentAction::Stop { dbid } => self.children.stop(dbid),
                AgentAction::Remove { dbid, spec } => {
                    let event = self.children.remove(dbid, &spec);
                    self.agent.step(event, &mut next_actions);
                }
                AgentAction::CheckDataDirs { op, specs } => {
                    let unusable = children::check(&specs);
                    self.agent
                        .step(AgentInput::DataDirsChecked { op, unusable }, &mut next_actions);
                }
                AgentAction::InspectDataDirs { op, specs, fenced: Some(generation_state) } => {
                    // Recovering the logs may take long, and the agent must answer meanwhile.
                    let events = self.events.clone();
                    tokio::task::spawn_blocking(move || {
                        let data = inspection::fence(&specs, &generation_state);
                        let fenced = AgentInput::DataDirsInspected { op, data };
                        drop(events.send(AgentEvent::Agent(fenced)));
                    });
                }
                AgentAction::InspectDataDirs { op, specs, fenced: None } => {
                    let data = inspection::inspect(&specs);
                    self.agent.step(AgentInput::DataDirsInspected { op, data }, &mut next_actions);
                }
                AgentAction::Respond { op, response } => {
                    if let Some(listener) = &self.listener {
                        listener.respond(op, &response);
                    }
                }
            }

            waiting.extend(next_actions);
        }

        Ok(())
    }

    fn check_new_dirs(&self, dirs: &[NewDataDir]) -> AgentResponse {
        match self.children.data_dirs.check_all_new(dirs, &self.agent.state().specs) {
            Ok(()) => AgentResponse::Accepted { number: None },
            Err(error) => AgentResponse::Denied(error.to_string().into()),
        }
    }

    fn ask_voter(&mut self, request: &AgentRequest) -> AgentResponse {
        match self.machine.quarantine_reason() {
            Some(reason) if *request != AgentRequest::ReadVoter => {
                AgentResponse::Denied(reason.into())
            }
            _ => self.voter.handle(request, self.agent.state()),
        }
    }

    fn vote(&mut self, request: VoterRequest, reply: Reply<VoterRequest>) {
        match self.machine.quarantine_reason() {
            Some(reason) => reply.send(&Err(reason.into())),
            None => self.voter.answer(request, reply, self.agent.state()),
        }
    }

    fn save(&mut self, state: &AgentState) -> Result<(), Error> {
        let place = self.state_file.location();
        let failed = |error| Error::at(place.clone(), error);
        let body = state.encode().map_err(|cause| {
            failed(outrigger_replica::internals::ConfigError::Malformed {
                place: place.clone(),
                cause,
            })
        })?;

        self.children.set_cluster(state.cluster());
        self.state_file.save(&body).map_err(failed)?;
        self.machine.update(state);
        if let Some(listener) = &self.listener {
            listener.set_names(state);
        }
        Ok(())
    }

    fn limit_logs(&self) {
        let specs = self.agent.state().specs.iter();
        let present = specs.filter(|(_, spec)| spec.desired_state != DesiredState::Removed);
        self.logs.request(present.map(|(dbid, _)| *dbid).collect());
    }
}
