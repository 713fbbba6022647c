#![doc = include_str!("README.md")]
//!
//! ## Where to go next
//!
//! **Start with [the guide](guide)**, and then [take your server to production](guide::production).
//!
//! | to | read | main types |
//! |---|---|---|
//! | keep the state in SQLite | [`guide::sqlite`] | `sqlite::SqliteStateMachine` |
//! | write, retry, read and watch | [`guide::serving`] | [`Node`], [`WriteError`], [`ReadLevel`] |
//! | choose, test and store a state | [`guide::state`] | [`StateMachine`], [`External`], [`OnDisk`] |
//! | change commands or a schema | [`guide::upgrades`] | [`WriteOptions`], [`Migration`] |
//! | look up a setting, a condition or a metric | [`guide::reference`] | [`NodeConfig`], [`NodeStatus`] |
//! | replicate a database's redo | [`guide::engine`] | [`Engine`], [`store::StateStore`] |
//! | use only a log, or bring your own failover | [`guide::logs`] | [`wal::Wal`], [`replica::MirroredLog`] |
//!
//! ## Optional features
//!
//! No feature is enabled by default. To read about all of them in a checkout, run
//! `cargo doc --open --no-deps -p outrigger --all-features`.
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | [mutual TLS](guide::tls) between nodes, and for your own clients |
//! | `archive` | [backups](guide::groups#backups) to a directory, and point-in-time restore |
//! | `cloud` | `archive`, with S3, Google Cloud Storage and Azure |
//! | `clap` | `NodeConfig::from_args`, `NodeArgs` and `GroupCommand`: command lines for a node and its group |
//! | `sqlite` | [a SQLite database](guide::sqlite) as the state |
//! | `conformance` | test suites for [an engine's store](guide::engine#test-it), [a state that you own](guide::state#test-your-value) and [a state on disk](guide::state#test-your-database) |
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(doc)]
pub mod guide;

pub use outrigger_net::{TcpOptions, check_same_user};
pub use outrigger_node::large_map;
pub use outrigger_node::{
    ApplyContext, ArchiveFault, Blocking, ChangeFeed, CommandEncoding, Condition, CopyProgress,
    CopyStep, Engine, Error, ErrorKind, External, ExternalStateMachine, Failure, JoinRefusal,
    MemberKind, MemberStatus, Migration, NewGeneration, NoCommand, Node, NodeConfig, NodeRole,
    NodeStatus, NotCompared, OnDisk, OnDiskStateMachine, PendingMigration, PrimaryGuard, Program,
    Readiness, ReplicaSettings, ReplicatedState, ReportedCondition, Staleness, StateHandle,
    StateMachine, StateMismatch, StoreRef, Waiting, WaitingFor, WriteError, WriteOptions, Written,
};
#[cfg(feature = "clap")]
pub use outrigger_node::{GroupCommand, NodeArgs};
pub use outrigger_replica::{
    AtLimit, CommitOutcome, ControlError, InvalidToken, PendingCommit, ReadLevel, ReadToken,
    ReplicaError, Retention, RetentionLimit, RetentionWarning, SyncLevel, VolumeError,
};
pub use outrigger_wal::{ClusterId, Compress};

/// The trait that an [`Engine`]'s store implements, with its snapshots and errors.
pub mod store {
    pub use outrigger_node::{InMemorySnapshot, NodeEntries};
    #[cfg(feature = "conformance")]
    pub use outrigger_node::{check_engine, check_external, check_on_disk};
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

/// [A mirrored log](guide::logs#a-mirrored-log), for a server that brings its own failover.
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

/// [Mutual TLS](guide::tls), from a shared secret or from certificates. A node needs the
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
    pub use outrigger_node::{Backup, Restore, open_backup as open};
}

/// [A SQLite database](guide::sqlite) as the state of a node. Needs the feature `sqlite`.
#[cfg(feature = "sqlite")]
pub mod sqlite {
    pub use outrigger_sqlite::{
        Database, Migration, Refusal, RefusalKind, Sqlite, SqliteStateMachine, Transaction,
        rusqlite,
    };
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
