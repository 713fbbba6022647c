//! Worker threads of a [`PlainDisk`](super::PlainDisk), with a queue of operations and a queue of
//! completions.
//!
//! Each submitted operation completes exactly once, also when the pool is closed. If a hook panics,
//! the pool closes, so that nobody waits for a thread that is gone.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::Files;
use crate::disk::{DiskError, DiskOp, DiskOutput, OpId};

pub(super) type Completion = (OpId, Result<DiskOutput, DiskError>);
type Hook = Arc<dyn Fn() + Send + Sync>;
/// Fault injection for tests: called before each operation, which is skipped if this returns an
/// error.
#[cfg(test)]
pub(crate) type FaultInjector = Box<dyn FnMut(&DiskOp) -> Option<DiskError> + Send>;

thread_local! {
    /// Set while this thread runs the hook of a pool.
    static IN_HOOK: Cell<Option<InHook>> = const { Cell::new(None) };
}

/// State of a worker that runs the hook, and will be free after it.
#[derive(Clone, Copy)]
struct InHook {
    /// Address of the pool: this thread does not take operations of another pool.
    pool: usize,
    /// Whether an operation is already reserved for this thread.
    has_next: bool,
}

/// State shared by the disk's handles and the workers.
pub(super) struct Pool {
    files: Files,
    queue: Mutex<Queue>,
    queued: Condvar,
    /// Notified when an inline operation ends.
    inline_done: Condvar,
    done: Mutex<CompletionState>,
    reapable: Condvar,
    threads: Mutex<Vec<JoinHandle<()>>>,
    #[cfg(test)]
    fault_injector: Mutex<Option<FaultInjector>>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(OpId, DiskOp)>,
    closed: bool,
    /// Number of workers that sleep until there is an operation.
    idle_workers: usize,
    /// Number of callers that are performing an operation inline.
    inline_callers: usize,
}

#[derive(Default)]
struct CompletionState {
    completions: Vec<Completion>,
    hook: Option<Hook>,
}

impl Pool {
    pub(super) fn start(threads: usize, files: Files) -> Result<Arc<Self>, DiskError> {
        let pool = Arc::new(Self {
            files,
            queue: Mutex::default(),
            queued: Condvar::new(),
            inline_done: Condvar::new(),
            done: Mutex::default(),
            reapable: Condvar::new(),
            threads: Mutex::default(),
            #[cfg(test)]
            fault_injector: Mutex::default(),
        });

        for number in 0..threads {
            let shared = Arc::clone(&pool);
            let started = thread::Builder::new()
                .name(format!("outrigger-disk-{number}"))
                .spawn(move || shared.work());

            match started {
                Ok(thread) => pool.threads.lock().push(thread),
                Err(_) => {
                    pool.close();
                    return Err(DiskError::no_thread("disk"));
                }
            }
        }

        Ok(pool)
    }

    pub(super) fn set_on_done(&self, hook: Option<Hook>) {
        // Dropped outside the lock: the old hook may own a handle of this disk.
        let old = std::mem::replace(&mut self.done.lock().hook, hook);
        drop(old);
    }

    pub(super) fn submit(&self, op: OpId, io: DiskOp) {
        let mut queue = self.queue.lock();
        if queue.closed {
            drop(queue);
            self.complete(op, Err(DiskError::Closed));
            return;
        }

        queue.waiting.push_back((op, io));
        drop(queue);
        if !self.claim_for_this_worker() {
            self.queued.notify_one();
        }
    }

    /// Reserves the new operation for the calling thread, if it is a worker in its hook and has
    /// none reserved yet. No other worker needs to be woken then.
    fn claim_for_this_worker(&self) -> bool {
        let Some(in_hook) = IN_HOOK.get() else { return false };
        if in_hook.pool != self.address() || in_hook.has_next {
            return false;
        }

        IN_HOOK.set(Some(InHook { has_next: true, ..in_hook }));
        true
    }

    /// Wakes another worker for the operation that is reserved for this one, which stays busy for a
    /// while.
    pub(super) fn hand_off_next(&self) {
        let Some(in_hook) = IN_HOOK.get() else { return };
        if in_hook.pool == self.address() && in_hook.has_next {
            IN_HOOK.set(Some(InHook { has_next: false, ..in_hook }));
            self.queued.notify_one();
        }
    }

    /// Takes the completions. If there are none, waits up to `max_wait` for one.
    pub(super) fn reap(&self, max_wait: Option<Duration>, into: &mut Vec<Completion>) {
        let mut done = self.done.lock();
        if let Some(max_wait) = max_wait {
            self.reapable.wait_while_for(&mut done, |done| done.completions.is_empty(), max_wait);
        }
        into.append(&mut done.completions);
    }

