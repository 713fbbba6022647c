//! Requests to an agent, and its responses. [`super::Agent`] handles them.
//!
//! Labels such as S0 refer to the safety rules in `docs/design/failover.md`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use bytes::Bytes;
use outrigger_archive::ArchiveStatus;
use outrigger_net::internals::rpc::{Call, Encoding, Service};
use outrigger_net::{CodecError, ShardConfig, derive_encoding};
use outrigger_replica::Identity;
use outrigger_replica::internals::Denial;
use outrigger_replica::internals::generation::{Fence, FencedLog, GenerationState};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, LogId, ShardId};
use serde::{Deserialize, Serialize};

use super::certificate::CertificateReport;
use crate::catalog::CatalogBackup;
use crate::catalog::tables::{Dbid, DesiredState};

/// A request to an agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AgentRequest {
    /// Claim the agent for a cluster. It belongs to that cluster until it is wiped.
    Claim {
        cluster: ClusterId,
        /// The name of the agent's host in the cluster.
        host: String,
    },
    /// Set the desired states of instances on this host. Instances that are not listed keep theirs.
    SetDesiredStates {
        /// Identifies the request: [`AgentResponse::Accepted`] repeats it.
        number: u64,
        cluster: ClusterId,
        /// The epoch of the coordinator that sends this. The agent refuses epochs lower than the
        /// highest it has seen (S0).
        coordinator_epoch: u64,
        /// The instances and their desired states.
        specs: BTreeMap<Dbid, InstanceSpec>,
        /// A [`CatalogBackup`](crate::catalog::CatalogBackup) to store here in case the catalog is
        /// lost. With `None`, the stored one stays.
        catalog_backup: Option<Bytes>,
    },
    /// Start or stop a coordinator or standby on this host, for an administrator. After a start,
    /// the agent no longer waits for its peers to confirm that no forced recovery has left it out.
    SetRunning {
        /// The coordinator or standby.
        dbid: Dbid,
        /// Whether it should run.
        up: bool,
    },
    /// Replace the process `pid` of an instance with a new one. Nothing changes if it has exited
    /// already, so the request can be repeated.
    Restart {
        cluster: ClusterId,
        /// The agent refuses epochs lower than the highest it has seen (S0).
        coordinator_epoch: u64,
        dbid: Dbid,
        pid: u32,
    },
    /// Write an event that concerns this host into the agent's log.
    LogEvent { text: String },
    /// Return the state of the host's certificate files.
    Certificate,
    /// Check that each stopped segment has its control file and a log. No data is verified.
    CheckDataDirs,
    /// Check that instances can be created in these directories. Nothing changes.
    CheckNewDirs { dirs: Vec<NewDataDir> },
    /// Create this host's voter (S8), unless it has one.
    CreateVoter {
        /// The initial state of the voter.
        body: Bytes,
    },
    /// Return the state of this host's voter in [`AgentResponse::Voted`]. Nothing changes.
    ReadVoter,
    /// Return the agent's persistent state, the contents of the instances' control files, and the
    /// catalog's checkpoint if the host has a coordinator or standby. Nothing changes.
    Inspect,
    /// Stop all processes, and leave the present generation for the one that a forced recovery is
    /// starting (S11). Once they have exited, the answer is that of [`Self::Inspect`], and also
    /// describes each segment's log.
    Fence(Fence),
    /// Enter a generation that was started without this host.
    Readmit { cluster: ClusterId },
    /// Remove the data of all instances, none of which may run, and leave the cluster. The answer
    /// is [`AgentResponse::Wiped`].
    Wipe,
    /// Resolve these names or addresses on this host. Nothing changes.
    SurveyNetwork {
        /// Names or IP addresses, without ports.
        names: Vec<String>,
    },
    /// Return the status as soon as its revision differs from the one that the sender knows.
    Watch {
        /// With `None`, the status is returned at once.
        known_revision: Option<u64>,
    },
}

/// The data directory of an instance that is yet to be created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewDataDir {
    pub instance: InstanceId,
    pub path: String,
}

/// The specification of an instance: what it is, and what state it should be in.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstanceSpec {
    /// Its shard; -1 for a coordinator or standby.
    pub shard: ShardId,
    pub instance: InstanceId,
    /// The log of its shard.
    pub log: LogId,
    /// The size of the log's segments, in bytes.
    pub segment_bytes: u64,
    /// The addresses where it listens, `host:port`, in order of preference.
    pub addresses: Vec<String>,
    pub data_dir: String,
    pub desired_state: DesiredState,
    /// The *run number*, which rises with each new order for the instance. The agent carries out
    /// each number once, so that a repeated request does not start or rebuild the instance again.
    pub run: u64,
    /// The addresses of the coordinator and the standby.
    pub coordinators: Vec<String>,
    /// The addresses of each voter's agent, in their fixed order. Only for a coordinator or
    /// standby.
    pub voters: Vec<Vec<String>>,
    /// The addresses of the acting primary, from which a rebuild copies.
    pub source: Vec<String>,
    /// The rate limit of a rebuild in bytes per second; `None` is no limit.
    pub max_rate_bytes: Option<NonZeroU64>,
    /// Settings of its process, by name.
    pub settings: BTreeMap<String, u64>,
    /// The path of the embedder's program, if the cluster file names one.
    pub program: Option<String>,
}

