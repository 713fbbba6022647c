//! Advances the operations in the catalog.
//!
//! A step compares the cluster with its goal, and proposes what is missing. The operation's own row
//! is written after those changes, so a coordinator that takes over in between repeats the step and
//! finds less to do. All operations share one batch of changes at a time. A step therefore sees the
//! effects of every earlier one, and checks its own preconditions instead of relying on locks.

mod lifecycle;
mod maintenance;
mod new_shards;
mod planning;
mod recovery;
mod start_check;
mod submission;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use outrigger_wal::Micros;

use self::start_check::StartCheck;
use super::Coordinator;
use super::change_batches::{BatchOrder, ChangeBatches};
use super::connections::Requester;
use super::event::{Action, Event};
use super::served_catalog::Revision;
use crate::admin::{OperationId, OperationState, Outcome, Wait};
use crate::catalog::operation::{Operation, OperationKind, STALE_MINUTES, Step};
use crate::catalog::tables::truncate_text;
use crate::catalog::{CatalogState, Change};

pub(super) use self::submission::Command;

/// The interval at which steps look at what is not in the catalog, such as heartbeats.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The pause before a step repeats a request to a peer, or changes that the catalog has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long an operation waits for votes to follow its hosts.
const VOTES_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a long step records that it makes progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Keeps the row of an operation within one record, however many replicas fail.
const MAX_MESSAGES: usize = 32;

/// What this coordinator knows about the operations, beyond the catalog.
#[derive(Debug, Default)]
pub(super) struct Operations {
    commands: VecDeque<(Requester, Command)>,
    /// The batch that the catalog is deciding, and the operation whose step has proposed it.
    batch: Option<(u64, Option<OperationId>)>,
    /// Whether a record of this epoch was applied, and with it all of the earlier coordinators.
    is_current: bool,
    attempts: BTreeMap<OperationId, Attempt>,
    /// The revision of the catalog at which the steps were last evaluated.
    checked: Option<Revision>,
    next_check: Option<Micros>,
    pub(super) start_check: Option<StartCheck>,
    /// When this standby may next ask to be activated.
    activate_at: Micros,
}

/// This coordinator's work on the present step of an operation.
#[derive(Debug, Default)]
struct Attempt {
    /// The number of steps that were complete before this one.
    step: u32,
    since: Micros,
    /// When requests to peers may be repeated.
    ask_at: Micros,
    /// When changes that the catalog refused may be proposed again.
    propose_at: Micros,
    waits: Vec<Wait>,
}

/// One evaluation of a step. The step is complete if it adds nothing to wait for.
struct StepContext<'a> {
    state: &'a CatalogState,
    /// The operation, with its present step taken out.
    operation: Operation,
    /// When this coordinator began the step.
    since: Micros,
    /// Whether requests to peers are due.
    may_ask: bool,
    changes: Vec<Change>,
    waits: Vec<Wait>,
    out: &'a mut Vec<Action>,
}

impl StepContext<'_> {
    fn wait(&mut self, text: impl Into<String>) {
        self.waits.push(Wait { text: text.into(), ..Wait::default() });
    }

    /// Records a failure that does not keep the other parts of the operation from going on.
    fn fail(&mut self, reason: String) {
        if self.operation.failures.len() < MAX_MESSAGES {
            self.operation.failures.push(truncate_text(reason));
        }
    }

    fn warn(&mut self, text: String) {
        if self.operation.warnings.len() < MAX_MESSAGES {
            self.operation.warnings.push(truncate_text(text));
        }
    }
}

impl Operations {
    pub(super) fn enqueue(&mut self, requester: Requester, command: Command) {
        self.commands.push_back((requester, command));
        self.checked = None;
    }

    pub(super) fn deadline(&self) -> Option<Micros> {
        if self.batch.is_some() { None } else { self.next_check }
    }

    pub(super) fn check_invariants(&self, batches: &ChangeBatches) {
        if let Some((batch, _)) = self.batch {
            assert!(batches.contains(batch), "the operations wait for a batch that is gone");
        }
    }
}

impl Coordinator {
    pub(super) fn settle_operations(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return self.take_over_if_planned(out);
        }

        let operations = &mut self.operations;
        let revision = Some(self.catalog.revision());

        // A command that has given up must not take effect later.
        operations
            .commands
            .retain(|(requester, _)| self.connections.peer(requester.link).is_some());

