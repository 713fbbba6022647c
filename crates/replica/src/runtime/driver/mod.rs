//! Driver of the replica core: queues events in an inbox, and feeds them to the core under a lock.
//!
//! The core handles one event at a time. If a thread finds the [`CombiningLock`] taken, the current
//! holder processes that thread's event, so no event is stranded in the inbox. Waiting writers are
//! woken outside the lock.
//!
//! `actions` carries out what the core requests, and `queries` reads its state.

mod actions;
mod event_log;
mod queries;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use outrigger_net::internals::ReceivePermit;
use outrigger_wal::internals::disk::{DirLock, Disk, DiskExt, DiskOp, DiskOutput, OpId, PlainDisk};
use outrigger_wal::internals::format::CleanMark;
use outrigger_wal::internals::{CombiningLock, Watermark};
use outrigger_wal::{Block, DiskError, Epoch, Error, FileId, Lsn, Micros, SavedRange};
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};

use super::alarm::Alarm;
use super::applier::{Applier, Urgency};
use super::callbacks::Callbacks;
use super::commit::{EpochHandle, EpochProgress};
use super::config_store::ConfigStore;
use super::connections::Connections;
use super::corruption::CorruptionState;
use super::metrics::{ReplicaMetrics, SyncTimer};
use super::{Join, ReplicaError, Status};
use crate::control::Identity;
use crate::core::checkpoint_schedule::{CheckpointNeed, Density, StaggerPosition};
use crate::core::{Action, FailureCause, Input, ReplicaCore};
use crate::store::StoreFault;

/// Events that one step processes at most, so that a flood of them does not delay the writers that
/// wait for a commit.
const MAX_EVENTS_PER_STEP: usize = 1_000;
/// Time that a primary that is closed has to commit its last records.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// State that is protected by the lock.
pub(super) struct DriverState {
    pub(super) core: ReplicaCore,
    pub(super) disk: PlainDisk,
    actions: Vec<Action>,
    events: Vec<Input>,
    /// Shares of receive windows that are released after this step.
    permits: Vec<ReceivePermit>,
    /// Whether the inbox had more events than one step processes.
    has_more_events: bool,
    completions: Vec<(OpId, Result<DiskOutput, DiskError>)>,
    syncs: SyncTimer,
    /// End of the blocks that were queued for the apply thread before it is woken.
    apply_end: Option<Lsn>,
    /// Since when the log up to this LSN has been waiting to become durable.
    unsynced: Option<(Micros, Lsn)>,
    /// Number of the last epoch in the log. A truncation may lower it.
    last_epoch: u64,
    /// How often `last_epoch` has changed.
    epoch_changes: u64,
    /// A small durable write that the stepping thread performs itself, because it waits for the
    /// commit next.
    caller_write: CallerWrite,
    /// Changes of the status in this step. They are published together with everything else that
    /// the step changed.
    status_update: StatusUpdate,
    /// Whether this step has added calls into the embedder.
    has_callbacks: bool,
    /// While the log is being truncated, another thread uses the disk.
    is_truncating: bool,
    is_closed: bool,
}

/// Whether the stepping thread performs a write itself.
#[derive(Default)]
enum CallerWrite {
    /// Disk threads perform all writes.
    #[default]
    None,
    Wanted,
    Taken(OpId, DiskOp),
}

/// What a step leaves to be done after the lock is released.
struct AfterStep {
    progress: Option<EpochProgress>,
    /// End of the blocks that the step queued for the apply thread.
    apply_end: Option<Lsn>,
    /// Whether the core waits for those blocks to be applied.
    is_store_awaited: bool,
    has_callbacks: bool,
    has_more_events: bool,
}

/// Parts of the status that the core does not know.
#[derive(Default)]
struct StatusUpdate {
    last_join: Option<Join>,
    last_truncation: Option<SavedRange>,
    failed: Option<String>,
}

/// Events that wait for the core.
#[derive(Default)]
struct Inbox {
    events: VecDeque<Input>,
    /// The shares of the receive windows that the messages among the events occupy. So a peer
    /// cannot send more than the core processes.
    permits: Vec<ReceivePermit>,
}

