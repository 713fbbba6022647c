//! The agent's listener, to which coordinators, other agents and administrators connect.
//!
//! A client first says which cluster and host it wants to reach. If it names others than the
//! agent's, it is refused. If it leaves a name out, it may only find out who the agent is. An agent
//! that belongs to no cluster yet accepts any names.
//!
//! Requests that need nothing from the agent's loop are answered here. The others go into the
//! loop's queue, and their answers go to the connection of the request, or nowhere if it has closed.
//! The number of connections and of unread bytes is limited.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::Arc;

use outrigger_input::join_address;
use outrigger_net::internals::rpc::{ConnectionHandle, Naming, Reply, Services};
use outrigger_net::internals::{
    ConnectionId, Listener, PeerEvent, Resolver, TransportConfig, agent_id, truncated,
};
use outrigger_net::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_node::{Certificates, Error, ErrorKind};
use outrigger_replica::internals::voters::VoterRequest;
use outrigger_wal::{ClusterId, InstanceId};
use parking_lot::Mutex;

use super::restores::Restores;
use super::voter::PendingVote;
use super::{AgentEvent, EventSender};
use crate::agent::certificate::CertificateReport;
use crate::agent::{
    AgentInput, AgentRequest, AgentResponse, AgentState, NetworkView, ResolvedAddress,
};
use crate::archive::restore::RestoreCall;
use crate::catalog::tables::MAX_ROW_TEXT_BYTES;
use crate::client::agent_rpc::AgentFailure;
use crate::client::machine_rpc::MachineRequest;
use crate::config::AgentConfig;
use crate::daemon::EVENT_TARGET;
use crate::daemon::reserved_ports::ReservedPorts;

/// A client with more unread bytes of answers is disconnected.
const SEND_WINDOW_BYTES: u64 = 4 << 20;
const MAX_CONNECTIONS: usize = 64;

pub(super) struct AgentListener {
    listener: Listener,
    shared: Arc<Shared>,
}

struct Shared {
    services: Services,
    connections: Mutex<BTreeMap<ConnectionId, ClientConnection>>,
    pending: Arc<Mutex<PendingRequests>>,
    /// `None` until the agent is claimed.
    names: Mutex<Option<OwnNames>>,
}

/// The requests that wait for the agent's step function, by their `op`.
#[derive(Default)]
struct PendingRequests {
    replies: BTreeMap<u64, Reply<AgentRequest>>,
    last_op: u64,
}

impl PendingRequests {
    /// Keeps a reply until its response is known, and returns the `op` that identifies it.
    fn insert(&mut self, reply: Reply<AgentRequest>) -> u64 {
        self.last_op += 1;
        self.replies.insert(self.last_op, reply);
        self.last_op
    }
}

#[derive(Clone)]
struct ClientConnection {
    handle: ConnectionHandle,
    /// `None` until the client has sent its `Hello`.
    greeting: Option<Greeting>,
}

#[derive(Clone, Copy)]
struct Greeting {
    /// The envelope of the agent's answers.
    envelope: Envelope,
    wanted: WantedNames,
}

/// The names that a client has given in its `Hello`; nil where it left one out.
#[derive(Clone, Copy, Default)]
struct WantedNames {
    cluster: ClusterId,
    agent: InstanceId,
}

/// The names of an agent that belongs to a cluster.
#[derive(Clone)]
struct OwnNames {
    cluster: ClusterId,
    host: String,
}

struct Refusal {
    reason: RefusalReason,
    text: String,
}

impl OwnNames {
    fn of(state: &AgentState) -> Option<Self> {
        Some(Self { cluster: state.cluster(), host: state.claimed_host()?.to_owned() })
    }

    /// Refuses a wrong name. Otherwise returns how much the client has named, which decides the
    /// services that it may use.
    fn check(&self, wanted: WantedNames) -> Result<Naming, Refusal> {
        let names_cluster = wanted.cluster != ClusterId::default();
        if names_cluster && !wanted.cluster.accepts(self.cluster) {
            let mismatch = format!("not to cluster {}", wanted.cluster);
            return Err(self.refusal(RefusalReason::WrongCluster, &mismatch));
        }

        let names_agent = wanted.agent != InstanceId::default();
        if names_agent && wanted.agent != agent_id(&self.host) {
            let mismatch = "not as the host that was named";
            return Err(self.refusal(RefusalReason::WrongInstance, mismatch));
        }

        Ok(match (names_cluster, names_agent) {
            (true, true) => Naming::Instance,
            (true, false) => Naming::Cluster,
            (false, _) => Naming::Nothing,
        })
    }

