//! Compaction thread of the store. It is woken after flushes, and joined when the store is dropped.
//!
//! Readers and writers never compact. A flush waits for compaction only when level 0 has grown to
//! [`STALL_RUNS`] runs. A full disk postpones compaction; any other error, or a panic, ends it
//! and fails the store.
//!
//! The thread runs at normal priority. On a busy host a lower one would let level 0 fill up, and
//! then `apply` would wait for a thread that gets almost no processor time.

use std::sync::Arc;
use std::thread::JoinHandle;

use outrigger_replica::StoreError;
use outrigger_replica::internals::catch_panic;
use parking_lot::{Condvar, Mutex};

use super::Shared;
use super::tree::LEVEL0_TABLES;

/// Number of runs in level 0 at which flushing waits, because a read has to search each of them.
const STALL_RUNS: usize = 12;

/// Approximate limit for what a merge writes, in bytes.
const MERGE_BYTES: u64 = 512 << 20;

/// Runs one compaction and returns whether another one may be due.
type Compact = fn(&Shared) -> bool;

#[derive(Default)]
struct State {
    due: bool,
    running: bool,
    stop: bool,
}

#[derive(Default)]
struct Signal {
    state: Mutex<State>,
    changed: Condvar,
}

pub(super) struct Compactor {
    signal: Arc<Signal>,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    pub(super) fn start(shared: Arc<Shared>) -> Result<Self, StoreError> {
        Self::start_with(shared, compact)
    }

    /// Starts a thread that calls `compact` for each compaction.
    pub(super) fn start_with(shared: Arc<Shared>, compact: Compact) -> Result<Self, StoreError> {
        let signal = Arc::new(Signal::default());
        let thread_signal = Arc::clone(&signal);
        let path = shared.path.clone();
        let thread = std::thread::Builder::new()
            .name("outrigger-compact".to_owned())
            .spawn(move || run(&shared, &thread_signal, compact))
            .map_err(|cause| StoreError::Io {
                path,
                operation: "starting the compaction thread",
                cause: cause.to_string(),
            })?;
        Ok(Self { signal, thread: Some(thread) })
    }

    /// Wakes the thread if there is something to compact, and waits for it if level 0 is far too
    /// large.
    pub(super) fn after_flush(&self, shared: &Shared) {
        let runs_at_least = |runs| shared.tree.level0_runs().is_ok_and(|found| found >= runs);
        if !runs_at_least(usize::from(LEVEL0_TABLES)) {
            return;
        }

        let mut state = self.signal.state.lock();
        state.due = true;
        self.signal.changed.notify_all();

        while (state.due || state.running)
            && shared.check_not_failed().is_ok()
            && runs_at_least(STALL_RUNS)
        {
            self.signal.changed.wait(&mut state);
        }
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.signal.state.lock().stop = true;
        self.signal.changed.notify_all();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(
                "the compaction thread panicked; the store may have kept old tables, report this \
                 defect"
            );
        }
    }
}

fn run(shared: &Shared, signal: &Signal, compact: Compact) {
    loop {
        let mut state = signal.state.lock();
        while !state.due && !state.stop {
            signal.changed.wait(&mut state);
        }

        if state.stop {
            return;
        }

        state.due = false;
        state.running = true;
        drop(state);

        // A thread that exited by a panic would leave `running` set, and a flush would wait for it
        // for ever.
        let more = match catch_panic(|| compact(shared)) {
            Ok(more) => more,
            Err(panic) => {
                shared.set_failed(StoreError::Io {
                    path: shared.path.clone(),
                    operation: "compacting",
                    cause: format!("the compaction thread panicked: {panic}"),
                });
                false
            }
        };

        let mut state = signal.state.lock();
        state.running = false;
        state.due |= more;
        signal.changed.notify_all();
    }
}

fn compact(shared: &Shared) -> bool {
    if shared.check_not_failed().is_err() {
        return false;
    }

    // A merge writes as much as it reads. If it fails, its output stays on disk until the store is
    // reopened.
    let needed = shared.tree.file_bytes().min(MERGE_BYTES);
    match shared.check_free_space(needed).and_then(|()| shared.tree.compact()) {
        Ok(changed) => changed,
        // The tables stay as they are, and the next flush triggers another attempt.
        Err(error @ StoreError::DiskFull { .. }) => {
            tracing::warn!(%error, "the disk is nearly full; the store's tables are not \
                                    compacted until there is space");
            false
        }
        Err(error) => {
            shared.set_failed(error);
            false
        }
    }
}
