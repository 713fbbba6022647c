//! The catalog's table of operations: work of several steps that an administrator has asked for.
//!
//! A row holds everything that another coordinator needs to continue. Steps name replicas by their
//! ids, because a dbid is used again after a removal.

use std::collections::VecDeque;
use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use outrigger_wal::InstanceId;
use serde::{Deserialize, Serialize};

use super::CatalogState;
use super::tables::{ClusterSpec, truncate_text};

/// How many finished operations the catalog keeps. The history reaches further back.
const MAX_FINISHED: usize = 32;
/// After so many minutes without progress, a maintenance operation is [stale](Operation::is_stale).
pub(crate) const STALE_MINUTES: u64 = 10;
/// A command that is typed again finds the running expansion by this title.
pub(crate) const EXPANSION_TITLE: &str = "expand the cluster";

/// The number of an operation. The first one of a cluster is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
pub struct OperationId(pub u64);

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An operation, as the catalog stores it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Operation {
    pub(crate) id: OperationId,
    pub(crate) kind: OperationKind,
    /// What it does, in words that follow "asked to".
    pub(crate) title: String,
    pub(crate) administrator: String,
    /// In microseconds UTC.
    pub(crate) submitted_at: u64,
    /// When progress was last recorded, in microseconds UTC.
    pub(crate) progressed_at: u64,
    pub(crate) completed_steps: u32,
    /// The present step and those after it.
    pub(crate) steps: VecDeque<Step>,
    /// The replicas that it has brought in sync so far.
    pub(crate) replicas: Vec<ReplicaResult>,
    pub(crate) failures: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// `None` while it runs.
    pub(crate) outcome: Option<Outcome>,
}

/// Decides which operations may run side by side.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum OperationKind {
    /// Recovers, adds or removes replicas. Any number of these may run.
    Replicas,
    Expansion,
    /// Changes roles or stops healthy replicas. Only one runs at a time.
    Maintenance,
    Start,
    Stop,
}

/// A state that an operation brings about. Carrying a step out again has no further effect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Records new mirrors or a new standby.
    AddReplicas(ClusterSpec),
    /// Brings replicas in sync. The list holds those that are not in sync yet.
    Recover(Vec<Recovery>),
    /// Removes replicas with their data.
    Remove(Vec<InstanceId>),
    /// Creates the shards of an expansion.
    AddShards(ClusterSpec),
    /// Waits until the new shards have their rows.
    AwaitRows,
    /// Waits until the votes have followed the hosts.
    AwaitVotes,
    /// Makes a replica the primary of its shard (S9).
    Switchover {
        to: InstanceId,
        /// Whether the next step follows even if the roles stay as they are.
        is_optional: bool,
    },
    /// Replaces this process of an instance by a new one.
    Restart {
        instance: InstanceId,
        pid: u32,
    },
    StopHost(String),
    AwaitHostStopped(String),
    StopCluster,
    StartCluster,
    AwaitStarted,
    /// Undoes an expansion that was cancelled.
    RemoveShards,
}

/// How an operation has finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    /// At least one part has failed; others may have succeeded.
    Failed,
    Cancelled,
    /// A later operation has taken over what remained.
    ContinuedAs(OperationId),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done => f.write_str("done"),
            Self::Failed => f.write_str("failed"),
            Self::Cancelled => f.write_str("cancelled"),
            Self::ContinuedAs(id) => write!(f, "continued as operation {id}"),
        }
    }
}

/// A replica that an operation has brought in sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaResult {
    pub instance: InstanceId,
    /// The method that was used in the end.
    pub mode: RecoverMode,
}

/// How to recover a replica.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum RecoverMode {
    /// Replay the missing log if possible, else repair or rebuild the replica.
    #[default]
    Auto,
    /// Replace the log and the store by the primary's.
    Full,
}

/// A replica on its way into the in-sync set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Recovery {
    pub(crate) instance: InstanceId,
    pub(crate) mode: RecoverMode,
    pub(crate) max_rate_bytes: Option<NonZeroU64>,
    pub(crate) stage: RecoveryStage,
    /// Whether the operation waits until it is in sync, or only starts it.
    pub(crate) is_awaited: bool,
    /// The replica to remove once this one is in sync.
    pub(crate) replaces: Option<InstanceId>,
    /// The epoch of its shard's last accepted data loss, when the operation was submitted.
    pub(crate) loss_epoch: Option<u64>,
}

