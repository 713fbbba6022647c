//! One replica of a replicated log: a primary that streams its log, or a mirror that follows it.
//!
//! You append records to the primary [`Replica`]. A record is committed once it is durable on a
//! majority of the *recorded set*, the replicas that count for commits. With two replicas, that
//! means both. Each replica applies committed records to your [`StateStore`]. Your [`ConfigStore`]
//! records which replica is the primary, and which replicas are in the set.
//!
//! # In a server
//! Start with **`outrigger::replica::MirroredLog`**, which needs no dependency on this crate. It
//! opens a replica, serves and fetches base backups, and repairs the log. [`Replica::open`] alone
//! only streams the log, so a mirror could never catch up once the primary has recycled records that
//! it needs.
//!
//! The guide in the `outrigger` crate shows it under "A mirrored log". That package also contains
//! `examples/mirror`, which runs a primary and a mirror in separate processes.
//!
//! # In one process
//! For tests, [`LocalCluster`] opens replicas and keeps their configuration in memory. This example
//! streams a log to a mirror over TCP, and then promotes the mirror. Its store comes from the
//! feature `testing`.
//!
//! ```
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use outrigger_replica::{LocalCluster, PairStore};
//!
//! let dir = tempfile::tempdir()?;
//! let cluster = LocalCluster::new()?;
//! let primary = cluster.open(&dir.path().join("a"), Arc::new(PairStore::default()))?;
//! let mirror_store = Arc::new(PairStore::default());
//! let mirror = cluster.open(&dir.path().join("b"), mirror_store.clone())?;
//! assert!(cluster.wait_in_sync(&primary, 2));
//!
//! let write = primary.append(PairStore::record("colour", "blue"))?;
//! assert!(write.wait().is_committed());
//!
//! // The commit is on both disks, so it outlives its primary.
//! primary.close()?;
//! cluster.promote(mirror.instance())?;
//! assert!(mirror.wait_serving(Duration::from_secs(60)));
//! assert_eq!(mirror_store.get(b"colour"), Some("blue".into()));
//! mirror.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! If a primary is deposed while a write waits, the outcome is [`CommitOutcome::InDoubt`], because
//! its successor may or may not have the record. Call [`Replica::commit_status`] later to find out.
//!
//! A replica does not start a failover by itself. If you want a group that does, use `Node` from
//! the crate `outrigger`, which is built on this one.
//!
//! [`ReplicaCore`] makes the same decisions without threads, clocks or I/O. You need it only to
//! write your own driver, such as a simulator.
//!
//! # Optional features
//! `testing` adds `PairStore`, and the `conformance` suite for your own store. `compare` adds the
//! online comparison of two replicas.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod commit_status;
#[cfg(feature = "compare")]
mod compare;
mod config;
#[cfg(feature = "testing")]
pub mod conformance;
mod control;
mod core;
mod data_part;
mod epoch_table;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod format_check;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod formats;
pub mod generation;
mod if_missing;
mod log_recovery;
mod panic;
mod rebuild;
mod repair;
mod rules;
mod runtime;
mod slot;
mod store;
mod transfer;
pub mod voters;

pub use commit_status::{CommitStatus, commit_status};
#[cfg(feature = "compare")]
pub use compare::{CompareError, Comparison, ComparisonAction, ComparisonReport, Difference};
pub use config::LocalCluster;
pub use config::dual_slot_file::{DualSlotFile, FileKind, FileSlots, MemorySlots, SlotStorage};
pub use config::register::{
    Conflict, DurableReport, Initiator, Register, ReportError, first_config,
};
pub use config::{ConfigError, Denial, DenialReason};
pub use control::{ControlError, ControlFile, Identity, MAX_EPOCHS, Truncation};
#[cfg(feature = "model")]
pub use core::Timer;
pub use core::{
    Action, AtLimit, BackupGrant, BackupRefused, BaseBackupNeed, CoreOptions, Counters, Event,
    FailureCause, Fitness, Growth, HostFault, Input, Levels, Limit, LinkId, OldStore, ReplicaCore,
    RetainReason, Role, ServingBlocker, SlotBudget, SlotNeed, SlotStatus, StreamState,
    StreamStatus, SwitchoverRequest, SyncLevel, slot_time_left,
};
pub use data_part::{DataPart, VolumeError, check_volumes};
pub use log_recovery::recover_log;
pub use panic::{Panic, catch_panic};
pub use rebuild::{
    Progress, RebuildAction, RebuildError, RebuildPlan, RebuildStep, RebuildTarget, Room,
    StagedFiles, Staging, StagingDir, rebuilt_control, stale_source,
};
pub use repair::{RepairError, RepairJob, find_corrupt_ranges};
pub use rules::{Rule, Rules};
pub use runtime::seeded_log::{create_seeded_log, seeded_log_start};
pub use runtime::{
    AcceptedVersion, AnnouncedFingerprint, ClientService, CommitOutcome, ConfigSink, ConfigStore,
    Fingerprint, FingerprintRound, InvalidToken, Join, LogReport, PendingCommit, ReadLevel,
    ReadToken, Replay, Replica, ReplicaError, ReplicaMetrics, ReplicaOptions, RequestPort, Status,
    UnrepairedRange,
};
pub use slot::{SlotError, SlotFormat};
#[cfg(feature = "testing")]
pub use store::PairStore;
pub use store::files::{FileChunk, FilePosition, FileSource, StoreFile, is_safe_name};
pub use store::run::{MAX_LSN, batches};
pub use store::{
    CORRUPTION_MARKER, FingerprintJob, Fingerprinter, RunError, Snapshot, StateStore, StoreCall,
    StoreError, StoreFault, StoreHooks,
};
pub use transfer::{
    BlockDigest, BlockRange, ChunkHash, ChunkRange, ListedFile, LogSource, OpenParams, ReadDepth,
    ReplicaSource, ReplicaSummary, SessionInfo, TransferRequest, TransferResponse, TransferServer,
    TransferSource, UnreadableBlock, read_blocks,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
