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
//! it needs. It also has no TLS.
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
//! # Optional features
//! `testing` adds `PairStore`, and the `conformance` suite for your own store. The other features
//! are for Outrigger's own crates.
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
mod format_check;
#[cfg(feature = "testing")]
mod formats;
mod generation;
mod if_missing;
mod layout;
mod log_recovery;
mod panic;
mod rebuild;
mod repair;
mod rules;
mod runtime;
mod slot;
mod store;
mod transfer;
mod voters;

pub use commit_status::CommitStatus;
pub use config::LocalCluster;
pub use config::register::{Conflict, DurableReport, Initiator, Register, ReportError};
pub use control::{ControlError, Identity};
pub use core::{
    AtLimit, BaseBackupNeed, FailureCause, Retention, RetentionLimit, RetentionWarning, Role,
    SwitchoverRequest, SyncLevel,
};
pub use data_part::VolumeError;
pub use panic::Panic;
pub use runtime::{
    ClientService, CommitOutcome, ConfigSink, ConfigStore, InvalidToken, LogReport, PendingCommit,
    ReadLevel, ReadToken, Replica, ReplicaError, ReplicaOptions, Status,
};
#[cfg(feature = "testing")]
pub use store::PairStore;
pub use store::files::{FileChunk, FilePosition, FileSource, StoreFile};
pub use store::{
    FingerprintJob, Fingerprinter, RunError, Snapshot, StateStore, StoreCall, StoreError,
    StoreFault,
};

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    pub use crate::commit_status::commit_status;
    #[cfg(feature = "compare")]
    pub use crate::compare::{
        CompareError, Comparison, ComparisonAction, ComparisonReport, Difference,
    };
    #[cfg(feature = "testing")]
    pub use crate::config::MemoryConfigStore;
    pub use crate::config::dual_slot_file::{
        DualSlotFile, FileKind, FileSlots, MemorySlots, SlotStorage,
    };
    pub use crate::config::register::first_config;
    pub use crate::config::{ConfigError, Denial, DenialReason};
    pub use crate::control::{ControlFile, MAX_EPOCHS, Truncation};
    #[cfg(feature = "model")]
    pub use crate::core::Timer;
    pub use crate::core::{
        Action, BackupGrant, BackupRefused, CoreOptions, Event, Fitness, Growth, HostFault, Input,
        Limit, LinkId, OldStore, ReplicaCore, RetainReason, ServingBlocker, SlotBudget, SlotNeed,
        StoreLoad, StreamState, StreamStatus, slot_time_left,
    };
    pub use crate::data_part::{DataPart, check_volumes};
    pub use crate::log_recovery::{LogCheck, recover_log};
    pub use crate::panic::catch_panic;
    pub use crate::rebuild::{
        RebuildAction, RebuildError, RebuildPlan, RebuildStep, RebuildTarget, Room, StagedFiles,
        Staging, StagingDir, rebuilt_control, stale_source,
    };
    pub use crate::repair::{RepairError, RepairJob, find_corrupt_ranges};
    pub use crate::rules::{Rule, RuleCheck, Rules};
    pub use crate::runtime::seeded_log::{create_seeded_log, seeded_log_start};
    pub use crate::runtime::{
        AcceptedVersion, AnnouncedFingerprint, Fingerprint, FingerprintRound, Join, Replay,
        ReplicaMetrics, RequestPort, UnrepairedRange,
    };
    pub use crate::slot::{SlotError, SlotFormat};
    pub use crate::store::files::is_safe_name;
    pub use crate::store::run::{MAX_LSN, batches};
    pub use crate::store::{CORRUPTION_MARKER, StoreHooks};
    pub use crate::transfer::{
        BlockRange, ChunkRange, ListedFile, LogSource, OpenParams, ReplicaSource, ReplicaSummary,
        SessionInfo, TransferRequest, TransferResponse, TransferServer, TransferSource,
        read_blocks,
    };

    #[cfg(feature = "testing")]
    pub mod format_check {
        pub use crate::format_check::{
            Format, Outcome, Samples, Version, in_scratch, numbered, sample, samples,
        };
    }

    #[cfg(feature = "testing")]
    pub mod formats {
        pub use crate::formats::{requests, stored};
    }

    pub mod generation {
        pub use crate::generation::{
            Absence, AdmissionError, Choice, Fence, FenceError, FencedLog, ForcedRecovery,
            ForcedRecoveryError, ForcedRecoveryRequest, GenerationOutcome, GenerationState,
            HostReport, LogFilesError, Placement, PrimaryHistory, Progress, ReplicaReport, Survey,
            Unavailable, admit_log, admitted_end, fence_log,
        };
    }

    pub mod layout {
        pub use crate::layout::{
            ARCHIVE_SETTINGS, BOOTSTRAP, CONTROL, Cleanup, ENTRIES, Entry, FOUND_IN_LOG,
            INIT_MARKER, KEPT_PREFIX, LOG, OWNER_MARKER, REBUILD, REBUILDING, RELEASE, RELEASE_NEW,
            RESTORE, SET_ASIDE, SNAPSHOT_TAKEN, STORE, VALUE_OWNED, VOTE, vote,
        };
    }

    pub mod voters {
        pub use crate::voters::{
            Acceptor, Action, Event, Input, MAX_VOTERS, MemberKind, MemberStep, NodeId,
            NodeIdentity, PaxosProposer, PaxosReply, PaxosRequest, ProposerAction,
            ProposerIdentity, QuorumClient, QuorumOptions, RegisterValue, RejectReason,
            ReplicaPosition, Voter, VoterChange, VoterFile, VoterId, VoterList, VoterReply,
            VoterRequest, admit_member, remove_member,
        };
    }
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
