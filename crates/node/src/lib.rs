//! Runs an Outrigger replica inside a server process.
//!
//! A [`Node`] replicates a [`StateMachine`] or an [`Engine`], and fails over automatically. A
//! [`MirroredLog`] is one replica of a server that brings its own failover. Use these types through
//! the `outrigger` crate, which re-exports them and has the guide.
//!
//! Both are built on [`ReplicaDir`] and [`ReplicaHost`], as are the instances of a cluster.
//!
//! # Optional features
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | loading, creating and renewing certificates |
//! | `archive` | continuous archiving, and restoring a group from an archive |
//! | `clap` | `NodeConfig::from_args` and `NodeArgs`, a command line for a node |
//! | `conformance` | `check_engine` and `check_external`, test suites for an embedder's state |
//! | `admin` | `GroupState`, which administers a group from another process |
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod engine;
mod error;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod formats;
mod group;
mod handle;
mod host;
mod identity;
// Public only for the simulator.
#[doc(hidden)]
pub mod node_core;
mod parts;
mod primary_silence;
mod process;
mod release;
mod sessions;
pub mod settings;
mod shortage;
mod state_machine;
mod voter_client;
mod voter_host;

pub use engine::{Engine, EngineStore, NoCommand, StoreRef};
pub use error::{Error, ErrorKind};
#[cfg(feature = "clap")]
pub use group::NodeArgs;
#[cfg(feature = "archive")]
pub use group::Restore;
#[cfg(feature = "admin")]
pub use group::admin::group_state::{GroupState, NodeReport};
#[cfg(feature = "conformance")]
pub use group::conformance::{check_engine, check_external};
pub use group::{ChangeFeed, MemberKind, MemberStatus, Node, NodeConfig, WriteError};
pub use handle::{Blocking, PrimaryGuard, StateHandle, WriteOptions, Written};
pub use host::data_dir::{create_dir, remove_entry};
pub use host::generation::primary_history;
pub use host::ownership::{
    OWNER_MARKER, Removal, check_available, directory_entries, directory_owner, is_without_data,
    remove_owned, write_owner_marker,
};
pub use host::rebuild::{OnProgress, OpenStore, RebuildOptions, RebuildProgress};
pub use host::set_aside::remove_when_in_sync;
pub use host::{
    CommitLoss, HANG_LIMIT, LockedReplica, MirroredLog, MirroredLogOptions, ProbeAge, ReplicaDir,
    ReplicaHost, ReplicaParts, Unhealthy,
};
#[cfg(feature = "clap")]
pub use identity::TlsArguments;
#[cfg(feature = "tls")]
pub use identity::dev_ca::{CertificateAuthority, Subject};
pub use identity::{
    CertificateFiles, Certificates, ProcessKind, Secret, TlsConfig, check_exposure,
};
#[cfg(feature = "tls")]
pub use identity::{EXPIRY_WARNING, Expiry, ReloadFailure, Revocations, credentials};
pub use node_core::{
    Failure, JoinRefusal, NewGeneration, NodeRole, NodeStatus, NotCompared, Readiness, Staleness,
    StateMismatch, Waiting, WaitingFor,
};
pub use outrigger_net::Names;
pub use primary_silence::PrimarySilence;
pub use process::{build_runtime, random, replica_error, spawn_thread};
pub use release::{Release, ReleaseRequest, check_release, record_release, serve_release};
pub use sessions::{Known, SessionLimits, Sessions, WriteName};
pub use state_machine::{
    ApplyContext, CommandCodec, CommandEncoding, DrivenStore, External, ExternalStateMachine,
    MachineStore, NodeEntries, OnDisk, OnDiskStateMachine, OnDiskStore, ReplicatedState, Replies,
    Seen, StateMachine, copy_through_snapshot, large_map,
};
pub use voter_client::{VoterClient, VoterConnection, VoterEvent};
pub use voter_host::{VoterHost, vote_slots};
