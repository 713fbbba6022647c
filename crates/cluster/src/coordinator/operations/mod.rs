//! Operations: the work of administrators that takes several steps, such as a recovery or a
//! restart.
//!
//! [`submission`] stores an operation in the catalog, as the list of steps that [`planning`] has
//! made. This file then evaluates its first step again and again, until the step has nothing left
//! to wait for. [`Coordinator::take_step`] leads to the code of each step.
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
mod removal;
mod replica_state;
mod start_check;
mod submission;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use outrigger_replica::internals::Denial;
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
    batch: Option<PendingBatch>,
    /// Whether a record of this epoch has been applied, and so every record of earlier
    /// coordinators.
    is_current: bool,
    attempts: BTreeMap<OperationId, Attempt>,
    /// The revision of the catalog at which the steps were last evaluated.
    checked: Option<Revision>,
    next_check: Option<Micros>,
    pub(super) start_check: Option<StartCheck>,
    /// When this standby may next ask to be activated.
    activate_at: Micros,
}

/// The batch of changes that the catalog is deciding.
#[derive(Clone, Copy, Debug)]
struct PendingBatch {
    id: u64,
    /// The operation whose step has proposed it; `None` if no step has.
    operation: Option<OperationId>,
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

impl Attempt {
    /// Returns whether the step may send requests to peers now, and if so begins the next pause.
    fn take_turn_to_ask(&mut self, now: Micros) -> bool {
        let may_ask = self.ask_at <= now;
        if may_ask {
            self.ask_at = now.plus(RETRY_PAUSE);
        }
        may_ask
    }

    /// Returns whether anything that the step waits for has advanced since the last evaluation.
    fn has_advanced(&self, waits: &[Wait]) -> bool {
        waits.iter().zip(&self.waits).any(|(new, old)| new.position > old.position)
    }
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
        if let Some(batch) = self.batch {
            assert!(batches.contains(batch.id), "the operations wait for a batch that is gone");
        }
    }
}

impl Coordinator {
    /// Carries out queued commands, and evaluates the present step of each operation if that is
    /// due.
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

        // An earlier coordinator may have left records that are not applied yet. An empty record
        // is written first, because all of them are applied before it.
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

    /// Evaluates the present step of an operation, and proposes its changes with the updated row.
    fn advance_operation(&mut self, state: &CatalogState, row: &Operation, out: &mut Vec<Action>) {
        let mut operation = row.clone();
        let Some(step) = operation.steps.pop_front() else { return };

        let mut attempt = self.take_attempt(row, &step, out);
        if self.now < attempt.propose_at {
            self.operations.attempts.insert(row.id, attempt);
            return;
        }

        let order = batch_order(&step);
        let mut context = StepContext {
            state,
            operation,
            since: attempt.since,
            may_ask: attempt.take_turn_to_ask(self.now),
            changes: Vec::new(),
            waits: Vec::new(),
            out,
        };
        self.run_step(row, step, &mut context);
        let StepContext { mut operation, mut changes, waits, out, .. } = context;

        // A long copy changes nothing in the row, so its progress is recorded now and then.
        let utc_micros = self.utc_micros();
        let is_progress_due = row.stalled_for(utc_micros) >= PROGRESS_INTERVAL;
        if operation != *row || (is_progress_due && attempt.has_advanced(&waits)) {
            operation.progressed_at = utc_micros;
        }
        self.operations.attempts.insert(row.id, Attempt { waits, ..attempt });

        if operation != *row {
            changes.push(Change::PutOperations(vec![operation]));
        }
        if !changes.is_empty() {
            self.record_step(Some(row.id), order, changes, out);
        }
    }

    /// Takes out the attempt at the present step of an operation, or begins one.
    fn take_attempt(&mut self, row: &Operation, step: &Step, out: &mut Vec<Action>) -> Attempt {
        match self.operations.attempts.remove(&row.id) {
            Some(attempt) if attempt.step == row.completed_steps => attempt,
            _ => {
                let event = Event::OperationStep { id: row.id, step: self.describe(step) };
                out.push(Action::Event(event));
                Attempt { step: row.completed_steps, since: self.now, ..Attempt::default() }
            }
        }
    }

