//! Writes through an io_uring, for files opened with direct I/O.
//!
//! A write owns its buffers, iovecs and file until its completion has arrived. Short writes
//! continue where they stopped. Each write completes exactly once, also when the ring is closed.
//! The pool's threads perform all other operations, and the writes that the ring cannot do.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::pool::{Completion, Pool};
use crate::disk::{DiskOp, DiskOutput, OpId};
use crate::platform::{CompletionEntry, WriteQueue, is_interrupted, platform};

mod ring_write;

use ring_write::RingWrite;

/// Capacity of the ring in writes; further ones go to the pool.
const ENTRIES: u32 = 32;
/// `user_data` of the entry that wakes the ring's thread on close.
const WAKE: u64 = u64::MAX;

/// An io_uring and the thread that waits for its completions.
pub(super) struct Ring {
    uring: Box<dyn WriteQueue>,
    pool: Arc<Pool>,
    writes: Mutex<RingWrites>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct RingWrites {
    slots: Vec<Option<Box<RingWrite>>>,
    closed: bool,
    /// Whether the ring's thread has exited.
    thread_exited: bool,
}

impl Ring {
    /// Starts a ring that delivers its completions through the pool.
    ///
    /// # Errors
    /// The error of the operating system: io_uring can be forbidden or unsupported.
    pub(super) fn start(pool: &Arc<Pool>) -> io::Result<Arc<Self>> {
        let ring = Arc::new(Self {
            uring: platform().write_queue(ENTRIES)?,
            pool: Arc::clone(pool),
            writes: Mutex::default(),
            thread: Mutex::default(),
        });

        let shared = Arc::clone(&ring);
        let thread = thread::Builder::new()
            .name("outrigger-ring".to_owned())
            .spawn(move || shared.work())?;
        *ring.thread.lock() = Some(thread);
        Ok(ring)
    }

    /// Starts an operation, on the ring or on the pool's threads.
    pub(super) fn submit(&self, op: OpId, io: DiskOp) {
        #[cfg(test)]
        if self.pool.has_fault_injector() {
            // Fault injection works on the pool's threads only.
            self.pool.submit(op, io);
            return;
        }

        match RingWrite::new(op, io, self.pool.files()) {
            Ok(write) => self.start_write(write),
            Err(io) => self.pool.submit(op, io),
        }
    }

    fn start_write(&self, write: Box<RingWrite>) {
        let mut writes = self.writes.lock();
        if writes.closed {
            drop(writes);
            // The pool performs the write, or completes it with `Closed`.
            self.give_to_pool(*write);
            return;
        }

        let free = writes.slots.iter().position(Option::is_none);
        let slot = free.unwrap_or(writes.slots.len());
        if slot >= ENTRIES as usize {
            drop(writes);
            self.give_to_pool(*write);
            return;
        }

        if free.is_none() {
            writes.slots.push(None);
        }

        let Some(entry) = writes.slots.get_mut(slot) else { return };
        let write = entry.insert(write);

        // Under the lock: the ring allows one submitter at a time.
        let submitted = write.submit(&*self.uring, slot as u64);
        if submitted.is_ok() {
            return;
        }

        let rejected = entry.take();
        drop(writes);
        if let Some(write) = rejected {
            self.give_to_pool(*write);
        }
    }

    fn give_to_pool(&self, write: RingWrite) {
        let (op, io) = write.into_op(self.pool.files());
        self.pool.submit(op, io);
    }

    /// Closes the ring and waits for the writes in flight. The pool's threads take later writes.
    pub(super) fn close(&self) {
        {
            let mut writes = self.writes.lock();
            if !writes.closed {
                writes.closed = true;
                // If the ring accepts no entry, it is full of writes, and their completions wake
                // the thread.
                drop(self.uring.wake(WAKE));
            }
        }

        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != thread::current().id()
        {
            drop(thread.join());
        }
    }

    /// Handles available completions on the calling thread. The kernel completes a write in the
    /// context of the submitting thread, which can then continue before the ring's own thread is
    /// awake.
    pub(super) fn poll_completions(&self) {
        let mut completions = Vec::new();
        let mut done = Vec::new();
        self.uring.reap(&mut completions);

        if completions.is_empty() {
            return;
        }

        for completion in completions {
            self.handle_completion(completion, &mut done);
        }

        // ORDER: before the hook. The hook may close the disk and wait for the ring's thread, and
        // that thread may be waiting for a completion that was reaped here.
        let writes = self.writes.lock();
        if writes.closed && !writes.thread_exited {
            drop(self.uring.wake(WAKE));
        }

        drop(writes);
        if !done.is_empty() {
            self.pool.complete_all(&mut done);
        }
    }

