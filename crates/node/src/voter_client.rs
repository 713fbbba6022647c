//! The network client of the voters, which acts as the configuration store of a coordinator's
//! replica (safety rule S8). The nodes of a group share its code for connecting to a voter.
//!
//! One task drives the `QuorumClient` of `outrigger_replica::internals::voters`. Each remote voter has its own
//! connection, to the first of its addresses that answers, and keeps its id if those addresses
//! change. A newly recorded configuration is reported first to the owning process, and then to the
//! replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger_net::internals::rpc::{RpcConnection, RpcError, RpcTarget};
use outrigger_net::{ConfigVersion, Role, ShardConfig, Tls};
use outrigger_replica::internals::voters::{
    Action, Event, Input, PaxosRequest, QuorumClient, QuorumOptions, RegisterValue, VoterChange,
    VoterId, VoterList, VoterReply, VoterRequest,
};
use outrigger_replica::internals::{Denial, Rules};
use outrigger_replica::{ConfigSink, ConfigStore, DurableReport, Identity, Initiator, LogReport};
use outrigger_wal::{Epoch, InstanceId, Lsn, Micros};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

/// Time limit of one answer from a voter, and by default also of opening the connection.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a request waits for another one to open the connection, before it tries too.
const CONNECT_STAGGER: Duration = Duration::from_millis(200);
/// Longest time between two steps of the quorum client.
const MAX_IDLE: Duration = Duration::from_millis(500);

/// What the process has to know of the voters.
pub enum VoterEvent {
    /// This value is recorded. The replica is told next.
    Recorded(RegisterValue),
    /// Another process has become the primary; the text says what to do for a coordinator.
    Deposed(String),
    /// No configuration contains this process's replica; the text says what to do.
    NotAReplica(String),
}

/// The voters, as the configuration store of one process.
pub struct VoterClient {
    identity: Identity,
    commands: UnboundedSender<TaskCommand>,
}

enum TaskCommand {
    Attach(ConfigSink),
    /// The voters exist. These are asked first.
    Begin(VoterList),
    /// A voter answers at an address that the recorded list does not have.
    Found(VoterId, String),
    /// The replica has closed or failed.
    Stop,
    Input(Input),
    Activate(oneshot::Sender<Result<String, Denial>>),
    /// A voter's answer, or the voter that did not answer.
    VoterResponse(Result<VoterReply, VoterId>),
}

impl VoterClient {
    /// Starts the task on the current runtime. It asks nobody before [`VoterClient::begin`].
    pub fn start(
        identity: Identity,
        options: QuorumOptions,
        tls: Option<Tls>,
        seed: u128,
        on_event: Box<dyn Fn(VoterEvent) + Send>,
    ) -> Arc<Self> {
        let (commands, queue) = unbounded_channel();
        let quorum = QuorumClient::new(
            identity.cluster,
            identity.instance,
            &VoterList::default(),
            options,
            Rules::all(),
            seed,
            Micros(0),
        );

        let task = VoterTask {
            tls,
            quorum,
            has_begun: false,
            started: Instant::now(),
            config_sink: None,
            on_event,
            identity,
            connections: BTreeMap::new(),
            places: BTreeMap::new(),
            configured: Vec::new(),
            next_search: Instant::now(),
            commands: commands.clone(),
            activations: BTreeMap::new(),
            next_op: 0,
        };
        tokio::spawn(task.run(queue));
        Arc::new(Self { identity, commands })
    }

    fn send(&self, command: TaskCommand) {
        // If the task is gone, the process is exiting.
        drop(self.commands.send(command));
    }

    /// Begins to ask the voters.
    pub fn begin(&self, voters: VoterList) {
        self.send(TaskCommand::Begin(voters));
    }

    /// Changes the list of voters, if this process's replica is the primary.
    pub fn change_voters(&self, change: VoterChange) {
        self.send(TaskCommand::Input(Input::ChangeVoters(change)));
    }

    /// Ends the task and its connections, so that the voters no longer hear this process.
    pub fn stop(&self) {
        self.send(TaskCommand::Stop);
    }

    /// Makes this process's replica the primary. Returns the result.
    pub async fn activate(&self) -> Result<String, Denial> {
        let (answer, outcome) = oneshot::channel();
        self.send(TaskCommand::Activate(answer));
        outcome.await.unwrap_or_else(|_| Err("the process is ending".to_owned().into()))
    }