impl Inbox {
    /// Moves some events to `events`. Returns whether more are left.
    fn take(&mut self, events: &mut Vec<Input>, permits: &mut Vec<ReceivePermit>) -> bool {
        if self.events.len() > MAX_EVENTS_PER_STEP {
            events.extend(self.events.drain(..MAX_EVENTS_PER_STEP));
            return true;
        }
        events.extend(self.events.drain(..));
        permits.append(&mut self.permits);
        false
    }
}

/// State that all handles to a replica share.
pub(super) struct Shared {
    pub(super) identity: Identity,
    pub(super) metrics: ReplicaMetrics,
    state: CombiningLock<DriverState>,
    inbox: Mutex<Inbox>,
    started_at: Instant,
    pub(super) applied: Arc<Watermark>,
    /// How often the last epoch in the log has changed. It counts changes, where other watermarks
    /// count bytes.
    pub(super) epoch_changes: Arc<Watermark>,
    epoch_handle: Mutex<Option<Arc<EpochHandle>>>,
    is_serving: AtomicBool,
    /// Whether the replica has refused new records for good, because it is about to close.
    is_drained: AtomicBool,
    status: Mutex<Status>,
    changed: Condvar,
    /// The same signal for tasks.
    pub(super) changes: watch::Sender<()>,
    /// Signals only a change of the role or the serving epoch, and a failure.
    pub(super) role_changes: watch::Sender<()>,
    pub(super) fingerprints_due: watch::Sender<Lsn>,
    pub(super) callbacks: Callbacks,
    pub(super) links: Connections,
    pub(super) applier: Applier,
    /// The core is stepped at least this often, so that a hanging core is noticed.
    pub(super) tick_interval: Duration,
    /// Number of steps so far.
    steps: AtomicU64,
    /// Number of checks by the network thread that found new steps.
    ticks: AtomicU64,
    /// Wakes the timer of the network thread.
    pub(super) timer: Arc<Notify>,
    alarm: Alarm,
    pub(super) corruption: CorruptionState,
    /// The LSN that the store has named last, so that only a change needs the core's lock.
    state_retention: Mutex<Option<Lsn>>,
    /// Lock on the directory. The apply thread holds it too, because it may outlive the last
    /// handle.
    lock: Mutex<Option<Arc<DirLock>>>,
}

impl DriverState {
    pub(super) fn new(core: ReplicaCore, disk: PlainDisk) -> Self {
        Self {
            core,
            disk,
            actions: Vec::new(),
            events: Vec::new(),
            permits: Vec::new(),
            has_more_events: false,
            completions: Vec::new(),
            syncs: SyncTimer::default(),
            apply_end: None,
            unsynced: None,
            last_epoch: 0,
            epoch_changes: 0,
            caller_write: CallerWrite::None,
            status_update: StatusUpdate::default(),
            has_callbacks: false,
            is_truncating: false,
            is_closed: false,
        }
    }
}

impl Shared {
    #[expect(clippy::too_many_arguments, reason = "these are the parts of a replica")]
    pub(super) fn new(
        identity: Identity,
        state: DriverState,
        started_at: Instant,
        config_store: Arc<dyn ConfigStore>,
        links: Connections,
        applier: Applier,
        lock: Arc<DirLock>,
        applied: Lsn,
        tick_interval: Duration,
        metrics: ReplicaMetrics,
    ) -> Self {
        let status = Status::from(&state.core);
        let state_retention = Mutex::new(status.retention.map(|retention| retention.from));
        Self {
            identity,
            metrics,
            state: CombiningLock::new(state),
            inbox: Mutex::default(),
            started_at,
            applied: Arc::new(Watermark::new(applied)),
            epoch_changes: Arc::default(),
            epoch_handle: Mutex::new(None),
            is_serving: AtomicBool::new(false),
            is_drained: AtomicBool::new(false),
            status: Mutex::new(status),
            changed: Condvar::new(),
            changes: watch::Sender::new(()),
            role_changes: watch::Sender::new(()),
            fingerprints_due: watch::Sender::new(applied),
            callbacks: Callbacks::new(config_store),
            links,
            applier,
            tick_interval,
            steps: AtomicU64::new(0),
            ticks: AtomicU64::new(0),
            timer: Arc::default(),
            alarm: Alarm::default(),
            corruption: CorruptionState::default(),
            state_retention,
            lock: Mutex::new(Some(lock)),
        }
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.links.local_addr()
    }