    fn refusal(&self, reason: RefusalReason, mismatch: &str) -> Refusal {
        let Self { cluster, host } = self;
        let text = format!("this agent belongs to cluster {cluster} as host {host:?}, {mismatch}");
        Refusal { reason, text }
    }
}

impl AgentListener {
    /// Listens on all of the agent's addresses.
    ///
    /// # Errors
    /// An address is in use or cannot be bound.
    pub(super) async fn open(
        config: &AgentConfig,
        state: &AgentState,
        certificates: &Certificates,
        events: EventSender,
    ) -> Result<Self, Error> {
        let addresses = &config.listen;
        let pending = Arc::default();
        let shared = Arc::new(Shared {
            services: services(config, certificates.clone(), events, Arc::clone(&pending)),
            names: Mutex::new(OwnNames::of(state)),
            connections: Mutex::default(),
            pending,
        });

        let settings = TransportConfig::default()
            .with_send_window_bytes(SEND_WINDOW_BYTES)
            .with_max_clients(MAX_CONNECTIONS)
            .with_plaintext(config.plaintext)
            .with_tls(certificates.tls().cloned());

        let ports = ReservedPorts::reserve(addresses)?;
        let handler = Arc::clone(&shared);
        let listener = Listener::bind_all(
            ports.bound(),
            settings,
            Arc::new(move |event| handler.on_event(event)),
        );
        let listener = listener.await.map_err(|error| {
            Error::peer(
                addresses.join(", "),
                "cannot be listened on",
                error,
                "stop the process that uses it, or choose another address",
            )
            .with_kind(ErrorKind::InUse)
        })?;
        Ok(Self { listener, shared })
    }

    /// Returns the first address on which the agent listens.
    pub(super) const fn local_addr(&self) -> SocketAddr {
        self.listener.local_addr()
    }

    /// Sets the names to which the agent answers.
    pub(super) fn set_names(&self, state: &AgentState) {
        *self.shared.names.lock() = OwnNames::of(state);
    }

    /// Answers a request.
    pub(super) fn respond(&self, op: u64, response: &AgentResponse) {
        let reply = self.shared.pending.lock().replies.remove(&op);
        if let Some(reply) = reply {
            reply.send(response);
        }
    }
}

/// Returns the services of an agent. Those that may block run on other threads.
fn services(
    config: &AgentConfig,
    certificates: Certificates,
    events: EventSender,
    pending: Arc<Mutex<PendingRequests>>,
) -> Services {
    let vote_events = events.clone();
    let machine_events = events.clone();
    let restores = Arc::new(Mutex::new(Restores::new(config)));

    outrigger_node::internals::serve_release(Services::default())
        .serve(move |request: VoterRequest, reply| {
            vote_events.send(AgentEvent::Vote(PendingVote { request, reply }));
        })
        .serve(move |request: MachineRequest, reply| {
            machine_events.send(AgentEvent::Machine(request, reply));
        })
        .serve(move |RestoreCall(job), reply| {
            let restores = Arc::clone(&restores);
            tokio::task::spawn_blocking(move || {
                reply.send(&restores.lock().answer(job).map_err(AgentFailure::new));
            });
        })
        .serve(move |request, reply| match request {
            AgentRequest::SurveyNetwork { names } => {
                tokio::task::spawn_blocking(move || {
                    reply.send(&AgentResponse::Network(survey(&names)));
                });
            }
            AgentRequest::LogEvent { text } => {
                log_event(&text);
                reply.send(&AgentResponse::Accepted { number: None });
            }
            AgentRequest::Certificate => {
                reply.send(&AgentResponse::Certificate(CertificateReport::of(&certificates)));
            }
            request => {
                let mut pending = pending.lock();
                let op = pending.insert(reply);
                events.send_input(AgentInput::Request { op, request });
            }
        })
}

