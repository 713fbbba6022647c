//! The agent's process: it drives the [`Agent`] of a host, and does all of its I/O.
//!
//! One task runs [`AgentLoop`]. The [`listener`] puts requests into its queue, and the [`watcher`]
//! threads put the exits of processes there. The loop passes each event to [`Agent::step`], and
//! performs the resulting actions: it saves the agent's state, starts and stops the [`children`],
//! and sends responses.
//!
//! The loop handles two further things that the step function knows nothing about: the host's
//! [`voter`], and the check that this [`machine`] is not a copy of the host.
//!
//! SIGTERM and Ctrl-C stop the instances cleanly before the agent exits. After SIGHUP, or if the
//! agent is killed, they keep running, and the next agent adopts them.

mod children;
mod command;
mod data_dirs;
mod inspection;
mod instance_config;
mod listener;
mod log_files;
pub(crate) mod machine;
mod obstacles;
mod process;
mod quarantine;
pub(crate) mod reload;
mod restart_schedule;
mod restores;
mod state_file;
mod voter;
mod watcher;
mod wipe;

use std::collections::VecDeque;
use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

use outrigger_net::internals::rpc::{Reply, RpcClient};
use outrigger_node::internals::{
    build_runtime, check_exposure, check_release, create_dir, record_release,
};
use outrigger_node::{Certificates, Error, ErrorKind, ProcessKind};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_wal::internals::disk::DirLock;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use self::children::ChildProcesses;
use self::listener::AgentListener;
use self::log_files::LogLimiter;
use self::machine::{Evidence, Machine};
use self::state_file::StateFile;
use self::voter::{AgentVoter, PendingVote};
use crate::agent::{
    Agent, AgentAction, AgentInput, AgentRequest, AgentResponse, AgentState, ExitCause,
    InstanceSpec, NewDataDir,
};
use crate::catalog::tables::Dbid;
use crate::client::agent_rpc::VoterAnswer;
use crate::client::machine_rpc::MachineRequest;
use crate::config::AgentConfig;
use crate::daemon::instance_program::{self, Resolution};
use crate::daemon::known_addresses::KnownAddresses;
use crate::daemon::monitoring::report_agent;
use crate::daemon::signals::{Signals, Stop};
use crate::service::application::OnListening;

/// How often the agent does its periodic work. That includes answering the watch requests, even if
/// nothing has changed.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before an agent that awaits the generation check asks the other hosts again.
const GENERATION_CHECK_PAUSE: Duration = Duration::from_millis(200);
/// The directory, inside the agent's own, with the configuration, log and PID file of each instance.
const INSTANCES_DIR: &str = "instances";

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
    let runtime = build_runtime()?;
    let _within = runtime.enter();
    let mut signals = Signals::new()?;

    // ORDER: the file of addresses has no version, so the release is checked before it is read.
    check_release(&config.data_dir)?;
    let mut addresses = KnownAddresses::load(&config.data_dir)?;

    check_exposure(&config.listen, config.tls.as_ref(), config.plaintext)?;
    let certificates = Certificates::load(config.tls.as_deref(), ProcessKind::Agent)?;
    let _lock = lock_directory(&config.data_dir)?;

    let mut agent_loop = AgentLoop::open(config, die_with_agent, certificates, &runtime)?;
    runtime.block_on(async {
        agent_loop.start()?;
        on_listening(agent_loop.listener.local_addr());

        match agent_loop.run(&mut signals, &mut addresses).await? {
            Shutdown::AgentOnly => {
                tracing::info!("SIGHUP: the agent exits, and its instances keep running");
                Ok(Stop::Terminated)
            }
            Shutdown::WithInstances(stop) => {
                agent_loop.children.stop_all().await;
                Ok(stop)
            }
        }
    })
}