        let is_due = operations.next_check.is_some_and(|next_check| next_check <= self.now)
            || operations.checked != revision;
        if operations.batch.is_some() || !is_due {
            return;
        }

        operations.checked = revision;
        self.review.request();
        self.catalog.shared().read(|state| self.advance_operations(state, out));
    }

    fn advance_operations(&mut self, state: &CatalogState, out: &mut Vec<Action>) {
        let operations = &mut self.operations;
        operations.attempts.retain(|id, _| state.running_operations().any(|row| row.id == *id));
        let has_work = !operations.commands.is_empty() || state.running_operations().count() > 0;
        operations.next_check = if has_work { Some(self.now.plus(CHECK_INTERVAL)) } else { None };

        if has_work && !operations.is_current {
            let barrier = vec![Change::RecordReports { reports: Vec::new() }];
            return self.record_step(None, BatchOrder::Concurrent, barrier, out);
        }

        while self.operations.batch.is_none()
            && let Some((requester, command)) = self.operations.commands.pop_front()
        {
            self.execute_command(state, requester, command, out);
        }

        for operation in state.running_operations() {
            if self.operations.batch.is_none() {
                self.advance_operation(state, operation, out);
            }
        }
    }

    fn advance_operation(&mut self, state: &CatalogState, row: &Operation, out: &mut Vec<Action>) {
        let id = row.id;
        let now = self.now;
        let mut operation = row.clone();
        let Some(mut step) = operation.steps.pop_front() else { return };

        let mut attempt = match self.operations.attempts.remove(&id) {
            Some(attempt) if attempt.step == row.completed_steps => attempt,
            _ => {
                out.push(Action::Event(Event::OperationStep { id, step: self.describe(&step) }));
                Attempt { step: row.completed_steps, since: now, ..Attempt::default() }
            }
        };
        if now < attempt.propose_at {
            self.operations.attempts.insert(id, attempt);
            return;
        }

        let since = attempt.since;
        let may_ask = attempt.ask_at <= now;
        if may_ask {
            attempt.ask_at = now.plus(RETRY_PAUSE);
        }

        // These steps change a row and a configuration, and the second change relies on the first.
        let order = match step {
            Step::AddReplicas(_) | Step::AddShards(_) | Step::Remove(_) => BatchOrder::Sequential,
            _ => BatchOrder::Concurrent,
        };
        let changes = Vec::new();
        let waits = Vec::new();
        let mut context = StepContext { state, operation, since, may_ask, changes, waits, out };

        let utc_micros = self.utc_micros();
        let result = if row.is_stale(utc_micros) {
            Err(format!("no progress for {STALE_MINUTES} minutes while {}", self.describe(&step)))
        } else {
            self.take_step(&mut step, &mut context)
        };

        match result {
            Ok(()) if !context.waits.is_empty() => context.operation.steps.push_front(step),
            Ok(()) => context.operation.completed_steps = row.completed_steps.saturating_add(1),
            Err(reason) => {
                context.fail(reason);
                context.operation.steps.clear();
            }
        }

        let StepContext { mut operation, mut changes, waits, out, .. } = context;
        let has_moved =
            waits.iter().zip(&attempt.waits).any(|(new, old)| new.position > old.position);
        let is_due = row.stalled_for(utc_micros) >= PROGRESS_INTERVAL;
        if operation != *row || (has_moved && is_due) {
            operation.progressed_at = utc_micros;
        }

        self.operations.attempts.insert(id, Attempt { waits, ..attempt });
        if operation.steps.is_empty() {
            let has_failed = !operation.failures.is_empty();
            operation.outcome.get_or_insert(if has_failed {
                Outcome::Failed
            } else {
                Outcome::Done
            });
        }

        if operation != *row {
            changes.push(Change::PutOperations(vec![operation]));
        }
        if !changes.is_empty() {
            self.record_step(Some(id), order, changes, out);
        }
    }

    /// Evaluates a step once. An error ends the whole operation.
    fn take_step(&mut self, step: &mut Step, context: &mut StepContext<'_>) -> Result<(), String> {
        let state = context.state;
        match step {
            Step::AddReplicas(spec) => context.changes = self.replica_additions(state, spec)?,
            Step::Recover(recoveries) => self.recover(recoveries, context),
            Step::Remove(instances) => self.remove(instances, context)?,
            Step::AddShards(spec) => self.add_shards(spec, context)?,
            Step::RemoveShards => self.remove_shards(context),
            Step::AwaitRows => context.waits.extend(super::expansion::remaining(state)),
            Step::AwaitVotes => match self.pending_vote_change() {
                Some(text) if self.now.since(context.since) < VOTES_TIMEOUT => context.wait(text),
                Some(text) => context.warn(format!("{text}; see `outrigger votes`")),
                None => {}
            },
            Step::Switchover { to, is_optional } => self.switch_over(*to, *is_optional, context)?,
            Step::Restart { instance, pid } => self.restart(*instance, *pid, context),
            Step::StopHost(host) => self.stop_host(host, context)?,
            Step::AwaitHostStopped(host) => self.await_host_stopped(host, context)?,
            Step::StopCluster => self.stop_cluster(context),
            Step::StartCluster => self.start_cluster(context)?,
            Step::AwaitStarted => self.await_started(context)?,
        }

        Ok(())
    }

    fn describe(&self, step: &Step) -> String {
        let name = |instance| self.catalog.name_of(instance);
        match step {
            Step::AddReplicas(_) => "creating replicas".to_owned(),
            Step::Recover(_) => "bringing replicas in sync".to_owned(),
            Step::Remove(_) => "removing replicas".to_owned(),
            Step::AddShards(_) => "creating contents".to_owned(),
            Step::RemoveShards => "removing the new contents".to_owned(),
            Step::AwaitRows => "moving rows".to_owned(),
            Step::AwaitVotes => "placing the votes".to_owned(),
            Step::Switchover { to, .. } => format!("switching over to {}", name(*to)),
            Step::Restart { instance, .. } => format!("restarting {}", name(*instance)),
            Step::StopHost(host) | Step::AwaitHostStopped(host) => format!("stopping {host}"),
            Step::StopCluster => "stopping the instances".to_owned(),
            Step::StartCluster => "checking the data directories".to_owned(),
            Step::AwaitStarted => "starting the instances".to_owned(),
        }
    }

    fn record_step(
        &mut self,
        operation: Option<OperationId>,
        order: BatchOrder,
        changes: Vec<Change>,
        out: &mut Vec<Action>,
    ) {
        let batch = self.batches.insert(order, changes, None, String::new());
        self.operations.batch = Some((batch, operation));
        self.advance_batch(batch, out);
    }

    /// Lets the operations go on, if this batch was theirs.
    pub(super) fn operation_batch_decided(&mut self, batch: u64, failure: Option<&String>) {
        let operations = &mut self.operations;
        let Some((_, id)) = operations.batch.take_if(|(own, _)| *own == batch) else { return };
        if let Some(text) = failure.cloned() {
            if let Some(attempt) = id.and_then(|id| operations.attempts.get_mut(&id)) {
                attempt.propose_at = self.now.plus(RETRY_PAUSE);
                attempt.waits = vec![Wait { text, ..Wait::default() }];
            }
            return;
        }

        operations.is_current = true;

        // ORDER: the coordinator exits only after the outcome is recorded, or it would take the
        // stop up again when it is next started.
        let has_stopped = |operation: &Operation| {
            Some(operation.id) == id
                && operation.kind == OperationKind::Stop
                && operation.outcome.is_some()
        };
        if self.catalog.read(|state| state.operations.iter().any(has_stopped)) {
            self.is_stopping_cluster = true;
            self.agents.invalidate_specs();
        }
    }

    pub(super) fn operation_state(&self, operation: &Operation) -> OperationState {
        let attempt = self.operations.attempts.get(&operation.id);
        let remaining = u32::try_from(operation.steps.len()).unwrap_or(u32::MAX);
        OperationState {
            id: operation.id,
            title: operation.title.clone(),
            administrator: operation.administrator.clone(),
            submitted_at: operation.submitted_at,
            completed_steps: operation.completed_steps,
            total_steps: operation.completed_steps.saturating_add(remaining),
            step: operation.steps.front().map(|step| self.describe(step)),
            waits: attempt.map(|attempt| attempt.waits.clone()).unwrap_or_default(),
            replicas: operation.replicas.clone(),
            failures: operation.failures.clone(),
            warnings: operation.warnings.clone(),
            outcome: operation.outcome,
        }
    }
}