    /// Reports how long the replica has not heard its primary; `None` if it has no other primary.
    pub fn report_primary_silence(&self, millis: Option<u32>) {
        let silence = millis.map(|millis| Duration::from_millis(millis.into()));
        self.send(TaskCommand::Input(Input::PrimarySilence(silence)));
    }

    /// Proposes a configuration in the name of an operator.
    pub fn swap_as_operator(&self, seen: ConfigVersion, new: ShardConfig) {
        self.send(TaskCommand::Input(Input::Swap { seen, new, by: Initiator::Operator }));
    }
}

impl Drop for VoterClient {
    fn drop(&mut self) {
        self.stop();
    }
}

impl ConfigStore for VoterClient {
    fn attach(&self, sink: ConfigSink) {
        self.send(TaskCommand::Attach(sink));
        self.send(TaskCommand::Input(Input::Read));
    }

    fn read(&self) {
        self.send(TaskCommand::Input(Input::Read));
    }

    fn compare_and_swap(&self, seen: ConfigVersion, new: ShardConfig) {
        let by = Initiator::Instance(self.identity.instance);
        self.send(TaskCommand::Input(Input::Swap { seen, new, by }));
    }

    fn report(&self, LogReport { epoch, durable, .. }: LogReport) {
        let instance = self.identity.instance;
        let report = DurableReport { instance, epoch: epoch.number, durable };
        self.send(TaskCommand::Input(Input::Report(report)));
    }

    fn report_step_down(&self, _epoch: Epoch, _at: Lsn) {
        self.send(TaskCommand::Input(Input::PrimarySteppedDown));
    }
}

/// The task that steps the quorum client.
struct VoterTask {
    tls: Option<Tls>,
    quorum: QuorumClient,
    started: Instant,
    has_begun: bool,
    config_sink: Option<ConfigSink>,
    on_event: Box<dyn Fn(VoterEvent) + Send>,
    identity: Identity,
    connections: BTreeMap<VoterId, Arc<VoterConnection>>,
    /// The addresses of the voters with which this process was started.
    configured: Vec<String>,
    next_search: Instant,
    places: BTreeMap<VoterId, String>,
    commands: UnboundedSender<TaskCommand>,
    activations: BTreeMap<u64, oneshot::Sender<Result<String, Denial>>>,
    next_op: u64,
}

impl VoterTask {
    async fn run(mut self, mut queue: UnboundedReceiver<TaskCommand>) {
        loop {
            let now = self.now();
            let due = self.quorum.deadline().map_or(MAX_IDLE, |deadline| deadline.since(now));
            let pause = due.min(MAX_IDLE);
            let input = tokio::select! {
                biased;
                command = queue.recv() => match command {
                    Some(TaskCommand::Stop) | None => return,
                    Some(command) => self.input_for(command),
                },
                () = tokio::time::sleep(pause) => Some(Input::Tick),
            };
            let Some(input) = input else { continue };

            if let Some(status) = self.config_sink.as_ref().and_then(ConfigSink::status) {
                self.quorum.set_position((&status).into());
            }

            let mut out = Vec::new();
            self.quorum.step(self.now(), input, &mut out);
            for action in out {
                self.perform(action);
            }
        }
    }

