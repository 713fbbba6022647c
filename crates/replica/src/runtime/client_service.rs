//! Handlers for connections of clients, operators and other services.
//!
//! `connections` dispatches to them all connections that do not come from a primary. A peer that
//! does not read its answers is disconnected.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::frame::{Limits, encode, encode_response};
use outrigger_net::handshake::{LocalIdentity, check_hello, is_named};
use outrigger_net::message::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_net::peer_identity::PeerIdentity;
use outrigger_net::shard_config::ConfigVersion;
use outrigger_net::transport::{ConnectionId, Outbox};
use outrigger_wal::ClusterId;

use crate::control::Identity;

/// Handles requests of clients.
///
/// It is called on the network thread and must not block. For slow requests, answer later from a
/// future that runs on [`Replica::spawn`](super::Replica::spawn).
pub trait RequestHandler: Send + Sync {
    /// Handles a request. Answer it with [`ClientHandle::respond`].
    fn request(&self, caller: &ClientHandle, op: u64, body: Bytes);
}

/// Handle to a client that sent a request.
#[derive(Clone, Debug)]
pub struct ClientHandle {
    pub(super) outbox: Outbox,
    pub(super) envelope: Envelope,
    pub(super) role: Role,
    pub(super) is_named: bool,
}

impl ClientHandle {
    /// Checks the `Hello` of a client and answers it. Returns `None` if the client is refused.
    pub(super) fn welcome(
        identity: Identity,
        outbox: &Outbox,
        envelope: &Envelope,
        hello: &Message,
    ) -> Option<Self> {
        let Identity { cluster, shard, instance, log, .. } = identity;
        let capabilities = Capabilities::CURRENT;
        let local = LocalIdentity { cluster, shard, instance, log, capabilities };
        let mut checked = *envelope;
        // A client that names no cluster learns it from the answer.
        if checked.cluster == ClusterId::default() {
            checked.cluster = cluster;
        }
        let protocol = match check_hello(&local, &checked, hello) {
            Ok(negotiated) => negotiated.protocol,
            Err((reason, text)) => {
                refuse(identity, outbox, envelope, reason, text);
                return None;
            }
        };
        let Message::Hello { role, .. } = hello else { return None };
        let answer = answer_envelope(identity, envelope);
        let welcome = Message::Welcome {
            from: instance,
            protocol,
            capabilities,
            history: History::default(),
        };
        let connection = ConnectionHandle { outbox: outbox.clone() };
        connection.send(&answer, &welcome);
        connection.keep_alive(&answer);
        Some(connection.client(answer, *role, is_named(envelope, hello)))
    }

    /// Returns the id of the connection. Ids are never reused.
    #[must_use]
    pub fn id(&self) -> ConnectionId {
        self.outbox.id()
    }

    /// Returns the identity from the client's certificate. `None` without TLS.
    #[must_use]
    pub fn peer_identity(&self) -> Option<&PeerIdentity> {
        self.outbox.peer_identity()
    }

    /// Returns the role from the client's `Hello`.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.role
    }

    /// Returns whether the client's `Hello` named both this cluster and this instance.
    ///
    /// A client that left a name out may have reached this process by mistake, so it should be
    /// served only what it needs to find out whom it has reached.
    #[must_use]
    pub const fn is_named(&self) -> bool {
        self.is_named
    }

    /// Returns the size of the answers that the client has not received yet, in bytes.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.outbox.queued_bytes()
    }

    /// Waits until the connection has ended. No further answer reaches the client then.
    pub async fn closed(&self) {
        self.outbox.ended().await;
    }

    /// Closes the connection after the queued answers are sent.
    pub fn hang_up(&self) {
        self.outbox.close();
    }

    /// Tells a client that is not [named](Self::is_named) why it is not served, and closes the
    /// connection.
    pub fn refuse_unnamed(&self) {
        let text = "the connection does not name the cluster and the instance that it wants";
        let refusal =
            Message::Refuse { reason: RefusalReason::WrongInstance, text: text.to_owned() };
        ConnectionHandle { outbox: self.outbox.clone() }.send(&self.envelope, &refusal);
        self.hang_up();
    }

    /// Answers the request `op`. Nothing happens if the client is gone.
    pub fn respond(&self, op: u64, body: Bytes) {
        match encode_response(&self.envelope, op, body) {
            Ok((head, body)) => {
                if self.outbox.try_send(head, body).is_err() {
                    // The client does not read its answers.
                    self.outbox.close();
                }
            }
            Err(error) => {
                tracing::warn!(%error, "an answer is too large for a frame; closing the \
                                        connection");
                self.outbox.close();
            }
        }
    }
}

