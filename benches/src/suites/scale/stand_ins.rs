//! Segment hosts without logs or processes.
//!
//! Towards the coordinator they behave like idle ones. An agent accepts its orders and reports every
//! second. An instance answers heartbeats, reports every second, and as a primary takes its first
//! epoch and brings its mirror in sync. The mirrors of a host are on the next one.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use outrigger_cluster::internals::placement::{CATALOG, Role};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, DATAGRAM_BYTES, Dbid, DesiredState, Heartbeat, HeartbeatRequest,
    Host, Instance, InstancePhase, InstanceStatus, ProcessState, Readiness, ReplicaProgress, Usage,
};
use outrigger_net::internals::rpc::{Reply, Services};
use outrigger_net::internals::{Outbox, PeerEvent, Port, TransportConfig, agent_id, dial};
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, FrameLimits, History, Message, SessionId, ShardConfig,
    encode_frame,
};
use outrigger_node::internals::build_runtime;
use outrigger_replica::Identity;
use outrigger_replica::internals::RequestPort;
use outrigger_replica::internals::generation::GenerationState;
use outrigger_testkit::{Error, LoopbackNetwork};
use outrigger_wal::{Epoch, InstanceId, LogId, Lsn, ShardId};
use parking_lot::Mutex;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::PRIMARIES_PER_HOST;
use super::creation::{CLUSTER, host_row};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The end of every log.
const END: Lsn = Lsn(0x2000);

/// When a host was lost. It answers nothing from then on.
type Loss = Arc<OnceLock<Instant>>;

pub(super) struct StandIns {
    pub(super) hosts: Vec<Host>,
    pub(super) rows: Vec<(Dbid, Instance)>,
    instances: Vec<Arc<StandIn>>,
    first_host: Loss,
    /// The thread of the instances and agents exits when this is dropped.
    _stop: oneshot::Sender<()>,
    _agents: Vec<RequestPort>,
    _network: LoopbackNetwork,
}

impl StandIns {
    pub(super) fn start(host_count: u8, coordinators: &[String]) -> Result<Self, Error> {
        let network = LoopbackNetwork::reserve(host_count, &outrigger_testkit::PORTS)?;
        let runtime = build_runtime()?;
        let hosts: Vec<_> =
            (0..host_count).map(|at| host_row(&format!("s{at}"), &network.address(at))).collect();
        let losses: Vec<Loss> = hosts.iter().map(|_| Loss::default()).collect();

        let mut rows = Vec::new();
        let mut instances = Vec::new();
        for content in 0..u16::from(host_count) * PRIMARIES_PER_HOST {
            let home = usize::from(content / PRIMARIES_PER_HOST);
            let next = (home + 1) % hosts.len();

            for (role, own, other) in [(Role::Primary, home, next), (Role::Mirror, next, home)] {
                let row = instance_row(content, role, &hosts[own]);
                let instance = Arc::new(StandIn {
                    row: row.clone(),
                    own_host: Arc::clone(&losses[own]),
                    other_host: Arc::clone(&losses[other]),
                    state: Mutex::default(),
                });
                runtime.spawn(Arc::clone(&instance).run(coordinators.to_vec()));
                instances.push(instance);
                rows.push((Dbid(u16::try_from(rows.len())? + 2), row));
            }
        }

        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        std::thread::spawn(move || runtime.block_on(stopped));

        let _within = handle.enter();
        let agents = hosts.iter().zip(&losses).map(|(host, loss)| open_agent(host, &rows, loss));
        Ok(Self {
            _agents: agents.collect::<Result<_, _>>()?,
            first_host: Arc::clone(&losses[0]),
            hosts,
            rows,
            instances,
            _stop: stop,
            _network: network,
        })
    }

    pub(super) fn lose_first_host(&self) -> Instant {
        *self.first_host.get_or_init(Instant::now)
    }

    /// Returns when the last mirror of the lost host's primaries was promoted, once all are.
    pub(super) fn last_promotion(&self) -> Option<Instant> {
        let orphans = self.mirrors().filter(|mirror| mirror.other_host.get().is_some());
        let times: Option<Vec<_>> =
            orphans.map(|mirror| mirror.state.lock().primary_since).collect();
        times?.into_iter().max()
    }

    pub(super) fn needless_promotions(&self) -> usize {
        let promoted = self.mirrors().filter(|mirror| mirror.state.lock().primary_since.is_some());
        promoted.filter(|mirror| mirror.other_host.get().is_none()).count()
    }

