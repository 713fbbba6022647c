//! Thread that applies committed blocks to the store.
//!
//! The store receives records in LSN order and batches as a whole. It may use up to `workers`
//! threads per run. If its disk is full, the thread waits for free space. Any other error or a
//! panic of the store ends the replica. `checkpoint_thread` writes the checkpoints.

use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_wal::disk::lock::DirLock;
use outrigger_wal::format::Block;
use parking_lot::{Condvar, Mutex};

use super::ReplicaError;
use super::checkpoint_thread::Checkpointer;
use super::driver::{Blocks, Shared};
use crate::panic;
use crate::store::{Replay, StateStore, StoreError};

/// How long blocks are collected after some were applied, unless someone waits for them. Waking
/// this thread for each commit would take the CPU from writers that wait for the next one.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// Time until the next attempt if the store's disk is full.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Blocks that the thread has not taken yet.
#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    blocks: Blocks,
    is_closed: bool,
    /// Whether the thread sleeps until it is woken.
    is_parked: bool,
    /// Whether someone waits for the next run. The thread may be busy when it is told so.
    is_awaited: bool,
    /// Whether there was a run, and nobody waited for the last one.
    may_batch: bool,
}

impl Queue {
    /// Takes the queued blocks. Returns `None` once the queue is closed and empty. While nobody
    /// waits for them, blocks are first collected for a moment.
    fn take(&self) -> Option<Blocks> {
        let mut state = self.state.lock();
        if state.may_batch && !state.is_awaited && !state.is_closed {
            self.changed.wait_for(&mut state, BATCH_DELAY);
        }
        while state.blocks.is_empty() {
            if state.is_closed {
                return None;
            }
            state.is_parked = true;
            self.changed.wait(&mut state);
            state.is_parked = false;
        }
        state.may_batch = !std::mem::take(&mut state.is_awaited);
        Some(std::mem::take(&mut state.blocks))
    }

    /// Waits for free space on the store's disk. Returns false if the replica is closed meanwhile.
    fn wait_for_disk_space(&self) -> bool {
        let (mut state, until) = (self.state.lock(), Instant::now() + RETRY_DELAY);
        // Callers that wait for applied records notify this condition too, so the wait continues
        // until its time is over.
        while !state.is_closed && !self.changed.wait_until(&mut state, until).timed_out() {}
        !state.is_closed
    }
}

/// Handle to the apply thread.
pub(super) struct Applier {
    queue: Arc<Queue>,
    thread: Mutex<Option<JoinHandle<Result<(), ReplicaError>>>>,
}

impl Applier {
    /// Starts the apply thread and the checkpoint thread. `shared_cell` must be set before the
    /// first blocks are queued. The directory stays locked until both threads have released the
    /// store.
    pub(super) fn start(
        store: Arc<dyn StateStore>,
        workers: usize,
        checkpoint_bytes: u64,
        home: Arc<OnceLock<Weak<Shared>>>,
        lock: Arc<DirLock>,
    ) -> std::io::Result<Self> {
        let queue = Arc::new(Queue::default());
        let thread_queue = Arc::clone(&queue);
        let checkpointer =
            Checkpointer::start(Arc::clone(&store), Arc::clone(&home), Arc::clone(&lock))?;
        let work = move || {
            let apply_loop = ApplyLoop { store: &*store, workers, checkpoint_bytes, shared: &home };
            let result = panic::catch(|| apply_loop.run(&thread_queue, checkpointer))
                .unwrap_or_else(|text| Err(ReplicaError::Down(format!("it panicked: {text}"))));
            if let Err(error) = &result
                && let Some(shared) = home.get().and_then(Weak::upgrade)
            {
                shared.fail(format!("the store failed: {error}"));
            }
            // ORDER: the store is released before the directory that contains it.
            drop(store);
            drop(lock);
            result
        };
        let thread = std::thread::Builder::new().name("apply".to_owned()).spawn(work)?;
        Ok(Self { queue, thread: Mutex::new(Some(thread)) })
    }

    /// Queues blocks. The thread takes them once it is woken. If it has exited, it has already
    /// reported the cause.
    pub(super) fn queue(&self, blocks: Blocks) {
        self.queue.state.lock().blocks.extend(blocks);
    }

    /// Wakes the thread: at once if someone waits for applied records (`is_awaited`), otherwise
    /// only if it sleeps.
    pub(super) fn wake(&self, is_awaited: bool) {
        let mut state = self.queue.state.lock();
        state.is_awaited |= is_awaited;
        if state.is_closed || (!state.blocks.is_empty() && (state.is_awaited || state.is_parked)) {
            drop(state);
            self.queue.changed.notify_one();
        }
    }

    /// Ends the thread after all queued blocks are applied and a checkpoint is written.
    pub(super) fn close(&self) -> Result<(), ReplicaError> {
        self.queue.state.lock().is_closed = true;
        self.wake(true);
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
        self.wake(true);
    }
}

struct ApplyLoop<'a> {
    store: &'a dyn StateStore,
    workers: usize,
    checkpoint_bytes: u64,
    shared: &'a OnceLock<Weak<Shared>>,
}

impl ApplyLoop<'_> {
    fn run(&self, queue: &Queue, checkpointer: Checkpointer) -> Result<(), ReplicaError> {
        let store = self.store;
        let mut last_checkpoint = store.checkpointed();
        let mut replay = Replay::new(self.workers);
        while let Some(blocks) = queue.take() {
            let Some(end) = blocks.last().map(Block::end) else { continue };
            let (began, mut is_logged) = (Instant::now(), false);
            // A retry skips the blocks that are already applied.
            while let Err(error) = replay.apply(store, &blocks) {
                if !matches!(error, StoreError::DiskFull { .. }) {
                    return Err(error.into());
                }
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::error!(%error, "committed records cannot be applied");
                }
                if !queue.wait_for_disk_space() {
                    return checkpointer.join();
                }
            }
            let Some(shared) = self.shared.get().and_then(Weak::upgrade) else { continue };
            shared.metrics.apply_seconds.record(began.elapsed());
            shared.on_applied(end);
            let checkpointed = store.checkpointed();
            if end.since(checkpointed) >= self.checkpoint_bytes {
                checkpointer.request(end, self.checkpoint_bytes);
            }
            // Stores may write checkpoints on their own.
            if checkpointed > last_checkpoint {
                last_checkpoint = checkpointed;
                shared.on_checkpoint(last_checkpoint);
            }
        }
        checkpointer.join()?;
        match store.checkpoint() {
            // Without the checkpoint, the next start replays more log.
            Ok(_) | Err(StoreError::DiskFull { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
