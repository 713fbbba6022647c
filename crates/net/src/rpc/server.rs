//! The RPC server, which dispatches requests to handlers and sends their responses.
//!
//! Handlers run on the network thread and must not block; they answer slow requests later, from a
//! task or a thread of their own. A peer that does not read its answers is disconnected.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;

use super::{Call, Encoding, Naming, Principal, Service};
use crate::frame::{FrameLimits, encode_frame, encode_response};
use crate::handshake::{LocalIdentity, check_hello, naming};
use crate::message::{Envelope, History, Message, RefusalReason, Role};
use crate::peer_identity::PeerIdentity;
use crate::shard_config::ConfigVersion;
use crate::transport::{ConnectionId, Outbox, ReceivePermit};

/// Handles the encoded requests of one service.
pub trait RequestHandler: Send + Sync {
    /// Handles a request. Answer it with [`ClientHandle::respond`].
    fn request(&self, caller: &ClientHandle, op: u64, body: Bytes);
}

impl<F: Fn(&ClientHandle, u64, Bytes) + Send + Sync> RequestHandler for F {
    fn request(&self, caller: &ClientHandle, op: u64, body: Bytes) {
        self(caller, op, body);
    }
}

/// The services that a process offers, each with its handler.
#[derive(Clone, Default)]
pub struct Services(BTreeMap<Service, Arc<dyn RequestHandler>>);

impl Services {
    /// Adds the services of the requests `C`.
    #[must_use]
    pub fn serve<C: Call>(mut self, handler: impl Fn(C, Reply<C>) + Send + Sync + 'static) -> Self {
        let handler = Arc::new(handler);
        for &service in C::SERVICES {
            let handler = Arc::clone(&handler);
            let decode = move |caller: &ClientHandle, op, body| match C::decode_for(service, &body)
            {
                Ok(request) => handler(request, caller.reply(op)),
                Err(error) => {
                    let text = format!("the request cannot be read: {error}");
                    caller.refuse(RefusalReason::UnexpectedMessage, text);
                }
            };
            self = self.serve_encoded(service, Arc::new(decode));
        }

        self
    }

    /// Adds a service whose handler decodes the requests itself.
    #[must_use]
    pub fn serve_encoded(mut self, service: Service, handler: Arc<dyn RequestHandler>) -> Self {
        self.0.insert(service, handler);
        self
    }

    /// Passes a request to its handler, if there is one and the caller has the right to it.
    pub fn dispatch(&self, caller: &ClientHandle, op: u64, service: Service, body: Bytes) {
        let Some(handler) = self.0.get(&service) else {
            let text = format!("this process has no service {service:?}; check the port");
            caller.refuse(RefusalReason::NoSuchService, text);
            return;
        };

        if caller.admit(service) {
            handler.request(caller, op, body);
        }
    }
}

/// The means to answer one request of type `C`.
#[derive(Debug)]
pub struct Reply<C> {
    caller: ClientHandle,
    op: u64,
    call: PhantomData<fn(C)>,
}

impl<C: Call> Reply<C> {
    /// Returns the client that has sent the request and will get this reply.
    #[must_use]
    pub const fn caller(&self) -> &ClientHandle {
        &self.caller
    }

    /// Sends a response that is already encoded, without copying its parts into one buffer.
    pub fn send_parts(self, parts: Vec<Bytes>) {
        self.caller.respond_in_parts(self.op, parts);
    }

    /// Sends the response. Nothing happens if the caller is gone.
    pub fn send(self, response: &C::Response) {
        match response.encode() {
            Ok(body) => self.caller.respond(self.op, body),
            Err(error) => {
                let text = format!("the response cannot be encoded: {error}");
                self.caller.refuse(RefusalReason::UnexpectedMessage, text);
            }
        }
    }
}

/// Handle to a client that sent a request.
#[derive(Clone, Debug)]
pub struct ClientHandle {
    outbox: Outbox,
    envelope: Envelope,
    role: Role,
    naming: Naming,
}

impl ClientHandle {
    /// Checks the `Hello` of a client and answers it. Returns `None` if the client is refused.
    pub fn welcome(
        local: &LocalIdentity,
        outbox: &Outbox,
        envelope: &Envelope,
        hello: &Message,
    ) -> Option<Self> {
        let LocalIdentity { cluster, instance, capabilities, .. } = *local;
        let connection = ConnectionHandle::new(outbox.clone());
        let mut checked = *envelope;

        // A client that names no cluster or no generation learns them from the answer.
        if checked.cluster.accepts(cluster) {
            checked.cluster = cluster;
        }

        let protocol = match check_hello(local, &checked, hello) {
            Ok(negotiated) => negotiated.protocol,
            Err((reason, text)) => {
                connection.refuse(local, envelope, reason, text);
                return None;
            }
        };

        let Message::Hello { role, .. } = hello else { return None };
        let answer = answer_envelope(local, envelope);
        let welcome = Message::Welcome {
            from: instance,
            protocol,
            capabilities,
            history: History::default(),
        };
        connection.send(&answer, &welcome);
        connection.keep_alive(&answer);
        Some(connection.client(answer, *role, naming(envelope, hello)))
    }

