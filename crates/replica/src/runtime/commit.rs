//! The handles through which a writer waits for the outcome of an append.
//!
//! A write is reported as `Committed` only if the commit LSN reaches it within the epoch in which
//! it was appended, because a later epoch may have other records at the same LSNs. Dropping a
//! handle does not cancel the write.

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use outrigger_wal::internals::{AppendEpoch, Appender, GroupWait, LogDriver, Watermark};
use outrigger_wal::{Epoch, Error, Lsn, LsnRange, Micros};
use tokio::runtime::Handle;

use super::driver::Shared;
use super::metrics::CommitTimer;
use super::overdue::OverdueWriters;
use super::{ReadToken, ReplicaError};
use crate::core::{Fitness, Input, Levels, SyncLevel};

/// An epoch of this primary, as writers see it.
pub(super) struct EpochHandle {
    /// A writer that begins to wait may have to step the core.
    pub(super) shared: Weak<Shared>,
    pub(super) epoch: Epoch,
    pub(super) appender: Arc<Appender>,
    /// Restricts appends to this epoch, because a later epoch uses the same appender.
    pub(super) append_epoch: AppendEpoch,
    pub(super) commit: Arc<Watermark>,
    pub(super) levels: LevelMarks,
    /// What the primary's own store has applied.
    pub(super) applied: Arc<Watermark>,
    pub(super) overdue: Arc<OverdueWriters>,
    /// The origin of the core's clock.
    pub(super) started_at: Instant,
    /// Whether the epoch has ended because the primary could not work.
    pub(super) is_unfit: AtomicBool,
    /// Whether a switchover has ended the epoch, which commits all of its records first.
    pub(super) has_switched_over: AtomicBool,
    /// Number of linearizable reads that have arrived.
    pub(super) reads: AtomicU64,
    /// Number of the last read for which the other replicas confirmed this primary. It counts
    /// reads, where other watermarks count bytes.
    pub(super) confirmed: Arc<Watermark>,
    pub(super) commit_seconds: metrics::Histogram,
}

/// Watermarks of the sync levels other than commit.
#[derive(Debug, Default)]
pub(super) struct LevelMarks {
    local: Arc<Watermark>,
    received: Arc<Watermark>,
    applied: Arc<Watermark>,
}

impl LevelMarks {
    pub(super) fn advance(&self, to: Levels) {
        let marks =
            [(&self.local, to.local), (&self.received, to.received), (&self.applied, to.applied)];
        // This runs in every step, and the levels rarely change.
        for (mark, to) in marks {
            if mark.reached() < to {
                mark.advance(to);
            }
        }
    }
}

impl EpochHandle {
    /// Ends all waits of the epoch. Their outcome is in doubt: the records may survive or not.
    pub(super) fn end(&self) {
        let LevelMarks { local, received, applied } = &self.levels;
        for mark in [&self.commit, &self.applied, &self.confirmed, local, received, applied] {
            mark.fail(Error::NotPrimary);
        }
    }
}

impl LogDriver for EpochHandle {
    fn appender(&self) -> &Appender {
        &self.appender
    }

    fn now(&self) -> Micros {
        Micros::from_elapsed(self.started_at.elapsed())
    }

    fn drive(&self) {
        if let Some(shared) = self.shared.upgrade() {
            shared.drive();
        }
    }

    fn drive_and_write(&self) {
        if let Some(shared) = self.shared.upgrade() {
            shared.drive_and_write();
        }
    }
}

/// Progress of an epoch, for those who wait.
pub(super) struct EpochProgress {
    pub(super) handle: Arc<EpochHandle>,
    pub(super) commit: Lsn,
    pub(super) applied: Lsn,
    pub(super) levels: Levels,
    pub(super) confirmed: u64,
}

impl EpochProgress {
    pub(super) fn notify(&self) {
        let handle = &self.handle;
        handle.commit.advance(self.commit);
        handle.applied.advance(self.applied);
        handle.levels.advance(self.levels);
        if handle.confirmed.reached().0 < self.confirmed {
            handle.confirmed.advance(Lsn(self.confirmed));
        }
    }
}

