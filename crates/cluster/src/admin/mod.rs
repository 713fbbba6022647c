//! Requests of administrators, clients and instances to the coordinator, and its answers.
//!
//! A connection starts with a `Hello` for shard -1, with the role
//! [`Operator`](outrigger_net::Role::Operator).

mod archive;
mod change_text;
mod consistency_warning;
mod diagnostics;
mod journal;
mod operation;
mod problem;
mod state;
mod votes;

use bytes::Bytes;
use outrigger_archive::Location;
use outrigger_archive::internals::SourceActivity;
use outrigger_net::internals::rpc::{Call, Service};
use outrigger_net::{ConfigVersion, ShardConfig, derive_encoding};
use outrigger_replica::internals::Denial;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, ShardId};
use serde::{Deserialize, Serialize};

use crate::catalog::PartitionMap;
use crate::catalog::tables::{HistoryEntry, Host};

pub use crate::agent::certificate::{CertificateEnd, CertificateReport, FailedReload};
pub(crate) use crate::catalog::operation::ReplicaResult;
pub use crate::catalog::operation::{OperationId, Outcome, RecoverMode};
pub use crate::catalog::tables::ClusterSpec;
pub use crate::fingerprints::StateComparison;
pub(crate) use archive::ObjectRead;
pub use archive::{ArchiveChange, ArchiveRequest, ReadId};
pub use consistency_warning::{ConsistencyWarning, ConsistencyWarningKind};
pub use diagnostics::{Diagnostics, Incident, Subject};
pub use journal::Journal;
pub(crate) use journal::Notice;
pub use operation::{OperationState, PlannedRecovery, Replacement, ReplicaPlan, Task};
pub(crate) use operation::{Wait, WaitProgress};
pub use problem::{ReplicaExtent, ReplicaName, ShardProblem};
pub use state::{
    ClusterState, ExpansionState, HostState, InstanceCondition, InstanceState, ReplicaState,
    ShardCondition, ShardState,
};
pub(crate) use votes::VoteCount;
pub use votes::{VoteState, VoteStatus};

/// A request to the coordinator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Request {
    /// Promote another replica of a shard whose primary failed.
    Promote {
        shard: ShardId,
        /// Whether data loss is accepted (S10), and whether the old primary is fenced.
        loss: LossPolicy,
    },
    /// Return since when something is wrong, and why.
    Diagnostics,
    /// Return the state of all shards, hosts and instances.
    State,
    /// Return the primary of a shard and its addresses.
    LookUp { shard: ShardId },
    /// Create the cluster: its hosts, instances and settings. Repeating the request changes
    /// nothing.
    CreateCluster(ClusterSpec),
    /// Begin an operation. The answer is [`Answer::Submitted`] once it is in the catalog, or
    /// [`Answer::Done`] if nothing has to be done.
    Submit(Task),
    /// End a running operation before its next step.
    Cancel(OperationId),
    /// Return the running and the latest finished operations, by id.
    Operations,
    /// Give hosts and their instances other addresses. The instances with data stop until the next
    /// [`Task::Start`].
    Readdress {
        /// Hosts of the catalog. Only their names and addresses count.
        hosts: Vec<Host>,
    },
    /// Remove a host that has no replicas, with its vote.
    RemoveHost { host: String },
    /// Pin a vote to a host, or keep that host from voting.
    SetVote {
        host: String,
        /// Whether it should vote.
        votes: bool,
    },
    /// Confirm that the votes have followed the connected hosts. Until then, the request is denied
    /// as not ready.
    CheckVotes,
    /// Return the history, newest entry last.
    History {
        /// The largest number of entries.
        limit: u32,
    },
    /// Change a setting.
    Set { key: String, value: u64 },
    /// Activate a standby as coordinator (S8). Only the standby handles this.
    Activate,
    /// Restore the first catalog of a new generation (S11). Only an empty catalog accepts it.
    Restore {
        /// The body of [`Change::Restore`](crate::catalog::Change::Restore).
        body: Bytes,
    },
    /// Replace the encoded settings of the archive, if they are as expected (`None`: absent).
    SetArchiveSettings { expected: Option<Bytes>, value: Bytes },
    /// Give the present state a name in the archive. The answer comes once it can be restored.
    CreateRestorePoint(String),
    /// Read or change the archive for a command that cannot reach it.
    Archive(ArchiveRequest),
    /// Set the first partition map of a restored cluster. Nothing changes if it has one.
    RestorePartitionMap(PartitionMap),
    /// Return the signs of life of a second site's source, from the archive at this location.
    ReadSource(Location),
    /// Register the key for an instance's heartbeats, sent over TLS. The coordinator's process uses
    /// it from now on.
    HeartbeatKey {
        /// A random key, for this process of the coordinator only.
        key: HeartbeatSecret,
    },
    /// Name the administrator who makes the next requests of a connection that has no certificate.
    Introduce { administrator: String },
    /// Plan an operation without beginning it. It is denied if the cluster's state rules it out.
    Check(Task),
    /// Register the client addresses of the instance on this connection, until it closes.
    Announce { addresses: Vec<String> },
    /// Compare the state of a mirror with that of its primary, and record a mismatch. That may take
    /// any time, so the request is repeated while the answer is [`Answer::Comparing`].
    CompareStates {
        mirror: InstanceId,
        /// The time in the last answer; `None` in the first request.
        since: Option<u64>,
    },
}