impl InstanceSpec {
    /// Returns whether the instance is a primary or mirror, and not a coordinator or standby.
    pub(crate) const fn is_segment(&self) -> bool {
        self.shard.0 >= 0
    }

    /// Returns whether the instance and its data are to be removed, or have been.
    pub(crate) const fn is_removed(&self) -> bool {
        matches!(self.desired_state, DesiredState::Removed)
    }

    /// Returns whether the instance's data is to be rebuilt from its primary.
    pub(crate) const fn is_rebuild(&self) -> bool {
        matches!(self.desired_state, DesiredState::Rebuild(_))
    }
}

/// The state of an instance's process, as its agent sees it.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum ProcessState {
    #[default]
    Stopped,
    Starting,
    Running {
        pid: u32,
    },
    /// Its data is being rebuilt.
    Rebuilding {
        /// The number of bytes copied.
        done_bytes: u64,
        /// The number of bytes to copy.
        total_bytes: u64,
    },
    /// Its data was rebuilt. It starts next.
    Rebuilt,
    /// It exited although the agent had not asked it to.
    Exited {
        cause: ExitCause,
        /// The message for administrators.
        text: String,
    },
    /// It does not run, and its data was removed.
    Removed,
}

/// Why the process of an instance exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ExitCause {
    /// It exited without an error.
    Completed,
    /// It exited while no agent could see its exit code.
    Unobserved,
    /// A signal or an administrator killed it, or its host went down. Also an error whose cause
    /// lies outside of the data, such as a taken port.
    Interrupted,
    /// It was a rebuild, and no replica served it a base backup.
    SourceUnavailable,
    /// It is of an earlier generation, and has commits that the present one lacks.
    HasOtherCommits,
    /// Its data directory is missing or empty, as when a disk is not mounted.
    NoData,
    /// It exited with an error whose cause may lie in its data.
    Failed,
}

impl ExitCause {
    /// Returns whether the process may have finished its work. An unobserved exit counts too.
    #[must_use]
    pub const fn is_success(self) -> bool {
        matches!(self, Self::Completed | Self::Unobserved)
    }
}

/// The status of an instance, as its agent sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstanceStatus {
    pub dbid: Dbid,
    pub shard: ShardId,
    pub instance: InstanceId,
    /// The run number that was carried out last, or is being carried out; 0 if there was none.
    pub run: u64,
    pub process: ProcessState,
    /// Why its last process exited, unless that was intended. This stays after the next start.
    pub last_exit: Option<String>,
}

/// A catalog backup that a coordinator has stored at the agent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct StoredCatalogBackup {
    pub coordinator_epoch: u64,
    /// The number of the request that contained it. Within an epoch, a higher number is newer.
    pub number: u64,
    /// The encoded [`CatalogBackup`].
    pub body: Bytes,
}

impl StoredCatalogBackup {
    /// Returns the backup.
    ///
    /// # Errors
    /// A coordinator of a newer release has stored it.
    pub fn decode(&self) -> Result<CatalogBackup, CodecError> {
        CatalogBackup::decode(&self.body)
    }

    pub(super) fn is_newer_than(&self, other: &Self) -> bool {
        (self.coordinator_epoch, self.number) > (other.coordinator_epoch, other.number)
    }
}

/// The state in an instance's control file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ControlState {
    pub identity: Identity,
    /// The highest accepted epoch.
    pub epoch: Epoch,
    /// The highest accepted epoch of a coordinator.
    pub coordinator_epoch: u64,
    /// Whether it may lack records that it has acknowledged (S6).
    pub is_lost: bool,
    /// The last epoch and the end of its log; `None` if a quick look at the log did not find them.
    pub end: Option<DurableMark>,
    /// The log of a segment that is fenced for a new generation.
    pub log: Option<FencedLog>,
    /// The last checkpoint of a replica of the catalog, if it can be read.
    pub catalog_checkpoint: Option<Bytes>,
    /// The newest configuration that it has received.
    pub config: Option<ShardConfig>,
    /// What the archive had when the instance last stopped as a primary.
    pub last_upload: Option<LastUpload>,
}

