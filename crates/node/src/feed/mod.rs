//! The change feed: committed commands or records, read from the log of a replica in this process.
//!
//! A feed reads the log without registering with the replica, so a slow subscriber delays neither
//! commits nor the recycling of the log. One that keeps up finds the blocks in memory, and needs no
//! other thread.
//!
//! - `source` is what differs between a node, an instance of a cluster and a mirrored log.
//! - `scan` finds the records in the blocks of the log.
//! - `single_replica` serves the sources that have no group to ask.

mod scan;
pub(crate) mod single_replica;
mod source;

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use futures_core::Stream;
use outrigger_wal::Lsn;
use tokio::runtime::Handle;
use tokio::time::sleep;

use self::scan::{Batch, Position};
pub(crate) use self::source::{Change, FeedSource, OpenLog, as_record};
use crate::overload::Permit;
use crate::process::{BoxFuture, blocking_task, in_task, on_runtime};
use crate::state_machine::ReplicatedState;
use crate::{Error, ErrorKind};

/// How long a feed waits before it reports a stale replica, so that a subscriber that retries at once
/// does not spin.
pub(crate) const STALE_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two attempts to ask a primary where the committed log ends.
const READ_INDEX_INTERVAL: Duration = Duration::from_millis(100);

/// The committed changes of a log with their LSNs, in the order of `apply`.
///
/// For a state machine these are its commands. For an [`Engine`](crate::Engine) and a
/// [`MirroredLog`](crate::MirroredLog) they are the [records](outrigger_wal::Record) that a mirror's
/// store gets. [`StateHandle::subscribe`](crate::StateHandle::subscribe) says where a feed can start.
///
/// As a `Stream` it yields the results of [`recv`](Self::recv), and ends after the first error.
/// Like a clone of its node, a feed keeps the node open.
pub struct ChangeFeed<S: ReplicatedState> {
    source: Arc<dyn FeedSource<S::Change>>,
    start: Start,
    batch: Batch<S::Change>,
    next_batch: Option<BoxFuture<'static, Result<Batch<S::Change>, Error>>>,
    time: Option<SystemTime>,
    has_ended: bool,
    /// Taken by the first `recv` that finds room.
    permit: Option<Permit>,
}

/// Whether the log had reached the start of a feed when that was created.
enum Start {
    Reached,
    Unknown(BoxFuture<'static, Result<(), Error>>),
    /// This lasts, because the feed would skip whatever fills the log up to its start.
    Refused(Error),
}

impl<S: ReplicatedState> ChangeFeed<S> {
    pub(crate) fn new(source: Arc<dyn FeedSource<S::Change>>, from: Lsn) -> Self {
        let applied = source.open_log().map_or(Lsn::ZERO, |log| log.replica().applied_lsn());
        let start = if from <= applied {
            Start::Reached
        } else {
            // A task, because the log may have grown past `from` by the first `recv`.
            let check = check_reached(Arc::clone(&source), from);
            Start::Unknown(Box::pin(in_task(source.runtime(), check)))
        };

        let batch = Batch { changes: VecDeque::new(), next: Position::after(from) };
        Self { source, start, batch, next_batch: None, time: None, has_ended: false, permit: None }
    }

    /// Waits for the next change, without a time limit. Its LSN is where it ends in the log.
    ///
    /// # Errors
    /// - [`ErrorKind::NotRetained`] if this replica no longer has the change
    /// - [`ErrorKind::InvalidLsn`] if the feed was to start after the end of the committed log, or
    ///   inside a record. Such a feed never delivers anything
    /// - [`ErrorKind::Stale`] if no change arrives while the node is
    ///   [stale](crate::NodeStatus::stale), or is not [ready](crate::Readiness) for as long as it
    ///   takes to become stale. Outside a group, if the replica has had no primary for 5 s. Another
    ///   replica may have newer changes then
    /// - [`ErrorKind::CorruptLog`] if the change cannot be read
    /// - [`ErrorKind::Overloaded`] while the replica has [too many](crate::NodeConfig::max_feeds)
    ///   other feeds
    /// - an error of [`StateHandle::changed`](crate::StateHandle::changed)
    ///
    /// After an error, the next call retries from the same position.
    ///
    /// # Cancel safety
    /// No change is lost if the future is dropped.
    pub async fn recv(&mut self) -> Result<(Lsn, S::Change), Error> {
        std::future::poll_fn(|context| self.poll_recv(context)).await
    }

    /// Returns when the primary wrote the change that was received last; `None` before the first.
    ///
    /// The time is in the log, so it is the same on every replica. It may be earlier than that of a
    /// change that the primary had not applied yet, or of any earlier record of an engine, whereas
    /// [`ApplyContext::time`](crate::ApplyContext::time) is the latest of these times so far.
    #[must_use]
    pub const fn time(&self) -> Option<SystemTime> {
        self.time
    }