    fn now(&self) -> Micros {
        Micros(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn input_for(&mut self, command: TaskCommand) -> Option<Input> {
        match command {
            TaskCommand::Attach(sink) => {
                self.config_sink = Some(sink);
                None
            }
            TaskCommand::Begin(voters) => {
                self.configured =
                    voters.iter().flat_map(|(_, addresses)| addresses.to_vec()).collect();
                self.has_begun = true;
                self.quorum.step(self.now(), Input::Voters(voters), &mut Vec::new());
                Some(Input::Read)
            }
            TaskCommand::Stop => None,
            TaskCommand::Input(input) => self.has_begun.then_some(input),
            TaskCommand::Activate(answer) => {
                let op = self.next_op;
                self.next_op += 1;
                self.activations.insert(op, answer);
                Some(Input::Activate { op })
            }
            TaskCommand::VoterResponse(Ok(reply)) => Some(Input::Reply(reply)),
            TaskCommand::VoterResponse(Err(voter)) => {
                self.search_moved_voters(voter);
                Some(Input::Unreachable(voter))
            }
            TaskCommand::Found(voter, address) => {
                self.places.insert(voter, address);
                None
            }
        }
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Send(request) => self.ask_voter(request),
            Action::Recorded { config } => {
                // ORDER: the process learns the configuration before its replica can start the
                // epoch.
                let voters = self.quorum.recorded_voters().unwrap_or(self.quorum.voters()).clone();
                let value = RegisterValue { config: config.clone(), voters };
                (self.on_event)(VoterEvent::Recorded(value));

                if let Some(sink) = &self.config_sink {
                    let epoch = config.epoch.number;
                    sink.config_recorded(config, epoch);
                }
            }
            Action::StepDown(epoch) => {
                self.connections.clear();
                if let Some(sink) = &self.config_sink {
                    sink.quorum_lost(epoch);
                }
            }
            Action::Activated { op, text, .. } => self.finish_activation(op, Ok(text)),
            Action::Denied { op, denial } => self.finish_activation(op, Err(denial)),
            Action::Event(event) => self.on_event(event),
        }
    }

    fn finish_activation(&mut self, op: u64, answer: Result<String, Denial>) {
        if let Some(asker) = self.activations.remove(&op) {
            // The administrator may have given up.
            drop(asker.send(answer));
        }
    }

    fn on_event(&self, event: Event) {
        match event {
            Event::NotAReplica { text } => (self.on_event)(VoterEvent::NotAReplica(text)),
            Event::Deposed { text, .. } => (self.on_event)(VoterEvent::Deposed(text)),
            event => log_voters_event(&event),
        }
    }

    /// Asks who votes at the configured addresses that the recorded list does not have. After hosts
    /// were renumbered, only these lead to the majority that can record them.
    fn search_moved_voters(&mut self, voter: VoterId) {
        if Instant::now() < self.next_search {
            return;
        }

        let Identity { cluster, instance: from, .. } = self.identity;
        let is_new = |address: &&String| {
            !self.quorum.voters().iter().any(|(_, recorded)| recorded.contains(address))
        };
        for address in self.configured.iter().filter(is_new).cloned() {
            self.next_search = Instant::now() + VOTE_TIMEOUT;
            let connection =
                VoterConnection::new(self.identity, self.tls.clone(), vec![address.clone()]);
            let request = VoterRequest { cluster, voter, from, op: 0, request: PaxosRequest::Read };
            let commands = self.commands.clone();
            tokio::spawn(async move {
                let reply = connection.ask(&request, VOTE_TIMEOUT).await;
                if let Some(reply) = reply.filter(|reply| reply.cluster == cluster) {
                    drop(commands.send(TaskCommand::Found(reply.voter, address)));
                }
            });
        }
    }

    /// Returns the connection to a voter. A voter that has moved gets another one.
    fn connection(&mut self, voter: VoterId) -> Arc<VoterConnection> {
        let mut addresses = self.quorum.addresses(voter).to_vec();
        if let Some(seen_at) = self.places.get(&voter)
            && !addresses.contains(seen_at)
        {
            addresses.push(seen_at.clone());
        }

        if let Some(connection) = self.connections.get(&voter)
            && connection.addresses == addresses
        {
            return Arc::clone(connection);
        }

        let connection = Arc::new(VoterConnection::new(self.identity, self.tls.clone(), addresses));
        self.connections.insert(voter, Arc::clone(&connection));
        connection
    }

    fn ask_voter(&mut self, request: VoterRequest) {
        let connection = self.connection(request.voter);
        let commands = self.commands.clone();
        tokio::spawn(async move {
            let reply = connection.ask(&request, VOTE_TIMEOUT).await;
            // If the task is gone, nobody waits for the reply.
            drop(commands.send(TaskCommand::VoterResponse(reply.ok_or(request.voter))));
        });
    }
}

/// Writes an event of a quorum client to the log.
pub(crate) fn log_voters_event(event: &Event) {
    match event {
        Event::NotAReplica { .. } => tracing::debug!("this node votes, and holds no data"),
        Event::Deposed { .. } => tracing::info!("another node has become the primary"),
        Event::Misdirected { voter, text } => {
            tracing::error!(%voter, %text, "a voter refused a request that was not meant for it; \
                                            check the addresses of the hosts")
        }
        Event::NoMajority { answered, voters, .. } => {
            tracing::warn!(answered, voters, "too few voters answer; waiting for a majority");
        }
        Event::OutdatedVoters { text } => {
            tracing::warn!(%text, "no primary can start until more voters answer");
        }
        Event::TakeoverStarted { .. } => {
            tracing::warn!("a majority does not hear the primary; taking over");
        }
        Event::TakeoverFailed { is_first_race: true, .. } => {
            tracing::info!("another node is taking over at the same time");
        }
        Event::TakeoverFailed { text, .. } => {
            tracing::warn!(%text, "could not take over; trying again");
        }
        Event::RolledBack { text } => tracing::error!("this replica does not serve: {text}"),
        // This is repeated until the change is decided.
        Event::Undecided => tracing::debug!("the voters have not decided a change yet"),
        Event::Recorded { version, epoch } => {
            tracing::info!(version = version.0, %epoch, "the voters have recorded a change");
        }
        Event::Preempted { by } => tracing::info!(%by, "the voters have promised a later epoch"),
        Event::Refused { text } => tracing::info!(%text, "the voters have refused a change"),
    }
}

type OnConnect = Box<dyn Fn(&[String], Result<(), &RpcError>) + Send + Sync>;

/// Connection to a voter in another process.
pub(crate) struct VoterConnection {
    identity: Identity,
    tls: Option<Tls>,
    addresses: Vec<String>,
    connection: watch::Sender<Option<Arc<RpcConnection>>>,
    connecting: tokio::sync::Mutex<()>,
    on_connect: Option<OnConnect>,
}

impl VoterConnection {
    /// Returns the connection to the voter at these addresses, which opens when it is first used.
    pub(crate) fn new(identity: Identity, tls: Option<Tls>, addresses: Vec<String>) -> Self {
        Self {
            identity,
            tls,
            addresses,
            connection: watch::Sender::default(),
            connecting: tokio::sync::Mutex::default(),
            on_connect: None,
        }
    }

