//! The waits that come before a read: until the state of this node is recent enough.
//!
//! For a linearizable read, a mirror asks its primary how far the log is committed, and waits until
//! it has applied that much (ReadIndex, section 6.4 of Ongaro's dissertation on Raft). A replica
//! that has just opened may be arbitrarily old or even empty, so it does the same once before it
//! serves any read.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::{ReadLevel, ReadToken, Replica};
use outrigger_wal::Lsn;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{NodeRequest, NodeResponse};
use super::{Node, NodeRole, RETRY_INTERVAL, Shared};
use crate::state_machine::{ReplicatedState, Seen};
use crate::{Error, ErrorKind};

/// Pause between two attempts of a wait that has no time limit.
const PATIENT_INTERVAL: Duration = Duration::from_millis(50);

impl<S: ReplicatedState> Node<S> {
    /// As [`Node::read`], but calls `look` on one of Tokio's threads for blocking work. Use it for
    /// a state on disk, and for any read that takes long.
    ///
    /// # Errors
    /// As [`Node::read`].
    ///
    /// # Cancel safety
    /// If the future is dropped, a `look` that has begun runs to its end.
    pub async fn spawn_read<T: Send + 'static>(
        &self,
        level: ReadLevel,
        look: impl FnOnce(&S::View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let readable = self.shared.readable(level).await?;
        let (found, seen) = super::blocking_task(move || readable.look(look)).await?;
        self.shared.settle(seen).await?;
        Ok(found)
    }

    /// Waits until this node has applied log after `seen`, and returns how far it has applied.
    /// Begin with `Lsn::ZERO`, read the state after each call, and pass on the result: then no
    /// change is missed. It may also return when no command has changed anything.
    ///
    /// It has no time limit, and goes on waiting through failovers and rebuilds.
    ///
    /// # Errors
    /// [`ErrorKind::NotPrimary`] on a witness, and [`ErrorKind::Closed`] once the node has failed
    /// or is shut down.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn changed(&self, seen: Lsn) -> Result<Lsn, Error> {
        let applied = async {
            loop {
                // Not the store, which a wait that nobody polls would keep from being rebuilt.
                let replica = self.shared.running().map(|it| it.member.replica().clone());
                if let Some(replica) = replica
                    && let Ok(applied) = replica.applied(seen.saturating_add(1)).await
                {
                    return applied;
                }
                sleep(PATIENT_INTERVAL).await;
            }
        };
        self.shared.while_holding_data(applied).await
    }
}

/// A state that is recent enough for a read.
pub(super) struct Readable<S: ReplicatedState> {
    reader: S::Reader,
    replica: Replica,
}

impl<S: ReplicatedState> Readable<S> {
    pub(super) fn look<T>(self, look: impl FnOnce(&S::View) -> T) -> Result<(T, Seen), Error> {
        let found = S::read(&self.reader, look)?;
        Ok((found, S::seen(&self.reader, &self.replica)))
    }
}

impl<S: ReplicatedState> Shared<S> {
    fn check_holds_data(&self) -> Result<(), Error> {
        self.check_open()?;
        if self.local.status.borrow().role == NodeRole::Witness {
            return Err(Error::new(ErrorKind::NotPrimary, "this node votes, but holds no data"));
        }
        if self.local.outlook.read().is_removed {
            return Err(Error::new(ErrorKind::Closed, "this node was removed from its group"));
        }
        Ok(())
    }

    pub(super) fn check_open(&self) -> Result<(), Error> {
        let failed = self.local.status.borrow().failed.as_ref().map(ToString::to_string);
        let reason = failed.or_else(|| self.is_closing().then(|| "it was shut down".to_owned()));
        reason.map_or(Ok(()), |reason| {
            Err(Error::new(ErrorKind::Closed, format_args!("this node has stopped: {reason}")))
        })
    }

