//! What a node tells an administrator about itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeRole;
use super::local_node::LocalNode;
use crate::release::Release;

/// The state of one node, as it sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
#[cfg_attr(not(feature = "admin"), expect(unreachable_pub, reason = "`admin` exports it"))]
pub struct NodeReport {
    /// The address by which its group knows it.
    pub address: String,
    pub(super) group: Option<u128>,
    pub(super) instance: u128,
    /// Its role.
    pub role: NodeRole,
    /// The number of the newest epoch that it knows.
    pub epoch: u64,
    /// The LSN up to which it has applied commands.
    pub applied: u64,
    /// The addresses of all nodes of the group; for an empty node, those of its peers.
    pub members: Vec<String>,
    /// The addresses of the nodes that hold the data, and whether each is in sync.
    pub replicas: BTreeMap<String, bool>,
    /// Why it has failed or cannot write or archive, or that its state differs from the primary's.
    pub trouble: Option<String>,
    /// What it waits for before it can work.
    pub waiting: Option<String>,
    /// Why its latest snapshot could not be read back, so that its log grows.
    pub snapshot_refused: Option<String>,
    /// The version of Outrigger in its program.
    pub version: String,
}

impl NodeReport {
    pub(super) fn of(local: &LocalNode) -> Self {
        let (node, config) = (local.status.borrow().clone(), local.shard_config());
        let replica = local.member().map(|member| member.replica().status());
        let replicas = config.iter().flat_map(|config| &config.replicas);
        let replicas = replicas.filter_map(|it| Some((it.addresses.first()?.clone(), it.in_sync)));
        // The status of the node follows that of its replica a moment later.
        let is_serving = replica.as_ref().is_some_and(|it| it.serving_epoch.is_some());
        let members = local.members();
        Self {
            address: local.config.address.clone(),
            group: local.group().map(|group| group.0),
            instance: local.instance.0,
            role: if is_serving { NodeRole::Primary } else { node.role },
            epoch: replica.as_ref().map_or(0, |it| it.epoch.number).max(node.epoch),
            applied: replica.map_or(0, |it| it.applied.0),
            members: if members.is_empty() { local.config.peers.clone() } else { members },
            replicas: replicas.collect(),
            trouble: node
                .failed
                .or(node.disk_full)
                .or(node.diverged)
                .or_else(|| super::archive::trouble(local)),
            waiting: node.waiting,
            snapshot_refused: node.snapshot_refused,
            version: Release::own().version,
        }
    }
}
