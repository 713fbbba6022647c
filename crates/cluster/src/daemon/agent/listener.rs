//! The agent's listener: the coordinator and administrators connect here.
//!
//! A connection that names another cluster or host is refused. One that leaves a name out may only
//! discover who the agent is, unless the agent belongs to no cluster yet.
//!
//! The number of connections and of unread bytes is limited. An answer goes to the connection of
//! its request, or nowhere.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::Arc;

use outrigger_net::internals::rpc::{ConnectionHandle, Naming, Reply, Services};
use outrigger_net::internals::{
    ConnectionId, Listener, PeerEvent, Resolver, TransportConfig, agent_id, join_address, truncated,
};
use outrigger_net::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_node::{Certificates, Error, ErrorKind};
use outrigger_replica::internals::voters::VoterRequest;
use outrigger_wal::{ClusterId, InstanceId};
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::AgentEvent;
use super::restores::Restores;
use crate::agent::certificate::CertificateReport;
use crate::agent::{
    AgentInput, AgentRequest, AgentResponse, AgentState, NetworkView, ResolvedAddress,
};
use crate::archive::restore::RestoreCall;
use crate::catalog::tables::MAX_ROW_TEXT_BYTES;
use crate::client::machine_rpc::MachineRequest;
use crate::config::AgentConfig;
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
    /// The agent's cluster and host; nil and empty until it is claimed.
    names: Mutex<(ClusterId, String)>,
}

/// The requests that wait for the agent's step function, by the number that it knows them by.
#[derive(Default)]
struct PendingRequests {
    replies: BTreeMap<u64, Reply<AgentRequest>>,
    last_op: u64,
}

#[derive(Clone)]
struct ClientConnection {
    handle: ConnectionHandle,
    /// The envelope of the answers and the names, once the client has greeted.
    greeting: Option<(Envelope, Wanted)>,
}

/// The names in a `Hello`; nil where it left one out.
#[derive(Clone, Copy, Default)]
struct Wanted {
    cluster: ClusterId,
    agent: InstanceId,
}

impl Wanted {
    /// Compares these names with those of the agent. An agent that is not claimed yet may become
    /// whichever one is wanted.
    fn check(self, cluster: ClusterId, host: &str) -> Result<Naming, (RefusalReason, String)> {
        if cluster == ClusterId::default() {
            return Ok(Naming::Instance);
        }

        let has_cluster = self.cluster != ClusterId::default();
        let has_agent = self.agent != InstanceId::default();
        let (reason, fault) = match (has_cluster, has_agent) {
            (true, _) if !self.cluster.accepts(cluster) => {
                (RefusalReason::WrongCluster, format!("not to cluster {}", self.cluster))
            }
            (_, true) if self.agent != agent_id(host) => {
                (RefusalReason::WrongInstance, "not as the host that was named".to_owned())
            }
            (true, true) => return Ok(Naming::Instance),
            (true, false) => return Ok(Naming::Cluster),
            (false, _) => return Ok(Naming::Nothing),
        };
        Err((reason, format!("this agent belongs to cluster {cluster} as host {host:?}, {fault}")))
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
        events: UnboundedSender<AgentEvent>,
    ) -> Result<Self, Error> {
        let addresses = &config.listen;
        let pending = Arc::default();
        let shared = Arc::new(Shared {
            services: services(config, certificates.clone(), events, Arc::clone(&pending)),
            names: Mutex::new((state.cluster(), state.host.clone())),
            connections: Mutex::default(),
            pending,
        });

        let settings = TransportConfig::default()
            .with_send_window_bytes(SEND_WINDOW_BYTES)
            .with_max_clients(MAX_CONNECTIONS)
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
        *self.shared.names.lock() = (state.cluster(), state.host.clone());
    }

    /// Answers a request.
    pub(super) fn respond(&self, op: u64, response: &AgentResponse) {
        let reply = self.shared.pending.lock().replies.remove(&op);
        if let Some(reply) = reply {
            reply.send(response);
        }
    }
}

