//! Runs a copy or a check of a database on a thread of its own, so that a closing node need not wait
//! for it. Either may be one call of the database that takes an hour and cannot be interrupted.
//!
//! Work that is abandoned keeps its database open. It therefore keeps the directory locked, and is
//! listed here, so that this process waits for it before it opens or replaces that database.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use outrigger_replica::StoreError;
use outrigger_wal::DiskError;
use outrigger_wal::internals::disk::DirLock;
use parking_lot::{Condvar, Mutex};

const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// How long work has to end by itself after it was asked to.
const GRACE: Duration = Duration::from_millis(500);

static ABANDONED: Mutex<Vec<Abandoned>> = Mutex::new(Vec::new());
static HAS_ENDED: Condvar = Condvar::new();

struct Abandoned {
    dir: PathBuf,
    lock: Option<Arc<DirLock>>,
    flags: Arc<Flags>,
}

#[derive(Default)]
struct Flags {
    must_stop: AtomicBool,
    /// Changes only under the lock of [`ABANDONED`].
    has_ended: AtomicBool,
}

/// Takes work off the list when its thread ends, even by a panic.
struct Running(Arc<Flags>);

impl Drop for Running {
    fn drop(&mut self) {
        let mut abandoned = ABANDONED.lock();
        self.0.has_ended.store(true, Ordering::Relaxed);
        abandoned.retain(|work| !Arc::ptr_eq(&work.flags, &self.0));
        HAS_ENDED.notify_all();
    }
}

/// Runs `work` on the database in `dir`, for as long as `is_wanted` says so. The flag that `work`
/// gets is set when it should stop. The result is then [`StoreError::Cancelled`].
pub(super) fn run<T: Send + 'static>(
    dir: &Path,
    lock: Option<&Arc<DirLock>>,
    work: impl FnOnce(&AtomicBool) -> Result<T, StoreError> + Send + 'static,
    mut is_wanted: impl FnMut() -> bool,
) -> Result<T, StoreError> {
    let flags = Arc::new(Flags::default());
    let running = Running(Arc::clone(&flags));
    let (sender, outcome) = mpsc::channel();

    let thread = std::thread::Builder::new().name("store-copy".to_owned()).spawn(move || {
        // ORDER: `work` lets go of the database before anybody learns that it has ended.
        sender.send(StoreError::catch(|| work(&running.0.must_stop))).ok();
        drop(sender);
        drop(running);
    });
    thread.map_err(|_| DiskError::no_thread("store-copy"))?;

    loop {
        match outcome.recv_timeout(WATCH_INTERVAL) {
            // An error may be how the work has reacted to the closing of its store.
            Ok(result) if result.is_ok() || is_wanted() => return result,
            Err(RecvTimeoutError::Timeout) if is_wanted() => {}
            _ => break,
        }
    }

    flags.must_stop.store(true, Ordering::Relaxed);
    if outcome.recv_timeout(GRACE).is_err_and(|error| error == RecvTimeoutError::Timeout) {
        let mut abandoned = ABANDONED.lock();
        if !flags.has_ended.load(Ordering::Relaxed) {
            abandoned.push(Abandoned { dir: dir.to_owned(), lock: lock.cloned(), flags });
        }
    }
    Err(StoreError::Cancelled)
}

/// Returns whether abandoned work uses a database below `dir`.
pub(crate) fn is_in_use(dir: &Path) -> bool {
    ABANDONED.lock().iter().any(|work| work.dir.starts_with(dir))
}

/// Blocks until no abandoned work uses a database below `dir`.
pub(crate) fn wait_for(dir: &Path) {
    let is_in_use = |all: &mut Vec<Abandoned>| all.iter().any(|work| work.dir.starts_with(dir));
    HAS_ENDED.wait_while(&mut ABANDONED.lock(), is_in_use);
}

/// Returns whether anybody holds this lock besides the caller and abandoned work.
pub(crate) fn has_other_holders(lock: &Arc<DirLock>) -> bool {
    let abandoned = ABANDONED.lock();
    let locks = abandoned.iter().filter_map(|work| work.lock.as_ref());
    Arc::strong_count(lock) > 1 + locks.filter(|held| Arc::ptr_eq(held, lock)).count()
}