    fn mirrors(&self) -> impl Iterator<Item = &Arc<StandIn>> {
        self.instances.iter().filter(|instance| instance.row.preferred_role == Role::Mirror)
    }
}

fn instance_row(content: u16, role: Role, host: &Host) -> Instance {
    let first_port = if role == Role::Primary { 6000 } else { 8000 };
    let port = first_port + content % PRIMARIES_PER_HOST;
    Instance {
        shard: ShardId(content.into()),
        instance: InstanceId(fastrand::u128(..)),
        preferred_role: role,
        host: host.name.clone(),
        addresses: vec![format!("{}:{port}", host.addresses[0])],
        data_dir: format!("/data/{port}/seg{content}"),
        desired_state: DesiredState::New,
        run: 1,
        max_rate_bytes: None,
        may_be_rebuilding: false,
    }
}

fn open_agent(host: &Host, rows: &[(Dbid, Instance)], loss: &Loss) -> Result<RequestPort, Error> {
    let own = rows.iter().filter(|(_, row)| row.host == host.name);
    let statuses = own.map(|(dbid, row)| InstanceStatus {
        dbid: *dbid,
        shard: row.shard,
        instance: row.instance,
        run: row.run,
        process: ProcessState::Running { pid: 1 },
        last_exit: None,
    });
    let status = AgentResponse::Status {
        revision: 1,
        cluster: Some(CLUSTER),
        is_active: true,
        host: Some(host.name.clone()),
        coordinator_epoch: 0,
        instances: statuses.collect(),
    };

    let loss = Arc::clone(loss);
    let voter = Mutex::new(None);
    let serve = move |request: AgentRequest, reply: Reply<AgentRequest>| {
        let response = match request {
            _ if loss.get().is_some() => return,
            AgentRequest::Watch { known_revision: Some(1) } => {
                let status = status.clone();
                tokio::spawn(async move {
                    sleep(REPORT_INTERVAL).await;
                    reply.send(&status);
                });
                return;
            }
            AgentRequest::Watch { .. } => status.clone(),
            AgentRequest::SetDesiredStates { number, .. } => {
                AgentResponse::Accepted { number: Some(number) }
            }
            AgentRequest::Certificate => AgentResponse::Certificate(None),
            AgentRequest::ReadVoter => AgentResponse::Voted {
                body: voter.lock().clone(),
                generation_state: GenerationState::new(CLUSTER),
            },
            AgentRequest::CreateVoter { body } => {
                *voter.lock() = Some(body);
                AgentResponse::Accepted { number: None }
            }
            _ => AgentResponse::Accepted { number: None },
        };
        reply.send(&response);
    };

    let instance = agent_id(&host.name);
    let identity = Identity { cluster: CLUSTER, shard: CATALOG, instance, ..Identity::default() };
    let services = Services::default().serve(serve);
    let settings = TransportConfig::default();
    let port = Port::bind(&host.agent_addresses[0], &settings.tcp)?;
    Ok(RequestPort::open(&port, settings, move || Some(identity), services))
}

struct StandIn {
    row: Instance,
    own_host: Loss,
    /// The host of the shard's other replica.
    other_host: Loss,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    outbox: Option<Outbox>,
    is_welcome: bool,
    config: Option<ShardConfig>,
    coordinator_epoch: u64,
    primary_since: Option<Instant>,
}

impl StandIn {
    async fn run(self: Arc<Self>, coordinators: Vec<String>) -> std::io::Result<()> {
        let socket = UdpSocket::bind(&self.row.addresses[0]).await?;
        let listener = TcpListener::bind(&self.row.addresses[0]).await?;

        let accept = async {
            loop {
                listener.accept().await?;
            }
        };
        tokio::select! {
            result = self.answer_heartbeats(&socket) => result,
            result = accept => result,
            () = self.report(coordinators) => Ok(()),
        }
    }

    async fn answer_heartbeats(&self, socket: &UdpSocket) -> std::io::Result<()> {
        let mut buffer = [0; DATAGRAM_BYTES];
        loop {
            let (length, sender) = socket.recv_from(&mut buffer).await?;
            if let Ok(request) = HeartbeatRequest::decode(&buffer[..length])
                && self.own_host.get().is_none()
            {
                self.state.lock().coordinator_epoch = request.coordinator_epoch;
                socket.send_to(&self.heartbeat(request.counter).encode(), sender).await?;
            }
        }
    }

