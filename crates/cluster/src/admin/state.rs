//! The state of a cluster, as its coordinator sees it.
//!
//! This is the answer to [`Request::State`](super::Request::State): the catalog, together with what
//! heartbeats and agents have reported. `outrigger state`, the status page and the metrics show it.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::ConfigVersion;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, Lsn, ShardId};
use serde::{Deserialize, Serialize};

use super::OperationId;
use super::consistency_warning::ConsistencyWarning;
use super::operation::OperationState;
use super::votes::VoteState;
use crate::agent::ProcessState;
use crate::catalog::segment_status::SegmentStatus;
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Host, Instance};
use crate::catalog::{MoveProgress, state_mismatch};
use crate::failover::heartbeat::StoreFaultSummary;
use crate::failover::readiness::Readiness;
use crate::placement::{CATALOG, Role};
use crate::service::usage::Usage;

/// The state of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterState {
    pub cluster: ClusterId,
    /// The `name` of its cluster file.
    pub name: String,
    pub coordinator_epoch: u64,
    /// Whether an instance or an agent knows more than this coordinator's catalog. No configuration
    /// changes then, until a new generation is started.
    pub is_outdated: bool,
    /// Whether the cluster should run.
    pub run_state: ClusterRunState,
    /// Its shards, by id. The catalog's own (-1) comes first.
    pub shards: Vec<ShardState>,
    pub hosts: Vec<HostState>,
    /// Its voters. [`Self::vote_count`] counts them.
    pub votes: Vec<VoteState>,
    /// What the coordinator cannot prove about its replicas.
    pub consistency_warnings: Vec<ConsistencyWarning>,
    pub instances: Vec<InstanceState>,
    /// The settings that were changed, by name.
    pub settings: BTreeMap<String, u64>,
    /// The operations that are running.
    pub operations: Vec<OperationState>,
    /// The progress of an expansion, while rows are moving.
    pub expansion_progress: Option<MoveProgress>,
    /// The expansion that is running. A coordinator of 0.2 reports none.
    pub expansion: Option<ExpansionState>,
}

impl ClusterState {
    /// Returns whether the cluster file has named a `program` for the shards.
    #[must_use]
    pub fn has_embedders_program(&self) -> bool {
        self.hosts.iter().any(|state| state.host.program.is_some())
    }

    /// Returns the LSN at which the state of a replica was found to differ from its primary's.
    #[must_use]
    pub fn state_mismatch(&self, instance: InstanceId) -> Option<Lsn> {
        state_mismatch::recorded(&self.settings, instance)
    }

    /// Returns the data shards for which it is not certain that a write would succeed and reach all
    /// replicas. A cluster is never called healthy while it has such a shard.
    #[must_use]
    pub fn unhealthy_shards(&self) -> BTreeSet<ShardId> {
        // The replicas of any other shard are left out, and so count as not ready below.
        let steady = self.shards.iter().filter(|shard| shard.condition == ShardCondition::Steady);
        let replicas: BTreeMap<_, _> = steady
            .flat_map(|shard| &shard.replicas)
            .map(|replica| (replica.instance, replica))
            .collect();

        let mut unhealthy = BTreeSet::new();
        for instance in &self.instances {
            let row = &instance.row;
            if row.shard == CATALOG || row.desired_state == DesiredState::Removed {
                continue;
            }
            if !replicas.get(&row.instance).is_some_and(|replica| instance.is_ready_as(replica)) {
                unhealthy.insert(row.shard);
            }
        }
        unhealthy
    }
}

/// A running expansion.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExpansionState {
    pub operation: OperationId,
    /// The new shards that serve no rows yet, so that their loss is no outage.
    pub unused_shards: BTreeSet<ShardId>,
    /// Whether [`Request::Cancel`](super::Request::Cancel) would undo it.
    pub is_cancellable: bool,
}

/// The state of a host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostState {
    /// Its row in the catalog.
    pub host: Host,
    pub agent_connected: bool,
    /// Why its agent refuses the orders of this coordinator, if it does.
    pub refusal: Option<String>,
    /// Whether it was lost when this generation was started, and now waits to be recovered.
    pub has_returned: bool,
    /// Whether it is fenced for a later generation by an unfinished forced recovery.
    pub is_fenced: bool,
}

