//! Clients at the coordinator's port: their handshake, and the router that gets their requests.
//!
//! The first message decides for the whole connection. Clients are accepted only while this process
//! is the acting coordinator; otherwise they try the next address. All other connections go to the
//! next handler.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_net::internals::rpc::{
    ClientHandle, ConnectionHandle, ConnectionHandler, RequestHandler, Service, Services,
};
use outrigger_net::internals::{ConnectionId, LocalIdentity, check_hello, naming};
use outrigger_net::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_wal::LogId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::placement::CATALOG;
use crate::service::routing_table::RoutingTable;

/// Receives the requests of clients at the coordinator's port.
///
/// It is called on the network thread and must not block.
pub trait RoutedRequests: RequestHandler {
    /// Called when a client has connected, before its first request.
    fn connected(&self, client: &ClientHandle);

    /// Called when the connection of a client has closed.
    fn disconnected(&self, client: ConnectionId);
}

/// Connections at the coordinator's port.
pub struct ClientPort {
    tables: watch::Receiver<Arc<RoutingTable>>,
    requests: Arc<dyn RoutedRequests>,
    services: Services,
    others: Option<Arc<dyn ConnectionHandler>>,
    clients: Mutex<BTreeMap<ConnectionId, ClientHandle>>,
}

impl ClientPort {
    /// Creates the port of a router. `others` gets the connections that are not of clients. Without
    /// it they are closed.
    #[must_use]
    pub fn new(
        tables: watch::Receiver<Arc<RoutingTable>>,
        requests: Arc<dyn RoutedRequests>,
        others: Option<Arc<dyn ConnectionHandler>>,
    ) -> Self {
        let services = Services::default().serve_encoded(Service::Rows, Arc::clone(&requests) as _);
        Self { tables, requests, services, others, clients: Mutex::default() }
    }

    fn handshake(&self, connection: &ConnectionHandle, mut envelope: Envelope, hello: &Message) {
        let table = Arc::clone(&self.tables.borrow());
        let naming = naming(&envelope, hello);

        // A client need not know the exact id of the cluster. It learns it from the answer.
        if envelope.cluster.accepts(table.cluster) {
            envelope.cluster = table.cluster;
        }

        let identity = LocalIdentity {
            cluster: table.cluster,
            shard: CATALOG,
            instance: table.instance,
            log: LogId::default(),
            capabilities: Capabilities::CURRENT,
        };

        let checked = if table.is_serving {
            check_hello(&identity, &envelope, hello)
        } else {
            Err((RefusalReason::NotReady, "this coordinator is not serving".to_owned()))
        };

        let answer = Envelope { cluster: table.cluster, shard: CATALOG, ..envelope };
        match checked {
            Ok(negotiated) => {
                let client = connection.client(answer, Role::Client, naming);
                self.clients.lock().insert(connection.id(), client.clone());
                self.requests.connected(&client);

                let welcome = Message::Welcome {
                    from: table.instance,
                    protocol: negotiated.protocol,
                    capabilities: Capabilities::CURRENT,
                    history: History::default(),
                };
                connection.send(&answer, &welcome);
                connection.keep_alive(&answer);
            }
            Err((reason, text)) => {
                log_refusal(reason, &text);
                connection.send(&answer, &Message::Refuse { reason, text });
                connection.hang_up();
            }
        }
    }
}

fn log_refusal(reason: RefusalReason, text: &str) {
    if reason == RefusalReason::NotReady {
        // Clients try again many times a second until a coordinator serves.
        tracing::debug!(%text, "refused a client connection");
    } else {
        outrigger_net::limited!(tracing::info!(?reason, %text, "refused a client connection"));
    }
}

impl ConnectionHandler for ClientPort {
    fn message(&self, connection: &ConnectionHandle, envelope: Envelope, message: Message) {
        let client = self.clients.lock().get(&connection.id()).cloned();
        match (client, message) {
            (Some(_), Message::Keepalive) => {}
            (Some(client), Message::Request { op, service, body }) => {
                self.services.dispatch(&client, op, service, body);
            }
            (Some(client), _) => client.hang_up(),
            (None, hello @ Message::Hello { role: Role::Client, .. }) => {
                self.handshake(connection, envelope, &hello);
            }
            (None, message) => match &self.others {
                Some(others) => others.message(connection, envelope, message),
                None => connection.hang_up(),
            },
        }
    }

    fn closed(&self, connection: ConnectionId) {
        if self.clients.lock().remove(&connection).is_some() {
            self.requests.disconnected(connection);
        } else if let Some(others) = &self.others {
            others.closed(connection);
        }
    }
}