/// Returns the services of an agent. Sending an event fails only while the process exits.
fn services(
    config: &AgentConfig,
    certificates: Certificates,
    events: UnboundedSender<AgentEvent>,
    pending: Arc<Mutex<PendingRequests>>,
) -> Services {
    let votes = events.clone();
    let machine = events.clone();
    let restores = Arc::new(Mutex::new(Restores::new(config)));

    outrigger_node::internals::serve_release(Services::default())
        .serve(move |request: VoterRequest, reply| {
            drop(votes.send(AgentEvent::Vote(request, reply)))
        })
        .serve(move |request: MachineRequest, reply| {
            drop(machine.send(AgentEvent::Machine(request, reply)))
        })
        .serve(move |RestoreCall(job), reply| {
            let restores = Arc::clone(&restores);
            tokio::task::spawn_blocking(move || {
                reply.send(&restores.lock().answer(job).map_err(|error| error.to_string()));
            });
        })
        .serve(move |request, reply| match request {
            AgentRequest::SurveyNetwork { names } => {
                tokio::task::spawn_blocking(move || {
                    reply.send(&AgentResponse::Network(survey(&names)));
                });
            }
            AgentRequest::LogEvent { text } => {
                let text = truncated(&text, MAX_ROW_TEXT_BYTES).replace(char::is_control, " ");
                tracing::warn!(target: crate::daemon::EVENT_TARGET, "{text}");
                reply.send(&AgentResponse::Accepted { number: None });
            }
            AgentRequest::Certificate => {
                reply.send(&AgentResponse::Certificate(CertificateReport::of(&certificates)));
            }
            request => {
                let mut pending = pending.lock();
                pending.last_op += 1;
                let op = pending.last_op;
                pending.replies.insert(op, reply);
                drop(events.send(AgentEvent::Agent(AgentInput::Request { op, request })));
            }
        })
}

impl Shared {
    fn on_event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Connected { outbox, .. } => {
                let handle = ConnectionHandle::new(outbox);
                self.connections
                    .lock()
                    .insert(handle.id(), ClientConnection { handle, greeting: None });
            }
            PeerEvent::Frame { id, frame, .. } => {
                self.on_message(id, frame.envelope, frame.message)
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
        let ClientConnection { handle, greeting } = connection;
        let refuse = |reason, text| {
            handle.client(envelope, Role::Operator, Naming::Nothing).refuse(reason, text)
        };

        let wanted = match (greeting, &message) {
            (Some((_, wanted)), _) => wanted,
            (None, Message::Hello { to, .. }) => Wanted { cluster: envelope.cluster, agent: *to },
            (None, _) => Wanted::default(),
        };

        // Each message is checked, because an agent may be claimed while a connection is open.
        let (cluster, host) = self.names.lock().clone();
        let naming = match wanted.check(cluster, &host) {
            Ok(naming) => naming,
            Err((reason, text)) => return refuse(reason, text),
        };

        match (greeting, message) {
            (None, Message::Hello { role: Role::Operator, .. }) => {
                let (envelope, from) = if cluster == ClusterId::default() {
                    (envelope, wanted.agent)
                } else {
                    (Envelope { cluster, ..envelope }, agent_id(&host))
                };

                let greeted =
                    ClientConnection { handle: handle.clone(), greeting: Some((envelope, wanted)) };
                self.connections.lock().insert(id, greeted);

                handle.send(
                    &envelope,
                    &Message::Welcome {
                        from,
                        protocol: 1,
                        capabilities: Capabilities::CURRENT,
                        history: History::default(),
                    },
                );
                handle.keep_alive(&envelope);
            }
            (Some((envelope, _)), Message::Request { op, service, body }) => {
                let caller = handle.client(envelope, Role::Operator, naming);
                self.services.dispatch(&caller, op, service, body);
            }
            (Some(_), Message::Keepalive) => {}
            _ => {
                let text = "an agent only answers administrators, and only after a Hello";
                refuse(RefusalReason::UnexpectedMessage, text.to_owned());
            }
        }
    }
}

/// Looks these names up. It blocks as long as the name service does.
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

fn ephemeral_ports() -> Option<RangeInclusive<u16>> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut ports = text.split_whitespace().map(str::parse);
    let first = ports.next()?.ok()?;
    let last = ports.next()?.ok()?;
    Some(first..=last)
}
