//! What a node tells an administrator about itself.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::rpc::{RpcConnection, RpcError};
use outrigger_net::{ReplicaInfo, ReplicaKind, ShardConfig, Tls};
use outrigger_replica::{Fitness, ReadLevel, Role, StreamState};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::group::local_node::LocalNode;
use crate::group::rpc::protocol::{NodeRequest, NodeResponse};
use crate::node_core::{NodeRole, NodeStatus, Readiness, anybody_at};
use crate::release::Release;

/// Time that a node has for its report once it is connected, which takes long at a distance.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of one node, as it sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
#[cfg_attr(not(feature = "admin"), expect(unreachable_pub, reason = "`admin` exports it"))]
pub struct NodeReport {
    /// The address by which its group knows it.
    pub address: String,
    pub(crate) group: Option<u128>,
    pub(crate) instance: u128,
    /// Its role.
    pub role: NodeRole,
    /// Whether it does its full part in its group.
    pub readiness: Readiness,
    /// The number of the newest epoch that it knows.
    pub epoch: u64,
    /// The LSN up to which it has applied commands.
    pub applied: u64,
    /// The addresses of all nodes of the group; for an empty node, those of its peers.
    pub members: Vec<String>,
    /// The addresses of the nodes that hold the data, and whether each has caught up as a member.
    /// Only the primary knows that of a member, so any other node reports `None`.
    pub replicas: BTreeMap<String, Option<bool>>,
    /// The addresses of the members that vote.
    pub voters: Vec<String>,
    /// The addresses of the replicas that are not meant to be in sync.
    pub read_replicas: Vec<String>,
    /// The number of replicas on which the group promises to keep every write.
    pub min_in_sync: usize,
    /// Whether commits leave out replicas that should count, as at the start of a generation.
    pub is_short_of_copies: bool,
    /// Whether it is the primary, even if it cannot commit yet.
    pub is_primary: bool,
    /// Why it or its store fails, why it cannot write or archive, or that its state is stale or has
    /// a state mismatch.
    pub trouble: Option<String>,
    /// What it waits for before it can work.
    pub waiting: Option<String>,
    /// Why the latest comparison could not check its state. That is no fault.
    pub not_compared: Option<String>,
    /// The version of Outrigger in its program.
    pub version: String,
}

impl NodeReport {
    /// Returns the report after trying what a write needs. A linearizable read shows that enough
    /// members follow this primary and that it applies commands, and the probe shows that the
    /// disk takes them.
    pub(crate) async fn checked(local: &LocalNode) -> Self {
        let mut trouble = None;
        if let Some(member) = local.member() {
            let replica = member.replica();
            if member.host.disk_wait(&replica.status()) > local.config.settings.disk_probe_timeout {
                trouble = Some("its disk accepts no writes".to_owned());
            } else if let Some(need) = replica.status().needs_base_backup {
                trouble = Some(format!("it cannot follow the primary: {}", need.reason));
            } else if member.is_serving()
                && (replica
                    .readable(ReadLevel::Linearizable, REPORT_TIMEOUT * 3 / 4)
                    .await
                    .is_err()
                    || matches!(replica.status().fitness, Fitness::Blocked(_)))
            {
                trouble =
                    Some("writes wait for a replica that is silent or does not apply".to_owned());
            }
        }
        let report = Self::of(local);
        Self { trouble: report.trouble.or(trouble), ..report }
    }

    /// Returns whether the node at `address` is a member that has caught up; `None` if this node
    /// cannot know.
    #[must_use]
    #[cfg_attr(not(feature = "admin"), expect(unreachable_pub, reason = "`admin` exports it"))]
    pub fn is_in_sync(&self, address: &str) -> Option<bool> {
        self.replicas.get(address).copied().unwrap_or(Some(false))
    }

    /// Returns the key by which the best informed of a group's reports is the greatest.
    pub(crate) const fn recency(&self) -> (u64, bool) {
        (self.epoch, self.is_primary)
    }