    /// Waits for `work`, unless this node stops or turns out to be a witness.
    async fn while_holding_data<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let (mut status, mut work) = (self.local.status.subscribe(), std::pin::pin!(work));
        loop {
            self.check_holds_data()?;
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                _ = self.unless_closed(status.changed()) => {}
            }
        }
    }

    /// Returns the state once it is as recent as `level` requires.
    pub(super) async fn readable(&self, level: ReadLevel) -> Result<Readable<S>, Error> {
        let deadline = Instant::now() + self.local.config.write_timeout;
        let attempts = async {
            loop {
                match self.try_readable(level, deadline).await {
                    Ok(readable) => return Ok(readable),
                    Err(error) if error.kind() == ErrorKind::Refused => return Err(error),
                    Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                    Err(error) if self.running().is_some_and(|it| it.has_caught_up()) => {
                        return Err(error.with_kind(ErrorKind::Timeout));
                    }
                    Err(error) => {
                        let message = format!("this node has not caught up yet: {error}");
                        return Err(Error::new(ErrorKind::CatchingUp, message));
                    }
                }
            }
        };
        self.while_holding_data(attempts).await?
    }

    async fn try_readable(
        &self,
        level: ReadLevel,
        deadline: Instant,
    ) -> Result<Readable<S>, Error> {
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let is_open = self.local.outlook.read().is_open;
        let running = self.running().filter(|_| is_open).ok_or_else(super::no_replica)?;
        let replica = running.member.replica().clone();
        let has_caught_up = running.has_caught_up();

        // A rebuild waits until nobody holds the store, and the primary may be unable to answer
        // before that rebuild is done. So the store is not held during the waits.
        let weak = Arc::downgrade(&running);
        drop(running);
        let running = || weak.upgrade().ok_or_else(super::no_replica);

        let is_linearizable = level == ReadLevel::Linearizable;
        if is_linearizable || !has_caught_up {
            // A primary serves only once it has applied all earlier epochs.
            let latest = if replica.serving_epoch().is_some() {
                if is_linearizable { level } else { ReadLevel::Local }
            } else {
                ReadLevel::Token(self.ask_read_index(deadline).await?)
            };
            replica.readable(latest, time_left()).await?;
            running()?.caught_up.store(true, Ordering::Release);
        }
        if !is_linearizable {
            replica.readable(level, time_left()).await?;
        }

        let reader = S::reader(&running()?.store, &replica)
            .ok_or_else(|| Error::new(ErrorKind::CatchingUp, "the store is being reopened"))?;
        Ok(Readable { reader, replica })
    }

    /// Waits until everything that a reader has seen is committed.
    pub(super) async fn settle(&self, seen: Seen) -> Result<(), Error> {
        let is_committed = match seen {
            Seen::Committed => true,
            Seen::InDoubt => false,
            Seen::Pending(pending) => {
                let outcome = timeout(self.local.config.write_timeout, pending.committed()).await;
                let message = "the changes that this read has seen were not committed in time";
                outcome.map_err(|_| Error::new(ErrorKind::Timeout, message))?.is_committed()
            }
        };

        if is_committed {
            return Ok(());
        }
        let message =
            "the epoch has ended before the changes that this read has seen were committed";
        Err(Error::new(ErrorKind::NotPrimary, message).with_advice("read again"))
    }

    async fn ask_read_index(&self, deadline: Instant) -> Result<ReadToken, Error> {
        let request = NodeRequest::ReadIndex;
        let reason = match self.forwarder.forward(&self.local, &request, deadline).await {
            NodeResponse::ReadIndex(token) => return Ok(token.into()),
            NodeResponse::NotWritten(reason) | NodeResponse::InDoubt(reason) => reason,
            _ => "the primary sent an unexpected answer".to_owned(),
        };
        let message = format!("no primary has confirmed what is committed: {reason}");
        Err(Error::new(ErrorKind::Unreachable, message))
    }
}

/// Answers [`NodeRequest::ReadIndex`]. It is a token, because a bare LSN would also be reached by
/// a mirror whose log has diverged after a forced failover.
pub(super) async fn read_index(replica: &Replica, limit: Duration) -> NodeResponse {
    let confirmed = replica.read_index(limit).await;
    match confirmed.map(|end| (replica.epoch_at(end), end)) {
        Ok((Some(epoch), end)) => NodeResponse::ReadIndex(ReadToken { epoch, end }.into()),
        Ok((None, _)) => NodeResponse::NotWritten("its log is empty".to_owned()),
        Err(error) => NodeResponse::NotWritten(error.to_string()),
    }
}

/// Catches up before anybody reads, so that local reads work even if the primary is gone by then.
pub(super) async fn catch_up<S: ReplicatedState>(weak: Weak<Shared<S>>) {
    while let Some(shared) = weak.upgrade() {
        let mut status = shared.local.status.subscribe();
        let is_starting = status.borrow().role == NodeRole::Starting;
        let must_retry = !is_starting && {
            let deadline = Instant::now() + shared.local.config.write_timeout;
            let attempt = shared.try_readable(ReadLevel::Local, deadline);
            matches!(shared.while_holding_data(attempt).await, Ok(Err(_)))
        };
        drop(shared);
        if must_retry {
            sleep(PATIENT_INTERVAL).await;
        } else {
            status.changed().await.ok();
        }
    }
}
