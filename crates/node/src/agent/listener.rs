//! The agent's listener: the coordinator and administrators connect here.
//!
//! A connection that names another cluster or host is refused. One that leaves a name out may only
//! discover who the agent is, unless the agent belongs to no cluster yet.
//!
//! The number of connections and of unread bytes is limited. An answer goes to the connection of
//! its request, or nowhere.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_cluster::agent::{AgentRequest, AgentResponse, AgentState, Input};
use outrigger_cluster::authorization::{Command, Principal, is_allowed};
use outrigger_net::frame::{Limits, encode};
use outrigger_net::message::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_net::peer_identity::agent_id;
use outrigger_net::transport::{ConnectionId, Listener, Outbox, PeerEvent, TransportConfig};
use outrigger_wal::{ClusterId, InstanceId};
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::AgentEvent;
use super::restores::Restores;
use crate::archive::{self, restore};
use crate::config::AgentConfig;
use crate::error::Error;
use crate::machine_rpc::{self, MachineRequest};
use crate::reserved_ports::ReservedPorts;

/// A client with more unread bytes of answers is disconnected.
const SEND_WINDOW_BYTES: u64 = 4 << 20;
const MAX_CONNECTIONS: usize = 64;

pub(super) struct AgentListener {
    listener: Listener,
    shared: Arc<Shared>,
}

struct Shared {
    events: UnboundedSender<AgentEvent>,
    connections: Mutex<BTreeMap<ConnectionId, ClientConnection>>,
    /// For each pending request: its connection, and its number on that connection.
    pending: Mutex<BTreeMap<u64, (ConnectionId, u64)>>,
    last_op: AtomicU64,
    restores: Mutex<Restores>,
    /// The agent's cluster and host; nil and empty until it is claimed.
    names: Mutex<(ClusterId, String)>,
}

struct ClientConnection {
    outbox: Outbox,
    hello: Option<Envelope>,
    wanted: Wanted,
}

/// The names in a `Hello`; nil where it left one out.
#[derive(Clone, Copy, Default)]
struct Wanted {
    cluster: ClusterId,
    agent: InstanceId,
}

impl Wanted {
    /// Checks a message against the names of the agent. Each message is checked, because an agent
    /// may be claimed while a connection is open.
    fn check(
        self,
        cluster: ClusterId,
        host: &str,
        message: &Message,
    ) -> Result<(), (RefusalReason, String)> {
        if cluster == ClusterId::default() {
            return Ok(());
        }
        let (has_cluster, has_agent) =
            (self.cluster != ClusterId::default(), self.agent != InstanceId::default());
        let (reason, fault) = if has_cluster && self.cluster != cluster {
            (RefusalReason::WrongCluster, format!("not to cluster {}", self.cluster))
        } else if has_agent && self.agent != agent_id(host) {
            (RefusalReason::WrongInstance, "not as the host that was named".to_owned())
        } else {
            let body = match message {
                Message::Request { body, .. } if !(has_cluster && has_agent) => body,
                _ => return Ok(()),
            };
            match AgentRequest::decode(body) {
                Ok(request) if request.is_discovery() => return Ok(()),
                // The request itself names the voter, which may have moved to another host.
                Ok(AgentRequest::Vote { .. }) if has_cluster => return Ok(()),
                _ => {
                    (RefusalReason::WrongInstance, "and the connection does not name it".to_owned())
                }
            }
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
        events: UnboundedSender<AgentEvent>,
    ) -> Result<Self, Error> {
        let addresses = &config.listen;
        let shared = Arc::new(Shared {
            restores: Mutex::new(Restores::new(config)),
            names: Mutex::new((state.cluster, state.host.clone())),
            events,
            connections: Mutex::default(),
            pending: Mutex::default(),
            last_op: AtomicU64::new(0),
        });
        let settings = TransportConfig {
            send_window_bytes: SEND_WINDOW_BYTES,
            max_clients: MAX_CONNECTIONS,
            tls: crate::identity::process_tls(),
            ..TransportConfig::default()
        };
        let ports = ReservedPorts::reserve(addresses)?;
        let to = Arc::clone(&shared);
        let listener =
            Listener::bind_all(ports.bound(), settings, Arc::new(move |event| to.on_event(event)));
        let listener = listener.await.map_err(|error| Error::Peer {
            address: addresses.join(", "),
            what: "cannot be listened on",
            cause: error.to_string(),
            advice: "stop the process that uses it, or choose another address",
        })?;
        Ok(Self { listener, shared })
    }

    /// Returns the first address on which the agent listens.
    pub(super) const fn local_addr(&self) -> SocketAddr {
        self.listener.local_addr()
    }

    /// Sets the names to which the agent answers.
    pub(super) fn set_names(&self, state: &AgentState) {
        *self.shared.names.lock() = (state.cluster, state.host.clone());
    }

    /// Answers a request.
    pub(super) fn respond(&self, op: u64, response: &AgentResponse) {
        let Some((id, asked)) = self.shared.pending.lock().remove(&op) else { return };
        match response.encode() {
            Ok(body) => self.shared.send(id, &Message::Response { op: asked, body }),
            Err(error) => {
                tracing::error!(%error, "an answer cannot be encoded; closing the connection");
                self.shared.disconnect(id);
            }
        }
    }
}

impl Shared {
    fn on_event(self: &Arc<Self>, event: PeerEvent) {
        match event {
            PeerEvent::Connected { outbox, .. } => {
                self.connections.lock().insert(
                    outbox.id(),
                    ClientConnection { outbox, hello: None, wanted: Wanted::default() },
                );
            }
            PeerEvent::Frame { id, frame, .. } => {
                self.on_message(id, frame.envelope, frame.message);
            }
            PeerEvent::Closed { id, .. } => {
                self.connections.lock().remove(&id);
                self.pending.lock().retain(|_, (of, _)| *of != id);
            }
            _ => {}
        }
    }