/// Creates the agent's directory if necessary, and keeps other agents out of it.
fn lock_directory(dir: &Path) -> Result<DirLock, Error> {
    create_dir(dir)?;
    check_protected(dir)?;

    // A newer release may have used the directory since the first check, which had no lock.
    let lock = DirLock::acquire(dir)?;
    check_release(dir)?;
    Ok(lock)
}

/// Refuses a directory in which another user could forge the agent's PID files and its orders, or
/// which that user could replace.
fn check_protected(dir: &Path) -> Result<(), Error> {
    let resolution =
        std::path::absolute(dir).and_then(|dir| instance_program::resolve_directory(&dir));
    match resolution.map_err(|cause| Error::file("cannot be examined", dir, cause))? {
        Resolution::Protected(_) => Ok(()),
        Resolution::Exposed(exposure) => Err(Error::path(
            dir,
            format_args!("another user could control the agent's instances, because {exposure}"),
            "let only the agent's user and root write there, as with `chmod go-w`, or choose another \
             `data_dir`",
        )
        .with_kind(ErrorKind::Config)),
    }
}

#[expect(clippy::large_enum_variant, reason = "an agent has few events")]
enum AgentEvent {
    /// An input for the step function.
    Agent(AgentInput),
    /// The answers of the peers that were asked for their votes and generations.
    PeerAnswers(Vec<VoterAnswer>),
    /// A request about the machine, and where its answer goes.
    Machine(MachineRequest, Reply<MachineRequest>),
    /// A candidate's request to the voter.
    Vote(PendingVote),
    /// The result of examining a quarantined machine again.
    Examined(Option<Evidence>),
}

/// The sending end of the queue of an [`AgentLoop`].
#[derive(Clone)]
struct EventSender(UnboundedSender<AgentEvent>);

impl EventSender {
    fn send(&self, event: AgentEvent) {
        // The queue is closed only while the process exits.
        drop(self.0.send(event));
    }

    fn send_input(&self, input: AgentInput) {
        self.send(AgentEvent::Agent(input));
    }
}

/// What has to stop when the loop ends.
enum Shutdown {
    /// The instances keep running, so that an agent can be replaced without an outage.
    AgentOnly,
    WithInstances(Stop),
}

struct AgentLoop {
    config: AgentConfig,
    client: RpcClient,
    certificates: Certificates,
    agent: Agent,
    state_file: StateFile,
    children: ChildProcesses,
    logs: LogLimiter,
    listener: AgentListener,
    voter: AgentVoter,
    machine: Machine,
    events: EventSender,
    queue: UnboundedReceiver<AgentEvent>,
}

impl AgentLoop {
    /// Reads the agent's files, checks whether the machine may be a copy, and begins to listen.
    fn open(
        config: &AgentConfig,
        die_with_agent: bool,
        certificates: Certificates,
        runtime: &Runtime,
    ) -> Result<Self, Error> {
        let dir = &config.data_dir;
        let (state_file, mut state) = StateFile::open(dir)?;
        if state == AgentState::default() {
            tracing::info!(
                "this agent is new, and in no cluster yet; `outrigger init` creates one"
            );
        }

        let (sender, queue) = unbounded_channel();
        let events = EventSender(sender);
        let children = ChildProcesses::new(config, die_with_agent, events.clone());
        let voter = AgentVoter::open(dir)?;
        let mut machine = Machine::open(dir, &config.listen, &state, certificates.client())?;

        // ORDER: this release has understood the files, and has not changed them yet.
        record_release(dir);

        state.coordinator_epoch = inspection::followed_epoch(&state);
        let logs = LogLimiter::start(dir.join(INSTANCES_DIR))?;

        let evidence = runtime.block_on(machine.clone().examine());
        machine.admit_or_quarantine(evidence.as_ref());
        let listener =
            runtime.block_on(AgentListener::open(config, &state, &certificates, events.clone()))?;

        Ok(Self {
            config: config.clone(),
            client: certificates.client(),
            certificates,
            agent: Agent::new(state),
            state_file,
            children,
            logs,
            listener,
            voter,
            machine,
            events,
            queue,
        })
    }

