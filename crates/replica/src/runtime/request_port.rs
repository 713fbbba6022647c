//! An RPC listener that stands in for a replica while the replica is not open.
//!
//! A replica cannot listen before it is created or while it is being rebuilt, but its process may
//! still have to answer requests, for example as a voter. This listener serves those requests with
//! the same handshake as the replica, and tells primaries to try again later.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_net::internals::rpc::{ClientHandle, ConnectionHandle, Services};
use outrigger_net::internals::{
    ConnectionId, Listener, LocalIdentity, Outbox, PeerEvent, Port, TransportConfig,
};
use outrigger_net::{Capabilities, Envelope, Frame, Message, RefusalReason, Role};
use parking_lot::Mutex;

use crate::control::Identity;

/// Serves a port whenever no replica that was opened later does. See
/// [`ReplicaOptions::port`](super::ReplicaOptions::port).
#[derive(Debug)]
pub struct RequestPort {
    _listener: Listener,
}

impl RequestPort {
    /// Answers as the instance that `identity` returns, whose cluster is nil if it has none yet.
    /// While that returns `None`, connections are closed at once. Must be called within a Tokio
    /// runtime, on which the handlers then run.
    #[must_use]
    pub fn open(
        port: &Port,
        settings: TransportConfig,
        identity: impl Fn() -> Option<Identity> + Send + Sync + 'static,
        services: Services,
    ) -> Self {
        let clients =
            Clients { identity: Box::new(identity), services, connections: Mutex::default() };
        let on_event = Arc::new(move |event| clients.on_event(event));
        Self { _listener: Listener::on_port(port, settings, on_event) }
    }
}

struct Clients {
    identity: Box<dyn Fn() -> Option<Identity> + Send + Sync>,
    services: Services,
    connections: Mutex<BTreeMap<ConnectionId, Peer>>,
}

#[derive(Clone)]
enum Peer {
    Unidentified(Outbox),
    Client(ClientHandle),
}

impl Clients {
    fn on_event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Connected { outbox, .. } => {
                self.connections.lock().insert(outbox.id(), Peer::Unidentified(outbox));
            }
            PeerEvent::Frame { id, frame, .. } => self.on_frame(id, frame),
            PeerEvent::Closed { id, .. } => {
                self.connections.lock().remove(&id);
            }
            _ => {}
        }
    }

    fn on_frame(&self, id: ConnectionId, frame: Frame) {
        let Frame { envelope, message, .. } = frame;
        let Some(peer) = self.connections.lock().get(&id).cloned() else { return };
        match (peer, message) {
            (Peer::Client(client), Message::Request { op, service, body }) => {
                self.services.dispatch(&client, op, service, body);
            }
            (Peer::Client(_), Message::Keepalive) => {}
            (Peer::Client(client), _) => client.hang_up(),
            (Peer::Unidentified(outbox), hello) => self.on_hello(&outbox, &envelope, &hello),
        }
    }

    fn on_hello(&self, outbox: &Outbox, envelope: &Envelope, hello: &Message) {
        let Some(identity) = (self.identity)() else { return outbox.close() };
        let mut local = LocalIdentity::from(identity);
        local.capabilities.optional_features |= Capabilities::STAND_IN;

        if !matches!(hello, Message::Hello { role: Role::Client | Role::Operator, .. }) {
            let text = "no replica is open at this address".to_owned();
            let connection = ConnectionHandle::new(outbox.clone());
            connection.refuse(&local, envelope, RefusalReason::NotReady, text);
        } else if let Some(client) = ClientHandle::welcome(&local, outbox, envelope, hello) {
            self.connections.lock().insert(outbox.id(), Peer::Client(client));
        }
    }
}