    pub(crate) fn runtime(&self) -> &Handle {
        self.source.runtime()
    }

    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Result<(Lsn, S::Change), Error>> {
        if self.permit.is_none() {
            self.permit = Some(self.source.feeds().admit().ok_or_else(too_many_feeds)?);
        }

        if let Start::Unknown(check) = &mut self.start
            && let Poll::Ready(verdict) = check.as_mut().poll(context)
        {
            self.start = verdict.map_or_else(Start::Refused, |()| Start::Reached);
        }

        loop {
            match &self.start {
                Start::Refused(error) => return Poll::Ready(Err(error.clone())),
                Start::Unknown(_) if !self.batch.changes.is_empty() => return Poll::Pending,
                Start::Unknown(_) | Start::Reached => {}
            }

            if let Some(Change { end, time, value }) = self.batch.changes.pop_front() {
                self.time = time;
                return Poll::Ready(Ok((end, value)));
            }

            // The feed owns the pending read, so a cancelled `recv` loses no progress.
            let pending = self.next_batch.get_or_insert_with(|| {
                Box::pin(next_batch(Arc::clone(&self.source), self.batch.next.clone()))
            });
            let batch = ready!(pending.as_mut().poll(context));
            self.next_batch = None;
            self.batch = batch?;
        }
    }
}

impl<S: ReplicatedState> Stream for ChangeFeed<S> {
    type Item = Result<(Lsn, S::Change), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        let item = ready!(self.poll_recv(context));
        self.has_ended = item.is_err();
        Poll::Ready(Some(item))
    }
}

impl<S: ReplicatedState> Unpin for ChangeFeed<S> {}

impl<S: ReplicatedState> fmt::Debug for ChangeFeed<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeFeed").field("seen", &self.batch.next.seen).finish_non_exhaustive()
    }
}

/// Returns the first and the last LSN from which a feed can start.
pub(crate) async fn log_range<T: 'static>(
    log: Box<dyn OpenLog<T>>,
) -> Result<RangeInclusive<Lsn>, Error> {
    blocking_task(move || {
        let first = scan::first_readable(&*log);
        if log.replica().has_stopped() {
            return Err(single_replica::closed());
        }
        let first = first?;
        Ok(first..=log.last_whole().max(first))
    })
    .await
}

/// Finds out whether the committed log reaches `from`. Only a primary that has confirmed its role
/// can deny that, because any other replica may lag.
async fn check_reached<T>(source: Arc<dyn FeedSource<T>>, from: Lsn) -> Result<(), Error> {
    let confirmed = async {
        loop {
            match source.read_index().await {
                Ok(end) if end >= from => return Ok(()),
                Ok(end) => return Err(beyond_end(from, end)),
                Err(error) if error.kind() == ErrorKind::Closed => return Err(error),
                Err(_) => sleep(READ_INDEX_INTERVAL).await,
            }
        }
    };

    tokio::select! {
        biased;
        verdict = confirmed => verdict,
        Ok(_) = source.changed(Lsn(from.0.saturating_sub(1))) => Ok(()),
    }
}

/// Waits until the replica has applied the log past `from`, and reads the next changes.
async fn next_batch<T: Send + 'static>(
    source: Arc<dyn FeedSource<T>>,
    from: Position,
) -> Result<Batch<T>, Error> {
    loop {
        // The block saves an allocation if there are changes at once.
        let stale = pin!(async { source.until_stale().await });
        tokio::select! {
            biased;
            changed = source.changed(from.seen) => changed?,
            reason = on_runtime(source.runtime(), stale) => return Err(stale_replica(&reason)),
        };
        let Some(log) = source.open_log() else { continue };

        if let Some(blocks) = scan::quick_blocks(&*log, &from) {
            let batch = scan::read_batch(&*log, from, Some(blocks));
            drop(log);

            // A subscriber that never catches up would otherwise keep its thread for itself.
            tokio::task::coop::consume_budget().await;
            return batch;
        }

        // The task drops the log, which in a feed that nobody polls would keep the store from being
        // rebuilt.
        let position = from.clone();
        let read = move || (scan::read_batch(&*log, position, None), log.replica().has_stopped());
        let (batch, has_stopped) = blocking_task(read).await;

        // A replica is closed without waiting for feeds, so an error from a closed one does not mean
        // that the log is corrupt. On the next pass, `changed` waits for a new replica, or fails if
        // there will be none.
        if batch.is_ok() || !has_stopped {
            return batch;
        }
    }
}

fn too_many_feeds() -> Error {
    Error::new(ErrorKind::Overloaded, "this replica has too many change feeds")
        .with_advice("drop one, or subscribe on another replica; a node has `max_feeds`")
}

fn stale_replica(reason: &str) -> Error {
    Error::new(ErrorKind::Stale, format!("this replica may miss changes: {reason}"))
        .with_advice("subscribe on another one, or try again later")
}

fn beyond_end(from: Lsn, end: Lsn) -> Error {
    scan::invalid_lsn(from, format_args!("the committed log ends at {end}"))
}