    pub(super) fn now(&self) -> Micros {
        Micros::from_elapsed(self.started_at.elapsed())
    }

    pub(super) fn push(self: &Arc<Self>, event: Input) {
        self.inbox.lock().events.push_back(event);
        self.drive();
    }

    /// Pushes a message that occupies a share of its connection's receive window.
    pub(super) fn push_frame(self: &Arc<Self>, event: Input, permit: ReceivePermit) {
        let mut inbox = self.inbox.lock();
        inbox.events.push_back(event);
        inbox.permits.push(permit);
        drop(inbox);
        self.drive();
    }

    /// Steps the core through all pending events, unless another thread is already doing that.
    pub(super) fn drive(self: &Arc<Self>) {
        drop(self.step(CallerWrite::None));
    }

    /// Does the same as [`Shared::drive`], for a thread that is about to wait for a commit. If no
    /// other write is in flight, this thread performs the next durable write itself. That saves two
    /// thread switches, which can take long on a busy machine.
    pub(super) fn drive_and_write(self: &Arc<Self>) {
        if let Some((disk, op, io)) = self.step(CallerWrite::Wanted) {
            disk.run_inline(op, &io);
            drop(io);
            self.drive();
        }
    }

    /// Returns the write that the caller should perform, if it asked for one.
    fn step(self: &Arc<Self>, mut caller_write: CallerWrite) -> Option<(PlainDisk, OpId, DiskOp)> {
        let mut taken = None;
        let mut step = |state: &mut DriverState| {
            state.caller_write = std::mem::take(&mut caller_write);
            let progress = self.process_events(state);
            if let CallerWrite::Taken(op, io) = std::mem::take(&mut state.caller_write) {
                taken = Some((state.disk.clone(), op, io));
            }

            // Relaxed suffices, because only the change matters.
            self.steps.fetch_add(1, Ordering::Relaxed);
            let apply_end = state.apply_end.take();
            AfterStep {
                progress,
                apply_end,
                is_store_awaited: apply_end.is_some() && state.core.is_store_awaited(),
                has_callbacks: std::mem::take(&mut state.has_callbacks),
                // A caller that performs a write does so first, and comes back for other events.
                has_more_events: state.has_more_events && taken.is_none(),
            }
        };

        let mut has_more = true;
        while has_more {
            has_more = false;
            self.state.drive(&mut step, |after| {
                has_more = after.has_more_events;
                self.finish_step(after);
            });
        }

        taken
    }

    fn finish_step(&self, after: AfterStep) {
        // Writers that wait for a commit are woken first. They have waited for a disk and a round
        // trip.
        if let Some(progress) = &after.progress {
            progress.notify();
        }

        if let Some(end) = after.apply_end {
            let has_writer =
                after.progress.is_some_and(|progress| progress.handle.applied.is_awaited(end));
            let is_awaited = after.is_store_awaited || has_writer || self.applied.is_awaited(end);
            self.applier.wake_for(end, is_awaited);
        }

        if after.has_callbacks {
            self.callbacks.run();
        }
    }

    fn process_events(self: &Arc<Self>, state: &mut DriverState) -> Option<EpochProgress> {
        state.has_more_events = false;
        if state.is_closed {
            return None;
        }

        let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        state.core.set_wall_clock(u64::try_from(wall.as_micros()).unwrap_or(0));
        let mut events = std::mem::take(&mut state.events);
        state.has_more_events = self.inbox.lock().take(&mut events, &mut state.permits);

        if !state.is_truncating {
            state.disk.reap(None, &mut state.completions);
            events.extend(state.completions.drain(..).map(|(op, result)| Input::Io(op, result)));
        }

        if events.is_empty() {
            events.push(Input::Tick);
        }

        for event in events.drain(..) {
            if let Input::Closed(link) = &event {
                // ORDER: the connection is forgotten only when the core learns that it closed.
                // Until then, bytes that the core sends there are counted.
                self.links.forget(*link);
            }

            let now = self.now();
            if let Input::Io(op, _) = &event
                && let Some(took) = state.syncs.stop(*op, now)
            {
                self.metrics.fsync_seconds.record(took);
            }

            let mut actions = std::mem::take(&mut state.actions);
            state.core.step(now, event, &mut actions);

            // Messages to peers go first, because they take longer than the local disk.
            actions.sort_by_key(|action| !matches!(action, Action::Send { .. }));
            for action in actions.drain(..) {
                self.perform(state, action);
            }
            state.actions = actions;
        }

        state.events = events;
        state.permits.clear();
        self.alarm.set(state.core.deadline(), || self.timer.notify_one());
        self.publish(state)
    }

