//! Submission and cancellation of operations.
//!
//! A new operation is planned, compared with those that are running, and stored in the catalog. It
//! may be refused because of a running one, join it if it is the same, or supersede it.

use outrigger_replica::internals::Denial;

use super::PendingBatch;
use super::planning::Plan;
use crate::admin::{Answer, OperationId, Outcome, Task};
use crate::catalog::operation::{Operation, OperationKind, RecoveryStage, Step};
use crate::catalog::tables::{Host, truncate_text};
use crate::catalog::{CatalogState, Change};
use crate::coordinator::change_batches::BatchOrder;
use crate::coordinator::connections::Requester;
use crate::coordinator::event::Action;
use crate::coordinator::{CATALOG, Coordinator, address_changes, expansion};

/// Limits the operations on replicas, which may wait for a lost host for any time.
const MAX_RUNNING: usize = 32;

/// A request that takes turns with the steps of operations, so that each sees all effects of the
/// other.
#[derive(Debug)]
pub(in crate::coordinator) enum Command {
    Submit { task: Task, administrator: String },
    Cancel(OperationId),
    Readdress(Vec<Host>),
}

impl Coordinator {
    pub(super) fn execute_command(
        &mut self,
        state: &CatalogState,
        requester: Requester,
        command: Command,
        out: &mut Vec<Action>,
    ) {
        let order = match command {
            Command::Submit { .. } => BatchOrder::Concurrent,
            Command::Cancel(_) | Command::Readdress(_) => BatchOrder::Sequential,
        };

        let mut changes = Vec::new();
        let answer = match command {
            Command::Submit { task, administrator } => {
                self.submit(state, task, administrator, &mut changes)
            }
            Command::Cancel(id) => self.cancel(state, id, &mut changes),
            Command::Readdress(hosts) => readdress(state, &hosts, &mut changes),
        };

        match answer {
            Ok(answer) => {
                let id = self.batches.insert(order, changes, Some(requester), answer);
                self.operations.batch = Some(PendingBatch { id, operation: None });
                self.advance_batch(id, out);
            }
            Err(denial) => self.deny(requester, denial, out),
        }
    }

    /// Plans a task, and adds the change that stores its operation.
    fn submit(
        &mut self,
        state: &CatalogState,
        task: Task,
        administrator: String,
        changes: &mut Vec<Change>,
    ) -> Result<Answer, Denial> {
        let Plan { kind, title, mut steps } = self.plan(state, task)?;
        if steps.is_empty() {
            return Ok(Answer::Done { text: "nothing has to be done".to_owned() });
        }

        // ORDER: the standby deposes this coordinator as soon as it sees its step. That takes a
        // later record than the submission, whose answer would otherwise race with the activation.
        if let Some(Step::Switchover { to, .. }) = steps.first()
            && state.row_of(*to).is_some_and(|(_, row)| row.shard == CATALOG)
        {
            steps.insert(0, Step::AwaitVotes);
        }

        let id = state.next_operation_id();
        let new = Operation {
            id,
            kind,
            title: truncate_text(title),
            administrator,
            submitted_at: self.utc_micros(),
            progressed_at: self.utc_micros(),
            completed_steps: 0,
            steps: steps.into(),
            replicas: Vec::new(),
            failures: Vec::new(),
            warnings: Vec::new(),
            outcome: None,
        };

        if let Some(old) = state.running_operations().find(|old| excludes(old, &new)) {
            // A command that is typed again follows the operation of the first one.
            if is_repetition(old, &new) {
                return Ok(Answer::Submitted(old.id));
            }

            let Operation { id, title, .. } = old;
            let text =
                format!("operation {id} ({title}) is still running; see `outrigger operations`");
            return Err(text.into());
        }

        let mut rows = Vec::new();
        for old in state.running_operations() {
            if let Some(outcome) = outcome_if_superseded(old, &new) {
                rows.push(old.clone().finished(outcome));
            }
        }

        let running = state.running_operations().count().saturating_sub(rows.len());
        if kind == OperationKind::Replicas && running >= MAX_RUNNING {
            let text = format!(
                "{running} operations are running, which is the limit; see `outrigger operations`"
            );
            return Err(text.into());
        }

        // A start calls off a stop that has not reached this coordinator yet, and asks the agents
        // anew.
        if kind == OperationKind::Start {
            self.is_stopping_cluster = false;
            self.operations.start_check = None;
        }

        rows.push(new);
        changes.push(Change::PutOperations(rows));
        Ok(Answer::Submitted(id))
    }