impl fmt::Debug for EpochHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EpochHandle").field(&self.epoch).finish()
    }
}

/// Outcome of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "a write may have ended in doubt"]
pub enum CommitOutcome {
    /// The write is durable on a majority of the members, and part of every later primary's log.
    Committed {
        /// The epoch in which it was appended.
        epoch: Epoch,
        /// The end of its last record.
        end: Lsn,
    },
    /// The write has reached the weaker level that the caller waited for ([`SyncLevel::Local`] or
    /// [`SyncLevel::Received`]). It is not known to be committed. Readers do not see it yet, and a
    /// failover may lose it. `commit_status` tells later what became of it.
    Accepted {
        /// The epoch in which it was appended.
        epoch: Epoch,
        /// The end of its last record.
        end: Lsn,
    },
    /// The epoch has ended, or the time limit has passed, before the write was known to be committed.
    /// A read with its [token](PendingCommit::token) tells later what became of it.
    InDoubt {
        /// The epoch in which it was appended.
        epoch: Epoch,
        /// The end of its last record.
        end: Lsn,
    },
}

impl CommitOutcome {
    /// Returns whether the write is committed.
    #[must_use]
    pub const fn is_committed(&self) -> bool {
        matches!(self, Self::Committed { .. })
    }
}

/// Records that were appended and whose outcome is not known yet. Dropping it only ends the wait;
/// the write itself continues.
///
/// Concurrent writers share their fsyncs by group commit: a write may wait for the fsync before it, and
/// for a few more milliseconds while that one commits and its writers resume. That holds for every
/// level, but never for a lone writer.
///
/// Wait for the outcome with [`committed`](Self::committed) in a task, or with [`wait`](Self::wait)
/// on a thread. The same write can be awaited several times, with different options:
///
/// ```
/// # use std::time::Duration;
/// # fn run(commit: outrigger_replica::PendingCommit) {
/// let commit = commit.with_timeout(Duration::from_secs(5));
/// if !commit.wait().is_committed() {
///     println!("in doubt; ask again later with {}", commit.token());
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a write is not committed until `committed` says so"]
pub struct PendingCommit {
    handle: Arc<EpochHandle>,
    range: LsnRange,
    timer: Option<CommitTimer>,
    level: SyncLevel,
    timeout: Option<Duration>,
    is_inline: bool,
}

impl PendingCommit {
    pub(super) const fn new(handle: Arc<EpochHandle>, range: LsnRange) -> Self {
        Self {
            handle,
            range,
            timer: None,
            level: SyncLevel::Durable,
            timeout: None,
            is_inline: false,
        }
    }

    pub(super) const fn timed(mut self, timer: CommitTimer) -> Self {
        self.timer = Some(timer);
        self
    }

    /// Sets what [`committed`](Self::committed) and [`wait`](Self::wait) wait for, like PostgreSQL's
    /// `synchronous_commit`. The default is [`SyncLevel::Durable`], and lower levels may end as
    /// [`CommitOutcome::Accepted`].
    pub const fn with_level(mut self, level: SyncLevel) -> Self {
        self.level = level;
        self
    }

    /// Limits the time of each wait. The write is in doubt after that time, and may still commit.
    /// By default a wait lasts until the epoch ends.
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Lets the thread that polls [`applied`](Self::applied) sync and apply a small write itself if
    /// the disk and the store are idle, which lowers the latency. It blocks for that long, even if
    /// they hang, so a time limit overrides this. It does not block while it waits for mirrors.
    pub const fn inline(mut self) -> Self {
        self.is_inline = true;
        self
    }

    /// Makes this handle cover all records up to the end of a `later` one.
    ///
    /// # Panics
    /// If the two are of different epochs.
    #[doc(hidden)]
    pub fn extend_to(&mut self, later: &Self) {
        assert_eq!(self.epoch(), later.epoch(), "an LSN means nothing in another epoch");
        self.range.end = self.range.end.max(later.range.end);
    }

    /// Returns the start of the first record.
    #[must_use]
    pub const fn start(&self) -> Lsn {
        self.range.start
    }

