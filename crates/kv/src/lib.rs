//! The sharded key-value store that runs in an Outrigger cluster.
//!
//! An application needs only [`Client`], which reads and writes rows and follows failovers. Other
//! languages can use the HTTP gateway, `outrigger kv serve`.
//!
//! The rest of the crate is the server: [`LsmStore`] holds a shard's rows, [`open_application`]
//! serves them in each instance, and [`start_router`] routes requests to the right shard.
#![expect(missing_docs, reason = "a comment that would only repeat a name is left out")]
#![forbid(unsafe_code)]

mod admission;
mod bucket_hash;
mod buckets;
mod client;
mod connection_pool;
mod connector;
mod encoding;
mod export;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod formats;
mod lsm;
mod migration;
mod promotion_queue;
mod protocol;
mod range_reads;
mod router;
mod routes;
mod server_error;
mod service;
mod store;

pub use bucket_hash::InvalidBucket;
pub use buckets::{
    Bucket, BucketAssignment, BucketCount, BucketMove, Buckets, BucketsError, MapVersion,
    MoveState, MoveStep,
};
pub use client::{
    Client, ClientError, ClientOptions, MAX_OPEN_WRITES, Page, PendingWrite, WriteAck,
};
pub use connector::Route;
pub use export::{parse_export_line, row_to_json, to_export_line};
pub use lsm::{LsmOptions, LsmStore};
pub use protocol::{
    Answer, BucketOwners, BucketSet, Change, CommitPosition, ForeignToken, InvalidConsistency,
    MAX_BODY_BYTES, MAX_KEY_BYTES, MAX_ROWS, MAX_VALUE_BYTES, PAGE_BYTES, ReadConsistency,
    ReplicaJoin, Request, Status, Token, Truncation,
};
pub use store::{
    BucketOwnership, ClientId, FOLLOW_MARKS, MemoryStore, MoveToken, Op, Ownership,
    OwnershipChange, OwnershipError, OwnershipVersion, Rows, SCAN_BYTES, SessionLimits, Write,
    WriteError, WriteStatus,
};

use std::path::Path;
use std::sync::Arc;

use lsm::follow_marks::LsmMarks;
use migration::Mover;
use outrigger_cluster::{
    Application, ClientRouter, InstanceConfig, PartitionMapWriter, RoutingTable,
};
use outrigger_node::OpenStore;
use outrigger_replica::{StateStore, StoreError};
use router::{Router, RouterOptions, RouterRequests};
use routes::RouteReceiver;
use service::Service;
use tokio::sync::watch;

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
    ClientRouter { requests, task }
}