    fn on_message(self: &Arc<Self>, id: ConnectionId, envelope: Envelope, message: Message) {
        let known = self.connections.lock().get(&id).and_then(|it| it.hello.map(|_| it.wanted));
        let greeted = known.is_some();
        let wanted = match (known, &message) {
            (None, Message::Hello { to, .. }) => Wanted { cluster: envelope.cluster, agent: *to },
            (known, _) => known.unwrap_or_default(),
        };
        let (cluster, host) = self.names.lock().clone();
        if let Err((reason, text)) = wanted.check(cluster, &host, &message) {
            self.send(id, &Message::Refuse { reason, text });
            return self.disconnect(id);
        }
        match message {
            Message::Hello { role: Role::Operator, .. } if !greeted => {
                // An agent that is not claimed yet may become whichever one is wanted.
                let (envelope, from) = if cluster == ClusterId::default() {
                    (envelope, wanted.agent)
                } else {
                    (Envelope { cluster, ..envelope }, agent_id(&host))
                };
                if let Some(connection) = self.connections.lock().get_mut(&id) {
                    connection.wanted = wanted;
                    connection.hello = Some(envelope);
                    connection.outbox.open(Limits::REQUESTS);
                    if let Ok(keepalive) = encode(&envelope, &Message::Keepalive) {
                        connection.outbox.set_keepalive(keepalive);
                    }
                }
                let welcome = Message::Welcome {
                    from,
                    protocol: 1,
                    capabilities: Capabilities::CURRENT,
                    history: History::default(),
                };
                self.send(id, &welcome);
            }
            Message::Request { op, body } if greeted && body == crate::release::QUESTION => {
                self.send(id, &Message::Response { op, body: crate::release::answer() });
            }
            Message::Request { op, body } if greeted && body.starts_with(restore::QUESTION) => {
                let shared = Arc::clone(self);
                tokio::task::spawn_blocking(move || {
                    let answer = match archive::decode(restore::QUESTION, &body) {
                        _ if !shared.is_allowed(id, &Command::Restore) => {
                            Err("this certificate does not permit it".to_owned())
                        }
                        Some(job) => {
                            shared.restores.lock().answer(job).map_err(|error| error.to_string())
                        }
                        None => {
                            Err("the request cannot be read; is it of another release?".to_owned())
                        }
                    };
                    shared.send(id, &Message::Response { op, body: archive::encode(b"", &answer) });
                });
            }
            Message::Request { op, body } if greeted && body.starts_with(machine_rpc::QUESTION) => {
                let shared = Arc::clone(self);
                tokio::spawn(async move {
                    let answer = shared.ask_machine(id, &body).await;
                    shared.send(id, &Message::Response { op, body: archive::encode(b"", &answer) });
                });
            }
            Message::Request { op, body } if greeted => match AgentRequest::decode(&body) {
                Ok(ask) if !self.is_allowed(id, &Command::Agent(&ask)) => {
                    let text = "this certificate does not permit it".to_owned();
                    let body = AgentResponse::Denied(text.into()).encode().unwrap_or_default();
                    self.send(id, &Message::Response { op, body });
                }
                Ok(AgentRequest::SurveyNetwork { names }) => {
                    let shared = Arc::clone(self);
                    tokio::task::spawn_blocking(move || {
                        let view = AgentResponse::Network(super::network_survey::survey(&names));
                        let body = view.encode().unwrap_or_default();
                        shared.send(id, &Message::Response { op, body });
                    });
                }
                Ok(AgentRequest::LogEvent { text }) => {
                    tracing::warn!(target: crate::EVENT_TARGET, "{}", text.replace(char::is_control, " "));
                    let body = AgentResponse::Accepted { number: 0 }.encode().unwrap_or_default();
                    self.send(id, &Message::Response { op, body });
                }
                Ok(AgentRequest::Certificate) => {
                    let end = crate::identity::process_expiry().map(Into::into);
                    let body = AgentResponse::Certificate(end).encode().unwrap_or_default();
                    self.send(id, &Message::Response { op, body });
                }
                Ok(ask) => {
                    // Relaxed: the number only has to be unique.
                    let number = self.last_op.fetch_add(1, Ordering::Relaxed);
                    self.pending.lock().insert(number, (id, op));
                    // If the queue is closed, the process is ending.
                    drop(
                        self.events
                            .send(AgentEvent::Agent(Input::Request { op: number, request: ask })),
                    );
                }
                Err(error) => {
                    let text = format!("the request cannot be read: {error}");
                    let body = AgentResponse::Denied(text.into()).encode().unwrap_or_default();
                    self.send(id, &Message::Response { op, body });
                }
            },
            Message::Keepalive if greeted => {}
            _ => {
                let text =
                    "an agent only answers administrators, and only after a Hello".to_owned();
                self.send(id, &Message::Refuse { reason: RefusalReason::UnexpectedMessage, text });
                self.disconnect(id);
            }
        }
    }

