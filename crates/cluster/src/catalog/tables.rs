//! Rows of the catalog besides the configurations: hosts, instances, settings, history and the
//! state of the cluster.
//!
//! [`super::state`] decides every change. The current role, mode and status of an instance are not
//! stored. They follow from the configuration of its shard
//! ([`outrigger_replica::config::register`]), so the two cannot contradict each other.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use outrigger_input::split_address;
use outrigger_net::internals::truncated;
use outrigger_wal::{InstanceId, ShardId};
use serde::{Deserialize, Serialize};

pub use crate::placement::Dbid;
use crate::placement::Role;

/// Maximum number of shards in a cluster.
pub(crate) const MAX_SHARDS: usize = u16::MAX as usize;
/// Maximum number of hosts in a cluster.
pub(crate) const MAX_HOSTS: usize = 4096;
/// Maximum number of instances in a cluster.
pub(crate) const MAX_INSTANCES: usize = 32_767;
/// Maximum number of history rows; the oldest ones are dropped.
pub const MAX_HISTORY: usize = 4096;
/// Maximum length of a name, path or text in a row, in bytes.
pub(crate) const MAX_ROW_TEXT_BYTES: usize = 1024;

/// Truncates a text to [`MAX_ROW_TEXT_BYTES`].
pub(crate) fn truncate_text(mut text: String) -> String {
    text.truncate(truncated(&text, MAX_ROW_TEXT_BYTES).len());
    text
}

/// A machine, or any other unit that fails as a whole.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Host {
    /// Unique name.
    pub name: String,
    /// Addresses without ports, in order of preference.
    #[serde(with = "outrigger_net::internals::rpc::addresses")]
    pub addresses: Vec<String>,
    /// Addresses (`host:port`) of the host's agent, in order of preference.
    #[serde(with = "outrigger_net::internals::rpc::addresses")]
    pub agent_addresses: Vec<String>,
    /// Rack of the host, if known.
    pub rack: Option<String>,
    /// Storage system of the host's disks, if it is shared.
    pub storage: Option<String>,
    /// The path of the embedder's program for the host's segments, if the cluster file names one.
    pub program: Option<String>,
}

/// Desired state of an instance's process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub enum DesiredState {
    /// Stopped.
    #[default]
    Down,
    /// Create it with an empty log, then run it.
    New,
    /// Running. An agent starts the process once for each new `run`; a process that exits stays
    /// down.
    Up,
    /// Rebuild it from its shard's primary, then run it.
    Rebuild(Rebuild),
    /// Stopped, and its data directory removed.
    Removed,
}

/// Method of a rebuild.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Rebuild {
    /// Repair the log if it has corrupt ranges, and rebuild in full only if that is not possible.
    RepairFirst,
    /// Replace the log and the store by the primary's.
    Full,
}

/// An instance: its location and desired state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Instance {
    /// The shard that it serves.
    pub shard: ShardId,
    pub instance: InstanceId,
    /// The role that it was created for.
    pub preferred_role: Role,
    /// Name of its host.
    pub host: String,
    /// Addresses (`host:port`) that it listens on, in order of preference.
    #[serde(with = "outrigger_net::internals::rpc::addresses")]
    pub addresses: Vec<String>,
    pub data_dir: String,
    /// Desired state of its process.
    pub desired_state: DesiredState,
    /// The number of its current *order*, which is its desired state. An agent carries out each
    /// higher number once.
    pub run: u64,
    /// Maximum rate of a rebuild, in bytes per second; `None` means unlimited.
    pub max_rate_bytes: Option<NonZeroU64>,
    /// Whether its agent may still carry out an order to rebuild it. This stays set after a later
    /// order, until the agent is known to have that one. The catalog promotes no such replica.
    pub may_be_rebuilding: bool,
}

impl Instance {
    /// Returns the port of the first address, or 0.
    #[must_use]
    pub fn port(&self) -> u16 {
        let first = self.addresses.first().and_then(|address| split_address(address));
        first.map_or(0, |(_, port)| port)
    }

    /// Returns its name in messages, such as `dbid 3 (sdw2:6000)`.
    pub(crate) fn label(&self, dbid: Dbid) -> String {
        format!("dbid {dbid} ({}:{})", self.host, self.port())
    }

    /// Returns whether both rows have the same identity, or the same place on one host.
    pub(super) fn collides_with(&self, other: &Self) -> bool {
        let shares_place = self.data_dir == other.data_dir || self.addresses == other.addresses;
        self.instance == other.instance || (self.host == other.host && shares_place)
    }

    /// Returns the first address without its port.
    #[must_use]
    pub fn address(&self) -> &str {
        let address = self.addresses.first().and_then(|address| split_address(address));
        address.map_or("", |(address, _)| address)
    }
}

/// The hosts, instances and settings of a new cluster, or of an expansion.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// The name of a new cluster. An expansion ignores it.
    pub name: String,
    pub hosts: Vec<Host>,
    /// The instances, with the coordinator's own.
    pub rows: BTreeMap<Dbid, Instance>,
    /// The size of log segments in bytes; `None` for the default.
    pub segment_bytes: Option<u64>,
    /// The settings, by name.
    pub settings: BTreeMap<String, u64>,
}

/// History row: an event of an instance, or of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// Time of the event, in microseconds UTC by the coordinator's clock. For information only.
    pub at: u64,
    /// The instance; `None` for an event of the whole cluster.
    pub dbid: Option<Dbid>,
    pub description: String,
}

/// The prefix of those history rows that use WarehousePG's wording.
pub const STATUS_ROW_PREFIX: &str = "FTS: update role, status, and mode";

/// Whether the cluster should be up.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum ClusterRunState {
    /// The cluster is being created. Its instances are not monitored yet.
    #[default]
    Creating,
    /// The cluster should serve.
    Running,
    /// An administrator stopped the cluster.
    Stopped,
    /// The cluster shut itself down.
    ShutDown { reason: String },
}

impl ClusterRunState {
    /// Returns whether instances are monitored and failed over.
    #[must_use]
    pub const fn is_running(&self) -> bool {
        matches!(self, Self::Running)
    }
}
