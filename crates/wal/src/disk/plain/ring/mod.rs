//! Writes through an io_uring, for files opened with direct I/O.
//!
//! Only the ring's own thread uses the io_uring, and all other threads queue their writes for it.
//! The kernel finishes a write on the thread that submitted it. It interrupts that thread's system
//! call to do so, or waits if the call cannot be interrupted. Neither may happen to a thread of the
//! embedder.
//!
//! A write owns its buffers, iovecs and file until its completion has arrived. Short writes
//! continue where they stopped. Each write completes exactly once, also when the ring is closed or
//! has stopped working. The pool's threads perform all other operations, the writes that the ring
//! cannot do, and small writes unless they are all busy.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle, ThreadId};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;

use super::pool::{Completion, Pool};
use crate::disk::{DiskOp, DiskOutput, OpId};
use crate::platform::{CompletionEntry, WriteQueue, is_refused, platform};

mod ring_write;

use ring_write::RingWrite;

/// Number of writes that the kernel holds at most; further ones wait.
const MAX_IN_FLIGHT: u32 = 32;

/// Largest write whose time goes into thread switches rather than into the transfer.
const SMALL_WRITE_BYTES: usize = 64 << 10;

/// An io_uring, and the thread that submits its writes and waits for them.
pub(super) struct Ring {
    uring: Box<dyn WriteQueue>,
    pool: Arc<Pool>,
    writes: Mutex<RingWrites>,
    /// Wakes the ring's thread while no write is in flight. It does not sleep in the io_uring then,
    /// because the kernel would report that time as I/O wait.
    queued: Condvar,
    thread_id: ThreadId,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct RingWrites {
    waiting: VecDeque<Box<RingWrite>>,
    /// The writes that the kernel holds, by the `user_data` of their entries.
    in_flight: BTreeMap<u64, Box<RingWrite>>,
    next_user_data: u64,
    /// Whether the ring's thread is in [`WriteQueue::wait`], and nobody has woken it yet.
    needs_wake: bool,
    closed: bool,
}

impl Ring {
    /// Starts a ring that delivers its completions through the pool.
    ///
    /// # Errors
    /// The error of the operating system: io_uring can be forbidden or unsupported.
    pub(super) fn start(pool: &Arc<Pool>) -> io::Result<Arc<Self>> {
        let pool = Arc::clone(pool);
        let (report, started) = mpsc::channel();
        let thread = thread::Builder::new().name("outrigger-ring".to_owned()).spawn(move || {
            match Self::on_this_thread(pool) {
                Ok(ring) => {
                    report.send(Ok(Arc::clone(&ring))).ok();
                    ring.work();
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;

        let ring = started.recv().map_err(io::Error::other)??;
        *ring.thread.lock() = Some(thread);
        Ok(ring)
    }

    fn on_this_thread(pool: Arc<Pool>) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            uring: platform().write_queue(MAX_IN_FLIGHT)?,
            pool,
            writes: Mutex::default(),
            queued: Condvar::new(),
            thread_id: thread::current().id(),
            thread: Mutex::default(),
        }))
    }

    /// Starts an operation, on the ring or on the pool's threads.
    pub(super) fn submit(&self, op: OpId, io: DiskOp) {
        #[cfg(test)]
        if self.pool.has_fault_injector() {
            // Fault injection works on the pool's threads only.
            self.pool.submit(op, io);
            return;
        }

        // A thread has to be woken either way. One that blocks in the write is done sooner, because
        // the kernel finishes a durable write of the ring on yet another thread.
        if is_small_write(&io) && self.pool.has_idle_worker() {
            self.pool.submit(op, io);
            return;
        }

        match RingWrite::new(op, io, self.pool.files()) {
            Ok(write) => self.enqueue(write),
            Err(io) => self.pool.submit(op, io),
        }
    }

    /// Closes the ring and waits for the writes in flight. The pool's threads take all others.
    pub(super) fn close(&self) {
        self.stop();

        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && !self.is_own_thread()
        {
            drop(thread.join());
        }
    }

    fn stop(&self) {
        let mut writes = self.writes.lock();
        writes.closed = true;
        let waiting = std::mem::take(&mut writes.waiting);
        drop(writes);

        self.queued.notify_one();
        for write in waiting {
            self.give_to_pool(*write);
        }
    }

