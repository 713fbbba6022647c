//! Write-ahead-log replication for Rust servers.
//!
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub use outrigger_net::transport::TcpOptions;
pub use outrigger_node::group::{
    ChangeFeed, MemberKind, MemberStatus, Node, NodeConfig, NodeRole, NodeStatus, PrimaryGuard,
    WriteError,
};
pub use outrigger_node::settings::ReplicaSettings;
pub use outrigger_node::state_machine::{
    ApplyContext, OnDisk, OnDiskStateMachine, ReplicatedState, StateMachine,
};
pub use outrigger_node::{Error, ErrorKind};
pub use outrigger_replica::runtime::{AtLimit, InvalidToken, ReadLevel, ReadToken, SyncLevel};
pub use outrigger_wal::{ClusterId, Compress};

/// What the storage of an [`OnDiskStateMachine`] reads, and how it fails.
pub mod store {
    pub use outrigger_node::state_machine::Pairs;
    pub use outrigger_replica::store::{KeyRange, Pair, RunError, StoreError};
}

/// A log by itself: append, group commit, read, recover, verify.
pub mod wal {
    pub use outrigger_wal::disk::method::{Backend, SyncMode, WriteMethod};
    pub use outrigger_wal::disk::method_choice::{MethodConstraints, UnknownBackend};
    pub use outrigger_wal::disk::{Dir, DiskError, FileId};
    pub use outrigger_wal::format::{EpochEntry, MIN_SEGMENT_BYTES, Record, RecordFlag, RecordRef};
    pub use outrigger_wal::recover::{RecoveredLog, SavedRange};
    pub use outrigger_wal::salvage::{Continuity, Gap, Part, Run, SalvageReport};
    pub use outrigger_wal::verify::{Finding, TornTail, VerifyReport};
    pub use outrigger_wal::{
        BlockIndex, CorruptRange, DurableRange, Epoch, Error, InstanceId, LogId, LogOptions, Lsn,
        LsnRange, Micros, ReadOnlyWal, Reader, RunningHash, ShardId, Subscription, Wait, Wal,
        WalOptions,
    };
}

/// The clients of [`Node::accept_tls`]. Needs the feature `tls`.
#[cfg(feature = "tls")]
pub mod tls {
    pub use outrigger_node::identity::dev_ca::Subject;
}

/// The archive of a group, and the restore of a new group from it. Needs the feature `archive`.
#[cfg(feature = "archive")]
pub mod archive {
    pub use outrigger_archive::{ArchiveStatus, Failure, Location, Target, Time};
    pub use outrigger_node::group::Restore;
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
