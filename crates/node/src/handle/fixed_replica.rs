//! Backs a `StateHandle` with a single replica, as an instance of a cluster needs.
//!
//! Unlike in a node, the replica is never replaced, and failover is decided outside this crate.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use outrigger_replica::{ReadLevel, Replica, Role, Status, SyncLevel};
use outrigger_wal::{Epoch, Lsn};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use super::{OpenState, Owner, StateHandle, WriteOptions, Written, write_with_retries};
use crate::feed::single_replica;
use crate::overload::{Limit, MAX_FEEDS, MAX_PENDING_BYTES, MAX_PENDING_READS, MAX_PENDING_WRITES};
use crate::process::{BoxFuture, TaskThread};
use crate::state_machine::write::{MAX_MESSAGE_BYTES, Origin, Wait, Write, admit_command, append};
use crate::{Error, ErrorKind, ReplicatedState, WriteError};

const TIMEOUT: Duration = Duration::from_secs(10);

struct FixedReplica<S: ReplicatedState> {
    state: Arc<OpenState<S>>,
    writes: Arc<Limit>,
    reads: Arc<Limit>,
    feeds: Arc<Limit>,
    timers: TaskThread,
}

impl<S: ReplicatedState> StateHandle<S> {
    /// Returns a handle to a replica that was opened with this store and its hooks.
    #[doc(hidden)]
    pub fn of_replica(replica: Replica, store: Arc<S::Store>) -> Result<Self, Error> {
        let state = OpenState::new(replica, store);
        let timers = TaskThread::start("timers")?;
        let writes = Limit::new(MAX_PENDING_WRITES, MAX_PENDING_BYTES, timers.handle().clone());
        let reads = Limit::of_count(MAX_PENDING_READS, timers.handle().clone());
        let feeds = Limit::of_count(MAX_FEEDS, timers.handle().clone());

        let owner = FixedReplica { state, writes, reads, feeds, timers };
        owner.timers.spawn(Box::pin(note_catch_up(Arc::clone(&owner.state))));
        Ok(Self::new(Arc::new(owner), Arc::new(())))
    }
}

impl<S: ReplicatedState> Owner<S> for FixedReplica<S> {
    fn open_state(&self) -> Option<Arc<OpenState<S>>> {
        Some(Arc::clone(&self.state))
    }

    fn lend_for_local_read(&self, read: &mut dyn FnMut(&OpenState<S>)) {
        if !self.state.replica.has_stopped() {
            read(&self.state);
        }
    }

    fn check_open(&self) -> Result<(), Error> {
        check_open(&self.state.replica.status())
    }

    fn check_can_read(&self, level: ReadLevel) -> Result<(), Error> {
        let status = self.state.replica.status();
        check_open(&status)?;
        if level == ReadLevel::Linearizable && status.role == Role::Mirror {
            return Err(needs_primary());
        }
        Ok(())
    }

    fn shows_primary(&self, _: Epoch) -> bool {
        true
    }

    fn until<'a>(&'a self, is_done: &'a (dyn Fn() -> bool + Sync)) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // An error means that the replica has stopped, which ends the wait too.
            self.state.replica.until_role(|_| is_done()).await.ok();
        })
    }

    fn catch_up<'a>(
        &'a self,
        mirror: &'a Replica,
        level: ReadLevel,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if level == ReadLevel::Linearizable {
                return Err(needs_primary());
            }

            let caught_up = mirror.until(has_caught_up);
            let late = |_| Error::new(ErrorKind::Timeout, "it lags, or hears no primary");
            timeout_at(deadline, caught_up).await.map_err(late)??;
            Ok(())
        })
    }

    fn write_in(
        &self,
        epoch: Epoch,
        command: S::Command,
        WriteOptions { name, required_version, execution, .. }: WriteOptions,
    ) -> BoxFuture<'_, Result<Written<S::Reply>, WriteError>> {
        Box::pin(async move {
            // Only the nodes of a group announce versions of their commands.
            if required_version > 0 {
                return Err(WriteError::OlderReplica { required: required_version, lowest: 0 });
            }

            let OpenState { replica, store, appender, .. } = &*self.state;
            let (command, permit) = admit_command::<S>(command, MAX_MESSAGE_BYTES, &self.writes)?;
            let own = Write { command: &command, name, origin: Origin::Own, permit: &permit };
            let wait = Wait::new(SyncLevel::Durable, TIMEOUT, execution);
            let deadline = wait.deadline;

            let attempt = || async move {
                if replica.serving_epoch() != Some(epoch) {
                    return Err(WriteError::EpochEnded);
                }
                Ok(match append::<S>(appender, store, epoch, SystemTime::now(), own, deadline) {
                    Ok(logged) => logged.reply(replica, wait).await,
                    Err(attempt) => attempt,
                })
            };
            write_with_retries(name, deadline, &self.writes, attempt).await
        })
    }

    fn committed(&self, deadline: Instant) -> BoxFuture<'_, Result<Lsn, Error>> {
        Box::pin(<dyn Owner<S>>::applied(self, deadline))
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Lsn, Error>> {
        Box::pin(single_replica::read_index(&self.state.replica))
    }

    fn until_stale(&self) -> BoxFuture<'_, String> {
        Box::pin(single_replica::until_stale(&self.state.replica))
    }

    fn reads(&self) -> &Arc<Limit> {
        &self.reads
    }

    fn feeds(&self) -> &Arc<Limit> {
        &self.feeds
    }

    fn timeout(&self) -> Duration {
        TIMEOUT
    }

    fn runtime(&self) -> &Handle {
        self.timers.handle()
    }
}

/// Does not wait for the first read, so that local reads work even if the primary is gone by then.
async fn note_catch_up<S: ReplicatedState>(state: Arc<OpenState<S>>) {
    if state.replica.until(has_caught_up).await.is_ok() {
        state.caught_up.store(true, Ordering::Release);
    }
}

const fn has_caught_up(status: &Status) -> bool {
    status.has_caught_up || status.serving_epoch.is_some()
}

fn check_open(status: &Status) -> Result<(), Error> {
    if status.failed.is_none() && status.role != Role::Down {
        return Ok(());
    }

    let reason = status.failed.as_deref().unwrap_or("it was shut down");
    Err(Error::new(ErrorKind::Closed, format_args!("this replica has stopped: {reason}")))
}

fn needs_primary() -> Error {
    Error::new(ErrorKind::NotPrimary, "only the primary of a shard answers linearizable reads")
}
