//! Disk of plain files, with a small pool of threads and an optional io_uring.
//!
//! It implements the guarantees of [`super::Disk`] with `pwritev2` and `RWF_DSYNC`, `fdatasync`,
//! and `fsync` of directories. On file systems without `RWF_DSYNC`, a write is followed by
//! `fdatasync`. Short writes continue where they stopped, interrupted calls are repeated, and a
//! write of zero bytes is an error. New files have mode 0600 and no copy-on-write, and new
//! directories mode 0700. Symbolic links are not followed.
//!
//! The hook of [`PlainDisk::set_on_done`] runs on the worker that completed an operation. The same
//! worker performs the first operation that the hook submits, so a chain of operations needs no
//! thread switch.
//!
//! The disk does not order operations on one file and retries nothing after a failure; both are up
//! to the caller.

use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use rustix::io::Errno;

use super::method::{Backend, SyncMode, WriteMethod};
use super::{Disk, DiskError, DiskOp, DiskOutput, FileId, OpId};
use crate::platform::platform;

mod aligned;
mod directory;
mod files;
mod inline_disk;
mod pool;
mod ring;
#[cfg(test)]
mod tests;

pub use directory::{OpenDirectory, free_bytes, link, make_dir, move_to, remove_all, replace};
use files::Files;
pub(super) use files::no_follow;
pub use inline_disk::InlineDisk;
#[cfg(test)]
pub(crate) use pool::FaultInjector;
use pool::Pool;
use ring::Ring;

/// Options for opening a [`PlainDisk`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PlainOptions {
    /// Directory of the log; `saved/` lies below it.
    pub log_dir: PathBuf,
    /// Directory of the instance. Default `None`, for a standalone log: the instance's files then
    /// do not exist.
    pub instance_dir: Option<PathBuf>,
    /// Number of worker threads, and so of parallel operations. Default 3, at least 1.
    pub threads: usize,
    /// Whether to create missing directories. Default false: a missing directory is an error.
    pub create: bool,
    /// Method for durable writes. Default [`WriteMethod::BUFFERED`];
    /// [`choose_method`](super::choose_method()) picks a faster one where that works.
    pub method: WriteMethod,
}

impl PlainOptions {
    /// Returns the default options for a log in this directory.
    #[must_use]
    pub fn new(log_dir: impl Into<PathBuf>) -> Self {
        Self {
            log_dir: log_dir.into(),
            instance_dir: None,
            threads: 3,
            create: false,
            method: WriteMethod::BUFFERED,
        }
    }

    crate::setters! {
        with_instance_dir(instance_dir: Option<PathBuf>);
        with_threads(threads: usize);
        with_create(create: bool);
        with_method(method: WriteMethod);
    }
}

/// Disk of plain files. Clones share its threads and completions.
///
/// The threads exit when the last clone is dropped, or with [`PlainDisk::close`]. A hook that owns
/// a clone keeps the disk open until `close`, so let the hook own a weak reference instead.
#[derive(Clone)]
pub struct PlainDisk {
    owner: Arc<Owner>,
}

/// Stops the threads when the last clone of the disk is dropped; the threads themselves hold no
/// reference to it.
struct Owner {
    pool: Arc<Pool>,
    ring: Option<Arc<Ring>>,
    method: WriteMethod,
}

impl Owner {
    fn close(&self) {
        if let Some(ring) = &self.ring {
            ring.close();
        }
        self.pool.close();
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.close();
    }
}

impl PlainDisk {
    /// Opens the directories and starts the threads. If the kernel refuses an io_uring, threads
    /// write instead and a warning is logged; [`PlainDisk::method`] returns the method in use.
    ///
    /// # Errors
    /// A directory is missing, is not a directory or cannot be created, or a thread cannot be
    /// started.
    pub fn open(mut options: PlainOptions) -> Result<Self, DiskError> {
        options.method.direct &= platform().direct_io().is_some();
        if !platform().has_dsync() {
            options.method.sync_mode = SyncMode::Fdatasync;
        }

        let threads = options.threads.max(1);
        let mut method = options.method;
        let files = Files::open(options)?;
        let pool = Pool::start(threads, files)?;
        let ring = match method.backend {
            Backend::Plain => None,
            Backend::IoUring => Ring::start(&pool).inspect_err(warn_ring_unavailable).ok(),
        };
        if ring.is_none() {
            method.backend = Backend::Plain;
        }
        Ok(Self { owner: Arc::new(Owner { pool, ring, method }) })
    }

    /// Returns the method for durable writes that is in use: the requested one, or its fallback.
    #[must_use]
    pub fn method(&self) -> WriteMethod {
        self.owner.method
    }

    /// Sets a hook that is called after each completion, on the thread that performed the operation
    /// and without any lock held. The hook may reap and submit. The same thread performs the first
    /// operation that the hook submits, after the hook returns.
    pub fn set_on_done(&self, hook: Arc<dyn Fn() + Send + Sync>) {
        self.owner.pool.set_on_done(Some(hook));
    }

    /// Performs an operation on the calling thread. Its completion is reaped like any other, but
    /// the hook is not called.
    pub fn run_inline(&self, op: OpId, io: &DiskOp) {
        self.owner.pool.run_inline(op, io);
    }

    /// Called by a hook that will keep running: another thread starts the operation that the hook
    /// has submitted.
    pub(crate) fn hand_off_next(&self) {
        self.owner.pool.hand_off_next();
    }

    /// Makes operations fail, for tests.
    #[cfg(test)]
    pub(crate) fn set_fault_injector(&self, injector: FaultInjector) {
        self.owner.pool.set_fault_injector(injector);
    }

    /// Closes the disk for all clones. Running operations finish; queued and later ones complete
    /// with [`DiskError::Closed`]. The hook is dropped, and the call waits for all threads except
    /// the calling one.
    pub fn close(&self) {
        self.owner.close();
    }
}

impl Disk for PlainDisk {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        match &self.owner.ring {
            Some(ring) => ring.submit(op, io),
            None => self.owner.pool.submit(op, io),
        }
    }

    fn submit_and_wait(&mut self, op: OpId, io: DiskOp) {
        self.run_inline(op, &io);
    }

    fn wait_for_orphaned_writes(&mut self, file: FileId) -> Result<(), DiskError> {
        self.owner.pool.files().wait_for_orphaned_writes(file)
    }

    fn shared_bytes(&mut self, file: FileId) -> Result<u64, DiskError> {
        self.owner.pool.files().shared_bytes(file)
    }

    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        self.owner.pool.reap(wait, done);
    }
}

/// Logs once per process why there is no io_uring.
fn warn_ring_unavailable(error: &std::io::Error) {
    static WARNED: Once = Once::new();

    WARNED.call_once(|| {
        let cause = match error.raw_os_error().map(Errno::from_raw_os_error) {
            Some(Errno::PERM | Errno::ACCESS) => {
                "a seccomp filter (the default in containers) or the sysctl \
                 kernel.io_uring_disabled forbids io_uring"
            }
            Some(Errno::NOSYS) => "this kernel does not support io_uring",
            Some(Errno::NOMEM) => "the limit for locked memory (ulimit -l) is too low for io_uring",
            _ => "the kernel refused to set up io_uring",
        };

        tracing::warn!(
            %error,
            cause,
            "io_uring is not available; the log writes with threads instead, which is slower \
             under load"
        );
    });
}
