//! The applier, which replays the committed log into the store on every replica.
//!
//! The core decides which blocks are committed, and [`Replay`] decodes them into runs of records. A
//! dedicated thread applies the records, so that a slow store does not delay replication.
//!
//! The store receives records in LSN order, and an atomic batch is never split. If the store reports
//! a slow read, or a shortage such as a full disk, the thread waits and tries again. Any other error
//! or a panic in the store fails the replica. `checkpoint_thread` writes checkpoints, and
//! `fingerprint_thread` computes fingerprints.
//!
//! While the thread sleeps, it leaves its [`Worker`] in the queue. A writer with a [`Claim`] may
//! borrow the worker and apply a few blocks itself, which saves two context switches. Blocks stay
//! in order because there is only one worker, and only its holder can take blocks from the queue.

mod checkpoint_thread;
mod fingerprint_thread;
mod mark;
mod replay;
#[cfg(feature = "testing")]
mod stall;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::internals::format::Kind;
use outrigger_wal::{Block, Lsn};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use self::checkpoint_thread::Checkpointer;
use self::fingerprint_thread::FingerprintThread;
pub(crate) use self::mark::Mark;
pub use self::replay::Replay;
use super::driver::{Blocks, Shared};
use super::store_calls::StoreCalls;
use super::{FingerprintRound, ReplicaError};
use crate::core::Input;
use crate::core::checkpoint_schedule::{CheckpointSchedule, Density};
use crate::store::{StateStore, StoreCall, StoreError, StoreHooks};

/// How long blocks are collected after some were applied, unless someone waits for them. Waking
/// this thread for each commit would take the CPU from writers that wait for the next one.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// The largest run after which blocks are collected.
const MAX_BATCHED_BYTES: usize = 512 << 10;
/// Time until the next attempt after a shortage.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time until the next attempt to change or reopen a store that somebody still uses.
const IN_USE_DELAY: Duration = Duration::from_millis(5);
/// The most that a writer applies itself. With more, it had better append its next records.
const MAX_CLAIMED_BYTES: usize = 64 << 10;

/// Blocks that the thread has not taken yet.
#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    blocks: Blocks,
    idle_worker: Option<Worker>,
    /// The end of the records of a writer that means to apply them itself.
    claimed: Option<Lsn>,
    must_reopen: bool,
    is_closed: bool,
    /// Whether the thread sleeps until it is woken.
    is_parked: bool,
    /// Whether someone waits for the next run. The thread may be busy when it is told so.
    is_awaited: bool,
    /// Whether the last run was small, and nobody waited for it.
    may_batch: bool,
}

impl Queue {
    /// Parks the worker until there are blocks, and takes them. There are none if the store must
    /// be reopened, or once the queue is closed and empty. While nobody waits for them, blocks are
    /// first collected for a moment.
    fn take(&self, worker: Worker) -> (Worker, Blocks) {
        let mut state = self.state.lock();
        state.idle_worker = Some(worker);
        if state.may_batch && !state.is_awaited && !state.is_closed {
            self.changed.wait_for(&mut state, BATCH_DELAY);
        }

        loop {
            let is_due = state.is_closed || state.must_reopen || !state.blocks.is_empty();
            if is_due && let Some(worker) = state.idle_worker.take() {
                // A pause after a large run would let the blocks in memory get ahead of the store.
                let is_small = stored_bytes(&state.blocks) <= MAX_BATCHED_BYTES;
                state.may_batch = !std::mem::take(&mut state.is_awaited) && is_small;
                return (worker, std::mem::take(&mut state.blocks));
            }

            state.is_parked = true;
            self.changed.wait(&mut state);
            state.is_parked = false;
        }
    }