/// The status of the archive after a primary has closed its log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastUpload {
    /// The epoch that ended. The status says nothing about a later one.
    pub epoch: Epoch,
    pub status: ArchiveStatus,
}

/// The state of an instance's data directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DataDirState {
    /// It does not exist, or is empty.
    Empty,
    /// It does not contain a complete replica.
    Unreadable { reason: String },
    /// It contains a replica.
    Replica(Box<ControlState>),
}

/// An instance, with everything that its host knows about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstanceInventory {
    pub dbid: Dbid,
    pub spec: InstanceSpec,
    pub process: ProcessState,
    pub data: DataDirState,
}

/// A response of an agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AgentResponse {
    /// The request was refused, and has changed nothing.
    Denied(Denial),
    /// The request is durable, and is being carried out.
    Accepted {
        /// The number of the accepted [`AgentRequest::SetDesiredStates`]; `None` for every other
        /// request.
        number: Option<u64>,
    },
    /// The state of the host's certificate files; `None` without TLS.
    Certificate(Option<CertificateReport>),
    /// The answer to [`AgentRequest::ReadVoter`]. Despite the name, no vote was cast.
    Voted {
        /// The encoded `Acceptor`; `None` if the host has no voter that works.
        body: Option<Bytes>,
        /// The agent's generation, and what it knows of later ones.
        generation_state: GenerationState,
    },
    /// The result of a check of the data directories.
    DataDirsChecked {
        /// The instances that cannot be started, with reasons.
        unusable: BTreeMap<Dbid, String>,
    },
    /// The agent's persistent state, and the control files of its instances.
    Inventory {
        /// The generation of the cluster that claimed it; the default value if none did yet.
        generation_state: GenerationState,
        /// The name of its host in the cluster; `None` until it is claimed.
        host: Option<String>,
        /// The highest epoch of a coordinator that it has seen.
        coordinator_epoch: u64,
        catalog_backup: Option<StoredCatalogBackup>,
        instances: Vec<InstanceInventory>,
        /// Whether it has the only vote, and starts nothing until all other hosts have confirmed
        /// that no forced recovery has left it out.
        awaits_generation_check: bool,
    },
    /// The agent belongs to no cluster any more.
    Wiped {
        /// The directories that remain, because they have files that may not be the cluster's.
        kept: Vec<String>,
    },
    /// The network, as this host sees it.
    Network(NetworkView),
    /// The answer to [`AgentRequest::Watch`].
    Status {
        /// Increases with every change of the status.
        revision: u64,
        /// The cluster that claimed the agent; `None` if none did yet.
        cluster: Option<ClusterId>,
        /// Whether it may run instances: false if a forced recovery has fenced it or left it out.
        is_active: bool,
        /// The name of its host in the cluster; `None` until it is claimed.
        host: Option<String>,
        /// The highest epoch of a coordinator that it has seen.
        coordinator_epoch: u64,
        instances: Vec<InstanceStatus>,
    },
}

derive_encoding!(AgentRequest, AgentResponse);

impl Call for AgentRequest {
    type Response = AgentResponse;

    const SERVICES: &'static [Service] = &[
        Service::AgentStatus,
        Service::AgentVoter,
        Service::AgentSurvey,
        Service::AgentOrders,
        Service::AgentAdmin,
    ];

    /// Returns the service of the request, which decides who is allowed to send it.
    fn service(&self) -> Service {
        match self {
            Self::Watch { .. } => Service::AgentStatus,
            Self::ReadVoter => Service::AgentVoter,
            Self::Inspect | Self::SurveyNetwork { .. } | Self::CheckNewDirs { .. } => {
                Service::AgentSurvey
            }
            // A coordinator also claims the agent of a machine that was replaced.
            Self::Claim { .. }
            | Self::CreateVoter { .. }
            | Self::SetDesiredStates { .. }
            | Self::Readmit { .. }
            | Self::Restart { .. }
            | Self::CheckDataDirs
            | Self::LogEvent { .. }
            | Self::Certificate => Service::AgentOrders,
            Self::SetRunning { .. } | Self::Fence(_) | Self::Wipe => Service::AgentAdmin,
        }
    }
}

/// The answer to [`AgentRequest::SurveyNetwork`]: the network as one host sees it. Commands compare
/// these views before they use an address.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct NetworkView {
    /// One entry for each address of each name. A name that cannot be resolved has none.
    pub addresses: Vec<ResolvedAddress>,
    /// The ports that the kernel chooses for outgoing connections, if they are known.
    pub ephemeral_ports: Option<RangeInclusive<u16>>,
}

/// One address of a name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResolvedAddress {
    /// The name, as it was asked for.
    pub name: String,
    /// The address to which it resolves on this host.
    pub ip: IpAddr,
    /// Whether this host can listen on it.
    pub is_local: bool,
}
