//! Driver of a standalone log, which runs the state machine on whichever thread has work for it.
//!
//! Writers, disk threads and the timer all call [`Shared::drive`]. One caller gets the lock and
//! does the work of all, while the others return at once (flat combining). This avoids context
//! switches: the first thread that waits for a record submits its block, and the thread that
//! completes a write submits the next write. A thread that would wait for the disk anyway performs
//! the write itself ([`Shared::drive_and_write`]).
//!
//! Guarantees:
//! - A step that begins after a call of `drive` sees everything that was appended or completed
//!   before the call.
//! - Waiters are woken outside the lock.
//! - A poisoned log fails every waiter.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::combining_lock::CombiningLock;
use super::metrics::WalMetrics;
use super::timer::Timer;
use crate::append::Appender;
use crate::disk::lock::DirLock;
use crate::disk::method::WriteMethod;
use crate::disk::plain::PlainDisk;
use crate::disk::{Disk, DiskError, DiskExt, DiskOp, DiskOutput, FileId, OpId, Retries};
use crate::error::Error;
use crate::format::{Block, CleanMark};
use crate::group_wait::LogDriver;
use crate::log::Log;
use crate::lsn::{Lsn, Micros};
use crate::watermark::Watermark;

/// Maximum duration of one wait for a completion; the caller then waits again.
const REAP_WAIT: Duration = Duration::from_secs(1);

/// The log and its disk, which one thread at a time uses.
pub(super) struct Core {
    pub(super) log: Log,
    pub(super) disk: PlainDisk,
    /// Held as long as anything may be written.
    pub(super) lock: DirLock,
    /// End of the blocks that the opening has added, which hold no records.
    opened_end: Lsn,
    metrics: WalMetrics,
    retries: Retries,
    completions: Vec<(OpId, Result<DiskOutput, DiskError>)>,
    sealed: Vec<Block>,
    out: Vec<(OpId, DiskOp)>,
}

/// Time after which a record is written although no caller waits for it.
const LAZY_FLUSH_DELAY: Duration = Duration::from_millis(1);

/// Waking more threads than this takes longer than a thread switch, so another thread then
/// continues with the next write.
const MANY_SLEEPERS: u32 = 2;

/// State that all handles of one open log share.
pub(super) struct Shared {
    /// `None` once the log is closed.
    core: CombiningLock<Option<Core>>,
    disk: PlainDisk,
    pub(super) appender: Arc<Appender>,
    pub(super) durable: Arc<Watermark>,
    timer: Arc<Timer>,
}

impl Core {
    pub(super) fn new(log: Log, disk: PlainDisk, lock: DirLock) -> Self {
        Self {
            opened_end: log.appender().end(),
            metrics: WalMetrics::new(disk.method()),
            log,
            disk,
            lock,
            retries: Retries::default(),
            completions: Vec::new(),
            sealed: Vec::new(),
            out: Vec::new(),
        }
    }

    /// Processes completions, seals what is due and starts the next operations. Leaves up to
    /// `max_caller_writes` durable writes in `caller_writes`.
    fn step(
        &mut self,
        now: Micros,
        awaited: Lsn,
        caller_writes: &mut Vec<(OpId, DiskOp)>,
        max_caller_writes: usize,
    ) {
        // A write left by the previous step would have to wait for this step, so it goes to the
        // disk.
        for (op, io) in caller_writes.drain(..) {
            self.disk.submit(op, io);
        }

        self.disk.reap(None, &mut self.completions);
        for (op, result) in self.completions.drain(..) {
            if !self.retries.postpones(now, op, &result) {
                self.metrics.record_completed(now, op);
                self.log.complete(now, op, &result, &mut self.out);
            }
        }

        if self.log.poison().is_none() {
            for (op, io) in self.retries.due(now) {
                self.disk.submit(op, io);
            }
        }

        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.log.set_wall_clock(u64::try_from(wall.as_micros()).unwrap_or(u64::MAX));
        self.log.set_awaited(awaited);
        self.log.poll(now, &mut self.sealed, &mut self.out);

        // A standalone log has no replicas to send the blocks to.
        for block in self.sealed.drain(..) {
            self.metrics.record_sealed(&block);
        }

        self.metrics.set_pending_bytes(self.log.end().since(self.log.durable()));
        self.metrics.set_segments_ready(self.log.segments_ready());
        for (op, io) in self.out.drain(..) {
            self.metrics.record_started(now, op, &io);
            self.retries.track(op, &io);
            if caller_writes.len() < max_caller_writes
                && matches!(io, DiskOp::Write { dsync: true, .. })
            {
                caller_writes.push((op, io));
            } else {
                self.disk.submit(op, io);
            }
        }
    }