/// The state of an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstanceState {
    pub dbid: Dbid,
    /// Its row in the catalog.
    pub row: Instance,
    /// Its role, mode and status by the shard's configuration; `None` if the configuration does not
    /// contain it.
    pub segment_status: Option<SegmentStatus>,
    /// The state of its process; `None` if its agent has not reported yet.
    pub process: Option<ProcessState>,
    pub condition: InstanceCondition,
    /// The condition in words, with its cause if that is known.
    pub health_text: String,
    /// Whether it counts as dead only because no heartbeat arrives.
    pub is_silent: bool,
    /// The addresses at which it does not answer, although it answers at others: a network failed.
    pub unreachable_addresses: Vec<String>,
    /// The call of its store that fails, while the instance is up.
    pub store_fault: Option<StoreFaultSummary>,
    /// Whether it serves in the recorded epoch, and what it has been waiting for during at least
    /// `fts_probe_timeout`. `None` if it is dead or was never heard, and for the replicas of the
    /// catalog.
    pub readiness: Option<Readiness>,
}

impl InstanceState {
    /// Returns its name in messages, such as `dbid 3 (sdw2:6000)`.
    #[must_use]
    pub fn label(&self) -> String {
        self.row.label(self.dbid)
    }

    /// Returns whether this instance is in sync as `replica`, and reports that it waits for
    /// nothing.
    fn is_ready_as(&self, replica: &ReplicaState) -> bool {
        let expected = Readiness { is_serving: replica.role == Role::Primary, waits_for: None };
        replica.in_sync
            && replica.is_reachable
            && self.condition == InstanceCondition::Other
            && self.readiness == Some(expected)
    }
}

/// The state of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardState {
    pub shard: ShardId,
    /// The identity of its log.
    pub log: LogId,
    /// The size of the log's segments, in bytes.
    pub segment_bytes: u64,
    /// The version of its configuration.
    pub version: ConfigVersion,
    pub epoch: Epoch,
    pub primary: InstanceId,
    pub replicas: Vec<ReplicaState>,
    pub condition: ShardCondition,
    /// What is not as it should be.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<super::ShardProblem>,
    /// The problems in words; `ok` if there are none.
    pub note: String,
}

/// The condition of an instance, as failure detection sees it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum InstanceCondition {
    /// Failure detection has found no problem.
    #[default]
    Other,
    /// Its heartbeats are overdue.
    Suspect,
    /// It failed, or cannot be reached.
    Dead,
    /// It is a mirror that hears nothing from its primary, although both answer the coordinator.
    Unlinked,
}

/// The condition of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ShardCondition {
    /// The coordinator is not changing it.
    #[default]
    Steady,
    /// The coordinator is changing its primary, or waits until it can.
    Changing,
    /// Neither its primary nor an in-sync mirror can serve.
    DoubleFault,
    /// Writes wait, because fewer in-sync replicas are up than `min_in_sync` requires.
    BelowMinInSync,
}

/// The state of a replica. Reachable replicas report their LSNs at least once a second.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaState {
    pub instance: InstanceId,
    /// The addresses where it listens.
    pub addresses: Vec<String>,
    /// The addresses that it has announced for its clients, while it is connected.
    pub client_addresses: Vec<String>,
    pub role: Role,
    /// Whether commits wait for it.
    pub in_sync: bool,
    /// Whether it is excluded until an administrator or the coordinator readmits it.
    pub excluded: bool,
    /// Whether it is connected and was heard recently.
    pub is_reachable: bool,
    pub durable: Lsn,
    /// The commit LSN; `None` before the first report.
    pub commit: Option<Lsn>,
    /// The applied LSN; `None` before the first report.
    pub applied: Option<Lsn>,
    /// The distance of its durable LSN from the primary's, in bytes of log space.
    pub lag_bytes: u64,
    /// How many milliseconds the primary will still retain the log that the replica needs, if the
    /// log grows as it did lately. `None`: no limit is in sight, or no log is retained for it
    /// alone.
    pub slot_left_ms: Option<u64>,
    /// The free space on the disk of its log, as last reported.
    pub free_bytes: Option<u64>,
    /// `None` before its first heartbeat, and for the replicas of the catalog.
    pub usage: Option<Usage>,
}