    /// Adopts the instances that still run, and starts the others as far as that is allowed.
    fn start(&mut self) -> Result<(), Error> {
        let state = self.agent.state();
        self.children.set_cluster(state.cluster());
        let adopted = self.children.adopt_running(&state.specs);
        for (dbid, _) in &adopted {
            self.warn_if_not_permitted(*dbid);
        }

        if self.machine.is_quarantined() {
            self.examine_later();
        } else {
            self.begin_generation_check();
        }

        let mut out = Vec::new();
        self.agent.start(&adopted, &mut out);
        self.perform(out)
    }

    /// Warns about an adopted instance whose directory a new `data_roots` no longer permits.
    fn warn_if_not_permitted(&self, dbid: Dbid) {
        if let Some(spec) = self.agent.state().specs.get(&dbid)
            && let Err(error) = self.children.data_dirs.check_permitted(Path::new(&spec.data_dir))
        {
            tracing::warn!(
                %dbid, %error,
                "an instance keeps running in a directory that is no longer permitted, but will \
                 not be started again"
            );
        }
    }

    /// Asks the other hosts whether a generation was started while this agent was away. Their
    /// answers arrive at [`Self::on_peer_answers`].
    fn begin_generation_check(&mut self) {
        if let Some(vote) = self.voter.acceptor() {
            self.agent.require_generation_check(vote, |dbid| self.children.has_live_process(dbid));
        }
        if self.agent.awaits_generation_check() {
            tracing::info!(
                "this host has the only vote, so it starts nothing until all other hosts answer \
                 or an administrator runs `outrigger start`"
            );
        }
        self.ask_peers(Duration::ZERO);
    }

    fn ask_peers(&self, delay: Duration) {
        self.voter.ask_peers(self.agent.state(), &self.client, self.events.clone(), delay);
    }

    /// Handles events and timers until a signal arrives.
    async fn run(
        &mut self,
        signals: &mut Signals,
        addresses: &mut KnownAddresses,
    ) -> Result<Shutdown, Error> {
        // Without a handler, the signal would be ignored under `nohup` and in a container.
        let mut hangup = signal(SignalKind::hangup())
            .inspect_err(|error| tracing::warn!(%error, "the agent cannot handle SIGHUP"))
            .ok();
        let mut last_tick = Instant::now();
        let mut was_quarantined = self.machine.is_quarantined();
        let restart_count = metrics::counter!("outrigger_agent_restarts_total");

        loop {
            let wait = self.time_until_next_timer(last_tick);
            let mut out = Vec::new();
            tokio::select! {
                biased;
                stop = signals.next() => return Ok(Shutdown::WithInstances(stop)),
                Some(()) = async { hangup.as_mut()?.recv().await } => {
                    return Ok(Shutdown::AgentOnly);
                }
                Some(event) = self.queue.recv() => self.handle(event, &mut out),
                () = tokio::time::sleep(wait) => {}
            }

            // The timers are checked after every event, so that a busy queue cannot delay them.
            self.children.kill_overdue();
            while let Some(dbid) = self.children.restarts.take_due() {
                restart_count.increment(1);
                self.agent.step(AgentInput::StartAgain { dbid }, &mut out);
            }
            if last_tick.elapsed() >= TICK_INTERVAL {
                last_tick = Instant::now();
                self.tick(addresses, &mut out);
            }

            self.perform(out)?;
            if was_quarantined && !self.machine.is_quarantined() {
                was_quarantined = false;
                self.leave_quarantine()?;
            }
        }
    }

    fn time_until_next_timer(&self, last_tick: Instant) -> Duration {
        let until_tick = TICK_INTERVAL.saturating_sub(last_tick.elapsed());
        let until_kill = self.children.time_until_next_kill();
        let until_restart = self.children.restarts.time_until_next();
        until_kill.into_iter().chain(until_restart).fold(until_tick, Duration::min)
    }

