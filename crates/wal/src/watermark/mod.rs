//! An LSN that only advances, and that tasks and threads can wait for.
//!
//! - A waiter is released when the watermark reaches its LSN, or by the error that ended the log,
//!   and by nothing else.
//! - Advancing wakes only the waiters whose LSN is reached, in the order of their LSNs.
//! - Nothing is polled.

mod tasks;
mod threads;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::error::Error;
use crate::lsn::Lsn;
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering, fence};
use tasks::{Key, Tasks};
use threads::Threads;

/// Value that stands for no waiting task.
const NO_TASK: u64 = u64::MAX;

/// An LSN that only advances, and that tasks and threads can wait for.
///
/// ```
/// use std::sync::Arc;
/// use outrigger_wal::Lsn;
/// use outrigger_wal::internals::Watermark;
///
/// let mark = Arc::new(Watermark::new(Lsn(0)));
/// mark.advance(Lsn(4096));
/// assert!(mark.wait(Lsn(100)).blocking().is_ok());
/// ```
#[derive(Debug)]
pub struct Watermark {
    reached: AtomicU64,
    threads: Threads,
    tasks: Mutex<Tasks>,
    /// One byte before the lowest LSN that a task waits for, so that it can be read without the
    /// lock.
    lowest_task: AtomicU64,
    /// Highest LSN that any caller has waited for.
    awaited: AtomicU64,
    has_failed: AtomicBool,
    failed: Mutex<Option<Error>>,
}

impl Default for Watermark {
    fn default() -> Self {
        Self::new(Lsn::ZERO)
    }
}

impl Watermark {
    /// Creates a watermark at `at`.
    #[must_use]
    pub fn new(at: Lsn) -> Self {
        Self {
            reached: AtomicU64::new(at.0),
            threads: Threads::default(),
            tasks: Mutex::new(Tasks::default()),
            lowest_task: AtomicU64::new(NO_TASK),
            awaited: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            failed: Mutex::new(None),
        }
    }

    /// Returns the current LSN.
    #[must_use]
    pub fn reached(&self) -> Lsn {
        Lsn(self.reached.load(Ordering::Acquire))
    }

    /// Returns the highest LSN that any caller has waited for. Subscriptions do not count
    /// ([`Watermark::subscribe`]).
    #[must_use]
    pub fn awaited(&self) -> Lsn {
        Lsn(self.awaited.load(Ordering::Relaxed))
    }

    /// Announces that a caller is about to wait for `lsn`.
    fn announce_wait(&self, lsn: Lsn) {
        if self.awaited.load(Ordering::Relaxed) < lsn.0 {
            self.awaited.fetch_max(lsn.0, Ordering::Relaxed);
        }
    }

    /// Returns whether reaching `lsn` would release any waiter. For threads this is an estimate.
    #[must_use]
    pub fn is_awaited(&self, lsn: Lsn) -> bool {
        let releases_task = self.lowest_task.load(Ordering::Relaxed) < lsn.0;
        let reached = self.reached();
        releases_task || (reached < lsn && self.threads.waiting(reached, lsn) > 0)
    }

    /// Returns about how many threads [`Watermark::advance`] would wake.
    pub(crate) fn sleeping_threads(&self, to: Lsn) -> u32 {
        let reached = self.reached();
        if reached < to { self.threads.waiting(reached, to) } else { 0 }
    }

    /// Advances to a higher LSN, never back, and wakes the waiters that it reaches, in the order of
    /// their LSNs.
    pub fn advance(&self, to: Lsn) {
        let from = Lsn(self.reached.fetch_max(to.0, Ordering::AcqRel));
        if from >= to {
            return;
        }

        self.threads.wake(from, to);

        // Pairs with the fence of a task that begins to wait: either the task sees the new LSN, or
        // this thread sees the task.
        fence(Ordering::SeqCst);
        if self.lowest_task.load(Ordering::Relaxed) < to.0 {
            self.wake_tasks(to);
        }
    }

    /// Ends the watermark. All waits for a higher LSN, now or later, return `error`. The first
    /// error stays.
    pub fn fail(&self, error: Error) {
        self.failed.lock().get_or_insert(error);
        // ORDER: a thread that sees the flag finds the error.
        self.has_failed.store(true, Ordering::Release);
        self.threads.wake_all();
        self.wake_tasks(Lsn(u64::MAX));
    }

    /// Returns whether [`Watermark::fail`] was called.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Wakes the tasks that wait for `reached` or less, outside the lock. If that LSN has not been
    /// reached, they go on waiting when they are polled.
    pub fn wake_tasks(&self, reached: Lsn) {
        let mut tasks = self.tasks.lock();
        let wakers = tasks.take(reached);
        self.update_lowest_task(&tasks);
        drop(tasks);

        for waker in wakers {
            waker.wake();
        }
    }

