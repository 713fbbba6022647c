//! Connects the store, its service and its router to the processes of a cluster.

use std::path::Path;
use std::sync::Arc;

use outrigger_cluster::internals::{
    Application, ClientRouter, InstanceConfig, PartitionMapWriter, RoutingTable,
};
use outrigger_node::internals::OpenStore;
use outrigger_replica::{StateStore, StoreError};
use tokio::sync::watch;

use crate::lsm::follow_marks::LsmMarks;
use crate::lsm::{LsmOptions, LsmStore};
use crate::migration::Mover;
use crate::migration::is_client_write;
use crate::router::{Router, RouterOptions, RouterRequests};
use crate::routes::RouteReceiver;
use crate::service::Service;
use crate::store::Rows;

fn store_options(config: &InstanceConfig) -> LsmOptions {
    LsmOptions {
        memtable_bytes: config.store.memtable_bytes,
        cache_bytes: config.store.cache_bytes,
        ..LsmOptions::default()
    }
}

/// Opens the rows of an instance, and the service that answers its clients.
pub fn open_application(
    directory: &Path,
    config: &InstanceConfig,
) -> Result<Application, StoreError> {
    let store = Arc::new(LsmStore::open(directory, store_options(config))?);
    let requests = Service::new(Arc::clone(&store) as Arc<dyn Rows>);
    let marks = Arc::new(LsmMarks(Arc::downgrade(&store)));
    Ok(Application { store, store_hooks: None, requests, follow_marks: Some(marks) })
}

/// Returns a function that opens the store of an instance with this configuration.
#[must_use]
pub fn store_opener(config: &InstanceConfig) -> OpenStore {
    let options = store_options(config);
    Arc::new(move |directory| {
        Ok(Arc::new(LsmStore::open(directory, options)?) as Arc<dyn StateStore>)
    })
}

/// Opens a store outside of an instance, as a restore does.
pub fn open_store(directory: &Path) -> Result<Arc<dyn StateStore>, StoreError> {
    Ok(Arc::new(LsmStore::open(directory, LsmOptions::default())?))
}

/// Starts the router of clients at the coordinator's port, and the task that moves rows.
#[must_use]
pub fn start_router(
    tables: watch::Receiver<Arc<RoutingTable>>,
    map_writer: PartitionMapWriter,
    tls: Option<outrigger_net::Tls>,
) -> ClientRouter {
    let routes = RouteReceiver::new(tables);
    let mover = Mover::new(routes.clone(), map_writer, tls.clone());
    let router = Router::new(RouterOptions::default(), routes, tls);
    let requests = Arc::new(RouterRequests(Arc::clone(&router)));
    let task = Box::pin(async move {
        tokio::join!(router.watch(), mover.run());
    });
    ClientRouter { requests, task, is_client_write }
}
