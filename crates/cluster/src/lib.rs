// The example also uses the `outrigger` crate, so `outrigger-sim` compiles it as a doctest.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]
//!
//! ## What is in this crate
//!
//! A server runs as a [`ClusterInstance`], and its clients find it with a [`Locator`]. The server can
//! also check its [health](process_health), [count its commits](record_commit), and find its
//! [directory](instance_data_dir). The agents and the coordinator are run by the `outrigger` command.
//!
//! The in-sync set and its configuration store follow Kafka's ISR and PacificA.
#![forbid(unsafe_code)]

#[expect(missing_docs, reason = "internal")]
mod admin;
#[expect(missing_docs, reason = "internal")]
mod agent;
#[expect(missing_docs, reason = "internal")]
mod archive;
#[expect(missing_docs, reason = "internal")]
mod catalog;
mod client;
mod config;
#[expect(missing_docs, reason = "internal")]
mod coordinator;
mod daemon;
#[expect(missing_docs, reason = "internal")]
mod failover;
#[expect(missing_docs, reason = "internal")]
mod fingerprints;
#[expect(missing_docs, reason = "internal")]
mod forced_recovery;
#[cfg(feature = "testing")]
mod formats;
mod migration;
#[expect(missing_docs, reason = "internal")]
mod placement;
mod service;
mod small_file;
mod stored;
mod timers;