/// The random bits of a key that signs heartbeats. `Debug` does not show them.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatSecret(pub u128);

impl std::fmt::Debug for HeartbeatSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("HeartbeatSecret").finish_non_exhaustive()
    }
}

/// Whether a promotion may lose data.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum LossPolicy {
    /// No commit may be lost.
    #[default]
    None,
    /// Commits may be lost, once the old primary has confirmed that it stepped down.
    Accepted,
    /// Commits may be lost. An administrator guarantees that the old primary accepts no writes.
    AcceptedAndFenced,
}

/// An answer of the coordinator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Answer {
    /// The request was refused or failed, and has changed nothing.
    Denied(Denial),
    /// The promotion is recorded.
    Promoted {
        shard: ShardId,
        primary: InstanceId,
        epoch: Epoch,
        /// The version of the configuration.
        version: ConfigVersion,
    },
    State(ClusterState),
    Diagnostics(Diagnostics),
    Location(ShardLocation),
    /// A part of the objects that were read; empty after a change.
    Archive(Bytes),
    Source(SourceActivity),
    /// The request was carried out.
    Done {
        text: String,
    },
    /// The history, newest entry last.
    History(Vec<HistoryEntry>),
    Submitted(OperationId),
    Operations(Vec<OperationState>),
    /// The states are being compared.
    Comparing {
        /// When they were first asked for, in microseconds UTC. No earlier comparison counts.
        since: u64,
    },
    Compared(StateComparison),
}

impl From<String> for Answer {
    fn from(text: String) -> Self {
        Self::Done { text }
    }
}

/// The location of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardLocation {
    pub cluster: ClusterId,
    pub shard: ShardId,
    /// The identity of its log.
    pub log: LogId,
    /// The size of the log's segments, in bytes.
    pub segment_bytes: u64,
    /// The epoch of the coordinator that answers.
    pub coordinator_epoch: u64,
    /// The configuration: primary, replicas and addresses.
    pub config: ShardConfig,
}

derive_encoding!(Request);
derive_encoding!(compressed Answer);

impl Call for Request {
    type Response = Answer;

    const SERVICES: &'static [Service] = &[
        Service::ClusterStatus,
        Service::HeartbeatKey,
        Service::ClientAddress,
        Service::ClusterAdmin,
    ];

    fn service(&self) -> Service {
        match self {
            Self::State | Self::LookUp { .. } => Service::ClusterStatus,
            Self::HeartbeatKey { .. } => Service::HeartbeatKey,
            Self::Announce { .. } => Service::ClientAddress,
            _ => Service::ClusterAdmin,
        }
    }
}
