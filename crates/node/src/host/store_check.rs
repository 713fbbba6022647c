//! Checksum verification of the store: rate-limited scrubbing while a replica runs. No start waits
//! for it, because a store's check may be one call that reads everything.
//!
//! A mirror with a corrupt store has to be rebuilt from a sound primary. A primary only reports the
//! corruption, so that its node or coordinator can switch over. The former primary is then handled
//! like any other mirror.
//!
//! A marker file preserves the finding across restarts, so that the store is not taken for a sound
//! one and copied over others. A checkpoint may replace a corrupt file, so the marker of a finding
//! of `verify` is removed again if a later check of the same open store succeeds.
//!
//! The scrubbing thread also retries failed `verify` and `snapshot` calls. Their errors stay in the
//! replica's status until the same call succeeds, and no other code is certain to repeat the call.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_replica::internals::CORRUPTION_MARKER;
use outrigger_replica::internals::layout;
use outrigger_replica::{Replica, StateStore, Status, StoreCall, StoreError, StoreFault};
use outrigger_wal::internals::disk::create_private;

use crate::error::Error;

/// Time between two passes over the store.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);
/// Time until a failed call is first repeated. It doubles, because each attempt may be expensive.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Time between two looks at the replica's status.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns what is corrupt in the store of the replica in `dir`, if it has the marker file.
pub(crate) fn marked_corruption(dir: &Path) -> Option<String> {
    if !is_marked_corrupt(dir) {
        return None;
    }

    let reason = std::fs::read_to_string(marker_path(dir));
    Some(reason.unwrap_or_else(|error| format!("its marker cannot be read: {error}")))
}

/// Returns whether the store of the replica in `dir` has the marker file.
pub(crate) fn is_marked_corrupt(dir: &Path) -> bool {
    marker_path(dir).exists()
}

fn marker_path(dir: &Path) -> PathBuf {
    dir.join(layout::STORE).join(CORRUPTION_MARKER)
}

/// Writes the marker file durably. One that a crash has left empty marks the store all the same.
fn write_marker(path: &Path, reason: &str) -> io::Result<()> {
    // ORDER: the directory is opened first, because an attempt that has created the file is not
    // repeated, and so must not run out of descriptors.
    let dir = File::open(path.parent().unwrap_or(path))?;
    let mut file = create_private(path)?;

    let written = file.write_all(reason.as_bytes()).and_then(|()| file.sync_data());
    written.and(dir.sync_all())
}

/// The thread that verifies the store of a running replica. It stops when this is dropped.
#[derive(Debug)]
pub(crate) struct StoreCheck {
    running: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for StoreCheck {
    fn drop(&mut self) {
        // The store can be opened again only after the thread has let go of it.
        self.running = None;
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported.
            thread.join().ok();
        }
    }
}

impl StoreCheck {
    /// Starts the thread. With a rate of 0 it verifies nothing. A store that `is_verified` gets its
    /// first pass only after the usual interval.
    pub(crate) fn start(
        dir: &Path,
        replica: &Replica,
        store: Arc<dyn StateStore>,
        bytes_per_second: u64,
        is_verified: bool,
    ) -> Result<Self, Error> {
        let (running, owner) = mpsc::channel();
        let checker = Checker {
            marker: marker_path(dir),
            has_marked: Cell::new(false),
            replica: replica.clone(),
            store,
            bytes_per_second,
            owner,
        };
        let first_pass = Instant::now() + if is_verified { PASS_INTERVAL } else { Duration::ZERO };
        let thread = crate::process::spawn_thread("store-check", move || {
            checker.replica.fail_on_panic(|| checker.run(first_pass));

            // The replica may be closing because of a corruption that was found a moment ago.
            checker.update_marker(&checker.replica.status());
        })?;
        Ok(Self { running: Some(running), thread: Some(thread) })
    }
}