    fn heartbeat(&self, counter: u64) -> Heartbeat {
        let state = self.state.lock();
        let Envelope { epoch, version, .. } = self.envelope(&state);
        let is_primary = state.primary_since.is_some();
        let silence = self.other_host.get().map_or(Duration::ZERO, Instant::elapsed);

        Heartbeat {
            store_fault: None,
            readiness: Readiness { is_serving: is_primary, waits_for: None },
            cluster: CLUSTER,
            shard: self.row.shard,
            instance: self.row.instance,
            counter,
            incarnation: 1,
            phase: if is_primary { InstancePhase::Primary } else { InstancePhase::Mirror },
            progress: Some(ReplicaProgress {
                is_lost: false,
                epoch,
                version,
                durable: END,
                commit: END,
                applied: END,
            }),
            oldest_write_micros: None,
            stream_age_micros: silence.as_micros().try_into().ok().filter(|_| !is_primary),
            probe_age_micros: Some(0),
            has_probe_failed: false,
            replication_age_millis: None,
            recovering_at: None,
            flapping: None,
            liveness_counter: counter,
            free_mib: None,
            usage: Usage::NONE,
        }
    }

    async fn report(self: &Arc<Self>, coordinators: Vec<String>) {
        // An agent starts an instance only once the catalog has it, and a heartbeat proves that.
        while self.state.lock().coordinator_epoch == 0 {
            sleep(REPORT_INTERVAL.mul_f64(fastrand::f64())).await;
        }

        let this = Arc::clone(self);
        let on_event = Arc::new(move |event| this.on_event(event));
        let _dialer = dial(coordinators, TransportConfig::default(), on_event);

        loop {
            sleep(REPORT_INTERVAL).await;
            let state = self.state.lock();
            if state.is_welcome {
                let log_epoch = self.envelope(&state).epoch.number;
                let report = Message::Report {
                    log_epoch,
                    durable: END,
                    commit: END,
                    applied: END,
                    truncated_to: None,
                };
                self.send(&state, &report);
                self.propose(&state);
            }
        }
    }

    fn on_event(&self, event: PeerEvent) {
        let state = &mut *self.state.lock();
        match event {
            PeerEvent::Connected { outbox, .. } => {
                state.outbox = Some(outbox);
                let hello = Message::Hello {
                    role: outrigger_net::Role::Instance,
                    from: self.row.instance,
                    to: InstanceId::default(),
                    log: LogId::default(),
                    capabilities: Capabilities::CURRENT,
                    history: History::default(),
                };
                self.send(state, &hello);
            }
            PeerEvent::Frame { frame, .. } => self.on_message(state, frame.message),
            PeerEvent::Closed { .. } => state.is_welcome = false,
            _ => {}
        }
    }

    fn on_message(&self, state: &mut State, message: Message) {
        match message {
            Message::Welcome { .. } => {
                state.is_welcome = true;
                state.outbox.iter().for_each(|outbox| outbox.open(FrameLimits::REQUESTS));
            }
            Message::ConfigUpdate { config: Some(config), .. }
            | Message::CompareAndSwapResult { current: config, .. } => {
                if config.primary == self.row.instance {
                    state.primary_since.get_or_insert_with(Instant::now);
                }
                state.config = Some(config);
            }
            _ => {}
        }
    }

    /// Asks for the next change that a primary would make: its first epoch, or the in-sync set that
    /// has exactly the living replicas.
    fn propose(&self, state: &State) {
        let config = state.config.as_ref().filter(|config| config.primary == self.row.instance);
        let Some(config) = config else { return };

        let mut new = config.clone();
        if config.epoch.number == 0 {
            new.epoch = Epoch { number: 1, nonce: fastrand::u128(..) };
        } else {
            for other in new.replicas.iter_mut().filter(|it| it.instance != self.row.instance) {
                other.is_member = !other.excluded && self.other_host.get().is_none();
            }
        }

        if new != *config {
            new.version = config.version.next();
            self.send(state, &Message::CompareAndSwap { op: 1, expected: config.version, new });
        }
    }

    fn envelope(&self, state: &State) -> Envelope {
        let config = state.config.as_ref();
        Envelope {
            cluster: CLUSTER,
            shard: self.row.shard,
            epoch: config.map_or(Epoch::NONE, |config| config.epoch),
            coordinator_epoch: state.coordinator_epoch,
            version: config.map_or(ConfigVersion(0), |config| config.version),
            session: SessionId(1),
        }
    }

    fn send(&self, state: &State, message: &Message) {
        if let Some(outbox) = state.outbox.as_ref().filter(|_| self.own_host.get().is_none())
            && let Ok(frame) = encode_frame(&self.envelope(state), message)
        {
            // A connection that is full or closed loses the message, which is repeated.
            outbox.try_send(frame, Vec::new()).ok();
        }
    }
}