    fn work(&self) {
        let _guard = ThreadEndGuard(self);
        let mut completions = Vec::new();
        let mut done = Vec::new();
        loop {
            if let Err(error) = self.uring.wait(&mut completions) {
                // The kernel no longer knows the ring, so the state of the writes in flight is
                // unknown.
                tracing::error!(
                    %error,
                    "waiting for io_uring failed; all writes in flight fail, and threads take over"
                );
                self.fail_all_in_flight(&error);
                return;
            }

            for completion in completions.drain(..) {
                self.handle_completion(completion, &mut done);
            }
            if !done.is_empty() {
                self.pool.complete_all(&mut done);
            }

            let writes = self.writes.lock();
            if writes.closed && writes.slots.iter().all(Option::is_none) {
                return;
            }
        }
    }

    fn handle_completion(&self, completion: CompletionEntry, done: &mut Vec<Completion>) {
        if completion.user_data == WAKE {
            return;
        }

        let mut writes = self.writes.lock();
        let slot = usize::try_from(completion.user_data).unwrap_or(usize::MAX);
        let Some(entry) = writes.slots.get_mut(slot) else { return };
        let Some(mut write) = entry.take() else { return };

        match completion.result {
            Ok(0) => {
                drop(writes);
                let error = io::Error::from(io::ErrorKind::WriteZero);
                done.push(self.failed(*write, &error));
            }
            Ok(wrote) if write.advance(wrote) => {
                drop(writes);
                let (op, _) = write.into_op(self.pool.files());
                done.push((op, Ok(DiskOutput::Done)));
            }

            // The rest of a short write, or an interrupted one.
            Ok(_) => self.resubmit(entry, write, slot),
            Err(error) if is_interrupted(&error) => self.resubmit(entry, write, slot),
            Err(error) => {
                drop(writes);
                if is_refusal(&error) {
                    self.give_to_pool(*write);
                } else {
                    done.push(self.failed(*write, &error));
                }
            }
        }
    }

    fn resubmit(&self, entry: &mut Option<Box<RingWrite>>, write: Box<RingWrite>, slot: usize) {
        let write = entry.insert(write);
        if write.submit(&*self.uring, slot as u64).is_err()
            && let Some(write) = entry.take()
        {
            self.give_to_pool(*write);
        }
    }

    fn failed(&self, write: RingWrite, error: &io::Error) -> Completion {
        let file = write.file();
        let (op, _) = write.into_op(self.pool.files());
        (op, Err(self.pool.files().disk_error(file, "write", error)))
    }

    fn fail_all_in_flight(&self, error: &io::Error) {
        let mut writes = self.writes.lock();
        writes.closed = true;
        let lost: Vec<_> = writes.slots.iter_mut().filter_map(Option::take).collect();
        drop(writes);

        let mut done = Vec::new();
        for write in lost {
            let fault = self.pool.files().disk_error(write.file(), "write", error);
            done.push((write.op(), Err(fault)));
            // Leaked on purpose: the kernel may still read the buffers.
            std::mem::forget(write);
        }
        self.pool.complete_all(&mut done);
    }
}

/// Whether the write was rejected before it began, so that a thread can do it instead.
///
/// `ECANCELED` and `EFAULT` say nothing about the write or the disk. The kernel performs a write in
/// the context of the thread that submitted it. It cancels the write if signals keep it from
/// starting a worker for that thread, and reports a bad address if the thread has exited.
fn is_refusal(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    [Errno::INVAL, Errno::OPNOTSUPP, Errno::NOSYS, Errno::CANCELED, Errno::FAULT]
        .iter()
        .any(|errno| code == Some(errno.raw_os_error()))
}

/// Runs when the ring's thread exits. If a hook panicked on it, this fails the writes in flight,
/// and the pool's threads take later writes.
struct ThreadEndGuard<'a>(&'a Ring);

impl Drop for ThreadEndGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.fail_all_in_flight(&io::Error::other("the io_uring thread panicked"));
        }
        self.0.writes.lock().thread_exited = true;
    }
}
