//! The report that a node gives an administrator about itself, and how reports are collected.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::internals::rpc::{RpcConnection, RpcError};
use outrigger_net::{ReplicaKind, ShardConfig, Tls};
use outrigger_replica::internals::{Fingerprint, Fitness, StreamState, StreamStatus};
use outrigger_replica::{ReadLevel, Role};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::group::local_node::LocalNode;
use crate::group::replica::member::Member;
use crate::group::replica::state_mismatch_file::Findings;
use crate::group::rpc::protocol::{NodeRequest, NodeResponse};
use crate::node_core::{Condition, NodeRole, Program, Readiness, WaitingFor, anybody_at};
use crate::release::Release;
use crate::state_machine::FailedCommand;

/// How long a node may take to report. Connecting does not count, because it takes several round
/// trips to a distant node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of one node, as it sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
#[cfg_attr(not(feature = "admin"), expect(unreachable_pub, reason = "`admin` exports it"))]
pub struct NodeReport {
    /// The address by which the group knows the node.
    pub address: String,
    pub(crate) group: Option<u128>,
    pub(crate) instance: u128,
    /// The node's current role in its group.
    pub role: NodeRole,
    /// Whether the node is ready, and if not, why.
    pub readiness: Readiness,
    /// The number of the newest epoch that the node knows.
    pub epoch: u64,
    /// The LSN up to which the node has applied the log.
    pub applied: u64,
    /// The addresses of all nodes of the group; for an empty node, those of its peers.
    pub members: Vec<String>,
    /// The addresses of the nodes that hold the data, and whether each is in sync. Only the primary
    /// knows whether a replica in the in-sync set has caught up, so other nodes report `None` for
    /// such a replica.
    pub replicas: BTreeMap<String, Option<bool>>,
    /// The addresses of the members that vote.
    pub voters: Vec<String>,
    /// The addresses of the read replicas, which never join the in-sync set.
    pub read_replicas: Vec<String>,
    /// The number of replicas on which the group promises to keep every write.
    pub min_in_sync: usize,
    /// How many more nodes the group can lose and still commit; `None` except on the primary.
    pub can_lose: Option<usize>,
    /// Whether a full replica is missing from the in-sync set, as after a forced recovery.
    pub is_short_of_copies: bool,
    /// Whether the node is the primary, even if it cannot commit yet.
    pub is_primary: bool,
    /// The node's most serious problem, such as a failure, a full disk, a state mismatch, a stale
    /// state or a failing archive.
    pub trouble: Option<String>,
    /// What the node is waiting for before it can work.
    pub waiting: Option<String>,
    /// Why the latest comparison of fingerprints could not check this node. This is not a fault.
    pub not_compared: Option<String>,
    /// The version of Outrigger that the node runs.
    pub version: String,
    /// Its program; `None` if its release of Outrigger does not report that.
    pub program: Option<Program>,
    /// The number of migrations that it has reached in the log.
    pub schema_version: Option<u32>,
    /// All of its conditions.
    #[serde(default)]
    pub conditions: Vec<ReportedCondition>,
    /// The command at which it has stopped or failed.
    pub failed_command: Option<FailedCommand>,
    /// The LSN of the latest comparison in which it knows its own fingerprint and the primary's.
    pub compared_at: Option<u64>,
    /// Whether those two fingerprints are equal; `None` if the node has none, or if they come from
    /// different builds.
    pub matches_primary: Option<bool>,
}

/// A [`Condition`] of another node, which may run a release with other kinds of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReportedCondition {
    /// As [`Condition::kind`].
    pub kind: String,
    /// As [`Condition::is_fault`].
    pub is_fault: bool,
    /// The message for an administrator.
    pub message: String,
}

impl From<&Condition> for ReportedCondition {
    fn from(condition: &Condition) -> Self {
        let kind = condition.kind().to_owned();
        Self { kind, is_fault: condition.is_fault(), message: condition.to_string() }
    }
}

impl NodeReport {
    /// Returns the report of a node, after checking that a write could succeed.
    pub(crate) async fn checked(local: &LocalNode) -> Self {
        let obstacle = async { write_obstacle(&*local.member()?).await };
        let build = async {
            match &local.config.build {
                Some(name) => Some(name.clone()),
                None => local.build.short_hash().await,
            }
        };
        let (obstacle, build) = tokio::join!(obstacle, build);

        // What the node waits for explains an obstacle better than the obstacle itself.
        let report = Self::of(local);
        let is_explained = local.status.borrow().waiting.as_ref().is_some_and(|waiting| {
            matches!(waiting.on, WaitingFor::Migration | WaitingFor::Command)
        });
        Self {
            trouble: report.trouble.or(obstacle.filter(|_| !is_explained)),
            program: report.program.map(|program| Program { build, ..program }),
            ..report
        }
    }

    /// Returns whether the node at `address` is a member that has caught up; `None` if this node
    /// cannot know.
    #[must_use]
    #[cfg_attr(not(feature = "admin"), expect(unreachable_pub, reason = "`admin` exports it"))]
    pub fn is_in_sync(&self, address: &str) -> Option<bool> {
        self.replicas.get(address).copied().unwrap_or(Some(false))
    }

    /// Returns a sort key under which the most up-to-date report of a group is the greatest.
    pub(crate) const fn recency(&self) -> (u64, bool) {
        (self.epoch, self.is_primary)
    }

