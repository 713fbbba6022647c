//! Write-ahead-log replication for Rust servers.
//!
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub use outrigger_net::transport::TcpOptions;
pub use outrigger_node::group::{Node, NodeConfig, NodeRole, NodeStatus, WriteError};
pub use outrigger_node::settings::ReplicaSettings;
pub use outrigger_node::state_machine::{ReplicatedState, StateMachine};
pub use outrigger_node::{Error, ErrorKind};
pub use outrigger_replica::runtime::{AtLimit, InvalidToken, ReadLevel, ReadToken, SyncLevel};
pub use outrigger_wal::{ClusterId, Compress};

/// State machines that are larger than memory, or live in a database of your own.
pub mod on_disk {
    pub use outrigger_node::state_machine::{OnDisk, OnDiskStateMachine, Pairs};
    pub use outrigger_replica::store::{KeyRange, Pair, StoreError};
}

/// A log by itself: append, group commit, read, recover, verify.
pub mod wal {
    pub use outrigger_wal::format::{MIN_SEGMENT_BYTES, Record, RecordFlag, record_frame_bytes};
    pub use outrigger_wal::salvage::SalvageReport;
    pub use outrigger_wal::verify::VerifyReport;
    pub use outrigger_wal::{
        CorruptRange, DurableRange, Epoch, Error, InstanceId, LogId, Lsn, LsnRange, Micros,
        ReadOnlyWal, Reader, ShardId, Subscription, Wait, Wal, WalOptions,
    };
}

/// The archive of a group, and the restore of a new group from it. Needs the feature `archive`.
#[cfg(feature = "archive")]
pub mod archive {
    pub use outrigger_archive::{ArchiveStatus, Condition, Failure, Location, Target, Time};
    pub use outrigger_node::group::Restore;
}

/// Compiles and runs the code of the guide.
#[cfg(doctest)]
#[doc = include_str!("../docs/embedding.md")]
struct Embedding;
