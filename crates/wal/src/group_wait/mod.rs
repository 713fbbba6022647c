//! The writer's side of group commit: a future that waits for an LSN, and starts the next write
//! when it is due.

mod parking;
#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use self::parking::{block_for, unparker};
use crate::append::Appender;
use crate::error::Error;
use crate::group_commit::{Successor, WriterRole};
use crate::lsn::{Lsn, Micros};
use crate::watermark::Wait;

/// The owner of a [`Log`](crate::log::Log), as waiting writers see it.
pub trait LogDriver {
    /// Returns the appender of the log.
    fn appender(&self) -> &Appender;

    /// Returns the time on the clock with which the log is polled.
    fn now(&self) -> Micros;

    /// Polls the log, without blocking.
    fn drive(&self);

    /// Polls the log, and may perform the next write on the calling thread.
    fn drive_and_write(&self);
}

/// A wait for an LSN that also starts the write of the records before it, when that is due.
///
/// The writer joins the group commit only when it really waits, so that a wait which is kept for
/// later holds nobody.
#[must_use = "a wait does nothing unless it is awaited"]
pub struct GroupWait<D: Deref<Target: LogDriver>> {
    wait: Wait,
    writer: Writer<D>,
}

/// Leaves the group commit when it is dropped.
struct Writer<D: Deref<Target: LogDriver>> {
    driver: D,
    end: Lsn,
    has_joined: bool,
}

impl<D: Deref<Target: LogDriver> + Unpin> GroupWait<D> {
    /// Wraps a wait for a watermark that follows the log of `driver`.
    pub const fn new(driver: D, wait: Wait) -> Self {
        Self { writer: Writer { driver, end: wait.lsn(), has_joined: false }, wait }
    }

    /// Blocks until the LSN is reached. The calling thread may perform the write itself.
    ///
    /// # Errors
    /// The error that ended the watermark before that.
    pub fn blocking(self) -> Result<Lsn, Error> {
        let Self { mut wait, mut writer } = self;
        while !wait.is_over() {
            let writer_role = writer.writer_role(unparker);
            if writer_role.must_poll {
                writer.driver.drive_and_write();
            }
            if !writer_role.is_leader {
                break;
            }

            // The leader also wakes when the hold ends, so it cannot sleep on the watermark alone.
            if Pin::new(&mut wait).poll(&mut Context::from_waker(&unparker())).is_pending() {
                thread::park();
            }
        }
        wait.blocking()
    }

    /// Blocks until the LSN is reached, or returns `None` after `timeout`. Another thread performs
    /// the write, because the disk may hang.
    pub fn blocking_for(self, timeout: Duration) -> Option<Result<Lsn, Error>> {
        block_for(timeout, self)
    }
}

impl<D: Deref<Target: LogDriver> + Unpin> Future for GroupWait<D> {
    type Output = Result<Lsn, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = Pin::new(&mut self.wait).poll(context);
        if polled.is_ready() {
            self.writer.leave();
        } else if self.writer.writer_role(|| context.waker().clone()).must_poll {
            self.writer.driver.drive();
        }
        polled
    }
}

impl<D: Deref<Target: LogDriver>> Writer<D> {
    fn writer_role(&mut self, waker: impl FnOnce() -> Waker) -> WriterRole {
        let now = self.driver.now();
        self.driver.appender().take_writer_role(|group| {
            if !std::mem::replace(&mut self.has_joined, true) {
                group.join(self.end);
            }
            group.writer_role(now, self.end, waker)
        })
    }

    fn leave(&mut self) {
        if !std::mem::take(&mut self.has_joined) {
            return;
        }

        let appender = self.driver.appender();
        match appender.leave_group(self.end) {
            Successor::Leader(leader) => leader.wake(),
            Successor::LeavingWriter if appender.has_pending() && appender.claim_flush() => {
                self.driver.drive()
            }
            Successor::LeavingWriter | Successor::Nobody => {}
        }
    }
}

impl<D: Deref<Target: LogDriver>> Drop for Writer<D> {
    fn drop(&mut self) {
        self.leave();
    }
}