    /// Publishes the status of the core. Returns the progress for writers that wait for a commit.
    fn publish(self: &Arc<Self>, state: &mut DriverState) -> Option<EpochProgress> {
        let serving_epoch = state.core.serving_epoch();
        self.is_serving.store(serving_epoch.is_some(), Ordering::SeqCst);
        self.applied.advance(state.core.applied());

        let last = state.core.log().epochs().last().map_or(0, |entry| entry.epoch.number);
        if state.last_epoch != last {
            state.last_epoch = last;
            state.epoch_changes = state.epoch_changes.saturating_add(1);
            self.epoch_changes.advance(Lsn(state.epoch_changes));
        }

        let update = std::mem::take(&mut state.status_update);
        let has_new_role = {
            let mut status = self.status.lock();
            let mut fresh = Status::from(&state.core);
            fresh.serving_epoch.take_if(|_| self.is_drained());

            // The oldest wait for the disk lasts until the end of the log at its start is durable.
            // Then the next one starts, if more was appended.
            state.unsynced = match state.unsynced {
                Some((since, end)) if fresh.durable < end => Some((since, end)),
                _ if fresh.durable < fresh.end => Some((self.now(), fresh.end)),
                _ => None,
            };

            let has_new_role = fresh.role != status.role
                || fresh.serving_epoch != status.serving_epoch
                || update.failed.is_some();
            *status = Status {
                unsynced_since: state.unsynced.map(|(since, _)| since),
                last_join: update.last_join.or_else(|| status.last_join.take()),
                last_truncation: update.last_truncation.or_else(|| status.last_truncation.take()),
                store_fault: status.store_fault.take(),
                store_free_bytes: status.store_free_bytes,
                failed: status.failed.take().or(update.failed),
                failure_cause: status.failure_cause,
                ..fresh
            };
            has_new_role
        };

        self.notify_status();
        if has_new_role {
            self.role_changes.send(()).ok();
        }

        // Only a committing epoch has progress. That includes one that is ending: all of its
        // records are committed, and the writers must learn that.
        let core = &state.core;
        core.committing_epoch()?;
        let handle = self.epoch_handle.lock().clone()?;
        Some(EpochProgress {
            handle,
            commit: core.commit(),
            applied: core.applied(),
            levels: core.levels(),
            confirmed: core.confirmed_reads(),
        })
    }

    fn notify_status(&self) {
        self.changed.notify_all();
        // While no task waits, sending fails at the cost of one load.
        self.changes.send(()).ok();
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let at = self.alarm.begin_sleep()?;
        Some(at.since(self.now()))
    }

    /// Counts a tick if the core was stepped since the last call, and returns whether it was.
    /// `seen` is the number of steps at that call. A thread that holds the lock without progress
    /// therefore stops the ticks.
    pub(super) fn count_tick(&self, seen: &mut u64) -> bool {
        let steps = self.steps.load(Ordering::Relaxed);
        let is_tick = std::mem::replace(seen, steps) != steps;
        if is_tick {
            self.ticks.fetch_add(1, Ordering::Relaxed);
        }
        is_tick
    }

    pub(super) fn serving_handle(&self) -> Option<Arc<EpochHandle>> {
        if !self.is_serving.load(Ordering::SeqCst) {
            return None;
        }
        self.epoch_handle.lock().clone()
    }

