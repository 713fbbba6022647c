//! The sharded key-value store that runs in an Outrigger cluster.
//!
//! An application needs only [`Client`], which reads and writes rows and follows failovers. Other
//! languages can use the HTTP gateway, `outrigger kv serve`.
//!
//! The server is run by the `outrigger` command, and has no public API.
#![forbid(unsafe_code)]

mod admission;
mod application;
mod bucket_hash;
mod buckets;
mod client;
mod connection_pool;
mod connector;
mod encoding;
mod export;
#[cfg(feature = "testing")]
mod formats;
mod lsm;
mod migration;
mod promotion_queue;
mod protocol;
mod range_reads;
mod router;
mod routes;
mod scan;
mod server_error;
mod service;
#[expect(missing_docs, reason = "internal")]
mod store;

pub use client::{
    Client, ClientError, ClientOptions, MAX_OPEN_WRITES, Page, PendingWrite, WriteAck,
};
pub use connector::Route;
pub use protocol::{
    BucketOwners, Change, CommitPosition, InvalidConsistency, MAX_KEY_BYTES, MAX_VALUE_BYTES,
    ReadConsistency, Token,
};
pub use scan::Scan;

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    pub use crate::application::{open_application, open_store, start_router, store_opener};
    pub use crate::buckets::{BucketMove, Buckets, MapVersion, MoveStep};
    pub use crate::export::{is_header_line, parse_export_line, row_to_json, to_export_line};
    pub use crate::lsm::{LsmOptions, LsmStore};
    pub use crate::migration::{is_client_write, reconcile};
    pub use crate::protocol::{Answer, MAX_ROWS, ReplicaJoin, Request, Status};
    pub use crate::store::{
        ClientId, FOLLOW_MARKS, MemoryStore, MoveToken, Op, OwnershipChange, Rows, SessionLimits,
        Write, WriteStatus,
    };

    #[cfg(feature = "testing")]
    pub mod formats {
        pub use crate::formats::{messages, snapshots};
    }
}