/// How far the recovery of one replica has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum RecoveryStage {
    /// This process must exit first.
    Hung { pid: u32 },
    /// It has not been ordered to start yet.
    Planned,
    /// It was started while it still counted as in sync, so its primary may yet remove it for its
    /// earlier absence.
    Started,
    /// It may join the in-sync set. If it is excluded from now on, it has failed again.
    Readmitted,
    /// The operation itself creates it.
    New,
    /// It runs with an unsound store, and has to stop and leave the in-sync set to be rebuilt.
    Unsound,
}

impl Operation {
    /// Returns the replicas that it still has to bring in sync.
    pub(crate) fn recoveries(&self) -> impl Iterator<Item = &Recovery> {
        self.steps.iter().flat_map(|step| match step {
            Step::Recover(recoveries) => &recoveries[..],
            _ => &[],
        })
    }

    /// Returns whether it would disturb the cluster long after its administrator has left.
    pub(crate) fn is_stale(&self, utc_micros: u64) -> bool {
        self.kind == OperationKind::Maintenance
            && self.stalled_for(utc_micros) >= Duration::from_secs(STALE_MINUTES * 60)
    }

    /// Returns the time since the operation last recorded progress.
    pub(crate) const fn stalled_for(&self, utc_micros: u64) -> Duration {
        Duration::from_micros(utc_micros.saturating_sub(self.progressed_at))
    }

    pub(crate) fn finished(self, outcome: Outcome) -> Self {
        Self { steps: VecDeque::new(), outcome: Some(outcome), ..self }
    }
}

impl CatalogState {
    pub(crate) fn running_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().filter(|operation| operation.outcome.is_none())
    }

    pub(crate) fn next_operation_id(&self) -> OperationId {
        OperationId(self.last_operation.0.saturating_add(1))
    }

    /// Creates an operation for an expansion that a forced recovery has interrupted. The old
    /// operation is lost unless it was cancelled, but the rows go on moving, because the partition
    /// map alone decides that.
    pub(super) fn resume_expansion(&mut self, at: u64) {
        let Some(map) = &self.partition_map else { return };
        let is_finished =
            map.moves.is_none() && self.data_shards().all(|shard| map.shards.contains(&shard));
        if is_finished || self.is_undoing_expansion() {
            return;
        }

        let operation = Operation {
            id: self.next_operation_id(),
            kind: OperationKind::Expansion,
            title: EXPANSION_TITLE.to_owned(),
            administrator: "the previous generation".to_owned(),
            submitted_at: at,
            progressed_at: at,
            completed_steps: 0,
            steps: [Step::AwaitRows].into(),
            replicas: Vec::new(),
            failures: Vec::new(),
            warnings: Vec::new(),
            outcome: None,
        };
        self.put_operation(at, &operation);
    }

    /// Adds or replaces an operation, and notes its beginning and its end in the history.
    pub(super) fn put_operation(&mut self, at: u64, operation: &Operation) {
        let Operation { id, title, administrator, outcome, failures, .. } = operation;
        if *id > self.last_operation {
            self.last_operation = *id;
            let text = format!("{administrator} asked to {title} (operation {id})");
            self.add_history(at, None, truncate_text(text));
        }

        if let Some(outcome) = outcome {
            let mut text = format!("operation {id} ({title}): {outcome}");
            for failure in failures {
                text.push_str("; ");
                text.push_str(failure);
            }
            self.add_history(at, None, truncate_text(text));
        }

        self.operations.retain(|other| other.id != *id);
        self.operations.push(operation.clone());
        self.drop_oldest_finished_operation();
    }

    /// Keeps the number of finished operations within [`MAX_FINISHED`].
    fn drop_oldest_finished_operation(&mut self) {
        let finished = self.operations.len() - self.running_operations().count();
        if finished > MAX_FINISHED
            && let Some(oldest) = self.operations.iter().position(|row| row.outcome.is_some())
        {
            self.operations.remove(oldest);
        }
    }
}
