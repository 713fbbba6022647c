#![doc = include_str!("README.md")]
//!
//! ## Where to go next
//!
//! **Start with [the guide](guide).** It presents the four levels at which you can use Outrigger:
//! [a log](guide#a-log), [a mirrored log](guide#a-mirrored-log), [a group](guide#a-group) and
//! [a cluster](guide#a-cluster).
//!
//! | to | read | main types |
//! |---|---|---|
//! | write, retry, read and watch | [`guide::serving`] | [`Node`], [`WriteError`], [`ReadLevel`] |
//! | test, store and upgrade a state | [`guide::state`] | [`StateMachine`], [`External`], [`OnDisk`] |
//! | replicate a database's redo | [`guide::engine`] | [`Engine`], [`store::StateStore`] |
//! | bring your own failover | [a mirrored log](guide#a-mirrored-log) | [`replica::MirroredLog`] |
//! | deploy and operate a group | [`guide::groups`] | [`NodeConfig`], [`NodeStatus`] |
//!
//! ## Optional features
//!
//! No feature is enabled by default. To read about all of them in a checkout, run
//! `cargo doc --open --no-deps -p outrigger --all-features`.
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | [mutual TLS](guide::groups#tls) between nodes, and for your own clients |
//! | `archive` | [backups](guide::groups#backups) to a directory, and point-in-time restore |
//! | `cloud` | `archive`, with S3, Google Cloud Storage and Azure |
//! | `clap` | `NodeConfig::from_args` and `NodeArgs`, a ready-made command line for a node |
//! | `conformance` | test suites for [an engine's store](guide::engine#test-it) and for [a state that you own](guide::state#test-your-value) |
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(doc)]
pub mod guide;

pub use outrigger_net::{TcpOptions, check_same_user};
#[cfg(feature = "clap")]
pub use outrigger_node::NodeArgs;
pub use outrigger_node::large_map;
pub use outrigger_node::{
    ApplyContext, Blocking, ChangeFeed, CommandEncoding, Engine, Error, ErrorKind, External,
    ExternalStateMachine, Failure, JoinRefusal, MemberKind, MemberStatus, NewGeneration, NoCommand,
    Node, NodeConfig, NodeRole, NodeStatus, NotCompared, OnDisk, OnDiskStateMachine, PrimaryGuard,
    Readiness, ReplicaSettings, ReplicatedState, Staleness, StateHandle, StateMachine,
    StateMismatch, StoreRef, Waiting, WaitingFor, WriteError, WriteOptions, Written,
};
pub use outrigger_replica::{
    AtLimit, CommitOutcome, ControlError, InvalidToken, PendingCommit, ReadLevel, ReadToken,
    ReplicaError, SyncLevel, VolumeError,
};
pub use outrigger_wal::{ClusterId, Compress};

/// The trait that an [`Engine`]'s store implements, with its snapshots and errors.
pub mod store {
    pub use outrigger_node::{InMemorySnapshot, NodeEntries};
    #[cfg(feature = "conformance")]
    pub use outrigger_node::{check_engine, check_external};
    pub use outrigger_replica::{
        FileChunk, FilePosition, FileSource, FingerprintJob, Fingerprinter, Panic, RunError,
        Snapshot, StateStore, StoreCall, StoreError, StoreFault, StoreFile,
    };
}

/// A durable log for one process, without replication. Start with [`Wal`](wal::Wal).
pub mod wal {
    pub use outrigger_wal::{
        Backend, Continuity, CorruptRange, Dir, DiskError, DurableRange, DurableWait, Epoch,
        EpochEntry, Error, FileId, Finding, Gap, InstanceId, InvalidLsn, LogId, LogOptions, Lsn,
        LsnRange, MIN_SEGMENT_BYTES, MethodConstraints, Micros, Part, ReadOnlyWal, Reader, Record,
        RecordFlag, RecordRef, RecoveredLog, Run, RunningHash, SalvageReport, SavedRange, ShardId,
        Shortage, Subscription, SyncMode, TornTail, UnknownBackend, VerifyReport, Wal, WalOptions,
        WriteMethod,
    };
}

/// [A mirrored log](guide#a-mirrored-log), for a server that brings its own failover.
///
/// | in | use | to |
/// |---|---|---|
/// | each replica | [`MirroredLog`](replica::MirroredLog) | open the replica, append records and fetch base backups |
/// | each replica | [`ConfigStore`](replica::ConfigStore) | connect it to your authority |
/// | the authority | [`Register`](replica::Register) | list and promote replicas without losing a commit |
pub mod replica {
    pub use outrigger_net::{
        AcceptedDataLoss, ConfigVersion, MinInSync, RebuildRisk, ReplicaInfo, ReplicaKind,
        ShardConfig,
    };
    pub use outrigger_node::{CommitLoss, MirroredLog, MirroredLogOptions, Unhealthy};
    pub use outrigger_replica::{
        BaseBackupNeed, ConfigSink, ConfigStore, Conflict, DurableReport, FailureCause, Initiator,
        LogReport, Register, ReportError, Role, Status, SwitchoverRequest,
    };
    pub use outrigger_wal::DurableMark;
}

/// [Mutual TLS](guide::groups#tls), from a shared secret or from certificates. A node needs the
/// feature `tls` to use it.
pub mod tls {
    #[cfg(feature = "tls")]
    pub use outrigger_node::Subject;
    pub use outrigger_node::{CertificateFiles, Names, Secret, TlsConfig};
}

/// [Backups](guide::groups#backups) and point-in-time restore. Needs the feature `archive`.
#[cfg(feature = "archive")]
pub mod archive {
    pub use outrigger_archive::{ArchiveError, ArchiveStatus, Failure, Location, Target, Time};
    pub use outrigger_node::Restore;
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
