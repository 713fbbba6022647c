//! Routing table: where each shard's primary is, and which rows it has.
//!
//! The coordinator publishes a new table whenever its catalog changes. A reader always sees one
//! consistent table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrigger_wal::{ClusterId, InstanceId, ShardId};
use tokio::sync::watch;

use crate::catalog::PartitionMap;

/// Primary of a shard, as the catalog records it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PrimaryRoute {
    pub primary: InstanceId,
    /// In order of preference.
    pub addresses: Vec<String>,
    /// The number of the primary's epoch.
    pub epoch: u64,
    /// Version of the configuration that names this primary.
    pub config_version: u64,
    /// `false` while the primary is known to be down.
    pub is_available: bool,
}

/// Conditions under which the service may move rows to other shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MoveConditions {
    /// Number of the coordinator's epoch, plus that of the source in a restored cluster.
    pub epoch: u64,
    /// Shards whose replicas are all in sync. No other shard may receive rows.
    pub ready_shards: BTreeSet<ShardId>,
    /// The shards whose configuration has a `recheck_epoch`, with that epoch.
    pub recheck_epochs: BTreeMap<ShardId, u64>,
    /// Whether rows may have moved in an earlier generation which the map does not know of.
    pub has_inherited_expansion: bool,
    /// Whether all planned shards exist, and the archive knows of them. New moves begin only then.
    pub is_layout_complete: bool,
    /// The version of the newest partition map that the archive can restore; `u64::MAX` without an
    /// archive. A shard must keep the rows that it has given away under a later map.
    pub archived_version: u64,
    /// Whether the expansion was cancelled, before any row had a new owner. The service then has to
    /// record a map without moves, also while the shards are down.
    pub is_cancelled: bool,
    /// In bytes per second; 0 means unlimited.
    pub max_rate_bytes: u64,
}

/// All routes at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RoutingTable {
    pub cluster: ClusterId,
    /// Instance of the catalog's replica in this process.
    pub instance: InstanceId,
    /// Whether this process is the acting coordinator. Otherwise it routes nothing.
    pub is_serving: bool,
    /// Whether the cluster file names a `program`. The router then has no rows to serve or to move,
    /// and the partition map is not its own.
    pub has_embedders_program: bool,
    /// The primary of each shard that has one.
    pub shards: BTreeMap<ShardId, PrimaryRoute>,
    /// Distribution of the rows; `None` until the service has set one.
    pub partition_map: Option<Arc<PartitionMap>>,
    /// `None` while no rows may move.
    pub move_conditions: Option<MoveConditions>,
}

impl RoutingTable {
    /// Returns the table of a coordinator that does not serve.
    pub const fn not_serving(cluster: ClusterId, instance: InstanceId) -> Self {
        Self {
            cluster,
            instance,
            is_serving: false,
            has_embedders_program: false,
            shards: BTreeMap::new(),
            partition_map: None,
            move_conditions: None,
        }
    }
}

/// Publishes routing tables to the routers.
#[derive(Debug)]
pub struct RoutingTablePublisher(watch::Sender<Arc<RoutingTable>>);

impl RoutingTablePublisher {
    /// Creates a publisher with its first table.
    pub fn new(table: RoutingTable) -> Self {
        Self(watch::Sender::new(Arc::new(table)))
    }

    /// Publishes a table. Subscribers are notified if it differs from the last one.
    pub fn publish(&self, table: RoutingTable) {
        self.0.send_if_modified(|published| {
            let changed = **published != table;
            if changed {
                *published = Arc::new(table);
            }
            changed
        });
    }

    /// Returns the newest table.
    pub fn current(&self) -> Arc<RoutingTable> {
        Arc::clone(&self.0.borrow())
    }

    /// Returns a receiver that always has the newest table.
    pub fn subscribe(&self) -> watch::Receiver<Arc<RoutingTable>> {
        self.0.subscribe()
    }
}
