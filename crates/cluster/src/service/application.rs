//! The part of a server that its author writes: the store of an instance, the handler of its
//! clients' requests, and the router of clients at the coordinator's port.

use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use outrigger_archive::internals::StoredMarks;
use outrigger_net::Tls;
use outrigger_net::internals::rpc::Services;
use outrigger_replica::internals::StoreHooks;
use outrigger_replica::{Replica, StateStore, StoreError};
use tokio::sync::watch;

use crate::config::InstanceConfig;
use crate::service::announcer::Announcer;
use crate::service::client_access::PortSecurity;
use crate::service::client_port::RoutedRequests;
use crate::service::partition_map_writer::PartitionMapWriter;
use crate::service::routing_table::RoutingTable;

/// An open application.
pub struct Application {
    /// The state that the log drives.
    pub store: Arc<dyn StateStore>,
    /// Required for a store that [runs ahead](StateStore::runs_ahead).
    pub store_hooks: Option<Arc<dyn StoreHooks>>,
    /// Answers the requests of clients.
    pub requests: Arc<dyn ApplicationRequests>,
    /// Without it, the instance cannot be part of a second site.
    pub follow_marks: Option<Arc<dyn StoredMarks>>,
}

/// Answers the requests of an instance's clients.
pub trait ApplicationRequests: Send + Sync {
    /// Receives the instance's replica, once, before the instance serves. An application whose
    /// clients use a port of their own reports it to `announcer`, and secures it like the others.
    fn set_replica(&self, replica: &Replica, announcer: Announcer, security: PortSecurity);

    /// Returns the handlers for the requests of its clients.
    fn services(self: Arc<Self>) -> Services;
}

/// Opens the application in the directory `store/` of a data directory.
pub(crate) type OpenApplication<'a> =
    &'a dyn Fn(&Path, &InstanceConfig) -> Result<Application, StoreError>;

/// Called with the address on which a process listens, once it does.
pub(crate) type OnListening = fn(SocketAddr);

/// The router of clients at the coordinator's port.
pub struct ClientRouter {
    /// Receives the requests of clients.
    pub requests: Arc<dyn RoutedRequests>,
    /// Runs until the coordinator's process exits.
    pub task: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Returns whether a record of a shard's log may be the write of a client, as opposed to one
    /// that only moves rows.
    pub is_client_write: fn(&bytes::Bytes) -> bool,
}

/// Starts the router, with the routing tables, the place of the partition map, and the certificate
/// for its connections.
pub(crate) type StartRouter =
    fn(watch::Receiver<Arc<RoutingTable>>, PartitionMapWriter, Option<Tls>) -> ClientRouter;
