//! An RPC listener that stands in for a replica while the replica is not open.
//!
//! A replica cannot listen before it is created or while it is being rebuilt, but its process may
//! still have to answer requests, for example as a voter. This listener serves those requests with
//! the same handshake as the replica, and tells primaries to try again later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::JoinHandle;

use outrigger_net::rpc::{ClientHandle, ConnectionHandle, Services};
use outrigger_net::{
    ConnectionId, Frame, Listener, Message, Outbox, PeerEvent, RefusalReason, Role, TransportConfig,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::ReplicaError;
use super::connections::bind_failure;
use crate::control::Identity;

const CANNOT_START: &str = "its thread cannot start; check the limit of open files";

/// Listens in the place of a replica. The address is free again once this has been dropped.
#[derive(Debug)]
pub struct RequestPort {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl RequestPort {
    /// Listens on `address` as the instance `identity`, whose cluster is nil if it has none yet.
    ///
    /// # Errors
    /// [`ReplicaError::System`] if the address cannot be used.
    pub fn open(
        address: &str,
        settings: TransportConfig,
        identity: Identity,
        services: Services,
    ) -> Result<Self, ReplicaError> {
        let doing = format!("listening on {address}");
        let clients = Clients { identity, services, connections: Mutex::default() };
        let address = address.to_owned();
        let (stop, stopped) = oneshot::channel();
        let (bound, outcome) = channel();
        let not_started = bound.clone();
        let serve = async move {
            let on_event = Arc::new(move |event| clients.on_event(event));
            let _listener = match Listener::bind(&address, settings, on_event).await {
                Ok(listener) => listener,
                Err(error) => return drop(bound.send(Err(bind_failure(error)))),
            };
            bound.send(Ok(())).ok();

            // Dropping the sender stops the port too.
            stopped.await.ok();
        };

        let work = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            match runtime {
                Ok(runtime) => runtime.block_on(serve),
                Err(error) => {
                    not_started.send(Err(error)).ok();
                }
            }
        };
        let thread = std::thread::Builder::new().name("network".to_owned()).spawn(work);
        let thread = thread.map_err(|error| ReplicaError::no_thread(&doing, &error))?;
        let port = Self { stop: Some(stop), thread: Some(thread) };

        match outcome.recv() {
            Ok(Ok(())) => Ok(port),
            Ok(Err(cause)) => Err(ReplicaError::system(doing, &cause)),
            Err(_) => Err(ReplicaError::system(doing, &std::io::Error::other(CANNOT_START))),
        }
    }
}

impl Drop for RequestPort {
    fn drop(&mut self) {
        drop(self.stop.take());
        // A handler may drop the last handle to the port on the port's own thread.
        let own = std::thread::current().id();
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != own
        {
            // A panic of the thread has been reported already.
            drop(thread.join());
        }
    }
}

struct Clients {
    identity: Identity,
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
            (
                Peer::Unidentified(outbox),
                hello @ Message::Hello { role: Role::Client | Role::Operator, .. },
            ) => {
                if let Some(client) =
                    ClientHandle::welcome(&self.identity.into(), &outbox, &envelope, &hello)
                {
                    self.connections.lock().insert(id, Peer::Client(client));
                }
            }
            (Peer::Unidentified(outbox), _) => {
                let text = "no replica is open at this address".to_owned();
                ConnectionHandle::new(outbox).refuse(
                    &self.identity.into(),
                    &envelope,
                    RefusalReason::NotReady,
                    text,
                );
            }
        }
    }
}