    /// Evaluates a step, and enters the result in the operation of `context`.
    fn run_step(&mut self, row: &Operation, mut step: Step, context: &mut StepContext<'_>) {
        let result = if row.is_stale(self.utc_micros()) {
            let activity = self.describe(&step);
            Err(format!("no progress for {STALE_MINUTES} minutes while {activity}").into())
        } else {
            self.take_step(&mut step, context)
        };

        match result {
            Ok(()) if !context.waits.is_empty() => context.operation.steps.push_front(step),
            Ok(()) => context.operation.completed_steps = row.completed_steps.saturating_add(1),
            Err(Denial { text, .. }) => {
                context.fail(text);
                context.operation.steps.clear();
            }
        }

        let operation = &mut context.operation;
        if operation.steps.is_empty() {
            let outcome =
                if operation.failures.is_empty() { Outcome::Done } else { Outcome::Failed };
            operation.outcome.get_or_insert(outcome);
        }
    }

    /// Evaluates a step once. An error ends the whole operation.
    fn take_step(&mut self, step: &mut Step, context: &mut StepContext<'_>) -> Result<(), Denial> {
        let state = context.state;
        match step {
            Step::AddReplicas(spec) => context.changes = self.replica_additions(state, spec)?,
            Step::Recover(recoveries) => self.recover(recoveries, context),
            Step::Remove(instances) => self.remove(instances, context)?,
            Step::AddShards(spec) => self.add_shards(spec, context)?,
            Step::RemoveShards => self.remove_shards(context),
            Step::AwaitRows => context.waits.extend(super::expansion::remaining(state)),
            Step::AwaitVotes => self.await_votes(context),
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

    /// Waits for a while until the votes have moved. They also move without the operation, so a
    /// delay is only a warning.
    fn await_votes(&self, context: &mut StepContext<'_>) {
        let Some(text) = self.pending_vote_change() else { return };
        if self.now.since(context.since) < VOTES_TIMEOUT {
            context.wait(text);
        } else {
            context.warn(format!("{text}; see `outrigger votes`"));
        }
    }

    fn describe(&self, step: &Step) -> String {
        match step {
            Step::AddReplicas(_) => "creating replicas".to_owned(),
            Step::Recover(_) => "bringing replicas in sync".to_owned(),
            Step::Remove(_) => "removing replicas".to_owned(),
            Step::AddShards(_) => "creating contents".to_owned(),
            Step::RemoveShards => "removing the new contents".to_owned(),
            Step::AwaitRows => "moving rows".to_owned(),
            Step::AwaitVotes => "assigning the votes to hosts".to_owned(),
            Step::Switchover { to, .. } => {
                format!("switching over to {}", self.catalog.name_of(*to))
            }
            Step::Restart { instance, .. } => {
                format!("restarting {}", self.catalog.name_of(*instance))
            }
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
        let id = self.batches.insert(order, changes, None, String::new());
        self.operations.batch = Some(PendingBatch { id, operation });
        self.advance_batch(id, out);
    }

    /// Lets the operations go on, if this batch was theirs.
    pub(super) fn operation_batch_decided(&mut self, id: u64, failure: Option<&Denial>) {
        let operations = &mut self.operations;
        let Some(batch) = operations.batch.take_if(|batch| batch.id == id) else { return };

        // The step is evaluated again after a pause, and shows the refusal meanwhile.
        if let Some(denial) = failure {
            if let Some(attempt) = batch.operation.and_then(|id| operations.attempts.get_mut(&id)) {
                attempt.propose_at = self.now.plus(RETRY_PAUSE);
                attempt.waits = vec![Wait { text: denial.text.clone(), ..Wait::default() }];
            }
            return;
        }

        operations.is_current = true;

        // ORDER: the coordinator exits only after the outcome is recorded, or it would take the
        // stop up again when it is next started.
        if batch.operation.is_some_and(|id| self.is_finished_stop(id)) {
            self.is_stopping_cluster = true;
            self.agents.invalidate_specs();
        }
    }

    fn is_finished_stop(&self, id: OperationId) -> bool {
        self.catalog.read(|state| {
            let mut stops = state.operations.iter().filter(|row| row.kind == OperationKind::Stop);
            stops.any(|row| row.id == id && row.outcome.is_some())
        })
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

const fn batch_order(step: &Step) -> BatchOrder {
    match step {
        // These steps change a row and a configuration, and the second change relies on the first.
        Step::AddReplicas(_) | Step::AddShards(_) | Step::Remove(_) => BatchOrder::Sequential,
        _ => BatchOrder::Concurrent,
    }
}
