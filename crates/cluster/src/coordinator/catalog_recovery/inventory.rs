//! Inventory of a cluster that has lost its catalog: backups on agents, control files of instances,
//! and the voters' state.

use outrigger_net::ShardConfig;
use outrigger_net::rpc::Encoding;
use outrigger_wal::{ClusterId, InstanceId, ShardId};

use super::error::CatalogRecoveryError;
use crate::agent::{
    ControlState, DataDirState, InstanceInventory, ProcessState, StoredCatalogBackup,
};
use crate::catalog::CatalogBackup;
use crate::coordinator::CATALOG;

/// Report of one host's agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostInventory {
    /// The address at which the agent replied.
    pub agent: String,
    /// The cluster that the agent belongs to.
    pub cluster: ClusterId,
    /// Name of the host.
    pub host: String,
    /// The highest coordinator epoch that the agent has seen.
    pub coordinator_epoch: u64,
    /// The catalog backup that a coordinator left there.
    pub backup: StoredCatalogBackup,
    /// Instances on the host.
    pub instances: Vec<InstanceInventory>,
}

/// State of the voters that replied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuorumState {
    /// The newest configuration of the catalog.
    pub newest: ShardConfig,
    /// The highest epoch number that any of them has promised.
    pub promised: u64,
    /// Number of voters that replied.
    pub answered: usize,
    /// Number of voters in the list.
    pub voters: usize,
}

/// Everything that is known about a cluster without its catalog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterInventory {
    /// Hosts whose agents replied.
    pub hosts: Vec<HostInventory>,
    /// Hosts whose agents did not reply, each with the reason.
    pub unreachable: Vec<(String, String)>,
    pub voters: QuorumState,
}

/// Returns the cluster, its newest catalog backup, and the host that holds it.
///
/// # Errors
/// Fails if no agent replied, if none belongs to a cluster or has a readable backup, or if the
/// agents belong to several clusters.
pub fn newest_backup(
    hosts: &[HostInventory],
) -> Result<(ClusterId, CatalogBackup, &HostInventory), CatalogRecoveryError> {
    let first = hosts.first().ok_or(CatalogRecoveryError::NoAgentAnswered)?;
    let cluster = first.cluster;
    if let Some(other) = hosts.iter().find(|at| at.cluster != cluster) {
        return Err(CatalogRecoveryError::MixedClusters {
            one: cluster,
            other: other.cluster,
            agent: other.agent.clone(),
        });
    }

    if cluster == ClusterId::default() {
        return Err(CatalogRecoveryError::NoCluster { agent: first.agent.clone() });
    }

    let holder = hosts.iter().max_by_key(|at| (at.backup.coordinator_epoch, at.backup.number));
    let holder =
        holder.filter(|at| !at.backup.body.is_empty()).ok_or(CatalogRecoveryError::NoBackup)?;
    let backup = CatalogBackup::decode(&holder.backup.body).map_err(|error| {
        CatalogRecoveryError::UnreadableBackup { host: holder.host.clone(), error }
    })?;

    match backup.rows.cluster {
        Some(other) if other != cluster => Err(CatalogRecoveryError::MixedClusters {
            one: cluster,
            other,
            agent: holder.agent.clone(),
        }),
        _ => Ok((cluster, backup, holder)),
    }
}

impl ClusterInventory {
    /// Returns all instances of shard -1, with their hosts.
    pub(super) fn catalog_instances(
        &self,
    ) -> impl Iterator<Item = (&HostInventory, &InstanceInventory)> {
        self.instances().filter(|(_, holding)| holding.spec.shard == CATALOG)
    }

    /// Returns all instances that agents know, with their hosts.
    pub(super) fn instances(&self) -> impl Iterator<Item = (&HostInventory, &InstanceInventory)> {
        self.hosts.iter().flat_map(|host| host.instances.iter().map(move |at| (host, at)))
    }

    /// Returns the control data of a shard's replicas, without directories that hold another
    /// instance's data.
    pub(super) fn replicas(
        &self,
        shard: ShardId,
    ) -> impl Iterator<Item = (InstanceId, &ControlState)> {
        let of = self.instances().filter(move |(_, holding)| holding.spec.shard == shard);
        of.filter_map(|(host, holding)| {
            Some((holding.spec.instance, matching_control_data(host.cluster, holding)?))
        })
    }

    /// Returns the highest coordinator epoch that any agent or instance has seen.
    pub(super) fn highest_coordinator_epoch(&self) -> u64 {
        let agents = self.hosts.iter().map(|host| host.coordinator_epoch);
        let replicas = self.instances().filter_map(|(_, holding)| match &holding.data {
            DataDirState::Replica(accepted) => Some(accepted.coordinator_epoch),
            _ => None,
        });
        agents.chain(replicas).max().unwrap_or_default()
    }
}

/// Returns an instance's control data if its directory really holds this instance.
pub(super) fn matching_control_data(
    cluster: ClusterId,
    holding: &InstanceInventory,
) -> Option<&ControlState> {
    let DataDirState::Replica(accepted) = &holding.data else { return None };
    let id = &accepted.identity;
    let order = &holding.spec;
    let theirs = (id.cluster, id.shard, id.instance, id.log);
    (theirs == (cluster, order.shard, order.instance, order.log)).then_some(&**accepted)
}

/// Returns why an instance's control data is missing, or `None` if it is there.
pub(super) fn missing_reason(cluster: ClusterId, holding: &InstanceInventory) -> Option<String> {
    match &holding.data {
        DataDirState::Empty => Some(format!("{} does not exist", holding.spec.data_dir)),
        DataDirState::Unreadable { reason } => Some(reason.clone()),
        DataDirState::Replica(_) if matching_control_data(cluster, holding).is_some() => None,
        DataDirState::Replica(accepted) => Some(format!(
            "{} belongs to instance {} of content {} in cluster {}",
            holding.spec.data_dir,
            accepted.identity.instance,
            accepted.identity.shard,
            accepted.identity.cluster
        )),
    }
}

/// Returns whether a process exists.
pub(super) const fn is_running(process: &ProcessState) -> bool {
    matches!(
        process,
        ProcessState::Running { .. } | ProcessState::Starting | ProcessState::Rebuilding { .. }
    )
}