    pub(super) fn close(&self) {
        self.stop();
        self.set_on_done(None);
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            // A worker that drops the last handle, or closes the disk in its hook, cannot wait for
            // itself. The panic of another worker has been reported already.
            if thread.thread().id() != thread::current().id() {
                drop(thread.join());
            }
        }

        let mut queue = self.queue.lock();
        while queue.inline_callers > 0 {
            self.inline_done.wait(&mut queue);
        }
    }

    /// Completes all queued operations with an error, and lets the workers exit.
    fn stop(&self) {
        let waiting = {
            let mut queue = self.queue.lock();
            queue.closed = true;
            std::mem::take(&mut queue.waiting)
        };

        self.queued.notify_all();
        for (op, _) in waiting {
            self.complete(op, Err(DiskError::Closed));
        }
    }

    /// Performs an operation on the calling thread without calling the hook. [`Pool::close`] waits
    /// for it.
    pub(super) fn run_inline(&self, op: OpId, io: &DiskOp) {
        let result = self.execute_inline(io);
        self.complete(op, result);
    }

    /// Like [`Pool::run_inline`], but returns the result instead of queueing a completion.
    pub(super) fn execute_inline(&self, io: &DiskOp) -> Result<DiskOutput, DiskError> {
        struct InlineCallerGuard<'a>(&'a Pool);
        impl Drop for InlineCallerGuard<'_> {
            fn drop(&mut self) {
                let mut queue = self.0.queue.lock();
                queue.inline_callers = queue.inline_callers.saturating_sub(1);
                drop(queue);
                self.0.inline_done.notify_all();
            }
        }

        let mut queue = self.queue.lock();
        let closed = queue.closed;
        queue.inline_callers = queue.inline_callers.saturating_add(1);
        drop(queue);
        let _guard = InlineCallerGuard(self);
        if closed { Err(DiskError::Closed) } else { self.execute(io) }
    }

    /// Returns whether one more operation would start at once.
    pub(super) fn has_idle_worker(&self) -> bool {
        let queue = self.queue.lock();
        queue.idle_workers > queue.waiting.len()
    }

    pub(super) const fn files(&self) -> &Files {
        &self.files
    }

    /// Queues completions of operations that were performed elsewhere, and calls the hook once.
    pub(super) fn complete_all(&self, done: &mut Vec<Completion>) {
        let mut hook = None;
        for (op, result) in done.drain(..) {
            hook = self.complete(op, result);
        }
        if let Some(hook) = hook {
            hook();
        }
    }

    /// Queues a completion, and returns the hook to call, if there is one.
    fn complete(&self, op: OpId, result: Result<DiskOutput, DiskError>) -> Option<Hook> {
        let mut done = self.done.lock();
        done.completions.push((op, result));
        let hook = done.hook.clone();
        drop(done);
        self.reapable.notify_one();
        hook
    }

    fn work(&self) {
        let _guard = StopOnPanic(self);
        while let Some((op, io)) = self.next() {
            let result = self.execute(&io);
            drop(io);
            if let Some(hook) = self.complete(op, result) {
                IN_HOOK.set(Some(InHook { pool: self.address(), has_next: false }));
                hook();
                IN_HOOK.set(None);
            }
        }
    }

    fn execute(&self, io: &DiskOp) -> Result<DiskOutput, DiskError> {
        #[cfg(test)]
        if let Some(fault) = self.fault_injector.lock().as_mut().and_then(|fails| fails(io)) {
            return Err(fault);
        }
        self.files.execute(io)
    }

    /// Whether a test injects faults.
    #[cfg(test)]
    pub(super) fn has_fault_injector(&self) -> bool {
        self.fault_injector.lock().is_some()
    }

    #[cfg(test)]
    pub(super) fn set_fault_injector(&self, fails: FaultInjector) {
        *self.fault_injector.lock() = Some(fails);
    }

    /// Returns the next operation; `None` when the pool is closed.
    fn next(&self) -> Option<(OpId, DiskOp)> {
        let mut queue = self.queue.lock();
        loop {
            if let Some(task) = queue.waiting.pop_front() {
                return Some(task);
            }
            if queue.closed {
                return None;
            }

            queue.idle_workers += 1;
            self.queued.wait(&mut queue);
            queue.idle_workers -= 1;
        }
    }

    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }
}

/// Closes the pool when a worker panics, so that later operations fail instead of being lost.
struct StopOnPanic<'a>(&'a Pool);

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.stop();
        }
    }
}
