//! Reads of the replicated state, which wait until the local state is as recent as the caller
//! requires.
//!
//! Right after a replica opens, its state may be arbitrarily stale, partly replayed or even empty.
//! The replica therefore catches up with its primary once before it serves any read.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use outrigger_replica::ReadLevel;
use outrigger_wal::Lsn;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{OpenState, Owner, PATIENT_INTERVAL, StateHandle};
use crate::process::{blocking_task, on_runtime};
use crate::state_machine::{ReplicatedState, Seen};
use crate::{Error, ErrorKind};

impl<S: ReplicatedState> StateHandle<S> {
    /// Waits until the local state is as recent as `level` requires, and calls `look` with it.
    ///
    /// In a group, every level works on any node with data, and waits through a failover. In a
    /// cluster, a linearizable read needs the primary. With a state in memory, commands wait while
    /// `look` runs, and later reads wait for them. For long work, return a clone of what you need.
    ///
    /// If the store [runs ahead](outrigger_replica::StateStore::runs_ahead), `look` may see changes
    /// that are not committed yet. Its result is then returned only once they are.
    ///
    /// # Errors
    /// - [`ErrorKind::Timeout`] if the state is not recent enough within the
    ///   [time limit](Self#time-limit), or [`ErrorKind::CatchingUp`] if by then the replica has not
    ///   caught up once since its start
    /// - [`ErrorKind::Refused`] if the write of a token was lost, or is too old to check
    /// - [`ErrorKind::NotPrimary`] on a witness, for a linearizable read on a mirror of a cluster, or
    ///   if the epoch ends before such changes commit
    /// - [`ErrorKind::CorruptState`] for a linearizable read on a node with a
    ///   [state mismatch](crate::StateMismatch)
    /// - [`ErrorKind::Overloaded`] if the read would have to wait, and
    ///   [too many](crate::NodeConfig::max_pending_reads) do already
    /// - [`ErrorKind::Closed`] once the replica has failed or is shut down
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn read<T>(
        &self,
        level: ReadLevel,
        look: impl FnOnce(&S::View) -> T,
    ) -> Result<T, Error> {
        let (found, seen) = match self.look_at_once(level, look) {
            Ok(looked) => looked?,
            Err(look) => self.readable(level).await?.look(look)?,
        };
        self.owner.settle(seen).await?;
        Ok(found)
    }

    /// Calls `look` if the read has nothing to wait for, and returns it otherwise.
    pub(super) fn look_at_once<T, F: FnOnce(&S::View) -> T>(
        &self,
        level: ReadLevel,
        look: F,
    ) -> Result<Result<(T, Seen), Error>, F> {
        if level != ReadLevel::Local {
            return Err(look);
        }

        let mut outcome = Some(Err(look));
        self.owner.lend_for_local_read(&mut |state| {
            if state.has_caught_up()
                && state.replica.wait_for_read().is_none()
                && let Some(reader) = S::reader(&state.store, &state.replica)
                && let Some(Err(look)) = outcome.take()
            {
                outcome = Some(Ok(state.look(&reader, look)));
            }
        });
        outcome.unwrap_or_else(|| Ok(Err(super::no_replica())))
    }

    /// As [`Self::read`], but calls `look` on one of Tokio's threads for blocking work. Use it for
    /// a state on disk, and for any read that takes long. Commands of a state in memory wait for it
    /// all the same.
    ///
    /// # Errors
    /// As [`Self::read`].
    ///
    /// # Cancel safety
    /// If the future is dropped, a `look` that has begun runs to its end.
    pub async fn spawn_read<T: Send + 'static>(
        &self,
        level: ReadLevel,
        look: impl FnOnce(&S::View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let readable = self.readable(level).await?;

        // The read may wait for a thread, and does so even if its caller has gone.
        let permit = self.owner.reads().admit().ok_or_else(too_many_reads)?;
        let looking = blocking_task(move || {
            let _permit = permit;
            readable.look(look)
        });
        let (found, seen) = looking.await?;
        self.owner.settle(seen).await?;
        Ok(found)
    }