    /// Does the periodic work.
    fn tick(&mut self, addresses: &mut KnownAddresses, out: &mut Vec<AgentAction>) {
        let state = self.agent.state();
        let present = state.specs.iter().filter(|(_, spec)| !spec.is_removed());
        self.logs.request(present.map(|(dbid, _)| *dbid).collect());

        addresses.update(state);
        self.machine.update(state);
        report_agent(&self.agent, &self.certificates);
        self.agent.notify_all_watchers(out);
    }

    fn handle(&mut self, event: AgentEvent, out: &mut Vec<AgentAction>) {
        match event {
            AgentEvent::Agent(AgentInput::Request { op, request }) => {
                self.handle_request(op, request, out);
            }
            AgentEvent::Agent(input) => {
                self.children.on_event(&input);
                self.agent.step(input, out);
            }
            AgentEvent::PeerAnswers(answers) => self.on_peer_answers(answers, out),
            AgentEvent::Machine(request, reply) => self.handle_machine_request(request, reply),
            AgentEvent::Vote(vote) => self.vote(vote),
            AgentEvent::Examined(evidence) => self.on_examined(evidence.as_ref()),
        }
    }

    /// Answers the requests that need the host's files, and passes the rest to the step function.
    fn handle_request(&mut self, op: u64, request: AgentRequest, out: &mut Vec<AgentAction>) {
        if let Some(reason) = self.machine.quarantine_reason()
            && is_refused_in_quarantine(&request)
        {
            return out.push(AgentAction::Respond { op, response: denied(reason) });
        }

        let state = self.agent.state();
        let response = match request {
            AgentRequest::CreateVoter { body } => {
                self.voter.create(&body, state).unwrap_or_else(denied)
            }
            AgentRequest::ReadVoter => self.voter.read(state).unwrap_or_else(denied),
            AgentRequest::CheckNewDirs { dirs } => self.check_new_dirs(&dirs),
            AgentRequest::Wipe => self.wipe().unwrap_or_else(denied),
            request => return self.agent.step(AgentInput::Request { op, request }, out),
        };
        out.push(AgentAction::Respond { op, response });
    }

    fn check_new_dirs(&self, dirs: &[NewDataDir]) -> AgentResponse {
        match self.children.data_dirs.check_all_new(dirs, &self.agent.state().specs) {
            Ok(()) => AgentResponse::Accepted { number: None },
            Err(error) => denied(error),
        }
    }

    /// Continues the generation check, and lets the voter catch up with its peers.
    fn on_peer_answers(&mut self, answers: Vec<VoterAnswer>, out: &mut Vec<AgentAction>) {
        // ORDER: a host that was left out of a generation learns that before it votes.
        let generations = answers.iter().map(|answer| answer.generation_state.clone()).collect();
        self.agent.step(AgentInput::PeerGenerations(generations), out);
        if self.agent.awaits_generation_check() {
            self.ask_peers(GENERATION_CHECK_PAUSE);
        }

        let peer_votes: Vec<_> = answers.into_iter().filter_map(|answer| answer.vote).collect();
        for vote in self.voter.catch_up(&peer_votes) {
            self.vote(vote);
        }
    }

    /// Answers a candidate. A possible copy refuses, because its host would otherwise vote twice.
    fn vote(&mut self, vote: PendingVote) {
        match self.machine.quarantine_reason() {
            Some(reason) => vote.reply.send(&Err(reason.into())),
            None => self.voter.answer(vote, self.agent.state()),
        }
    }

    /// Performs actions in order. Their results are inputs for the agent, and may cause more.
    fn perform(&mut self, actions: Vec<AgentAction>) -> Result<(), Error> {
        let mut waiting = VecDeque::from(actions);
        while let Some(action) = waiting.pop_front() {
            let mut out = Vec::new();
            if let Some(result) = self.perform_one(action, &mut out)? {
                self.agent.step(result, &mut out);
            }
            waiting.extend(out);
        }
        Ok(())
    }

