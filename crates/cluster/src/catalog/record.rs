//! Records of the catalog's log.
//!
//! Each [`Record`] holds one [`Change`]. Appending it decides nothing: [`super::state`] accepts or
//! refuses the change when it is applied, and its author finds that outcome by the [`Ticket`].

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::internals::rpc::{Codec, Encoding};
use outrigger_net::{CodecError, ConfigVersion, ShardConfig};
use outrigger_replica::{DurableReport, Initiator};
use outrigger_wal::{ClusterId, LogId, ShardId};
use serde::{Deserialize, Serialize};

use super::operation::{Operation, OperationId};
use super::partition_map::PartitionMap;
use super::tables::{ClusterRunState, Dbid, DesiredState, Host, Instance};

/// Maximum number of reports in a [`Change::RecordReports`].
pub(crate) const MAX_REPORTS: usize = 1_000;
/// Maximum size of an encoded record, in bytes. It has to fit into one block of the catalog's log.
const MAX_RECORD_BYTES: usize = 240 << 10;

/// Maximum size of an encoded catalog, in bytes. It has to fit into one record.
pub(crate) const MAX_RESTORED_BYTES: usize = MAX_RECORD_BYTES - 1024;

/// Id of a record, by which its author finds the outcome.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize,
)]
pub struct Ticket {
    /// Epoch number of the coordinator that appended the record.
    pub epoch: u64,
    /// Sequence number within that epoch.
    pub number: u64,
}

/// A record of the catalog's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    pub ticket: Ticket,
    /// Time of the append, in microseconds UTC. It is shown in the history and decides nothing.
    pub at: u64,
    pub change: Change,
}

/// A replica's report of its durable LSN, with its shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardDurableReport {
    pub shard: ShardId,
    pub report: DurableReport,
}

/// A change of the catalog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Change {
    /// Gives the catalog the id of its cluster.
    CreateCluster { cluster: ClusterId },
    /// Gives a copy of a cluster its own id, and detaches it from the original's archive.
    AdoptCopy { cluster: ClusterId },
    /// Adds a shard with its first configuration.
    CreateShard {
        shard: ShardId,
        /// Identity of its log.
        log: LogId,
        /// Segment size of the log, in bytes.
        segment_bytes: u64,
        config: ShardConfig,
    },
    /// Compare-and-swap of a shard's configuration, decided when the record is applied.
    SwapConfig {
        shard: ShardId,
        /// The version to replace.
        seen: ConfigVersion,
        new: ShardConfig,
        proposer: Initiator,
        /// Durable LSNs that replicas have reported since the last such record (S6). They count
        /// even if the swap fails.
        reports: Vec<DurableReport>,
    },
    /// Records durable LSNs that replicas have reported (S6). Without any, it only shows that the
    /// catalog accepts changes.
    RecordReports {
        /// At most 1,000 reports.
        reports: Vec<ShardDurableReport>,
    },
    /// Adds or replaces a host.
    PutHost(Host),
    /// Removes a host that has no instances.
    RemoveHost { name: String },
    /// Adds an instance with its first order. If the instance exists, only its location changes.
    PutInstance { dbid: Dbid, row: Instance },
    /// Gives an instance a desired state. It is refused if another order has taken its number.
    OrderInstance {
        dbid: Dbid,
        run: u64,
        desired_state: DesiredState,
        max_rate_bytes: Option<NonZeroU64>,
    },
    /// Records that a replica runs under this order, so no earlier one will be carried out.
    ConfirmOrder { dbid: Dbid, run: u64 },
    /// Removes an instance that no configuration names.
    RemoveInstance { dbid: Dbid },
    /// Changes a setting.
    Set {
        /// Name of the setting.
        key: String,
        value: u64,
    },
    /// Names the cluster.
    SetName(String),
    /// Starts or stops the cluster.
    SetRunState(ClusterRunState),
    /// Restores the catalog of a forced recovery as a whole, into an empty one.
    Restore {
        /// The catalog, encoded like the body of a checkpoint.
        body: Bytes,
    },
    /// Compare-and-swap of the partition map, decided when the record is applied.
    SetPartitionMap {
        /// The version to replace; `None` if there is no map.
        expected: Option<u64>,
        map: Arc<PartitionMap>,
    },
    /// Compare-and-swap of the settings of the archive.
    SetArchiveSettings {
        /// The settings to replace; `None` if there are none.
        expected: Option<Bytes>,
        value: Bytes,
    },
    /// Adds a row to the history.
    Note {
        /// The instance; `None` for the whole cluster.
        dbid: Option<Dbid>,
        text: String,
    },
    /// Adds or replaces operations, all at once.
    PutOperations(Vec<Operation>),
    /// Turns an expansion into an operation that undoes it, unless rows have moved.
    CancelExpansion(OperationId),
    /// Removes a shard of a cancelled expansion, and orders the removal of its instances.
    RemoveShard { shard: ShardId },
}

impl Change {
    /// Returns whether the change always affects the rows in the agents' backups. A swap does so
    /// only if it changes an in-sync set.
    pub(super) const fn affects_backup(&self) -> bool {
        !matches!(
            self,
            Self::CreateCluster { .. }
                | Self::SwapConfig { .. }
                | Self::RecordReports { .. }
                | Self::Note { .. }
                | Self::PutOperations(_)
        )
    }
}

/// The encoding of the catalog's records, checkpoints and backups, and of the archive's settings in
/// them. They contain each other, so they share a version.
pub(crate) const CODEC: Codec = Codec { version: 1 };

impl Encoding for Record {
    fn encode(&self) -> Result<Bytes, CodecError> {
        let bytes = CODEC.encode(self)?;
        let found = bytes.len();
        let cap = MAX_RECORD_BYTES;
        if found > cap {
            Err(CodecError::TooLong { what: "a record", found, cap })
        } else {
            Ok(bytes)
        }
    }

    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        crate::stored::decode(CODEC, bytes)
    }
}
