//! Operations as administrators see them: what can be submitted, and how far it has come.
//!
//! The coordinator turns a [`Task`] into steps, which it stores in the
//! [catalog](crate::catalog::operation) and reports as an [`OperationState`].

use std::num::NonZeroU64;

use outrigger_wal::{InstanceId, ShardId};
use serde::{Deserialize, Serialize};

use super::{ClusterSpec, OperationId, Outcome, RecoverMode, ReplicaResult};

/// What an operation is to achieve.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Recover in place every replica that is down or out of sync. The coordinator selects them.
    Recover(RecoverMode),
    /// Remove, add and recover the replicas that the plan lists. `outrigger recover` submits its
    /// plan as this task, so that it acts only on the replicas that the command has selected.
    ChangeReplicas(Box<ReplicaPlan>),
    /// Add shards on new hosts, and move rows to them.
    Expand(ClusterSpec),
    /// Return every instance with data to its preferred role (S9), one shard after the other.
    Rebalance,
    /// Make an in-sync mirror the primary of its shard (S9).
    Switchover(ShardId),
    /// Restart these instances one at a time, while the cluster serves. They keep their roles.
    RollingRestart(Vec<InstanceId>),
    /// Move the primaries and the coordinator away from a host, and stop its instances.
    StopHost(String),
    /// Recover the instances of a host, and return them to their preferred roles.
    StartHost(String),
    /// Start a cluster that was stopped, or has shut itself down.
    Start,
    /// Stop the cluster in order. The coordinator exits once the operation has its outcome.
    Stop,
    /// Stop the cluster, restart standby and coordinator, and start the cluster.
    Restart,
}

/// Changes to the replicas of a cluster, carried out in the order of these fields.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ReplicaPlan {
    /// Replicas that are removed with their data.
    pub removed: Vec<InstanceId>,
    /// New mirrors or a standby, with the hosts and settings that they need.
    pub added: ClusterSpec,
    /// Those of the recovered replicas whose processes are restarted first.
    pub hung: Vec<InstanceId>,
    /// Replicas that are recovered in place.
    pub recovered: Vec<PlannedRecovery>,
    /// The limit of each rebuild in place, in bytes per second; `None` is no limit.
    pub max_rate_bytes: Option<NonZeroU64>,
    pub replaced: Vec<Replacement>,
}

/// A replica that is to be recovered in place.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedRecovery {
    pub instance: InstanceId,
    pub mode: RecoverMode,
}

/// A replica that is removed once an added or recovered one is in sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replacement {
    pub old: InstanceId,
    pub new: InstanceId,
}

impl From<ReplicaPlan> for Task {
    fn from(plan: ReplicaPlan) -> Self {
        Self::ChangeReplicas(Box::new(plan))
    }
}

/// Something that the present step of an operation waits for.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Wait {
    pub text: String,
    /// `None` if nothing can be counted.
    pub progress: Option<WaitProgress>,
    /// A number that takes a new value whenever there is progress.
    pub position: u64,
    /// Whether it will probably last until an administrator removes its cause.
    pub is_blocked: bool,
}

/// How far a [`Wait`] has come, in a unit of its own, such as bytes or buckets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WaitProgress {
    pub done: u64,
    pub total: u64,
}

/// The state of an operation.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct OperationState {
    pub id: OperationId,
    pub title: String,
    pub administrator: String,
    /// In microseconds UTC.
    pub submitted_at: u64,
    pub completed_steps: u32,
    pub total_steps: u32,
    /// What the present step does; `None` once no step is left.
    pub step: Option<String>,
    pub waits: Vec<Wait>,
    pub replicas: Vec<ReplicaResult>,
    pub failures: Vec<String>,
    pub warnings: Vec<String>,
    /// `None` while it runs.
    pub outcome: Option<Outcome>,
}

impl OperationState {
    /// Returns the progress of the present step if that can be counted, and else of the steps.
    #[must_use]
    pub fn percent(&self) -> u64 {
        let mut done = 0_u64;
        let mut total = 0_u64;
        for progress in self.waits.iter().filter_map(|wait| wait.progress) {
            done = done.saturating_add(progress.done);
            total = total.saturating_add(progress.total);
        }

        if total == 0 {
            done = self.completed_steps.into();
            total = self.total_steps.into();
        }
        done.saturating_mul(100).checked_div(total).unwrap_or(0).min(100)
    }
}