    fn submit(&mut self) {
        for (op, io) in self.out.drain(..) {
            self.retries.track(op, &io);
            self.disk.submit(op, io);
        }
    }

    /// Returns what the log waits for, if the operating system lacks something.
    pub(super) fn shortage(&self) -> Option<&DiskError> {
        self.log.space_fault().or(self.retries.refusal())
    }

    fn deadline(&self) -> Option<Micros> {
        let retry = self.retries.deadline().filter(|_| self.log.poison().is_none());
        self.log.deadline().into_iter().chain(retry).min()
    }

    /// Recycles whole segments below `floor`.
    ///
    /// # Errors
    /// [`Error::Poisoned`].
    pub(super) fn recycle_below(&mut self, floor: Lsn) -> Result<Lsn, Error> {
        if let Some(cause) = self.log.poison() {
            return Err(Error::Poisoned { cause: cause.clone() });
        }
        let start = self.log.recycle_below(floor, &mut self.out);
        self.submit();
        Ok(start)
    }

    /// Writes everything that was appended, and waits until no operation is in flight.
    ///
    /// # Errors
    /// [`Error::Poisoned`], and a shortage that keeps blocks from being written.
    pub(super) fn flush(&mut self, timer: &Timer) -> Result<(), Error> {
        // The shortage may be over, so refused operations get another attempt at once.
        if self.log.poison().is_none() {
            for (op, io) in self.retries.due(Micros(u64::MAX)) {
                self.disk.submit(op, io);
            }
        }

        loop {
            self.step(timer.now(), Lsn::ZERO, &mut Vec::new(), 0);
            if let Some(cause) = self.log.poison() {
                return Err(Error::Poisoned { cause: cause.clone() });
            }
            if self.log.is_idle() && !self.log.appender().has_pending() {
                return Ok(());
            }
            if !self.retries.awaits_disk() {
                // Blocks wait for a segment that cannot be created or opened.
                let fault = self.retries.refusal().or(self.log.space_fault()).cloned();
                return Err(fault.map_or(Error::Closed, Error::Io));
            }
            self.disk.reap(Some(REAP_WAIT), &mut self.completions);
        }
    }

    /// Writes what the disk has room for, and then the clean-close mark.
    ///
    /// # Errors
    /// As [`Core::flush`], but a shortage is an error only if records are dropped.
    pub(super) fn close(&mut self, timer: &Timer) -> Result<(), Error> {
        let flushed = self.flush(timer);
        if flushed.is_ok() || self.log.is_out_of_space() {
            match self.mark_clean() {
                Err(fault) if fault.shortage().is_none() => return Err(fault.into()),
                // Every record is safe without the mark, and the next opening recovers the log.
                _ => {}
            }
        } else if !flushed.as_ref().is_err_and(Error::is_retryable) {
            return flushed;
        }

        let has_dropped_records = self.log.records_end() > self.log.durable().max(self.opened_end);
        if has_dropped_records { flushed } else { Ok(()) }
    }

    /// Writes the clean-close mark. Nothing may have been written after the durable LSN.
    fn mark_clean(&mut self) -> Result<(), DiskError> {
        let end = self.log.durable();
        let mark = CleanMark { log: self.log.id(), end, hash: self.log.durable_hash() }.encode();

        // After a power cut, there is either no mark or this one.
        self.disk.blocking().replace(
            FileId::NEW_CLEAN_MARK,
            FileId::CleanMark,
            mark.to_vec().into(),
        )
    }
}

