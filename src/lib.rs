//! The crate for embedders. It exports what they need of the engine's crates.
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub use outrigger_node::cluster_instance::ClusterInstance;
pub use outrigger_node::error::Error;
pub use outrigger_node::group::{InitError, Node, NodeConfig, NodeRole, NodeStatus, WriteError};
pub use outrigger_node::state_machine::{
    MachineStore, OnDisk, OnDiskStateMachine, OnDiskStore, ReplicatedState, StateMachine,
};
pub use outrigger_replica::config::LocalCluster;
pub use outrigger_replica::conformance;
pub use outrigger_replica::runtime::{
    CommitOutcome, PendingCommit, ReadLevel, Replica, ReplicaError, ReplicaOptions, SyncLevel,
};
pub use outrigger_replica::store::StateStore;

/// A log by itself: append, group commit, read, recover, verify.
pub mod wal {
    pub use outrigger_wal::format::{MIN_SEGMENT_BYTES, Record, RecordFlag, record_frame_bytes};
    pub use outrigger_wal::salvage::SalvageReport;
    pub use outrigger_wal::verify::VerifyReport;
    pub use outrigger_wal::{
        ClusterId, Compress, CorruptRange, DurableRange, Epoch, Error, InstanceId, LogId, Lsn,
        LsnRange, Micros, ReadOnlyWal, Reader, ShardId, Subscription, Wait, Wal, WalOptions,
    };
}

/// One replica of one shard: its reads, its status, and the store of its configuration.
pub mod replica {
    pub use outrigger_net::message::RebuildRisk;
    pub use outrigger_net::rpc::{ClientHandle, RequestHandler};
    pub use outrigger_net::shard_config::{
        AcceptedDataLoss, CommitRule, ConfigVersion, ReplicaInfo, ShardConfig,
    };
    pub use outrigger_net::transport::TcpOptions;
    pub use outrigger_net::transport::tls::{Credentials, Tls};
    pub use outrigger_replica::control::Identity;
    pub use outrigger_replica::core::Role;
    pub use outrigger_replica::runtime::{
        AtLimit, BaseBackupNeed, ClientService, ConfigSink, ConfigStore, InvalidToken, PauseAt,
        ReadToken, SlotBudget, SlotStatus, Status, StreamStatus,
    };
}

/// Continuous archiving to a folder or an object store, and point-in-time restore.
pub mod archive {
    pub use outrigger_archive::{
        Archive, ArchiveError, ArchiveOptions, ArchiveStatus, Archiver, Condition, Cut, Failure,
        Inventory, Layout, Location, Objects, Plan, Position, RestorePoint, RowMap, ShardPlan,
        ShardSummary, Target, Time, Verification, Version, restore, verify,
    };
    pub use outrigger_node::group::Restore;
}

/// Stores of your own, for state that is larger than memory.
pub mod store {
    pub use outrigger_node::state_machine::Pairs;
    pub use outrigger_replica::store::files::{FileChunk, FileSource, StoreFile, StoreFiles};
    pub use outrigger_replica::store::{
        KeyRange, Pair, PairStore, Partition, RunError, Snapshot, StateHash, StoreError,
        parallel_apply, run,
    };
    pub use outrigger_wal::disk::plain::{free_bytes, make_dir};
}

/// A server of many shards: its part in each instance, the router at the coordinator's port, and
/// the map of its rows. The key-value server of this repository is built on it.
pub mod cluster {
    pub use outrigger_cluster::admin::ShardLocation;
    pub use outrigger_cluster::catalog::{MoveProgress, PartitionMap};
    pub use outrigger_node::admin_rpc::locate_shard;
    pub use outrigger_node::application::{
        Application, ApplicationRequests, ClientRouter, OpenStore,
    };
    pub use outrigger_node::client_port::{ClientPort, RoutedRequests};
    pub use outrigger_node::config::InstanceConfig;
    pub use outrigger_node::error::Error;
    pub use outrigger_node::partition_map_writer::PartitionMapWriter;
    pub use outrigger_node::routing_table::{
        MoveConditions, PrimaryRoute, RoutingTable, RoutingTablePublisher,
    };
}

/// Requests to instances and to the coordinator, and the encoding of their fields.
pub mod rpc {
    pub use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
    pub use outrigger_net::frame::encode;
    pub use outrigger_net::message::{Envelope, Message, Role};
    pub use outrigger_net::rpc::{PendingResponse, RpcConnection, RpcError, RpcTarget, hello};
    pub use outrigger_net::rpc::{RpcClient, Service, Services};
    pub use outrigger_net::transport::tls::Tls;
    pub use outrigger_net::transport::{ConnectionId, first_success};
}

/// The engine's crates as a whole, for tools of this repository. They change without notice.
#[doc(hidden)]
pub mod engine {
    pub use outrigger_cluster as cluster;
    pub use outrigger_net as net;
    pub use outrigger_replica as replica;
    pub use outrigger_wal as wal;
}

/// Compiles and runs the code of the guide.
#[cfg(doctest)]
#[doc = include_str!("../docs/embedding.md")]
struct Embedding;