    pub(crate) fn of(local: &LocalNode) -> Self {
        let node = local.status.borrow().clone();
        let value = local.newest_value();
        // Without a majority the replica learns no configuration, just when somebody needs to know
        // who was in sync.
        let config = local.shard_config().or_else(|| Some(value.clone()?.config.into()));
        let replica = local.member().map(|member| member.replica().status());
        let replicas = config.iter().flat_map(|config| &config.replicas);
        let read_replicas = replicas.clone().filter(|it| it.kind == ReplicaKind::ReadReplica);
        let voters = value.iter().flat_map(|value| value.voters.iter());

        // Only the primary has streams, and so only it knows whether a member lags.
        let streams = local.member().map(|member| member.replica().streams()).unwrap_or_default();
        let is_primary = replica.as_ref().is_some_and(|replica| replica.role == Role::Primary);
        let is_caught_up = |replica: &ReplicaInfo| {
            if !replica.is_member {
                return Some(false);
            }
            let stream = streams.iter().find(|stream| stream.replica == replica.instance);
            let is_in_sync = stream.is_some_and(|stream| stream.state == StreamState::InSync);
            is_primary.then_some(is_in_sync || replica.instance == local.instance)
        };
        let replicas =
            replicas.filter_map(|it| Some((it.addresses.first()?.clone(), is_caught_up(it))));

        // The status of the node follows that of its replica a moment later.
        let is_serving = replica.as_ref().is_some_and(|it| it.serving_epoch.is_some());
        let members = local.members();
        Self {
            address: local.config.address.clone(),
            group: local.group().map(|group| group.0),
            instance: local.instance.0,
            role: if is_serving { NodeRole::Primary } else { node.role },
            readiness: node.readiness,
            epoch: replica.as_ref().map_or(0, |it| it.epoch.number).max(node.epoch),
            applied: replica.map_or(0, |it| it.applied.0),
            members: if members.is_empty() { local.config.peers.clone() } else { members },
            replicas: replicas.collect(),
            voters: voters.filter_map(|(_, addresses)| addresses.first().cloned()).collect(),
            read_replicas: read_replicas.filter_map(|it| it.addresses.first().cloned()).collect(),
            min_in_sync: config.as_ref().map_or(0, |config| config.required_copies()),
            is_short_of_copies: config.as_deref().is_some_and(is_short_of_copies),
            is_primary,
            trouble: trouble(&node).or_else(|| crate::group::storage::archive::trouble(local)),
            waiting: node.waiting.map(|waiting| waiting.reason),
            not_compared: node.not_compared.map(|reason| reason.to_string()),
            version: Release::own().version,
        }
    }
}

/// Returns whether the recorded set is smaller than the number of full replicas.
fn is_short_of_copies(config: &ShardConfig) -> bool {
    let full = config.replicas.iter().filter(|replica| replica.kind == ReplicaKind::Full);
    config.members().count() < full.count()
}

/// Returns the worst condition of a node.
fn trouble(node: &NodeStatus) -> Option<String> {
    if let Some(failure) = &node.failed {
        return Some(failure.to_string());
    }
    if let Some(error) = &node.disk_full {
        return Some(error.to_string());
    }
    if let Some(fault) = &node.store_fault {
        return Some(fault.to_string());
    }
    if let Some(state_mismatch) = node.state_mismatch {
        return Some(state_mismatch.to_string());
    }

    // What a node waits for explains better why it is stale.
    node.stale.filter(|_| node.waiting.is_none()).map(|staleness| staleness.to_string())
}

pub(crate) type Reports = BTreeMap<String, Result<NodeReport, String>>;

pub(crate) async fn reports(tls: Option<&Tls>, addresses: Vec<String>) -> Reports {
    let mut asked = JoinSet::new();
    for address in addresses {
        let tls = tls.cloned();
        asked.spawn(async move {
            let report = ask_for_report(tls.as_ref(), &address).await;
            (address, report.map_err(|RpcError(cause)| cause))
        });
    }
    asked.join_all().await.into_iter().collect()
}

async fn ask_for_report(tls: Option<&Tls>, address: &str) -> Result<NodeReport, RpcError> {
    let connection = RpcConnection::connect(&anybody_at(address), tls).await?;
    let Ok(answer) = timeout(REPORT_TIMEOUT, connection.call(&NodeRequest::Report)).await else {
        return Err(RpcError(format!("no answer within {REPORT_TIMEOUT:?}")));
    };

    match answer? {
        NodeResponse::Report(report) => Ok(*report),
        _ => Err(RpcError("it sent an unexpected answer".to_owned())),
    }
}