    /// Calls `on_connect` with the addresses and the outcome of each attempt to connect.
    pub(crate) fn with_on_connect(
        self,
        on_connect: impl Fn(&[String], Result<(), &RpcError>) + Send + Sync + 'static,
    ) -> Self {
        Self { on_connect: Some(Box::new(on_connect)), ..self }
    }

    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns the voter's reply; `None` if it refuses, or does not connect or answer in time.
    pub(crate) async fn ask(
        &self,
        request: &VoterRequest,
        connect_limit: Duration,
    ) -> Option<VoterReply> {
        let connection = timeout(connect_limit, self.connected()).await.ok()??;
        let Ok(answer) = timeout(VOTE_TIMEOUT, connection.call(request)).await else {
            self.disconnect(&connection);
            return None;
        };

        match answer {
            Ok(Ok(reply)) => Some(reply),
            Err(error) => {
                tracing::debug!(%error, addresses = ?self.addresses, "a voter did not answer");
                None
            }
            Ok(Err(denial)) => {
                tracing::debug!(%denial, "a voter has refused to vote");
                None
            }
        }
    }

    /// Returns the open connection, or opens one.
    async fn connected(&self) -> Option<Arc<RpcConnection>> {
        let mut current = self.connection.subscribe();
        tokio::select! {
            biased;
            open = current.wait_for(|it| it.as_ref().is_some_and(|it| !it.is_closed())) => {
                open.ok()?.clone()
            }
            opened = self.connect() => opened,
        }
    }

    async fn connect(&self) -> Option<Arc<RpcConnection>> {
        // Requests pile up while a voter is silent. If each waited for all earlier attempts, none
        // would have enough of its time left to connect to a distant voter that has returned.
        let _turn = timeout(CONNECT_STAGGER, self.connecting.lock()).await;

        let target = RpcTarget {
            addresses: self.addresses.clone(),
            cluster: self.identity.cluster,
            shard: self.identity.shard,
            instance: InstanceId::default(),
            role: Role::Operator,
        };

        let connected = RpcConnection::connect(&target, self.tls.as_ref()).await;
        if let Some(on_connect) = &self.on_connect {
            on_connect(&self.addresses, connected.as_ref().map(drop));
        }

        let connection = match connected {
            Ok(connection) => Arc::new(connection),
            Err(error) => {
                tracing::debug!(%error, addresses = ?self.addresses, "a voter cannot be reached");
                return None;
            }
        };

        // The first connection stays, because a voter takes a closed one for its primary's exit.
        self.connection.send_modify(|current| {
            current.take_if(|current| current.is_closed());
            current.get_or_insert(connection);
        });
        self.connection.borrow().clone()
    }

    /// Drops the connection to a voter that did not answer in time. The next request opens another
    /// one, on whichever network answers.
    fn disconnect(&self, silent: &Arc<RpcConnection>) {
        self.connection.send_modify(|current| {
            current.take_if(|current| Arc::ptr_eq(current, silent));
        });
    }
}