/// Refuses the `Hello` that came in `envelope`, and closes its connection.
pub(super) fn refuse(
    identity: Identity,
    outbox: &Outbox,
    envelope: &Envelope,
    reason: RefusalReason,
    text: String,
) {
    outrigger_net::limited!(tracing::info!(?reason, %text, "refused a client"));
    let connection = ConnectionHandle { outbox: outbox.clone() };
    connection.send(&answer_envelope(identity, envelope), &Message::Refuse { reason, text });
    connection.hang_up();
}

const fn answer_envelope(identity: Identity, request: &Envelope) -> Envelope {
    let Identity { cluster, shard, .. } = identity;
    Envelope { cluster, shard, version: ConfigVersion(0), ..*request }
}

/// Handles whole connections, including the handshake. The coordinator uses this because it checks
/// its peers itself.
///
/// It is called on the network thread and must not block.
pub trait ConnectionHandler: Send + Sync {
    /// Handles a message. The first message of a connection is its `Hello`.
    fn message(&self, visitor: &ConnectionHandle, envelope: Envelope, message: Message);

    /// Called when a connection that had sent a message has ended.
    fn closed(&self, visitor: ConnectionId);
}

/// Handle to a connection that a [`ConnectionHandler`] serves.
#[derive(Clone, Debug)]
pub struct ConnectionHandle {
    pub(super) outbox: Outbox,
}

impl ConnectionHandle {
    /// Returns the id of the connection. Ids are never reused.
    #[must_use]
    pub fn id(&self) -> ConnectionId {
        self.outbox.id()
    }

    /// Returns the identity from the peer's certificate. `None` without TLS.
    #[must_use]
    pub fn peer_identity(&self) -> Option<&PeerIdentity> {
        self.outbox.peer_identity()
    }

    /// Sends a message. A `Welcome` completes the handshake. A peer that does not read is
    /// disconnected.
    pub fn send(&self, envelope: &Envelope, message: &Message) {
        match encode(envelope, message) {
            Ok(head) => {
                if matches!(message, Message::Welcome { .. }) {
                    self.outbox.open(Limits::REQUESTS);
                }
                if self.outbox.try_send(head, Vec::new()).is_err() {
                    self.outbox.close();
                }
            }
            Err(error) => {
                tracing::warn!(%error, "a message is too large for a frame; closing the \
                                        connection");
                self.outbox.close();
            }
        }
    }

    /// Returns the handle of a client whose handshake the caller has checked. `is_named` is the
    /// result of [`is_named`](outrigger_net::handshake::is_named) for its `Hello`.
    #[must_use]
    pub fn client(&self, envelope: Envelope, role: Role, is_named: bool) -> ClientHandle {
        ClientHandle { outbox: self.outbox.clone(), envelope, role, is_named }
    }

    /// Sends keepalives with this envelope from now on, whenever the connection is quiet.
    pub fn keep_alive(&self, envelope: &Envelope) {
        if let Ok(head) = encode(envelope, &Message::Keepalive) {
            self.outbox.set_keepalive(head);
        }
    }

    /// Returns the size of the messages that the peer has not received yet, in bytes.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.outbox.queued_bytes()
    }

    /// Closes the connection after the queued messages are sent.
    pub fn hang_up(&self) {
        self.outbox.close();
    }
}

/// Handler for all connections that do not come from a primary.
#[derive(Clone, Default)]
pub enum ClientService {
    /// There is none: such connections are refused.
    #[default]
    Disabled,
    /// The replica performs the handshake and passes on requests of clients and operators.
    Requests(Arc<dyn RequestHandler>),
    /// The handler receives whole connections.
    Connections(Arc<dyn ConnectionHandler>),
}

impl From<Option<Arc<dyn RequestHandler>>> for ClientService {
    fn from(requests: Option<Arc<dyn RequestHandler>>) -> Self {
        requests.map_or(Self::Disabled, Self::Requests)
    }
}