    fn enqueue(&self, write: Box<RingWrite>) {
        let mut writes = self.writes.lock();
        if writes.closed {
            drop(writes);
            // The pool performs the write, or completes it with `Closed`.
            self.give_to_pool(*write);
            return;
        }
        writes.waiting.push_back(write);

        if self.is_own_thread() {
            // The hook may run for a while yet, and the disk should work meanwhile.
            writes.move_waiting_to(&*self.uring);
            drop(writes);
            self.uring.submit();
            return;
        }

        let needs_wake = std::mem::take(&mut writes.needs_wake);
        drop(writes);
        if needs_wake {
            self.uring.wake();
        } else {
            self.queued.notify_one();
        }
    }

    fn give_to_pool(&self, write: RingWrite) {
        let (op, io) = write.into_op(self.pool.files());
        self.pool.submit(op, io);
    }

    fn is_own_thread(&self) -> bool {
        thread::current().id() == self.thread_id
    }

    fn work(&self) {
        let _guard = StopOnPanic(self);
        let mut completions = Vec::new();
        let mut done = Vec::new();

        while self.wait_for_writes() {
            let waited = self.uring.wait(&mut completions);
            self.writes.lock().needs_wake = false;

            for completion in completions.drain(..) {
                self.handle_completion(completion, &mut done);
            }
            if let Err(error) = waited {
                let error = io::Error::other(format!("io_uring has stopped working: {error}"));
                self.fail_all_in_flight(&error, &mut done);
            }
            self.pool.complete_all(&mut done);
        }
    }

    /// Sleeps until the io_uring has a write to wait for. Returns `false` if there will be none.
    fn wait_for_writes(&self) -> bool {
        let mut writes = self.writes.lock();
        loop {
            writes.move_waiting_to(&*self.uring);
            if !writes.in_flight.is_empty() {
                writes.needs_wake = true;
                return true;
            }
            if writes.closed {
                return false;
            }
            self.queued.wait(&mut writes);
        }
    }

    fn handle_completion(&self, completion: CompletionEntry, done: &mut Vec<Completion>) {
        let write = self.writes.lock().in_flight.remove(&completion.user_data);
        let Some(mut write) = write else { return };

        match completion.result {
            Ok(0) => done.push(self.failed(*write, &io::ErrorKind::WriteZero.into())),
            Ok(wrote) if write.advance(wrote) => {
                let (op, _) = write.into_op(self.pool.files());
                done.push((op, Ok(DiskOutput::Done)));
            }
            Ok(_) => self.enqueue(write),
            Err(errno) if has_not_begun(errno) => self.give_to_pool(*write),
            Err(errno) => done.push(self.failed(*write, &errno.into())),
        }
    }

    fn failed(&self, write: RingWrite, error: &io::Error) -> Completion {
        let file = write.file();
        let (op, _) = write.into_op(self.pool.files());
        (op, Err(self.pool.files().disk_error(file, "write", error)))
    }

    /// Fails the writes whose completions nobody will see. A thread must not repeat them, because
    /// they may still land later.
    fn fail_all_in_flight(&self, error: &io::Error, done: &mut Vec<Completion>) {
        let lost = std::mem::take(&mut self.writes.lock().in_flight);
        for write in lost.into_values() {
            let fault = self.pool.files().disk_error(write.file(), "write", error);
            done.push((write.op(), Err(fault)));
            // Leaked on purpose: the kernel may still read the buffers.
            std::mem::forget(write);
        }
    }
}

impl RingWrites {
    fn move_waiting_to(&mut self, uring: &dyn WriteQueue) {
        while self.in_flight.len() < MAX_IN_FLIGHT as usize
            && let Some(write) = self.waiting.pop_front()
        {
            let user_data = self.next_user_data;
            self.next_user_data += 1;
            self.in_flight.entry(user_data).or_insert(write).push_to(uring, user_data);
        }
    }
}

fn is_small_write(io: &DiskOp) -> bool {
    let DiskOp::Write { parts, .. } = io else { return false };
    parts.iter().map(Bytes::len).fold(0, usize::saturating_add) <= SMALL_WRITE_BYTES
}

/// Whether the kernel gave a write back untouched, so that a thread can do it instead.
///
/// The kernel cancels a write if it cannot start a worker for it, as under a flood of signals.
fn has_not_begun(errno: Errno) -> bool {
    is_refused(errno) || matches!(errno, Errno::CANCELED | Errno::INTR | Errno::AGAIN)
}

/// If a hook panics on the ring's thread, this fails the writes in flight, and the pool's threads
/// take later writes.
struct StopOnPanic<'a>(&'a Ring);

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }

        let Self(ring) = self;
        let mut done = Vec::new();
        ring.stop();
        ring.fail_all_in_flight(&io::Error::other("the io_uring thread panicked"), &mut done);
        ring.pool.complete_all(&mut done);
    }
}
