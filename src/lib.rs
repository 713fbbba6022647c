#![doc = include_str!("README.md")]
#![forbid(unsafe_code)]

pub use outrigger_net::TcpOptions;
pub use outrigger_node::large_map;
pub use outrigger_node::settings::ReplicaSettings;
pub use outrigger_node::{
    ApplyContext, Blocking, ChangeFeed, Engine, Error, ErrorKind, Failure, MemberKind,
    MemberStatus, NewGeneration, NoCommand, Node, NodeConfig, NodeRole, NodeStatus, NotCompared,
    OnDisk, OnDiskStateMachine, PrimaryGuard, Readiness, ReplicatedState, Staleness, StateHandle,
    StateMachine, StateMismatch, StoreRef, Waiting, WaitingFor, WriteError, WriteOptions, Written,
};
pub use outrigger_replica::{
    AtLimit, CommitOutcome, InvalidToken, PendingCommit, ReadLevel, ReadToken, ReplicaError,
    SyncLevel,
};
pub use outrigger_wal::{ClusterId, Compress};

/// The store of an [`Engine`]: its contract, its snapshots, and how it fails.
pub mod store {
    pub use outrigger_node::NodeEntries;
    #[cfg(feature = "conformance")]
    pub use outrigger_node::check_engine;
    pub use outrigger_replica::{
        FileChunk, FilePosition, FileSource, FingerprintJob, Fingerprinter, Panic, RunError,
        Snapshot, StateStore, StoreCall, StoreError, StoreFault, StoreFile,
    };
}

/// A log by itself: append, group commit, read, recover, verify.
pub mod wal {
    pub use outrigger_wal::disk::{
        Backend, Dir, DiskError, FileId, MethodConstraints, SyncMode, UnknownBackend, WriteMethod,
    };
    pub use outrigger_wal::format::{EpochEntry, MIN_SEGMENT_BYTES, Record, RecordFlag, RecordRef};
    pub use outrigger_wal::{
        BlockIndex, Continuity, CorruptRange, DurableRange, DurableWait, Epoch, Error, Finding,
        Gap, InstanceId, LogId, LogOptions, Lsn, LsnRange, Micros, Part, ReadOnlyWal, Reader,
        RecoveredLog, Run, RunningHash, SalvageReport, SavedRange, ShardId, Subscription, TornTail,
        VerifyReport, Wal, WalOptions,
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

#[cfg(doctest)]
#[doc = include_str!("../docs/embedding/engine.md")]
struct OwnRedo;

#[cfg(all(doctest, feature = "archive"))]
#[doc = include_str!("../docs/embedding/groups.md")]
struct Groups;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
