//! Flush thread of the store: writers seal a memtable and continue, and this thread makes it
//! durable.
//!
//! Flushes run one at a time, in the order of sealing, so each one leaves an exact prefix of the
//! log. A writer waits only if it has filled a memtable before the previous one is flushed. If the
//! disk is full, the thread waits for space. Any other error fails the store permanently.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_net::internals::Backoff;
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use parking_lot::{Condvar, Mutex};

use super::Shared;
use super::compactor::Compactor;

/// Interval between two checks of a full disk.
const FULL_DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Free space that a flush needs in addition to the memtable, in bytes.
///
/// A failed flush leaves files behind until the store is reopened, so a flush is attempted only if
/// there is enough space. Where the free space is unknown, as under a quota, retries back off.
const MIN_FREE_BYTES: u64 = 4 << 20;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(64);

#[derive(Default)]
struct State {
    /// LSN and size in bytes of the sealed memtable that is to be flushed.
    sealed: Option<(Lsn, u64)>,
    /// True from sealing until the flush is done and compaction has caught up.
    busy: bool,
    /// Why the sealed memtable is not durable yet, if the disk is full.
    disk_full: Option<StoreError>,
    stop: bool,
}

impl State {
    fn check_space(&self) -> Result<(), StoreError> {
        match &self.disk_full {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

#[derive(Default)]
struct Signal {
    state: Mutex<State>,
    changed: Condvar,
}

impl Signal {
    /// Reports the full disk to everybody who waits, and sleeps for `delay`. Returns `false` if
    /// the store is being dropped.
    fn wait_for_space(&self, error: StoreError, delay: Duration) -> bool {
        let mut state = self.state.lock();
        if state.disk_full.is_none() {
            tracing::error!(%error, "the store's disk is full; committed records are not applied \
                                     until there is space");
        }

        state.disk_full = Some(error);
        self.changed.notify_all();
        let until = Instant::now() + delay;
        while !state.stop {
            if self.changed.wait_until(&mut state, until).timed_out() {
                break;
            }
        }
        !state.stop
    }
}

pub(super) struct Flusher {
    signal: Arc<Signal>,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    pub(super) fn start(
        shared: Arc<Shared>,
        compactor: Arc<Compactor>,
    ) -> Result<Self, StoreError> {
        let signal = Arc::new(Signal::default());
        let thread_signal = Arc::clone(&signal);
        let path = shared.path.clone();
        let thread = std::thread::Builder::new()
            .name("outrigger-flush".to_owned())
            .spawn(move || run(&shared, &compactor, &thread_signal))
            .map_err(|cause| StoreError::Io {
                path,
                operation: "starting the flush thread",
                cause: cause.to_string(),
            })?;
        Ok(Self { signal, thread: Some(thread) })
    }

    /// Returns an error if the last flush found a full disk. No further records are then put into
    /// memory.
    pub(super) fn check_space(&self) -> Result<(), StoreError> {
        self.signal.state.lock().check_space()
    }

    /// Seals what is applied, so that it is flushed. Waits until the previous memtable is flushed.
    /// Returns the LSN that will be durable.
    pub(super) fn seal(&self, shared: &Shared) -> Result<Lsn, StoreError> {
        let mut state = self.signal.state.lock();
        while state.busy {
            state.check_space()?;
            self.signal.changed.wait(&mut state);
        }

        shared.check_not_failed()?;

        // Lock order: this state before the writer.
        let mut writer = shared.writer.lock();
        let at = shared.tree.visible();
        if at == writer.sealed {
            return Ok(at);
        }

        let bytes = shared.tree.memtable_bytes();
        writer
            .seal(&shared.tree, &shared.ownership, at)
            .map_err(|error| shared.set_failed(error))?;
        state.sealed = Some((at, bytes));
        state.busy = true;
        self.signal.changed.notify_all();
        Ok(at)
    }

    /// Waits until everything before `at` is durable. It must have been sealed.
    pub(super) fn wait(&self, shared: &Shared, at: Lsn) -> Result<(), StoreError> {
        let mut state = self.signal.state.lock();
        while shared.checkpointed() < at {
            shared.check_not_failed()?;
            state.check_space()?;
            self.signal.changed.wait(&mut state);
        }
        Ok(())
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.signal.state.lock().stop = true;
        self.signal.changed.notify_all();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(
                "the flush thread panicked; the next start replays more log, report this defect"
            );
        }
    }
}

fn run(shared: &Shared, compactor: &Compactor, signal: &Signal) {
    loop {
        let mut state = signal.state.lock();
        while state.sealed.is_none() && !state.stop {
            signal.changed.wait(&mut state);
        }

        if state.stop {
            return;
        }
        let Some((at, bytes)) = state.sealed.take() else {
            return;
        };

        drop(state);
        let needed = bytes.saturating_add(bytes / 4).saturating_add(MIN_FREE_BYTES);
        let mut backoff = Backoff::new(FULL_DISK_POLL_INTERVAL, MAX_RETRY_DELAY);
        let flushed = loop {
            let error = match shared.check_free_space(needed).and_then(|()| shared.flush(at)) {
                Err(error @ StoreError::DiskFull { .. }) => error,
                flushed => break flushed,
            };
            if shared.check_free_space(needed).is_err() {
                backoff.reset();
            }

            if !signal.wait_for_space(error, backoff.next_delay()) {
                return;
            }
        };

        match flushed {
            Ok(()) => {
                tracing::debug!(path = %shared.path.display(), %at, "checkpoint");
            }
            Err(error) => {
                let error = shared.set_failed(error);
                tracing::error!(%error, "flushing the store failed; it accepts no more changes");
            }
        }

        // This wakes callers that wait for the checkpoint. Callers that want to seal also wait for
        // compaction.
        signal.state.lock().disk_full = None;
        signal.changed.notify_all();
        compactor.after_flush(shared);
        signal.state.lock().busy = false;
        signal.changed.notify_all();
    }
}