    pub(super) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::SeqCst)
    }

    pub(super) fn status(&self) -> Status {
        let taken_at = self.now();
        let ticks = self.ticks.load(Ordering::Relaxed);
        let is_read_only = self.corruption.is_read_only();
        Status { taken_at, ticks, is_read_only, ..self.status.lock().clone() }
    }

    pub(super) fn serving_epoch(&self) -> Option<Epoch> {
        self.status.lock().serving_epoch
    }

    /// Returns the commit LSN as of the last step.
    pub(super) fn commit(&self) -> Lsn {
        self.status.lock().commit
    }

    /// Accesses the core without a step. Another thread may have found the lock taken meanwhile and
    /// left its events, so they are processed afterwards.
    fn with_state<R>(self: &Arc<Self>, look: impl FnOnce(&mut DriverState) -> R) -> R {
        let (result, is_due) = self.state.visit(look);
        if is_due {
            self.drive();
        }
        result
    }

    pub(super) fn wait_until(&self, timeout: Duration, done: impl Fn(&Status) -> bool) -> bool {
        let until = Instant::now().checked_add(timeout);
        let mut status = self.status.lock();
        loop {
            if done(&status) {
                return true;
            }
            if status.failed.is_some() {
                return false;
            }

            let waited = match until {
                Some(until) => self.changed.wait_until(&mut status, until),
                None => self.changed.wait_for(&mut status, timeout),
            };
            if waited.timed_out() {
                return done(&status);
            }
        }
    }

    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.links.spawn(future);
    }

    pub(super) fn close(self: &Arc<Self>) -> Result<(), ReplicaError> {
        let drained = self.drain();
        self.push(Input::Close);
        let closed = self.wait_until(Duration::from_secs(30), |status| {
            matches!(status.role, crate::core::Role::Down)
        });

        self.links.close();
        let applied = self.applier.close();

        // The flag does not matter: a closed replica processes no events.
        let (result, _) = self.state.visit(|state| self.close_log(state, closed));
        *self.lock.lock() = None;
        self.callbacks.close();
        result.and(applied).and(drained)
    }

    /// Implements [`Replica::drain`](super::Replica::drain).
    pub(super) fn drain(self: &Arc<Self>) -> Result<(), ReplicaError> {
        if self.is_drained() {
            return Ok(());
        }
        let committed = self.commit_last_records();

        // ORDER: the flag comes first, so that no step publishes the epoch again.
        self.is_drained.store(true, Ordering::SeqCst);
        self.status.lock().serving_epoch = None;
        self.notify_status();
        self.role_changes.send(()).ok();
        committed
    }

    /// Refuses new records, and waits until those before them are committed.
    fn commit_last_records(self: &Arc<Self>) -> Result<(), ReplicaError> {
        let Some(handle) = self.serving_handle() else { return Ok(()) };
        let to = self.with_state(|state| {
            state.core.log().freeze();
            state.core.log().records_end()
        });
        self.drive();

        let is_over = |status: &Status| status.commit >= to || status.serving_epoch.is_none();
        if self.wait_until(DRAIN_TIMEOUT, is_over)
            && let Status { commit, serving_epoch: Some(epoch), .. } = self.status()
            && epoch == handle.epoch
            && commit >= to
        {
            // The thread that has published the commit may not have woken the writers yet.
            handle.commit.advance(to);
            return Ok(());
        }
        Err(ReplicaError::InDoubt { from: self.commit(), to })
    }

    /// Marks a log that was closed in order, and ends everything that waits for it.
    fn close_log(&self, state: &mut DriverState, closed: bool) -> Result<(), ReplicaError> {
        state.is_closed = true;
        let failed = self.status.lock().failed.clone();
        let result = if let Some(text) = failed {
            Err(ReplicaError::Down(text))
        } else if closed && !state.core.log().is_idle() {
            // A refused operation has left a segment file unfinished, which the mark would hide.
            Ok(())
        } else if closed {
            let log = state.core.log();
            let mark = CleanMark { log: log.id(), end: log.end(), hash: log.hash() };
            let bytes = bytes::Bytes::copy_from_slice(&mark.encode());
            match state.disk.blocking().replace(FileId::NEW_CLEAN_MARK, FileId::CleanMark, bytes) {
                // Everything is durable, and the mark only shortens the next start.
                Err(fault @ DiskError::Refused { .. }) => {
                    tracing::warn!(%fault, "the log is not marked as clean; the next start recovers it");
                    Ok(())
                }
                marked => marked.map_err(ReplicaError::Disk),
            }
        } else {
            let text = "the shutdown did not complete within 30 s; the next start recovers the log";
            self.publish_failure(text.to_owned());
            Err(ReplicaError::Down(text.to_owned()))
        };

        state.disk.close();
        self.end_epoch();
        self.applied.fail(Error::Closed);
        self.epoch_changes.fail(Error::Closed);
        result
    }

    /// Marks the replica as failed, because the store failed.
    pub(super) fn fail(self: &Arc<Self>, cause: FailureCause, text: String) {
        self.status.lock().failure_cause.get_or_insert(cause);
        self.push(Input::StoreFailed(text.clone()));
        // A core that is already closed ignores the event.
        if self.with_state(|state| state.is_closed) {
            self.publish_failure(text);
        }
    }

    /// Ends all waits for the status of a replica whose core takes no more steps.
    fn publish_failure(&self, text: String) {
        self.status.lock().failed.get_or_insert(text);
        self.notify_status();
        self.role_changes.send(()).ok();
    }

    /// Takes note that the store is durable up to `at`, so that log can be recycled.
    pub(super) fn on_checkpoint(self: &Arc<Self>, at: Lsn) {
        self.push(Input::Checkpointed(at));
    }

    pub(super) fn on_requested_checkpoint(self: &Arc<Self>, at: Lsn) {
        self.on_checkpoint(at);
        self.suggest_fingerprints(at, 0);
    }

    /// Reports that a round is due, unless the last one was due less than `min_bytes` of log ago.
    pub(super) fn suggest_fingerprints(&self, at: Lsn, min_bytes: u64) {
        let last = *self.fingerprints_due.borrow();
        if at.since(last) >= min_bytes {
            self.fingerprints_due.send_replace(at);
        }
    }

    pub(super) fn checkpoint_need(
        &self,
        rewritten_bytes: Option<u64>,
        density: Density,
    ) -> CheckpointNeed {
        let status = self.status.lock();
        let replicas = status.config.iter().flat_map(|config| &config.replicas);
        let stagger =
            StaggerPosition::of(self.identity.instance, replicas.map(|replica| replica.instance));
        CheckpointNeed { rewritten_bytes, density, free_bytes: status.least_free_bytes(), stagger }
    }

    pub(super) fn set_store_free_bytes(&self, free_bytes: Option<u64>) {
        self.status.lock().store_free_bytes = free_bytes;
    }

    /// Shows a fault in the status. The core learns of a corruption in its next step.
    pub(super) fn set_store_fault(&self, fault: Option<StoreFault>) {
        let corruption = fault.as_ref().and_then(StoreFault::corruption);
        self.inbox.lock().events.push_back(Input::StoreCorruption(corruption));

        self.status.lock().store_fault = fault;
        self.notify_status();
    }

    /// Wakes the apply thread, because someone is about to wait for it.
    pub(super) fn wake_apply(&self) {
        self.applier.wake(Urgency::Awaited);
    }
}