    pub(crate) fn of(local: &LocalNode) -> Self {
        let node = local.status.borrow().clone();
        let value = local.newest_value();

        // Without a majority the replica learns no configuration. That is when an administrator
        // most needs to know who was in sync, so fall back on the newest value that the node has
        // seen.
        let config = local.shard_config().or_else(|| Some(value.clone()?.config.into()));
        let voters = value.iter().flat_map(|value| value.voters.iter());
        let read_replicas = config
            .iter()
            .flat_map(|config| &config.replicas)
            .filter(|replica| replica.kind == ReplicaKind::ReadReplica && !replica.excluded)
            .filter_map(|replica| replica.addresses.first().cloned());

        let replica = local.member().map(|member| member.replica().status());
        let streams = local.member().map(|member| member.replica().streams()).unwrap_or_default();
        let is_primary = replica.as_ref().is_some_and(|replica| replica.role == Role::Primary);
        let primary_streams = is_primary.then_some(streams.as_slice());
        let replicas = config.as_deref().map(|config| sync_states(local, config, primary_streams));

        // The node's status trails the replica's by a moment, so the replica takes precedence.
        let is_serving = replica.as_ref().is_some_and(|replica| replica.serving_epoch.is_some());
        let members = local.members();
        let conditions = node.conditions();
        let findings = local.member().map(|member| member.state_mismatch.findings());
        Self {
            address: local.config.address.clone(),
            group: local.group().map(|group| group.0),
            instance: local.instance.0,
            role: if is_serving { NodeRole::Primary } else { node.role },
            readiness: node.readiness,
            epoch: replica.as_ref().map_or(0, |replica| replica.epoch.number).max(node.epoch),
            applied: replica.map_or(0, |replica| replica.applied.0),
            members: if members.is_empty() { local.config.peers.clone() } else { members },
            replicas: replicas.unwrap_or_default(),
            voters: voters.filter_map(|(_, addresses)| addresses.first().cloned()).collect(),
            read_replicas: read_replicas.collect(),
            min_in_sync: config.as_ref().map_or(0, |config| config.required_copies()),
            can_lose: node.can_lose,
            is_short_of_copies: config.as_deref().is_some_and(is_short_of_copies),
            is_primary,
            trouble: conditions.iter().find(|it| it.is_fault()).map(ToString::to_string),
            waiting: node.waiting.map(|waiting| waiting.reason),
            not_compared: node.not_compared.map(|reason| reason.to_string()),
            version: Release::own().version,
            program: Some(node.program),
            schema_version: node.schema_version,
            conditions: conditions.iter().map(Into::into).collect(),
            failed_command: local.routing_state.read().failed_command.clone(),
            matches_primary: findings.as_ref().and_then(Findings::matches_primary),
            compared_at: findings
                .map(|findings| findings.round)
                .filter(|round| round.own != Fingerprint::Running && round.announced.is_some())
                .map(|round| round.at.0),
        }
    }
}

/// Returns what would keep a write from succeeding on this replica, if anything.
async fn write_obstacle(member: &Member) -> Option<String> {
    let replica = member.replica();
    if member.host.disk_wait(&replica.status()) > member.local.config.settings.disk_probe_timeout {
        return Some("its disk accepts no writes".to_owned());
    }
    if let Some(need) = replica.status().needs_base_backup {
        return Some(format!("it cannot follow the primary: {}", need.reason));
    }
    if !member.is_serving() {
        return None;
    }

    // A linearizable read shows that enough members follow this primary, and that it applies
    // commands. The read times out early, so that the report still reaches the caller.
    let read = replica.readable(ReadLevel::Linearizable, REPORT_TIMEOUT * 3 / 4).await;
    if read.is_err() || matches!(replica.status().fitness, Fitness::Blocked(_)) {
        return Some("writes wait for a replica that is silent or does not apply".to_owned());
    }
    None
}

/// Returns the value of [`NodeReport::replicas`]. `streams` is `None` except on the primary.
fn sync_states(
    local: &LocalNode,
    config: &ShardConfig,
    streams: Option<&[StreamStatus]>,
) -> BTreeMap<String, Option<bool>> {
    let mut states = BTreeMap::new();
    for replica in config.replicas.iter().filter(|replica| !replica.excluded) {
        let Some(address) = replica.addresses.first() else { continue };

        let is_in_sync = match streams {
            _ if !replica.is_member => Some(false),
            // Only the primary's streams show whether a member lags.
            None => None,
            Some(_) if replica.instance == local.instance => Some(true),
            Some(streams) => {
                let stream = streams.iter().find(|stream| stream.replica == replica.instance);
                Some(stream.is_some_and(|stream| stream.state == StreamState::InSync))
            }
        };
        states.insert(address.clone(), is_in_sync);
    }
    states
}

/// Returns whether the in-sync set is smaller than the number of full replicas.
fn is_short_of_copies(config: &ShardConfig) -> bool {
    let full = config.replicas.iter().filter(|replica| replica.kind == ReplicaKind::Full);
    config.members().count() < full.count()
}

pub(crate) type Reports = BTreeMap<String, Result<NodeReport, RpcError>>;

/// Asks all of these nodes for their reports concurrently.
pub(crate) async fn reports(tls: Option<&Tls>, addresses: Vec<String>) -> Reports {
    let mut asked = JoinSet::new();
    for address in addresses {
        let tls = tls.cloned();
        asked.spawn(async move {
            let report = ask_for_report(tls.as_ref(), &address).await;
            (address, report)
        });
    }
    asked.join_all().await.into_iter().collect()
}

async fn ask_for_report(tls: Option<&Tls>, address: &str) -> Result<NodeReport, RpcError> {
    let connection = RpcConnection::connect(&anybody_at(address), tls).await?;
    let Ok(answer) = timeout(REPORT_TIMEOUT, connection.call(&NodeRequest::Report)).await else {
        return Err(RpcError::Timeout { limit: REPORT_TIMEOUT });
    };

    match answer? {
        NodeResponse::Report(report) => Ok(*report),
        _ => Err(RpcError::UnexpectedAnswer),
    }
}
