//! Write-ahead-log replication for Rust servers.
//!
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub use outrigger_net::TcpOptions;
pub use outrigger_node::large_map;
pub use outrigger_node::settings::ReplicaSettings;
pub use outrigger_node::{
    ApplyContext, Blocking, ChangeFeed, Divergence, Error, ErrorKind, Failure, MemberKind,
    MemberStatus, NewGeneration, Node, NodeConfig, NodeRole, NodeStatus, OnDisk,
    OnDiskStateMachine, PrimaryGuard, ReplicatedState, Staleness, StateMachine, Waiting,
    WaitingFor, WriteError, WriteOptions, Written,
};
pub use outrigger_replica::{AtLimit, InvalidToken, ReadLevel, ReadToken, SyncLevel};
pub use outrigger_wal::{ClusterId, Compress};

/// What the storage of an [`OnDiskStateMachine`] reads, and how it fails.
pub mod store {
    pub use outrigger_node::NodeEntries;
    pub use outrigger_replica::{FingerprintJob, Fingerprinter, RunError, StoreError};
}

/// A log by itself: append, group commit, read, recover, verify.
pub mod wal {
    pub use outrigger_wal::disk::{
        Backend, Dir, DiskError, FileId, MethodConstraints, SyncMode, UnknownBackend, WriteMethod,
    };
    pub use outrigger_wal::format::{EpochEntry, MIN_SEGMENT_BYTES, Record, RecordFlag, RecordRef};
    pub use outrigger_wal::{
        BlockIndex, Continuity, CorruptRange, DurableRange, Epoch, Error, Finding, Gap, InstanceId,
        LogId, LogOptions, Lsn, LsnRange, Micros, Part, ReadOnlyWal, Reader, RecoveredLog, Run,
        RunningHash, SalvageReport, SavedRange, ShardId, Subscription, TornTail, VerifyReport,
        Wait, Wal, WalOptions,
    };
}

/// The clients of [`Node::accept_tls`]. Needs the feature `tls`.
#[cfg(feature = "tls")]
pub mod tls {
    pub use outrigger_node::Subject;
}

/// The archive of a group, and the restore of a new group from it. Needs the feature `archive`.
#[cfg(feature = "archive")]
pub mod archive {
    pub use outrigger_archive::{ArchiveStatus, Failure, Location, Target, Time};
    pub use outrigger_node::Restore;
}

/// Compiles and runs the code of the guide. `outrigger-sim` does so for its first page.
#[cfg(doctest)]
#[doc = include_str!("../docs/embedding/serving.md")]
struct Serving;

#[cfg(doctest)]
#[doc = include_str!("../docs/embedding/state.md")]
struct State;

#[cfg(all(doctest, feature = "archive"))]
#[doc = include_str!("../docs/embedding/groups.md")]
struct Groups;