pub use client::locator::{BlockingLocator, Locator};
pub use client::routes::{Primary, Routes};
pub use daemon::cluster_instance::{ClusterInstance, instance_data_dir};
pub use daemon::monitoring::{Unhealthy, process_health};
pub use outrigger_node::Subject;
pub use outrigger_wal::ShardId;
pub use service::client_access::ClientAccess;
pub use service::usage::record_commit;

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    pub use crate::agent::{
        Agent, AgentAction, AgentInput, AgentRequest, AgentResponse, AgentState, ControlState,
        DataDirState, ExitCause, InstanceInventory, InstanceSpec, InstanceStatus, NetworkView,
        NewDataDir, ProcessState, ResolvedAddress, StoredCatalogBackup,
    };
    pub use crate::archive::restore::{
        HostJob, RESTORE_COMMAND, RestoreRequest, RestoreTarget, ask_restore, run_restore,
    };
    pub use crate::archive::{
        ArchiveReport, ArchiveSettings, FollowSettings, Relay, ShardReport, unarchived,
    };
    pub use crate::catalog::addresses::{addresses_in_use, readdressed};
    pub use crate::catalog::segment_status::{SegmentStatus, SyncMode, UpStatus};
    pub use crate::catalog::tables::{
        ClusterRunState, ClusterSpec, Dbid, DesiredState, HistoryEntry, Host, Instance,
        MAX_HISTORY, Rebuild, STATUS_ROW_PREFIX,
    };
    pub use crate::catalog::{
        Catalog, CatalogBackup, CatalogError, CatalogState, Change, InSyncSet, MoveProgress,
        PartitionMap, Record, ShardEntry, Ticket,
    };
    pub use crate::client::admin_rpc::{ask_coordinator, locate_shard};
    pub use crate::client::agent_rpc::{AgentTarget, ask_agent, read_voters};
    pub use crate::client::comparison::compare_replicas;
    pub use crate::client::machine_rpc::{
        MachineReport, MachineRequest, PROBE_TIMEOUT, ask_machine, find_neighbours,
    };
    pub use crate::config::settings::{
        ClusterSettings, LAYOUT, MirroringPolicy, RESTORED_EPOCH, RESTORED_SHARDS, listed_settings,
        settings_table,
    };
    pub use crate::config::{AgentConfig, ClusterConfig, InstanceConfig, describe_archive_error};
    pub use crate::coordinator::{
        Action, AlarmKind, CATALOG, Coordinator, CoordinatorIdentity, CoordinatorOptions, Event,
        Input, first_voters,
    };
    pub use crate::daemon::agent::reload::check_reload;
    pub use crate::daemon::agent::run_agent;
    pub use crate::daemon::arguments::{
        ProcessArgs, ProgressStyle, RebuildArgs, SegmentCommand, StartArgs,
    };
    pub use crate::daemon::coordinator::run_coordinator;
    pub use crate::daemon::exit_report::{is_child_of_agent, requested_exit_report};
    pub use crate::daemon::instance::short_id;
    pub use crate::daemon::monitoring::{ClusterReport, HISTORY_ENTRIES, cluster_report};
    pub use crate::daemon::segment_main::{InstanceProgram, run_segment};
    pub use crate::daemon::signals::{Signals, Stop, die_with};
    pub use crate::daemon::{EVENT_TARGET, INIT_VARIABLE, StartMode};
    pub use crate::failover::detect::{
        DetectOptions, Detector, DetectorAction, DetectorInput, DiskVerdict, FailureReason, Health,
        Observation,
    };
    pub use crate::failover::heartbeat::{
        DATAGRAM_BYTES, FlappingReplica, HEARTBEAT_VERSION, Heartbeat, HeartbeatError,
        HeartbeatRequest, InstancePhase, ReplicaProgress, StoreFaultSummary,
    };
    pub use crate::failover::readiness::{Readiness, WaitReason};
    pub use crate::failover::{
        Decision, Mirrors, PrimaryChange, ReplicaView, ShardView, SwitchoverAnswer, decide_failover,
    };
    pub use crate::fingerprints::{FingerprintReport, FingerprintRequest};
    pub use crate::forced_recovery::{
        ArchiveLead, ArchivedContent, ClusterRecovery, ClusterRecoveryError, ContentRisk,
        ForcedRecoveryAction, ForcedRecoveryInput, ForcedRecoveryOptions, ForcedRecoveryOutcome,
        ForcedRecoveryPlan, Survivor,
    };
    pub use crate::service::announcer::Announcer;
    pub use crate::service::application::{Application, ApplicationRequests, ClientRouter};
    pub use crate::service::client_access::PortSecurity;
    pub use crate::service::client_port::{ClientPort, RoutedRequests};
    pub use crate::service::partition_map_writer::{PartitionMapError, PartitionMapWriter};
    pub use crate::service::routing_table::{
        MoveConditions, PrimaryRoute, RoutingTable, RoutingTablePublisher,
    };
    pub use crate::service::usage::Usage;

    pub mod admin {
        pub use crate::admin::{
            Answer, ArchiveChange, ArchiveRequest, CertificateEnd, CertificateReport, ClusterSpec,
            ClusterState, ConsistencyWarning, ConsistencyWarningKind, Diagnostics, ExpansionState,
            FailedReload, HeartbeatSecret, HostState, Incident, InstanceCondition, InstanceState,
            Journal, LossPolicy, OperationId, OperationState, Outcome, PlannedRecovery, ReadId,
            RecoverMode, Replacement, ReplicaExtent, ReplicaName, ReplicaPlan, ReplicaState,
            Request, ShardCondition, ShardLocation, ShardProblem, ShardState, StateComparison,
            Subject, Task, VoteState, VoteStatus,
        };
    }

    #[cfg(feature = "testing")]
    pub mod formats {
        pub use crate::formats::{requests, snapshots, stored};
    }

    pub mod placement {
        pub use crate::placement::{
            CATALOG, CoordinatorPlacement, DataLoss, Dbid, Directories, FailureImpact,
            HOST_PLACEHOLDER, HostLoss, HostSpec, InstanceLocation, Layout, LayoutRequest,
            MAX_INSTANCES, MirrorMove, Mirroring, PlacedInstance, PlacementError, Ports, Role,
            add_mirrors, expand, failure_impact, move_mirrors, plan, recovery_target,
        };
    }
}