    /// Returns whether the caller may use a service. If not, it is told why and disconnected.
    #[must_use]
    pub fn admit(&self, service: Service) -> bool {
        if !service.permits(Principal::identify(self.peer_identity(), self.role)) {
            let peer = match self.peer_identity() {
                Some(identity) => identity.to_string(),
                None => format!("{:?}", self.role),
            };
            crate::limited!(tracing::warn!(%peer, ?service, "refused a request without the right"));
            self.refuse(RefusalReason::Denied, format!("{peer} is not permitted to do this"));
            return false;
        }

        if self.naming < service.naming() {
            let text = "the connection does not name the cluster and the instance that it wants";
            self.refuse(RefusalReason::WrongInstance, text.to_owned());
            return false;
        }
        true
    }

    /// Tells the caller why it is not served, and closes the connection.
    pub fn refuse(&self, reason: RefusalReason, text: String) {
        ConnectionHandle::new(self.outbox.clone())
            .send(&self.envelope, &Message::Refuse { reason, text });
        self.hang_up();
    }

    /// Returns the means to answer the request `op`.
    #[must_use]
    pub fn reply<C>(&self, op: u64) -> Reply<C> {
        Reply { caller: self.clone(), op, call: PhantomData }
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

    /// Returns the size of the answers that the client has not received yet, in bytes.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.outbox.queued_bytes()
    }

    /// Returns whether the connection has closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.outbox.is_closed()
    }

    /// Waits until the connection has closed. No further answer reaches the client then.
    pub async fn closed(&self) {
        self.outbox.ended().await;
    }

    /// Closes the connection after the queued answers are sent.
    pub fn hang_up(&self) {
        self.outbox.close();
    }

    /// Answers the request `op`. Nothing happens if the client is gone.
    pub fn respond(&self, op: u64, body: Bytes) {
        self.respond_in_parts(op, vec![body]);
    }

    fn respond_in_parts(&self, op: u64, body: Vec<Bytes>) {
        match encode_response(&self.envelope, op, body) {
            Ok((head, body)) => {
                if self.outbox.try_respond(head, body).is_err() {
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

const fn answer_envelope(local: &LocalIdentity, request: &Envelope) -> Envelope {
    let LocalIdentity { cluster, shard, .. } = *local;
    Envelope { cluster, shard, version: ConfigVersion(0), ..*request }
}

/// Handles whole connections, including the handshake. The coordinator uses this because it checks
/// its peers itself.
///
/// It is called on the network thread and must not block.
pub trait ConnectionHandler: Send + Sync {
    /// Handles a message. The first message of a connection is its `Hello`.
    fn message(&self, connection: &ConnectionHandle, envelope: Envelope, message: Message);

    /// Called when a connection that had sent a message has closed.
    fn closed(&self, connection: ConnectionId);
}

/// Handle to a connection that a [`ConnectionHandler`] serves.
#[derive(Clone, Debug)]
pub struct ConnectionHandle {
    outbox: Outbox,
}

impl ConnectionHandle {
    /// Returns the handle of the connection with this send queue.
    #[must_use]
    pub const fn new(outbox: Outbox) -> Self {
        Self { outbox }
    }

    /// Returns a handle that occupies a share of the receive window until it is dropped.
    #[must_use]
    pub fn with_permit(&self, permit: ReceivePermit) -> Self {
        Self::new(self.outbox.with_permit(permit))
    }

    /// Refuses the `Hello` that came in `envelope`, and closes the connection.
    pub fn refuse(
        &self,
        local: &LocalIdentity,
        envelope: &Envelope,
        reason: RefusalReason,
        text: String,
    ) {
        // A primary dials a node again and again until that node has opened its replica.
        if reason == RefusalReason::NotReady {
            tracing::debug!(%text, "refused a connection");
        } else {
            crate::limited!(tracing::info!(?reason, %text, "refused a client"));
        }
        self.send(&answer_envelope(local, envelope), &Message::Refuse { reason, text });
        self.hang_up();
    }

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
        match encode_frame(envelope, message) {
            Ok(head) => {
                if matches!(message, Message::Welcome { .. }) {
                    self.outbox.open(FrameLimits::REQUESTS);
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

    /// Returns the handle of a client whose handshake the caller has checked.
    #[must_use]
    pub fn client(&self, envelope: Envelope, role: Role, naming: Naming) -> ClientHandle {
        ClientHandle { outbox: self.outbox.clone(), envelope, role, naming }
    }

    /// Sends keepalives with this envelope from now on, whenever the connection is quiet.
    pub fn keep_alive(&self, envelope: &Envelope) {
        // A keepalive has no field that could exceed a limit, so it is always encoded.
        if let Ok(head) = encode_frame(envelope, &Message::Keepalive) {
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