impl Drop for Shared {
    /// Ends the waits of a replica that was not closed. Nothing else would end them.
    fn drop(&mut self) {
        self.end_epoch();
        self.applied.fail(Error::Closed);
        self.epoch_changes.fail(Error::Closed);
    }
}

/// Leaves out what only the runtime knows, such as times and the faults of the store.
impl From<&ReplicaCore> for Status {
    fn from(core: &ReplicaCore) -> Self {
        Self {
            role: core.role(),
            epoch: core.epoch(),
            history_epoch: core.history_epoch(),
            is_lost: core.control().is_lost,
            serving_epoch: core.serving_epoch(),
            fitness: core.fitness(),
            has_switched_over: core.has_switched_over(),
            serving_blocker: core.serving_blocker(),
            unapplied_bytes: core.unapplied_bytes(),
            commit: core.commit(),
            applied: core.applied(),
            durable: core.log().durable(),
            end: core.log().end(),
            writes: core.log().writes(),
            taken_at: Micros(0),
            ticks: 0,
            unsynced_since: None,
            primary_heard_at: core.primary_heard_at(),
            replicated_at: core.replicated_at(),
            mirrors_in_sync: core.mirrors_in_sync(),
            has_caught_up: core.has_caught_up(),
            flapping: core.flapping(),
            free_bytes: core.free_bytes(),
            store_free_bytes: None,
            retention: core.retention(),
            paused: core.paused().cloned(),
            switchover_target: core.switchover_target(),
            config: core.config().cloned(),
            counters: core.counters(),
            last_join: None,
            last_truncation: None,
            needs_base_backup: core.base_backup_need().cloned(),
            is_read_only: false,
            store_fault: None,
            failed: None,
            failure_cause: None,
        }
    }
}

/// Blocks for the apply thread.
pub(super) type Blocks = Vec<Block>;

#[cfg(test)]
mod tests;