    /// Waits until this replica has applied log after `seen`, and returns how far it has applied.
    /// Begin with `Lsn::ZERO`, read the state after each call, and pass on the result: then no
    /// change is missed. It may also return when no command has changed anything. The result never
    /// lies inside a large command, so a state can retain the log from there.
    ///
    /// It has no time limit, and goes on waiting through failovers and rebuilds.
    ///
    /// # Errors
    /// [`ErrorKind::NotPrimary`] on a witness, and [`ErrorKind::Closed`] once the replica has failed
    /// or is shut down.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn changed(&self, seen: Lsn) -> Result<Lsn, Error> {
        let applied = async {
            loop {
                // Not the store, which a wait that nobody polls would keep from being rebuilt.
                let log = (self.owner.open_state())
                    .map(|it| (it.replica.clone(), S::replies(&it.store).whole.clone()));
                if let Some((replica, whole)) = log
                    && let Ok(applied) = whole.after(seen, &replica).await
                {
                    return applied;
                }
                sleep(PATIENT_INTERVAL).await;
            }
        };
        let applied = pin!(self.owner.while_readable(ReadLevel::Local, applied));
        on_runtime(self.owner.runtime(), applied).await
    }

    /// Only the wait uses the owner's runtime. The reader's closure stays within the caller's.
    pub(super) async fn readable(&self, level: ReadLevel) -> Result<Readable<S>, Error> {
        let owner = &self.owner;
        let reads = owner.reads();

        // A linearizable read always waits, and would send a request before it is refused below.
        if level == ReadLevel::Linearizable && reads.is_full() {
            return Err(too_many_reads());
        }

        let mut readable = pin!(async {
            let deadline = Instant::now() + owner.timeout();
            let readable = owner.readable(level, deadline).await?;
            let Some(wait) = readable.state.replica.wait_for_read() else { return Ok(readable) };

            // Reads that follow each other would otherwise keep commands waiting for ever.
            let replica = readable.state.replica.clone();
            drop(readable);
            while replica.wait_for_read() == Some(wait) {
                if Instant::now() >= deadline {
                    return Err(behind_slow_read());
                }
                sleep_until(deadline.min(Instant::now() + reads.retry_interval())).await;
            }
            owner.readable(level, deadline).await
        });
        let mut permit = None;
        let counted = std::future::poll_fn(|context| {
            let polled = readable.as_mut().poll(context);
            if polled.is_pending() && permit.is_none() {
                permit = Some(reads.admit().ok_or_else(too_many_reads)?);
            }
            polled
        });
        on_runtime(owner.runtime(), counted).await
    }
}

fn behind_slow_read() -> Error {
    Error::new(ErrorKind::Timeout, "commands wait for a slow read, and this read waits for them")
        .with_advice("let a long read return a clone of what it needs, and work on that")
}

fn too_many_reads() -> Error {
    Error::new(ErrorKind::Overloaded, "too many reads are waiting already")
        .with_advice("repeat the read after a pause, or on another node")
}

/// A state that is recent enough for a read.
pub(crate) struct Readable<S: ReplicatedState> {
    reader: S::Reader,
    state: Arc<OpenState<S>>,
}

impl<S: ReplicatedState> Readable<S> {
    pub(super) fn look<T>(self, look: impl FnOnce(&S::View) -> T) -> Result<(T, Seen), Error> {
        self.state.look(&self.reader, look)
    }
}

impl<S: ReplicatedState> OpenState<S> {
    fn look<T>(
        &self,
        reader: &S::Reader,
        look: impl FnOnce(&S::View) -> T,
    ) -> Result<(T, Seen), Error> {
        let found = S::read(&self.store, reader, look)?;
        Ok((found, S::seen(reader, &self.replica)))
    }
}