    async fn ask_machine(
        &self,
        id: ConnectionId,
        body: &[u8],
    ) -> Result<machine_rpc::MachineReport, String> {
        let request = archive::decode(machine_rpc::QUESTION, body)
            .ok_or("the request cannot be read; is it of another release?")?;
        let command = match request {
            MachineRequest::Describe { .. } => Command::DescribeMachine,
            _ => Command::MoveMachine,
        };
        if !self.is_allowed(id, &command) {
            return Err("this certificate does not permit it".to_owned());
        }
        let (answer, report) = tokio::sync::oneshot::channel();
        drop(self.events.send(AgentEvent::Machine(request, answer)));
        report.await.map_err(|_| "the agent is exiting")?
    }

    /// Returns whether the client may send this request.
    fn is_allowed(&self, id: ConnectionId, command: &Command<'_>) -> bool {
        let connections = self.connections.lock();
        let peer = connections.get(&id).and_then(|connection| connection.outbox.peer_identity());
        // All other roles are refused at the handshake.
        let allowed = is_allowed(Principal::identify(peer, Role::Operator), command);
        if let (false, Some(peer)) = (allowed, peer) {
            outrigger_net::limited!(tracing::warn!(
                %peer,
                "refused a request that this certificate does not permit; give that peer a \
                 certificate of the right kind"
            ));
        }
        allowed
    }

    fn send(&self, id: ConnectionId, message: &Message) {
        let connections = self.connections.lock();
        let Some(connection) = connections.get(&id) else { return };
        let envelope = connection.hello.unwrap_or_default();
        match encode(&envelope, message) {
            Ok(head) => {
                if connection.outbox.try_send(head, Vec::new()).is_err() {
                    // The client does not read its answers.
                    connection.outbox.close();
                }
            }
            Err(error) => {
                tracing::warn!(%error, "an answer is too large for a frame; closing the \
                                        connection");
                connection.outbox.close();
            }
        }
    }

    fn disconnect(&self, id: ConnectionId) {
        if let Some(connection) = self.connections.lock().get(&id) {
            connection.outbox.close();
        }
    }
}