    /// Returns the end of the last record.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        self.range.end
    }

    /// Returns the epoch in which the records were appended.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.handle.epoch
    }

    /// Returns the token with which a read on any replica sees these records, or learns that a
    /// failover has lost them.
    #[must_use]
    pub fn token(&self) -> ReadToken {
        ReadToken { epoch: self.epoch(), end: self.end() }
    }

    /// Returns whether the write is known to be committed, without waiting. If not, its outcome is
    /// open.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        self.handle.commit.reached() >= self.range.end
    }

    /// Waits for the outcome.
    ///
    /// # Durability
    /// That of the [level](Self::with_level).
    ///
    /// # Cancel safety
    /// Dropping the future reports nothing. The write continues.
    pub async fn committed(&self) -> CommitOutcome {
        let ended = self.within_timeout(self.reach_level()).await;
        self.outcome(matches!(ended, Ok(Ok(_))))
    }

    /// Waits until the write is committed and this replica's store has applied it. That wakes the
    /// task only once.
    ///
    /// # Errors
    /// The write may have taken effect in each case:
    /// - [`ReplicaError::Timeout`] after the [time limit](Self::with_timeout)
    /// - [`ReplicaError::NotPrimary`] if the epoch has ended before the commit, or because this
    ///   replica could not work
    /// - [`ReplicaError::Down`] if the replica has failed or was closed
    ///
    /// # Cancel safety
    /// The same as for [`PendingCommit::committed`].
    pub async fn applied(&self) -> Result<(), ReplicaError> {
        if self.is_inline && self.timeout.is_none() {
            self.commit_and_apply_inline().await;
        }
        self.within_timeout(pin!(self.reach_applied())).await?
    }

    /// Waits as [`PendingCommit::applied`] does, but only for some milliseconds, and without a timer
    /// of its own. Returns `false` if the caller has to go on with that method.
    #[doc(hidden)]
    pub fn applied_soon<'a>(
        &'a self,
        timers: &'a Handle,
    ) -> impl Future<Output = bool> + Send + 'a {
        let handle = &*self.handle;
        let mut wait = GroupWait::new(handle, handle.applied.wait(self.range.end));
        std::future::poll_fn(move |context| match Pin::new(&mut wait).poll(context) {
            Poll::Ready(outcome) => Poll::Ready(outcome.inspect(|_| self.stop_timer()).is_ok()),
            Poll::Pending if handle.overdue.check(self.range.end, &handle.applied, timers) => {
                Poll::Ready(false)
            }
            Poll::Pending => Poll::Pending,
        })
    }

    async fn reach_applied(&self) -> Result<(), ReplicaError> {
        let handle = &*self.handle;
        let end = self.range.end;
        if GroupWait::new(handle, handle.applied.wait(end)).await.is_ok() {
            self.stop_timer();
            return Ok(());
        }

        // After a switchover the store goes on, but that of an unfit primary may hang for good.
        if !self.is_committed() || handle.is_unfit.load(Ordering::Acquire) {
            return Err(ReplicaError::NotPrimary);
        }

        let applied = handle.shared.upgrade().ok_or(ReplicaError::NotPrimary)?.applied.wait(end);
        applied.await.map_err(|error| ReplicaError::Down(error.to_string()))?;
        Ok(())
    }

    async fn commit_and_apply_inline(&self) {
        if self.handle.appender.is_held(self.handle.now()) {
            return;
        }

        let claim = self.handle.shared.upgrade().map(|shared| shared.applier.claim(self.range.end));
        self.flush_with(Shared::drive_and_write);
        let is_committed = self.handle.commit.wait(self.range.end).await.is_ok();
        if let Some(claim) = claim {
            if is_committed {
                claim.apply();
            } else {
                // Dropping the claim leaves the blocks to the apply thread.
                drop(claim);
            }
        }
    }

    /// Blocks until the outcome is known.
    ///
    /// Without a [time limit](Self::with_timeout), the calling thread performs the write itself if
    /// no other one is in flight. If the disk hangs then, this call hangs as well, even beyond the
    /// end of the epoch.
    ///
    /// # Durability
    /// That of the [level](Self::with_level).
    pub fn wait(&self) -> CommitOutcome {
        let wait = self.reach_level();
        let ended = match self.timeout {
            None if self.level == SyncLevel::Durable => Some(wait.blocking()),
            timeout => wait.blocking_for(timeout.unwrap_or(Duration::MAX)),
        };
        self.outcome(matches!(ended, Some(Ok(_))))
    }

    /// Blocks until the write is committed, and returns whether it is. It gives up when the epoch
    /// ends, and also while too few replicas answer for any commit.
    ///
    /// A checkpoint or a snapshot has to wait in this way, because the missing replica may need a
    /// snapshot before it can return.
    #[must_use]
    pub fn wait_unless_blocked(&self) -> bool {
        self.flush();
        let Some(shared) = self.handle.shared.upgrade() else { return self.is_committed() };

        let epoch = self.handle.epoch;
        shared.wait_until(self.timeout.unwrap_or(Duration::MAX), |status| {
            status.commit >= self.end() || status.fitness != Fitness::Working(epoch)
        });

        // The status is published before the writers are woken.
        let status = shared.status();
        (status.serving_epoch == Some(epoch) && status.commit >= self.end()) || self.is_committed()
    }

    /// Starts the write of the appended records, unless a running write will do so when it
    /// completes.
    ///
    /// The append itself does not start it. A caller that appends many records before it waits for
    /// the first one gets them into one block.
    fn flush(&self) {
        self.flush_with(Shared::drive);
    }

    fn flush_with(&self, drive: fn(&Arc<Shared>)) {
        if !self.is_committed()
            && self.handle.appender.claim_flush()
            && let Some(shared) = self.handle.shared.upgrade()
        {
            drive(&shared);
        }
    }

    async fn within_timeout<T>(
        &self,
        wait: impl Future<Output = T> + Unpin,
    ) -> Result<T, ReplicaError> {
        let Some(timeout) = self.timeout else { return Ok(wait.await) };
        // Every wait of a replica that is gone has ended already.
        let Some(shared) = self.handle.shared.upgrade() else { return Ok(wait.await) };

        // The timer is boxed, because it would otherwise enlarge the future of every write.
        tokio::select! {
            biased;
            done = wait => Ok(done),
            () = Box::pin(shared.links.sleep(timeout)) => Err(ReplicaError::Timeout { waited: timeout }),
        }
    }

    fn reach_level(&self) -> GroupWait<&EpochHandle> {
        let wait = self.mark(self.level).wait(self.range.end);
        self.request_level(self.level);
        GroupWait::new(&*self.handle, wait)
    }

    fn mark(&self, level: SyncLevel) -> &Arc<Watermark> {
        match level {
            SyncLevel::Local => &self.handle.levels.local,
            SyncLevel::Received => &self.handle.levels.received,
            SyncLevel::Durable => &self.handle.commit,
            SyncLevel::Applied => &self.handle.levels.applied,
        }
    }

    /// Commits are always reported. The progress of the other levels is determined only on request.
    fn request_level(&self, level: SyncLevel) {
        let epoch = self.handle.epoch;
        let end = self.range.end;
        if level == SyncLevel::Durable || self.mark(level).reached() >= end {
            return;
        }

        if let Some(shared) = self.handle.shared.upgrade() {
            shared.push(Input::AwaitLevel { epoch, level, end });
            if level == SyncLevel::Applied {
                shared.wake_apply();
            }
        }
    }

    fn outcome(&self, reached: bool) -> CommitOutcome {
        let epoch = self.handle.epoch;
        let end = self.range.end;
        if !reached {
            CommitOutcome::InDoubt { epoch, end }
        } else if self.level < SyncLevel::Durable && self.handle.commit.reached() < end {
            CommitOutcome::Accepted { epoch, end }
        } else {
            self.stop_timer();
            CommitOutcome::Committed { epoch, end }
        }
    }

    fn stop_timer(&self) {
        if let Some(timer) = &self.timer {
            timer.stop(&self.handle.commit_seconds);
        }
    }
}

impl Drop for PendingCommit {
    /// A write that nobody waits for must be written too.
    fn drop(&mut self) {
        self.flush();
    }
}