impl LogDriver for Shared {
    fn appender(&self) -> &Appender {
        &self.appender
    }

    fn now(&self) -> Micros {
        self.timer.now()
    }

    /// Does all work that is due, or leaves it to the thread that already does it.
    fn drive(&self) {
        self.step(&mut Vec::new(), 0);
    }

    /// Performing a due write on this thread saves two thread switches.
    fn drive_and_write(&self) {
        let mut caller_writes = Vec::new();
        self.step(&mut caller_writes, 1);
        for (op, io) in caller_writes {
            self.disk.run_inline(op, &io);
            drop(io);
            self.drive();
        }
    }
}

impl Shared {
    pub(super) fn new(core: Core, timer: Arc<Timer>) -> Self {
        Self {
            appender: Arc::clone(core.log.appender()),
            durable: Arc::new(Watermark::new(core.log.durable())),
            disk: core.disk.clone(),
            core: CombiningLock::new(Some(core)),
            timer,
        }
    }

    /// Schedules [`Shared::drive`] for a little later, unless a caller waits before.
    pub(super) fn drive_soon(&self) {
        self.timer.wake_at(self.timer.now().plus(LAZY_FLUSH_DELAY));
    }

    /// Leaves up to `max_caller_writes` durable writes to the caller, in `caller_writes`.
    fn step(&self, caller_writes: &mut Vec<(OpId, DiskOp)>, max_caller_writes: usize) {
        let step = |core: &mut Option<Core>| {
            let core = core.as_mut()?;
            core.step(self.timer.now(), self.durable.awaited(), caller_writes, max_caller_writes);
            Some((core.log.durable(), core.log.poison().cloned(), core.deadline()))
        };

        self.core.drive(step, |stepped| {
            let Some((durable, poison, deadline)) = stepped else { return };
            if self.durable.sleeping_threads(durable) > MANY_SLEEPERS {
                self.disk.hand_off_next();
            }

            self.durable.advance(durable);
            if let Some(cause) = poison {
                self.durable.fail(Error::Poisoned { cause });
            }
            if let Some(deadline) = deadline {
                self.timer.wake_at(deadline);
            }
        });
    }

    /// Records that an append has waited for space since `began`.
    pub(super) fn record_stall_since(&self, began: Micros) {
        let waited = self.timer.now().since(began);
        self.with_core(|core| {
            if let Some(core) = core {
                core.metrics.record_stall(waited);
            }
        });
    }

    /// Calls `look` with the log, without a step. A thread that finds the log locked meanwhile
    /// leaves its step to this one.
    pub(super) fn with_core<R>(&self, look: impl FnOnce(Option<&mut Core>) -> R) -> R {
        let (result, is_due) = self.core.visit(|core| look(core.as_mut()));
        if is_due {
            self.drive();
        }
        result
    }

    /// Takes the log away from all handles. Returns `None` if another thread has already done so.
    pub(super) fn take_core(&self) -> Option<Core> {
        self.appender.close();
        let (core, _) = self.core.visit(Option::take);
        core
    }

    /// Returns the disk and the directory lock for the next opening. The handles of this opening
    /// stay closed.
    pub(super) fn release(&self, core: Core) -> (PlainDisk, DirLock) {
        self.timer.stop();
        (core.disk, core.lock)
    }

    pub(super) fn method(&self) -> WriteMethod {
        self.disk.method()
    }

    pub(super) fn timer(&self) -> &Timer {
        &self.timer
    }

    /// Ends a log that was taken: stops all writes, waits for the threads, and unlocks the
    /// directory. Remaining waiters get `error`.
    pub(super) fn shut_down(&self, core: Core, error: Error) {
        core.disk.close();
        self.timer.stop();
        // ORDER: nothing is written any more when the next process can lock the directory.
        drop(core.lock);
        self.durable.fail(error);
    }
}
