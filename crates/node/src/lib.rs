//! Runs an Outrigger replica inside a server process.
//!
//! A [`Node`] replicates a [`StateMachine`] or an [`Engine`], and fails over automatically. A
//! [`MirroredLog`] is one replica of a server that brings its own failover. Use these types through
//! the `outrigger` crate, which re-exports them and has the guide.
//!
//! # Optional features
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | loading, creating and renewing certificates |
//! | `archive` | continuous archiving, and restoring a group from an archive |
//! | `clap` | `NodeConfig::from_args` and `NodeArgs`, a command line for a node, and `GroupCommand` |
//! | `conformance` | `check_engine`, `check_external` and `check_on_disk`, test suites for an embedder's state |
//! | `admin` | only what the `outrigger` command needs to administer a group |
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod build_id;
mod engine;
mod error;
mod feed;
#[cfg(feature = "testing")]
mod formats;
mod group;
mod handle;
mod host;
mod identity;
mod node_core;
mod overload;
mod parts;
mod primary_silence;
mod process;
mod release;
mod sessions;
mod settings;
mod shortage;
mod state_machine;
mod voter_client;
mod voter_host;

pub use engine::{Engine, NoCommand, StoreRef};
pub use error::{Error, ErrorKind};
pub use feed::ChangeFeed;
#[cfg(feature = "conformance")]
pub use group::conformance::{check_engine, check_external, check_on_disk};
#[cfg(feature = "archive")]
pub use group::{Backup, Restore, open_backup};
#[cfg(feature = "clap")]
pub use group::{GroupCommand, NodeArgs};
pub use group::{MemberKind, MemberStatus, Node, NodeConfig, ReportedCondition, WriteError};
pub use handle::{Blocking, PrimaryGuard, StateHandle, WriteOptions, Written};
pub use host::{CommitLoss, MirroredLog, MirroredLogOptions, Unhealthy};
#[cfg(feature = "tls")]
pub use identity::dev_ca::Subject;
pub use identity::{CertificateFiles, Certificates, ProcessKind, Secret, TlsConfig};
pub use node_core::{
    ArchiveFault, Condition, Failure, JoinRefusal, NewGeneration, NodeRole, NodeStatus,
    NotCompared, PendingMigration, Program, Readiness, Staleness, StateMismatch, Waiting,
    WaitingFor,
};
pub use outrigger_net::Names;
pub use settings::ReplicaSettings;
pub use state_machine::{
    ApplyContext, CommandEncoding, CopyProgress, CopyStep, External, ExternalStateMachine,
    InMemorySnapshot, Migration, NodeEntries, OnDisk, OnDiskStateMachine, ReplicatedState,
    StateMachine, large_map,
};

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    pub use crate::engine::EngineStore;
    #[cfg(feature = "clap")]
    pub use crate::group::admin::command::GroupOptions;
    #[cfg(feature = "admin")]
    pub use crate::group::admin::group_state::{GroupState, NodeReport};
    pub use crate::host::data_dir::{create_dir, remove_entry};
    pub use crate::host::generation::primary_history;
    pub use crate::host::ownership::{
        Removal, check_available, directory_entries, directory_owner, is_without_data,
        remove_owned, write_owner_marker,
    };
    pub use crate::host::rebuild::{OpenStore, RebuildOptions, RebuildProgress};
    pub use crate::host::set_aside::remove_when_in_sync;
    pub use crate::host::{HANG_LIMIT, ProbeAge, ReplicaDir, ReplicaHost, ReplicaParts};
    #[cfg(feature = "clap")]
    pub use crate::identity::TlsArguments;
    pub use crate::identity::check_exposure;
    #[cfg(feature = "tls")]
    pub use crate::identity::dev_ca::CertificateAuthority;
    #[cfg(feature = "tls")]
    pub use crate::identity::{
        EXPIRY_WARNING, Expiry, ReloadFailure, Revocations, accept_client, credentials,
    };
    pub use crate::primary_silence::PrimarySilence;
    pub use crate::process::{build_runtime, random, replica_error, spawn_thread};
    pub use crate::release::{
        Release, ReleaseRequest, check_release, record_release, serve_release,
    };
    pub use crate::sessions::{Known, SessionLimits, Sessions, WriteName};
    pub use crate::state_machine::{
        CommandFilter, CommandId, CommandLayout, FailedCommand, Migrator, OnDiskStore, SchemaView,
        copy_through_snapshot,
    };
    pub use crate::voter_client::{VoterClient, VoterEvent};
    pub use crate::voter_host::{VoterHost, vote_slots};

    #[cfg(feature = "testing")]
    pub mod formats {
        pub use crate::formats::{requests, snapshots, stored};
    }

    pub mod node_core {
        pub use crate::node_core::{
            Action, Activity, BootstrapTerms, CopyPurpose, FileJob, ForceRequest, Input,
            JoinOptions, MemberChange, NodeCore, NodeOptions, Participants, Question, QuestionId,
            RandomValues, RebuildNeed, ReplicaOrder, ReplicaView, Request, RequestId, Response,
            SkipRecord, StateHash, generation_state_at_start, set_group_times,
        };
    }

    pub mod settings {
        pub use crate::settings::{
            DAY, Setting, SettingError, SettingValue, Settings, deserialize, millis, serialize,
        };
        #[cfg(feature = "archive")]
        pub use crate::settings::{
            Retention, archive_interval, archive_keep, archive_keep_snapshots, archive_options,
            parse_retention,
        };
    }
}