struct Checker {
    marker: PathBuf,
    /// Whether this thread has created the marker file, and so may remove it.
    has_marked: Cell<bool>,
    replica: Replica,
    store: Arc<dyn StateStore>,
    bytes_per_second: u64,
    /// Nothing is ever sent: the channel closes when the [`StoreCheck`] is dropped.
    owner: mpsc::Receiver<()>,
}

impl Checker {
    fn run(&self, mut next_pass: Instant) {
        let mut retry_pause = FIRST_RETRY_PAUSE;
        let mut retry_at = None;
        let mut too_little_bytes = None;

        loop {
            if self.bytes_per_second > 0 && next_pass <= Instant::now() {
                let result = self.verify();
                if !matches!(result, Err(StoreError::Reopening | StoreError::TryAgain { .. })) {
                    next_pass = Instant::now() + PASS_INTERVAL;
                    if let Err(StoreError::Corrupt { .. }) = result {
                        tracing::error!("the store is corrupt, so this replica needs a rebuild");
                    }
                }
            }

            let status = self.replica.status();
            self.update_marker(&status);

            // A copy that did not fit would fill the disk again, and hold up the log meanwhile.
            let fault = status.store_fault;
            let is_full =
                fault.as_ref().is_some_and(|it| matches!(it.error, StoreError::DiskFull { .. }));
            too_little_bytes = too_little_bytes.or(status.store_free_bytes).filter(|_| is_full);
            let lacks_space = too_little_bytes
                .is_some_and(|bytes| status.store_free_bytes <= Some(bytes + bytes / 4));

            // A refused call has cost little, and its cause is usually brief.
            let now = Instant::now();
            if fault.as_ref().is_some_and(|it| matches!(it.error, StoreError::TryAgain { .. })) {
                retry_at = Some(now);
                retry_pause = FIRST_RETRY_PAUSE;
            }

            match fault.map(|fault| fault.call) {
                Some(call @ (StoreCall::Verify | StoreCall::Snapshot)) => {
                    if *retry_at.get_or_insert(now + retry_pause) <= now && !lacks_space {
                        too_little_bytes = None;
                        retry_at = None;
                        retry_pause = PASS_INTERVAL.min(retry_pause * 2);
                        if call == StoreCall::Verify {
                            next_pass = now;
                        } else {
                            // The status shows the outcome.
                            self.replica.snapshot(&*self.store).ok();
                        }
                    }
                }
                _ => {
                    retry_at = None;
                    retry_pause = FIRST_RETRY_PAUSE;
                }
            }

            if self.stops_within(LOOK_INTERVAL) {
                return;
            }
        }
    }

    /// Makes the marker file show what the status does. A failed attempt is repeated at the next look.
    fn update_marker(&self, status: &Status) {
        let updated = match status.store_fault.as_ref().and_then(StoreFault::corruption) {
            Some(reason) if !self.marker.exists() => {
                self.has_marked.set(true);
                write_marker(&self.marker, &reason)
            }
            None if self.has_marked.get() && self.marker.exists() => {
                std::fs::remove_file(&self.marker)
            }
            _ => Ok(()),
        };

        if let Err(error) = updated {
            outrigger_net::limited!(tracing::warn!(
                %error,
                "the marker file of a corrupt store cannot be updated; trying again"
            ));
        }
    }

    fn verify(&self) -> Result<(), StoreError> {
        self.replica.verify(&*self.store, &mut |bytes| {
            let micros = bytes.saturating_mul(1_000_000) / self.bytes_per_second;
            !self.stops_within(Duration::from_micros(micros))
        })
    }

    fn stops_within(&self, pause: Duration) -> bool {
        self.owner.recv_timeout(pause) != Err(RecvTimeoutError::Timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_stays_marked_in_any_role_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("store")).unwrap();
        write_marker(&marker_path(dir.path()), "rotten").unwrap();
        assert_eq!(marked_corruption(dir.path()).unwrap(), "rotten");

        std::fs::remove_dir_all(dir.path().join("store")).unwrap();
        assert_eq!(marked_corruption(dir.path()), None);
    }
}