    /// Performs an action, and returns its result if that is known at once.
    fn perform_one(
        &mut self,
        action: AgentAction,
        out: &mut Vec<AgentAction>,
    ) -> Result<Option<AgentInput>, Error> {
        let result = match action {
            AgentAction::Save { number, state } => {
                self.save(&state)?;
                self.sync_children(&state, out);
                Some(AgentInput::Saved { number })
            }
            AgentAction::Start { dbid, spec } => Some(self.start_instance(dbid, &spec)),
            AgentAction::StartAgain { dbid } => {
                self.children.restarts.plan(dbid);
                None
            }
            AgentAction::Stop { dbid } => {
                self.children.stop(dbid);
                None
            }
            AgentAction::Remove { dbid, spec } => Some(self.children.remove(dbid, &spec)),
            AgentAction::CheckDataDirs { op, specs } => Some(AgentInput::DataDirsChecked {
                op,
                unusable: inspection::find_unusable(&specs),
            }),
            AgentAction::InspectDataDirs { op, specs, fenced: None } => {
                Some(AgentInput::DataDirsInspected { op, data: inspection::inspect(&specs) })
            }
            AgentAction::InspectDataDirs { op, specs, fenced: Some(generation_state) } => {
                self.fence_in_background(op, specs, generation_state);
                None
            }
            AgentAction::Respond { op, response } => {
                self.listener.respond(op, &response);
                None
            }
        };
        Ok(result)
    }

    /// Saves a state durably, and passes it to the parts that depend on it.
    fn save(&mut self, state: &AgentState) -> Result<(), Error> {
        self.children.set_cluster(state.cluster());
        self.state_file.save(state)?;
        self.machine.update(state);
        self.listener.set_names(state);
        Ok(())
    }

    /// Brings the child processes up to date with specifications that have just been saved.
    fn sync_children(&mut self, state: &AgentState, out: &mut Vec<AgentAction>) {
        // An agent that has lost its state learns only now which processes it has.
        // ORDER: they are adopted before `Saved` lets the agent start a second one.
        for (dbid, pid) in self.children.adopt_running(&state.specs) {
            self.agent.step(AgentInput::Started { dbid, pid }, out);
        }

        self.children.update_configs(&state.specs);
    }

    /// Starts a process. In quarantine it is reported as having exited instead, which shows the
    /// reason in the instance's status.
    fn start_instance(&mut self, dbid: Dbid, spec: &InstanceSpec) -> AgentInput {
        match self.machine.quarantine_reason() {
            Some(reason) => {
                AgentInput::Exited { dbid, cause: ExitCause::Interrupted, text: reason.to_owned() }
            }
            None => self.children.start(dbid, spec, &self.agent.state().specs),
        }
    }

    /// Fences the data directories on another thread. Recovering their logs may take long, and the
    /// agent must answer meanwhile.
    fn fence_in_background(
        &self,
        op: u64,
        specs: Vec<(Dbid, InstanceSpec)>,
        generation_state: GenerationState,
    ) {
        let events = self.events.clone();
        tokio::task::spawn_blocking(move || {
            let data = inspection::fence(&specs, &generation_state);
            events.send_input(AgentInput::DataDirsInspected { op, data });
        });
    }
}

/// Returns whether a request would make a possible copy count as its host: as a voter, or as a
/// member of a new generation.
const fn is_refused_in_quarantine(request: &AgentRequest) -> bool {
    matches!(
        request,
        AgentRequest::CreateVoter { .. } | AgentRequest::Fence(_) | AgentRequest::Readmit { .. }
    )
}

fn denied(reason: impl Display) -> AgentResponse {
    AgentResponse::Denied(reason.to_string().into())
}
