//! Thread that writes checkpoints of the store while records are applied.
//!
//! One checkpoint is written at a time. The next one is requested once enough log has been applied
//! since the last. So a restart replays at most about twice that amount. After a shortage, such as a
//! full disk, the thread tries again. `store_calls` decides what any other error means.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::DirLock;
use parking_lot::{Condvar, Mutex};

use crate::runtime::store_calls::StoreCalls;
use crate::store::{StateStore, StoreError};

/// Time until the next attempt after a shortage.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
struct State {
    is_due: bool,
    is_closed: bool,
    /// The LSN of the last checkpoint, or the applied LSN when that could not be read back.
    attempted_at: Lsn,
}

#[derive(Default)]
struct Signal {
    state: Mutex<State>,
    changed: Condvar,
}

impl Signal {
    /// Returns false if the replica was closed instead.
    fn wait_until_due(&self) -> bool {
        let mut state = self.state.lock();
        while !state.is_due && !state.is_closed {
            self.changed.wait(&mut state);
        }
        !state.is_closed
    }
}

/// Handle to the checkpoint thread.
pub(super) struct Checkpointer {
    signal: Arc<Signal>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Checkpointer {
    pub(super) fn start(
        store: Arc<dyn StateStore>,
        calls: Arc<StoreCalls>,
        lock: Arc<DirLock>,
    ) -> std::io::Result<Self> {
        let signal = Arc::new(Signal::default());
        let thread_signal = Arc::clone(&signal);
        let work = move || {
            calls.fail_on_panic(|| run(&*store, &calls, &thread_signal));
            // ORDER: the store is released before the directory that contains it.
            drop(store);
            drop(lock);
        };
        let thread = std::thread::Builder::new().name("checkpoint".to_owned()).spawn(work)?;
        Ok(Self { signal, thread: Mutex::new(Some(thread)) })
    }

    /// Requests a checkpoint, unless one is being written or the last attempt is too recent. One
    /// that was refused counts too, because it has encoded the whole state.
    pub(super) fn request(&self, is_due_after: impl FnOnce(Lsn) -> bool) {
        let mut state = self.signal.state.lock();
        if !state.is_due && is_due_after(state.attempted_at) {
            state.is_due = true;
            self.signal.changed.notify_one();
        }
    }

    /// Ends the thread after the current checkpoint.
    pub(super) fn join(&self) {
        self.close();
        if let Some(thread) = self.thread.lock().take() {
            // The thread reports a panic as a failure of the replica.
            thread.join().ok();
        }
    }

    fn close(&self) {
        self.signal.state.lock().is_closed = true;
        self.signal.changed.notify_one();
    }
}

impl Drop for Checkpointer {
    /// The thread exits on its own and releases the store. Nobody waits for it.
    fn drop(&mut self) {
        self.close();
    }
}

fn run(store: &dyn StateStore, calls: &StoreCalls, signal: &Signal) {
    loop {
        if !signal.wait_until_due() {
            return;
        }

        let previous = signal.state.lock().attempted_at;
        let result = calls.checkpoint(store);
        match result {
            Ok(at) => signal.state.lock().attempted_at = at,
            Err(StoreError::UnreadableSnapshot { .. }) => {
                let applied = store.applied();
                signal.state.lock().attempted_at = applied;
            }
            Err(_) => {}
        }

        // Cleared only now: a request that came during the checkpoint is covered by its result.
        signal.state.lock().is_due = false;
        let Some(shared) = calls.shared() else { return };

        match result {
            // A store may stay at its checkpoint, as before an incomplete record. A comparison would
            // then append marks, which would make the next checkpoint due, and so on for ever.
            Ok(at) if at == previous => shared.on_checkpoint(at),
            Ok(at) => shared.on_requested_checkpoint(at),
            Err(StoreError::UnreadableSnapshot { .. }) => {}
            Err(error) if error.shortage().is_some() => {
                drop(shared);
                let mut state = signal.state.lock();
                if !state.is_closed {
                    signal.changed.wait_for(&mut state, RETRY_DELAY);
                    state.is_due = true;
                }
            }
            Err(_) => return,
        }
    }
}