    /// Ends an operation before its next step, and removes the replicas that it has created but not
    /// completed. An expansion goes on until it is undone.
    fn cancel(
        &self,
        state: &CatalogState,
        id: OperationId,
        changes: &mut Vec<Change>,
    ) -> Result<Answer, Denial> {
        let found = state.running_operations().find(|operation| operation.id == id);
        let operation = found.ok_or_else(|| format!("operation {id} is not running"))?;
        if operation.kind == OperationKind::Expansion {
            expansion::check_cancellable(state, id)?;
            changes.push(Change::CancelExpansion(id));
            return Ok(Answer::Submitted(id));
        }

        let created =
            operation.recoveries().filter(|recovery| recovery.stage == RecoveryStage::New);
        for (dbid, row) in created.filter_map(|recovery| state.row_of(recovery.instance)) {
            if !self.is_member(state, row) {
                changes.extend(self.removal(state, dbid, row));
            }
        }

        let mut text = format!("operation {id} is cancelled; its completed steps are not undone");
        if !changes.is_empty() {
            text.push_str(", but its incomplete replicas are removed");
        }
        if !state.run_state.is_running() {
            text.push_str("; the cluster is down until `outrigger start`");
        }

        changes.push(Change::PutOperations(vec![operation.clone().finished(Outcome::Cancelled)]));
        Ok(Answer::Done { text })
    }
}

fn readdress(
    state: &CatalogState,
    hosts: &[Host],
    changes: &mut Vec<Change>,
) -> Result<Answer, Denial> {
    changes.extend(address_changes::changes(state, hosts).map_err(|error| error.to_string())?);
    Ok(Answer::Done { text: "the new addresses are recorded".to_owned() })
}

/// Returns whether a running operation rules out a new one. Only one maintenance and one expansion
/// run at a time, but one that only waits for a host to stop disturbs nothing any more.
fn excludes(old: &Operation, new: &Operation) -> bool {
    let is_exclusive = matches!(new.kind, OperationKind::Maintenance | OperationKind::Expansion);
    let only_waits = matches!(old.steps.front(), Some(Step::AwaitHostStopped(_)));
    is_exclusive && old.kind == new.kind && !only_waits
}

/// Returns whether two operations are the same. All expansions share one title, so one that adds
/// shards never counts as a repetition.
fn is_repetition(old: &Operation, new: &Operation) -> bool {
    old.title == new.title && !matches!(new.steps.front(), Some(Step::AddShards(_)))
}

/// Returns how a running operation ends because of a new one, if it does.
fn outcome_if_superseded(old: &Operation, new: &Operation) -> Option<Outcome> {
    use OperationKind::{Maintenance, Replicas, Start, Stop};

    let stops_cluster = new.steps.contains(&Step::StopCluster);
    match (old.kind, new.kind) {
        (Start, Start) if old.steps.len() > new.steps.len() => Some(Outcome::Cancelled),
        (Start, Start) | (Stop, Stop) => Some(Outcome::ContinuedAs(new.id)),
        (Start, Stop) | (Stop, Start) => Some(Outcome::Cancelled),
        (Maintenance, _) if stops_cluster => Some(Outcome::Cancelled),
        // Otherwise a recovery that is requested every minute would pile up while a host is down.
        (Replicas, Replicas) if is_covered_by(old, new) => Some(Outcome::ContinuedAs(new.id)),
        _ => None,
    }
}

/// Returns whether all that remains of `old` is to recover replicas that `new` recovers too.
fn is_covered_by(old: &Operation, new: &Operation) -> bool {
    let only_recovers =
        old.steps.iter().all(|step| matches!(step, Step::Recover(_) | Step::AwaitVotes));
    if !only_recovers || old.recoveries().next().is_none() {
        return false;
    }

    old.recoveries().all(|remaining| {
        let is_repeated = new.recoveries().any(|recovery| {
            recovery.instance == remaining.instance && recovery.replaces == remaining.replaces
        });
        is_repeated && remaining.stage != RecoveryStage::New
    })
}