    fn update_lowest_task(&self, tasks: &Tasks) {
        let lowest = tasks.first().map_or(NO_TASK, |lsn| lsn.0.saturating_sub(1));
        self.lowest_task.store(lowest, Ordering::Relaxed);
    }

    /// Returns the result of a wait for `lsn`, if it has one.
    fn outcome(&self, lsn: Lsn) -> Option<Result<Lsn, Error>> {
        let has_failed = self.has_failed.load(Ordering::Acquire);

        // An LSN that was reached before the end counts as reached.
        let reached = self.reached();
        if reached >= lsn {
            return Some(Ok(reached));
        }
        if has_failed {
            return Some(Err(self.failed.lock().clone().unwrap_or(Error::Closed)));
        }
        None
    }

    /// Waits until the watermark has reached `lsn`.
    ///
    /// # Cancel safety
    /// Dropping the wait only forgets it.
    pub fn wait(self: &Arc<Self>, lsn: Lsn) -> Wait {
        self.announce_wait(lsn);
        self.wait_passively(lsn)
    }

    /// As [`Watermark::wait`], for a caller that is not in a hurry. The log may delay the write and
    /// combine it with later records.
    pub(crate) fn wait_passively(self: &Arc<Self>, lsn: Lsn) -> Wait {
        Wait { mark: Arc::clone(self), lsn, key: None }
    }

    /// Returns a subscription that starts at the current LSN.
    #[must_use]
    pub fn subscribe(self: &Arc<Self>) -> Subscription {
        Subscription { mark: Arc::clone(self), seen: self.reached() }
    }
}

/// A wait for an LSN: a future, or blocking.
#[derive(Debug)]
#[must_use = "a wait does nothing unless it is awaited"]
pub struct Wait {
    mark: Arc<Watermark>,
    lsn: Lsn,
    key: Option<Key>,
}

impl Wait {
    pub(crate) const fn lsn(&self) -> Lsn {
        self.lsn
    }

    pub(crate) fn is_over(&self) -> bool {
        self.mark.outcome(self.lsn).is_some()
    }

    /// Blocks the calling thread until the LSN is reached.
    ///
    /// # Errors
    /// The error that ended the log before the LSN was reached.
    pub fn blocking(self) -> Result<Lsn, Error> {
        let mark = &self.mark;
        let lsn = self.lsn;
        loop {
            if let Some(outcome) = mark.outcome(lsn) {
                return outcome;
            }
            mark.threads
                .sleep(lsn, || mark.reached() >= lsn || mark.has_failed.load(Ordering::Acquire));
        }
    }
}

impl Future for Wait {
    /// LSN of the watermark when the wait ended.
    type Output = Result<Lsn, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { mark, lsn, key } = &mut *self;
        if let Some(outcome) = mark.outcome(*lsn) {
            // The thread that has ended the wait removes the task, so the drop needs no lock.
            *key = None;
            return Poll::Ready(outcome);
        }

        let mut tasks = mark.tasks.lock();
        let is_registered = key.is_some_and(|key| tasks.update_waker(key, context.waker()));
        if !is_registered {
            *key = Some(tasks.insert(*lsn, context.waker().clone()));
            mark.update_lowest_task(&tasks);
        }

        drop(tasks);

        // Pairs with the fence of a thread that advances or fails the watermark: either that thread
        // sees this task, or this task sees the change.
        fence(Ordering::SeqCst);
        mark.outcome(*lsn).map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            let mut tasks = self.mark.tasks.lock();
            tasks.remove(key);
            self.mark.update_lowest_task(&tasks);
        }
    }
}

/// A subscription to a watermark: each returned LSN is higher than the last one.
#[derive(Debug)]
pub struct Subscription {
    mark: Arc<Watermark>,
    seen: Lsn,
}

impl Subscription {
    /// Waits until the watermark is higher than the last returned LSN, and returns it.
    ///
    /// # Errors
    /// The error that ended the log.
    ///
    /// # Cancel safety
    /// Nothing is lost: the next call returns at once if the watermark has advanced.
    pub async fn next(&mut self) -> Result<Lsn, Error> {
        self.seen = self.mark.wait_passively(self.seen.saturating_add(1)).await?;
        Ok(self.seen)
    }

    /// As [`Subscription::next`], but blocks the current thread.
    ///
    /// # Errors
    /// The error that ended the log.
    pub fn next_blocking(&mut self) -> Result<Lsn, Error> {
        self.seen = self.mark.wait_passively(self.seen.saturating_add(1)).blocking()?;
        Ok(self.seen)
    }
}