    fn wake(&self, urgency: Urgency) {
        let mut state = self.state.lock();
        state.is_awaited |= urgency == Urgency::Awaited;
        let wants_blocks = state.is_awaited || state.is_parked;
        if state.is_closed || state.must_reopen || (wants_blocks && !state.blocks.is_empty()) {
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Waits before another attempt. Returns false if the replica is closed meanwhile.
    fn pause(&self, delay: Duration) -> bool {
        let mut state = self.state.lock();
        let until = Instant::now() + delay;
        // Callers that wait for applied records notify this condition too, so the wait continues
        // until its time is over.
        while !state.is_closed {
            if self.changed.wait_until(&mut state, until).timed_out() {
                break;
            }
        }
        !state.is_closed
    }
}

fn stored_bytes(blocks: &[Block]) -> usize {
    blocks.iter().map(|block| block.stored().len()).sum()
}

/// Handle to the apply thread.
pub(super) struct Applier {
    pub(super) calls: Arc<StoreCalls>,
    fingerprints: Weak<FingerprintThread>,
    pub(super) rounds: watch::Receiver<FingerprintRound>,
    queue: Arc<Queue>,
    replay_end: Arc<OnceLock<Lsn>>,
    thread: Mutex<Option<JoinHandle<Result<(), ReplicaError>>>>,
}

impl Applier {
    /// Starts the apply thread and the checkpoint thread. `shared_cell` must be set before the
    /// first blocks are queued. The directory stays locked until both threads have released the
    /// store.
    pub(super) fn start(
        store: Arc<dyn StateStore>,
        hooks: Option<Arc<dyn StoreHooks>>,
        schedule: CheckpointSchedule,
        log_end: Lsn,
        shared_cell: Arc<OnceLock<Weak<Shared>>>,
        lock: Arc<DirLock>,
    ) -> std::io::Result<Self> {
        let queue = Arc::new(Queue::default());
        let thread_queue = Arc::clone(&queue);
        let calls = Arc::new(StoreCalls::new(shared_cell));
        let own_calls = Arc::clone(&calls);
        let checkpointer =
            Checkpointer::start(Arc::clone(&store), Arc::clone(&calls), Arc::clone(&lock))?;
        let checkpointer = Arc::new(checkpointer);
        let fingerprints = Arc::new(FingerprintThread::new(log_end, Arc::clone(&calls)));
        let own_fingerprints = Arc::downgrade(&fingerprints);
        let rounds = fingerprints.rounds();
        let replay_end = Arc::new(OnceLock::new());
        let unreported_replay_end = Some(Arc::clone(&replay_end));
        let work = move || {
            let run = || {
                let worker = Worker {
                    store: Arc::clone(&store),
                    hooks,
                    calls: Arc::clone(&calls),
                    replay: Replay::new(),
                    unreported_replay_end,
                    fingerprints: Arc::clone(&fingerprints),
                    checkpointer: Arc::clone(&checkpointer),
                    schedule,
                    last_checkpoint: store.checkpointed(),
                    density: Density::default(),
                    writers_error: None,
                };
                worker.run(&thread_queue)
            };

            let result = StoreError::catch(run);
            if let Err(error) = &result {
                calls.fail(error, format!("the store failed: {error}"));
            }

            // ORDER: a failure is reported first, because a checkpoint may take long. Whoever closes
            // the replica may open it again at once, so those threads have to let go of it too.
            fingerprints.stop();
            checkpointer.join();

            // ORDER: the store is released before the directory that contains it.
            drop(store);
            drop(lock);
            Ok(result?)
        };
        let thread = std::thread::Builder::new().name("apply".to_owned());

        // A stored command may be as deep as any thread of its writer could decode. Only the pages
        // that are used take memory.
        let thread = thread.stack_size(32 << 20).spawn(work)?;
        Ok(Self {
            calls: own_calls,
            fingerprints: own_fingerprints,
            rounds,
            queue,
            replay_end,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Queues blocks. The thread takes them once it is woken. If it has exited, it has already
    /// reported the cause.
    pub(super) fn queue(&self, blocks: Blocks) {
        self.queue.state.lock().blocks.extend(blocks);
    }

    /// Asks `find` where replay ends, unless that is known already.
    pub(super) fn find_replay_end(&self, find: impl FnOnce() -> Option<Lsn>) {
        if self.replay_end.get().is_none()
            && let Some(end) = find()
        {
            self.replay_end.get_or_init(|| end);
        }
    }

    pub(super) fn on_truncation(&self, at: Lsn) {
        if let Some(fingerprints) = self.fingerprints.upgrade() {
            fingerprints.on_truncation(at);
        }
    }

    pub(super) fn reopen_store(&self) {
        self.queue.state.lock().must_reopen = true;
        self.wake(Urgency::Awaited);
    }

    pub(super) fn wake(&self, urgency: Urgency) {
        self.queue.wake(urgency);
    }

    /// Wakes the thread for the blocks up to `end`, unless the only one who waits for them is a
    /// writer with a claim. If that writer is never polled, the next blocks or the next tick do.
    pub(super) fn wake_for(&self, end: Lsn, is_awaited: bool) {
        let claimed = self.queue.state.lock().claimed.take_if(|claimed| *claimed <= end);
        if is_awaited || claimed.is_none() {
            self.wake(if is_awaited { Urgency::Awaited } else { Urgency::Background });
        }
    }

    pub(super) fn claim(&self, end: Lsn) -> Claim {
        self.queue.state.lock().claimed = Some(end);
        Claim { queue: Arc::clone(&self.queue), end }
    }

    /// Ends the thread after all queued blocks are applied and a checkpoint is written. Blocks that
    /// wait for a slow read are left to the next start.
    pub(super) fn close(&self) -> Result<(), ReplicaError> {
        self.queue.state.lock().is_closed = true;
        self.wake(Urgency::Awaited);
        match self.thread.lock().take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(ReplicaError::Down("the apply thread panicked".to_owned())),
            None => Ok(()),
        }
    }
}

impl Drop for Applier {
    /// The thread exits on its own and releases the store. Nobody waits for it, because this may
    /// run on that very thread.
    fn drop(&mut self) {
        self.queue.state.lock().is_closed = true;
        self.wake(Urgency::Awaited);
    }
}

/// How soon the thread has to look at the queued blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Urgency {
    /// Someone waits for applied records, so the thread is woken at once.
    Awaited,
    /// The thread is woken only if it sleeps without a deadline.
    Background,
}

/// A writer's offer to apply the blocks up to its records. The thread gets whatever it leaves.
pub(super) struct Claim {
    queue: Arc<Queue>,
    end: Lsn,
}

impl Claim {
    /// Applies the queued blocks on the calling thread, if they are few and the worker is idle.
    pub(super) fn apply(self) {
        let mut state = self.queue.state.lock();
        let bytes = stored_bytes(&state.blocks);
        let may_borrow =
            |worker: &mut Worker| worker.writers_error.is_none() && bytes <= MAX_CLAIMED_BYTES;
        let Some(mut worker) = state.idle_worker.take_if(may_borrow) else { return };

        let blocks = std::mem::take(&mut state.blocks);
        drop(state);
        worker.writers_error = StoreError::catch(|| worker.apply(&blocks)).err();

        let mut state = self.queue.state.lock();
        if worker.writers_error.is_some() {
            state.blocks.splice(..0, blocks);
        }
        state.idle_worker = Some(worker);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.queue.state.lock().claimed.take_if(|claimed| *claimed == self.end);
        self.queue.wake(Urgency::Awaited);
    }
}

/// The right to apply blocks, with everything that it takes.
struct Worker {
    store: Arc<dyn StateStore>,
    hooks: Option<Arc<dyn StoreHooks>>,
    calls: Arc<StoreCalls>,
    replay: Replay,
    /// `None` once the store has been told.
    unreported_replay_end: Option<Arc<OnceLock<Lsn>>>,
    fingerprints: Arc<FingerprintThread>,
    checkpointer: Arc<Checkpointer>,
    schedule: CheckpointSchedule,
    last_checkpoint: Lsn,
    density: Density,
    /// Why a writer has put its blocks back. The thread treats it as its own first attempt.
    writers_error: Option<StoreError>,
}

impl Worker {
    fn run(mut self, queue: &Queue) -> Result<(), StoreError> {
        loop {
            let blocks;
            (self, blocks) = queue.take(self);
            if blocks.is_empty() {
                if !std::mem::take(&mut queue.state.lock().must_reopen) {
                    break;
                }
                self.reopen_store(queue)?;
                continue;
            }

            // A retry skips the blocks that are already applied.
            match self.wait_out_shortage(queue, |it| it.apply_between_reads(queue, &blocks)) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                // The replica is closed. A read does not prevent the last checkpoint.
                Err(StoreError::BeingRead) => break,
                Err(error) => return Err(error),
            }
        }

        self.fingerprints.stop();
        self.checkpointer.join();
        match self.calls.checkpoint(&*self.store) {
            Err(error) if error.shortage().is_none() => Err(error),
            // Without the checkpoint, the next start replays more log.
            _ => Ok(()),
        }
    }

    /// Applies blocks once the slow reads have ended, unless the replica is closed before that. The
    /// store does not wait for them itself, because it may be running on a writer's thread.
    fn apply_between_reads(&mut self, queue: &Queue, blocks: &[Block]) -> Result<(), StoreError> {
        let mut result = self.writers_error.take().map_or_else(|| self.apply(blocks), Err);
        if result != Err(StoreError::BeingRead) {
            return result;
        }

        self.calls.read_wait_edges.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let mut is_open = true;
        while is_open && result == Err(StoreError::BeingRead) {
            // Each attempt decodes the blocks again, so the pauses grow.
            is_open = queue.pause((began.elapsed() / 32).clamp(IN_USE_DELAY, RETRY_DELAY));
            result = StoreError::catch(|| self.apply(blocks));
        }

        self.calls.read_wait_edges.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// Repeats `work` while it reports a shortage, which the status shows meanwhile. Returns false
    /// if the replica is closed before `work` has succeeded.
    fn wait_out_shortage(
        &mut self,
        queue: &Queue,
        work: impl Fn(&mut Self) -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let mut has_waited = false;
        while let Err(error) = work(self) {
            if !error.is_temporary() {
                return Err(error);
            }

            has_waited = true;
            self.calls.on_error(StoreCall::Apply, &error);
            if !queue.pause(RETRY_DELAY) {
                return Ok(false);
            }
        }

        if has_waited {
            self.calls.on_success(StoreCall::Apply);
        }
        Ok(true)
    }

    /// Reopens the store, unless the replica is closed before that is possible.
    fn reopen_store(&mut self, queue: &Queue) -> Result<(), StoreError> {
        let hooks = self.hooks.clone().ok_or(StoreError::Unsupported { what: "be reopened" })?;
        while !hooks.try_close() {
            if !queue.pause(IN_USE_DELAY) {
                return Ok(());
            }
        }

        self.send_to_core(Input::StoreClosed);
        if self.wait_out_shortage(queue, |_| hooks.reopen())? {
            self.send_to_core(Input::StoreReopened(self.store.checkpointed()));
        }
        Ok(())
    }

    fn send_to_core(&self, input: Input) {
        if let Some(shared) = self.calls.shared() {
            shared.push(input);
        }
    }

    fn apply(&mut self, blocks: &[Block]) -> Result<(), StoreError> {
        let Some(end) = blocks.last().map(Block::end) else { return Ok(()) };
        if let Some(&at) = self.unreported_replay_end.as_ref().and_then(|end| end.get()) {
            self.unreported_replay_end = None;
            self.store.end_replay(at);
        }

        let began = Instant::now();
        let on_mark = |mark, end| self.fingerprints.on_mark(&*self.store, mark, end);
        self.replay.apply_with_marks(&*self.store, blocks, on_mark)?;
        if let Some(hooks) = &self.hooks
            && let Some(begin) = blocks.iter().rfind(|block| block.kind() == Kind::EpochBegin)
        {
            hooks.on_epoch_applied(begin.lsn());
        }

        let Some(shared) = self.calls.shared() else { return Ok(()) };
        shared.metrics.apply_seconds.record(began.elapsed());
        shared.set_state_retention(self.store.retain_from()?);
        shared.on_applied(end);

        let checkpointed = self.store.checkpointed();
        blocks.iter().for_each(|block| self.density.add(block));
        let need = shared.checkpoint_need(self.store.rewritten_bytes(), self.density);
        let is_due_after = |last| end >= self.schedule.next(last, need);
        if is_due_after(checkpointed) {
            self.checkpointer.request(is_due_after);
        }

        // Stores may write checkpoints on their own.
        if checkpointed > self.last_checkpoint {
            self.last_checkpoint = checkpointed;
            self.density = Density::default();
            self.calls.on_success(StoreCall::Checkpoint);
            shared.on_checkpoint(checkpointed);
            shared.suggest_fingerprints(checkpointed, self.schedule.min_distance_bytes());
        }
        Ok(())
    }
}
