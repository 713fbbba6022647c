// The example also uses the `outrigger` crate, so `outrigger-sim` compiles it as a doctest.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]
//!
//! ## What is in this crate
//!
//! Most programs need only [`ClusterInstance`] and [`Locator`]. A server that also routes requests
//! and moves rows between shards, as `outrigger-kv` does, supplies an [`Application`] and a
//! [`ClientRouter`].
//!
//! The rest is the control plane. A [`Coordinator`] stores every shard's configuration in its
//! [`Catalog`], and starts a failover when the [`Detector`] reports a dead primary. An [`Agent`]
//! starts and watches the instances that [`placement`] has assigned to its host. These types use
//! no I/O, clock or randomness, so that the simulator can run them. [`run_coordinator`],
//! [`run_agent`] and [`run_instance`] are the processes around them.
//!
//! The in-sync set and its configuration store follow Kafka's ISR and PacificA.
#![expect(missing_docs, reason = "a comment that would only repeat a name is left out")]
#![forbid(unsafe_code)]

pub mod admin;
mod agent;
mod archive;
mod catalog;
mod client;
mod config;
mod coordinator;
mod daemon;
mod failover;
mod forced_recovery;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod formats;
pub mod placement;
mod service;
mod small_file;
mod timers;

pub use agent::{
    Agent, AgentAction, AgentInput, AgentRequest, AgentResponse, AgentState, ControlState,
    DataDirState, ExitCause, InstanceInventory, InstanceSpec, InstanceStatus, LastUpload,
    NetworkView, ProcessState, ResolvedAddress, StoredCatalogBackup,
};
pub use archive::restore::{
    HostJob, HostProgress, RESTORE_COMMAND, RestoreProgress, RestoreRequest, ask_restore,
    run_restore,
};
pub use archive::{
    ArchiveReport, ArchiveSettings, FollowSettings, Relay, ShardReport, VerificationReport,
    unarchived,
};
pub use catalog::addresses::{ReaddressError, addresses_in_use, readdressed};
pub use catalog::state::SegmentStatus;
pub use catalog::tables::{
    ClusterRunState, ClusterSpec, Dbid, DesiredState, HistoryEntry, Host, Instance, MAX_HISTORY,
    MAX_ROW_TEXT_BYTES, Rebuild, STATUS_ROW_PREFIX,
};
pub use catalog::{
    Catalog, CatalogBackup, CatalogError, CatalogState, Change, ChangeOutcome, InSyncSet,
    MoveProgress, Operation, PartitionMap, Record, ShardEntry, Ticket,
};
pub use client::admin_rpc::{ask_coordinator, ask_coordinator_once, locate_shard};
pub use client::agent_rpc::{AgentTarget, VoterAnswer, ask_agent, read_voters};
pub use client::comparison::compare_replicas;
pub use client::locator::{BlockingLocator, Locator};
pub use client::machine_rpc::{
    MachineReport, MachineRequest, Neighbour, PROBE_TIMEOUT, ask_machine, find_neighbours,
};
pub use client::routes::{Primary, Routes};
pub use config::settings::{
    AutoRejoin, ClusterSettings, CoordinatorFailover, LAYOUT, MirroringPolicy, RESTORED_EPOCH,
    RESTORED_SHARDS, listed_settings, setting_number, settings_table,
};
pub use config::{
    AgentConfig, ClusterConfig, ConfigFile, InstanceConfig, InvalidValue, Key,
    describe_archive_error, key_help, read_config,
};
pub use coordinator::{
    Action, AlarmKind, CATALOG, Coordinator, CoordinatorIdentity, CoordinatorOptions, Counters,
    Event, Input, first_voters,
};
pub use daemon::agent::reload::check_reload;
pub use daemon::agent::run_agent;
pub use daemon::cluster_instance::{ClusterInstance, instance_data_dir};
pub use daemon::coordinator::run_coordinator;
pub use daemon::exit_report::{ExitReport, is_child_of_agent, requested_exit_report};
pub use daemon::instance::{run_instance, short_id};
pub use daemon::monitoring::{
    ClusterReport, HISTORY_ENTRIES, Unhealthy, cluster_report, process_health,
};
pub use daemon::rebuild::run_rebuild;
pub use daemon::signals::{Signals, Stop, die_with};
pub use daemon::{INIT_VARIABLE, StartMode};
pub use failover::detect::{
    DetectOptions, Detector, DetectorAction, DetectorCounters, DetectorInput, DiskVerdict,
    FailureReason, Health, Observation,
};
pub use failover::heartbeat::{
    DATAGRAM_BYTES, FlappingReplica, HEARTBEAT_VERSION, Heartbeat, HeartbeatError,
    HeartbeatRequest, InstancePhase, ReplicaProgress, StoreFaultSummary,
};
pub use failover::readiness::{Readiness, WaitReason};
pub use failover::{
    Decision, Mirrors, PrimaryChange, ReplicaFault, ReplicaView, ShardView, SwitchoverAnswer,
    decide_failover,
};
pub use forced_recovery::{
    ArchiveLead, ArchivedContent, ClusterRecovery, ClusterRecoveryError, ContentRisk,
    ForcedRecoveryAction, ForcedRecoveryInput, ForcedRecoveryOptions, ForcedRecoveryOutcome,
    ForcedRecoveryPlan, Survivor,
};
pub use outrigger_wal::ShardId;
pub use service::announcer::Announcer;
pub use service::application::{
    Application, ApplicationRequests, ClientRouter, OnListening, OpenApplication, StartRouter,
};
pub use service::client_port::{ClientPort, RoutedRequests};
pub use service::partition_map_writer::{PartitionMapError, PartitionMapWriter};
pub use service::routing_table::{
    MoveConditions, PrimaryRoute, RoutingTable, RoutingTablePublisher,
};
pub use service::usage::{Usage, record_commit};

/// The `tracing` target of the cluster's events: failovers, replicas that leave and return, and
/// activations.
pub const EVENT_TARGET: &str = "outrigger::event";