impl<S: ReplicatedState> dyn Owner<S> {
    /// Waits for `work`, unless reads at this level turn out to be impossible here.
    pub(crate) async fn while_readable<T>(
        &self,
        level: ReadLevel,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let is_impossible = || self.check_can_read(level).is_err();
        let mut work = std::pin::pin!(work);
        loop {
            self.check_can_read(level)?;
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                // The block saves an allocation if `work` is done at once.
                () = async { self.until(&is_impossible).await } => {}
            }
        }
    }

    /// Returns the state once it is as recent as `level` requires.
    pub(crate) async fn readable(
        &self,
        level: ReadLevel,
        deadline: Instant,
    ) -> Result<Readable<S>, Error> {
        let attempts = async {
            loop {
                match self.try_readable(level, deadline).await {
                    Ok(readable) => return Ok(readable),
                    Err(error) if error.kind() == ErrorKind::Refused => return Err(error),
                    Err(_) if Instant::now() < deadline => {
                        sleep_until(deadline.min(Instant::now() + self.reads().retry_interval()))
                            .await;
                    }
                    Err(error) if self.open_state().is_some_and(|it| it.has_caught_up()) => {
                        return Err(error.with_kind(ErrorKind::Timeout));
                    }
                    Err(error) => {
                        let waiting = self.waiting().filter(|_| self.open_state().is_none());
                        let reason = waiting.unwrap_or_else(|| error.to_string());
                        let message = format!("this node has not caught up yet: {reason}");
                        return Err(Error::new(ErrorKind::CatchingUp, message));
                    }
                }
            }
        };
        self.while_readable(level, attempts).await?
    }

    /// Returns how far the replica has applied the log, once it has caught up.
    pub(crate) async fn applied(&self, deadline: Instant) -> Result<Lsn, Error> {
        Ok(self.readable(ReadLevel::Local, deadline).await?.state.replica.status().applied)
    }

    pub(crate) async fn try_readable(
        &self,
        level: ReadLevel,
        deadline: Instant,
    ) -> Result<Readable<S>, Error> {
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let state = self.open_state().ok_or_else(super::no_replica)?;
        let replica = state.replica.clone();
        let has_caught_up = state.has_caught_up();

        // A rebuild waits until nobody holds the store, and the primary may be unable to answer
        // before that rebuild is done. So the store is not held during the waits.
        let weak = Arc::downgrade(&state);
        drop(state);
        let state = || weak.upgrade().ok_or_else(super::no_replica);

        let is_linearizable = level == ReadLevel::Linearizable;
        if is_linearizable || !has_caught_up {
            // A primary serves only once it has applied all earlier epochs.
            if replica.serving_epoch().is_none() {
                self.catch_up(&replica, level, deadline).await?;
            } else if is_linearizable {
                replica.readable(level, time_left()).await?;
            }

            // A new database has no tables before its first migration.
            if !has_caught_up && self.awaits_migration() {
                return Err(Error::new(ErrorKind::CatchingUp, "its schema is being migrated"));
            }
            state()?.caught_up.store(true, Ordering::Release);
        }
        if !is_linearizable {
            replica.readable(level, time_left()).await?;
        }

        let state = state()?;
        let reader = S::reader(&state.store, &replica)
            .ok_or_else(|| Error::new(ErrorKind::CatchingUp, "the store is being reopened"))?;
        Ok(Readable { reader, state })
    }

    /// Waits until everything that a reader has seen is committed.
    pub(super) async fn settle(&self, seen: Seen) -> Result<(), Error> {
        let is_committed = match seen {
            Seen::Committed => true,
            Seen::InDoubt => false,
            Seen::Pending(pending) => {
                let commit = pin!(async { timeout(self.timeout(), pending.committed()).await });
                let outcome = on_runtime(self.runtime(), commit).await;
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
}