impl Shared {
    fn on_event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Connected { outbox, .. } => {
                let handle = ConnectionHandle::new(outbox);
                let connection = ClientConnection { handle, greeting: None };
                self.connections.lock().insert(connection.handle.id(), connection);
            }
            PeerEvent::Frame { id, frame, .. } => {
                self.on_message(id, frame.envelope, frame.message);
            }
            PeerEvent::Closed { id, .. } => {
                self.connections.lock().remove(&id);
                self.pending.lock().replies.retain(|_, reply| reply.caller().id() != id);
            }
            _ => {}
        }
    }

    fn on_message(&self, id: ConnectionId, envelope: Envelope, message: Message) {
        let Some(connection) = self.connections.lock().get(&id).cloned() else { return };

        if let Err(Refusal { reason, text }) = self.handle_message(&connection, envelope, message) {
            connection
                .handle
                .client(envelope, Role::Operator, Naming::Nothing)
                .refuse(reason, text);
        }
    }

    fn handle_message(
        &self,
        connection: &ClientConnection,
        envelope: Envelope,
        message: Message,
    ) -> Result<(), Refusal> {
        let wanted = match (connection.greeting, &message) {
            (Some(greeting), _) => greeting.wanted,
            (None, Message::Hello { to, .. }) => {
                WantedNames { cluster: envelope.cluster, agent: *to }
            }
            (None, _) => WantedNames::default(),
        };

        // Each message is checked, because an agent may be claimed while a connection is open.
        // Until then, it may still become whichever agent the client wants.
        let own = self.names.lock().clone();
        let naming = match &own {
            Some(own) => own.check(wanted)?,
            None => Naming::Instance,
        };

        match (connection.greeting, message) {
            (None, Message::Hello { role: Role::Operator, .. }) => {
                self.welcome(&connection.handle, Greeting { envelope, wanted }, own.as_ref());
            }
            (Some(greeting), Message::Request { op, service, body }) => {
                let caller = connection.handle.client(greeting.envelope, Role::Operator, naming);
                self.services.dispatch(&caller, op, service, body);
            }
            (Some(_), Message::Keepalive) => {}
            _ => {
                let text = "an agent only answers administrators, and only after a Hello";
                let reason = RefusalReason::UnexpectedMessage;
                return Err(Refusal { reason, text: text.to_owned() });
            }
        }
        Ok(())
    }

    /// Answers a `Hello`. An agent without names of its own answers with those that were wanted.
    fn welcome(&self, handle: &ConnectionHandle, mut greeting: Greeting, own: Option<&OwnNames>) {
        let mut from = greeting.wanted.agent;
        if let Some(own) = own {
            greeting.envelope.cluster = own.cluster;
            from = agent_id(&own.host);
        }

        let greeted = ClientConnection { handle: handle.clone(), greeting: Some(greeting) };
        self.connections.lock().insert(handle.id(), greeted);

        let welcome = Message::Welcome {
            from,
            protocol: 1,
            capabilities: Capabilities::CURRENT,
            history: History::default(),
        };
        handle.send(&greeting.envelope, &welcome);
        handle.keep_alive(&greeting.envelope);
    }
}

/// Logs an event of the cluster. The text is a peer's, so it must not be able to forge other lines.
fn log_event(text: &str) {
    let text = truncated(text, MAX_ROW_TEXT_BYTES).replace(char::is_control, " ");
    tracing::warn!(target: EVENT_TARGET, "{text}");
}

/// Resolves these names on this host. This blocks as long as the name service does.
fn survey(names: &[String]) -> NetworkView {
    let mut addresses = Vec::new();
    for name in names {
        // A name that cannot be resolved has no entry in the view.
        let found = Resolver::system().resolve_blocking(&join_address(name, 0)).unwrap_or_default();
        addresses.extend(found.into_iter().map(|address| ResolvedAddress {
            name: name.clone(),
            ip: address.ip(),
            is_local: UdpSocket::bind(address).is_ok(),
        }));
    }
    NetworkView { addresses, ephemeral_ports: ephemeral_ports() }
}

/// Returns the ports that the kernel chooses for outgoing connections.
fn ephemeral_ports() -> Option<RangeInclusive<u16>> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut ports = text.split_whitespace().map(str::parse);
    let first = ports.next()?.ok()?;
    let last = ports.next()?.ok()?;
    Some(first..=last)
}
