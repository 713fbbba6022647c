//! Appends the records of commands on the primary, and keeps the parts of a large one together.
//!
//! A record between two [parts](crate::parts) would make every replica discard the first ones, and
//! fail at the rest. So small commands that arrive meanwhile are queued, and the thread that has
//! appended the parts appends them next. No caller's future holds a lock, because one that is no
//! longer polled would stop the writes of the whole group.
//!
//! A large command takes effect only with its last part. If anything fails before that part is
//! appended, nothing was written, and the command is aborted so that the replicas discard its parts.

use std::sync::{Arc, mpsc};
use std::time::Instant;

use outrigger_replica::{PendingCommit, Replica, ReplicaError};
use outrigger_wal::internals::format::max_record_bytes;
use outrigger_wal::{Epoch, Lsn, LsnRange};
use parking_lot::RwLock;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio::time::timeout_at;

use super::entry::MAX_HEAD_BYTES;
use crate::overload::Permit;
use crate::parts::ABORT_BATCH;
use crate::process::{blocking_task, in_task};

/// A larger record is split even if the segments allow it, so that it is checked and copied on a
/// thread for blocking work.
const MAX_WHOLE_BYTES: usize = 1 << 20;
/// How much log may await its commit before the next part has to wait. It is a third of a group's
/// append buffer, so the commands after the parts are not refused, and mirrors are served from memory.
const MAX_UNCOMMITTED_BYTES: u64 = 16 << 20;

pub(crate) struct CommandAppender {
    pub(super) replica: Replica,
    max_whole_command_bytes: usize,
    permit: Arc<Mutex<()>>,
    /// The queue for small commands, which exists while the parts of a command are appended.
    queue: RwLock<Option<mpsc::Sender<Queued>>>,
}

/// The right to append a command in parts.
pub(super) struct LargeCommandPermit {
    _guard: OwnedMutexGuard<()>,
}

struct Queued {
    epoch: Epoch,
    record: Vec<u8>,
    write_permit: Arc<Permit>,
    appended: oneshot::Sender<Result<Unapplied, AppendError>>,
}

/// A command in the log. If nobody waits for it any more, it counts against the limit on writes
/// until it is applied, or until its epoch ends.
pub(super) struct Unapplied {
    pub(super) commit: PendingCommit,
    write_permit: Option<Arc<Permit>>,
}

impl Unapplied {
    pub(super) const fn new(commit: PendingCommit, write_permit: Arc<Permit>) -> Self {
        Self { commit, write_permit: Some(write_permit) }
    }

    /// As [`PendingCommit::applied_soon`].
    pub(super) async fn applied_soon(&self) -> bool {
        let Some(permit) = &self.write_permit else { return false };
        self.commit.applied_soon(permit.runtime()).await
    }

    /// Notes that the command was applied, or that its epoch has ended.
    pub(super) fn settle(&mut self) {
        self.write_permit = None;
    }
}

impl Drop for Unapplied {
    fn drop(&mut self) {
        if let Some(permit) = self.write_permit.take() {
            let commit = self.commit.clone();
            permit.hold_until(Box::pin(async move { drop(commit.applied().await) }));
        }
    }
}

pub(super) enum Appended {
    Now(Result<Unapplied, AppendError>),
    /// The record is appended after a large command, even if this is dropped.
    Later(oneshot::Receiver<Result<Unapplied, AppendError>>),
}

/// Why a command was not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum AppendError {
    #[error("the log's buffer is full")]
    Full,
    #[error(transparent)]
    Refused(ReplicaError),
    #[error("its turn did not come in time, because other large commands were being written")]
    NoPermit,
    #[error(
        "the log before its last part was not committed in time, or the primary has stepped down"
    )]
    Interrupted,
}

impl CommandAppender {
    pub(crate) fn new(replica: Replica) -> Self {
        let max_record_bytes = max_record_bytes(replica.identity().segment_bytes) as usize;
        Self {
            replica,
            max_whole_command_bytes: max_record_bytes.min(MAX_WHOLE_BYTES) - MAX_HEAD_BYTES,
            permit: Arc::default(),
            queue: RwLock::default(),
        }
    }

    pub(super) const fn needs_parts(&self, command: &[u8]) -> bool {
        command.len() > self.max_whole_command_bytes
    }

    #[cfg(test)]
    pub(crate) fn has_queue(&self) -> bool {
        self.queue.read().is_some()
    }

    /// Appends the record of a command that needs no parts. This does not wait.
    pub(super) fn append(
        &self,
        epoch: Epoch,
        record: Vec<u8>,
        write_permit: Arc<Permit>,
    ) -> Appended {
        // ORDER: the lock is held during the append, so that no first part can come before it.
        let queue = self.queue.read();
        let Some(queue) = &*queue else {
            let commit = self.append_batch(epoch, &[&record]);
            return Appended::Now(commit.map(|commit| Unapplied::new(commit, write_permit)));
        };

        // If the queue is gone, the dropped sender reports that.
        let (appended, result) = oneshot::channel();
        queue.send(Queued { epoch, record, write_permit, appended }).ok();
        Appended::Later(result)
    }

    /// Appends the record of a migration, unless a large command is under way or the epoch is over.
    pub(crate) fn append_migration(&self, epoch: Epoch, record: &[u8]) -> Option<PendingCommit> {
        let queue = self.queue.read();
        queue.is_none().then(|| self.append_batch(epoch, &[record]).ok())?
    }

    /// Waits until no other large command is appended, and runs `work` on a thread for blocking
    /// work. If the future is dropped before that, `work` does not run.
    ///
    /// Commands wait without a thread, because the node needs the same threads in order to vote.
    pub(super) async fn with_permit<T: Send + 'static>(
        &self,
        deadline: tokio::time::Instant,
        work: impl FnOnce(LargeCommandPermit) -> T + Send + 'static,
    ) -> Result<T, AppendError> {
        let permit = Arc::clone(&self.permit);
        let wait_and_work = async move {
            let guard =
                timeout_at(deadline, permit.lock_owned()).await.or(Err(AppendError::NoPermit))?;
            Ok(blocking_task(move || work(LargeCommandPermit { _guard: guard })).await)
        };
        in_task(&Handle::current(), wait_and_work).await
    }

    /// Appends the batches of a record in parts, and returns the commit of the last one. This blocks,
    /// but not past the deadline.
    pub(super) fn append_in_parts<'a>(
        &self,
        permit: LargeCommandPermit,
        epoch: Epoch,
        parts: impl Iterator<Item = [&'a [u8]; 2]>,
        deadline: Instant,
    ) -> Result<PendingCommit, AppendError> {
        let (sender, queued) = mpsc::channel();
        *self.queue.write() = Some(sender);

        let last_part = self.append_parts(epoch, parts, deadline);

        // ORDER: the lock is held until the queue is empty, so that no later command overtakes it.
        let mut queue = self.queue.write();
        *queue = None;
        for Queued { epoch, record, write_permit, appended } in queued {
            let commit = self.append_batch(epoch, &[&record]);

            // The writer may have stopped waiting.
            appended.send(commit.map(|commit| Unapplied::new(commit, write_permit))).ok();
        }
        drop(queue);

        if last_part.is_err() {
            self.abort(permit, epoch);
        }
        last_part
    }

    fn append_parts<'a>(
        &self,
        epoch: Epoch,
        parts: impl Iterator<Item = [&'a [u8]; 2]>,
        deadline: Instant,
    ) -> Result<PendingCommit, AppendError> {
        let mut latest = None;
        for part in parts {
            if let Some(previous) = &latest {
                self.wait_for_room(previous, deadline)?;
            }
            latest = Some(self.append_batch(epoch, &part)?);
        }
        latest.ok_or(AppendError::Interrupted)
    }

    /// Makes the replicas discard the parts of a command. Until then they hold the parts in memory,
    /// and no checkpoint passes them.
    fn abort(&self, permit: LargeCommandPermit, epoch: Epoch) {
        // A full buffer or a switchover may pass while the epoch goes on. Waiting for a log that is
        // corrupt would fail a replica that can still serve reads.
        if let Err(AppendError::Full | AppendError::Refused(ReplicaError::NotPrimary)) =
            self.append_batch(epoch, &ABORT_BATCH)
        {
            // The writer's time may be over, so another thread waits.
            let replica = self.replica.clone();
            tokio::task::spawn_blocking(move || {
                // ORDER: the turn is kept, or the batch could abort the next large command.
                replica.append_or_wait(epoch, &ABORT_BATCH);
                drop(permit);
            });
        }
    }

    /// Waits until at most [`MAX_UNCOMMITTED_BYTES`] up to the end of `part` await their commit.
    /// Earlier commands count too, or several large ones in a row would fill the buffer.
    fn wait_for_room(&self, part: &PendingCommit, deadline: Instant) -> Result<(), AppendError> {
        let end = Lsn(part.end().0.saturating_sub(MAX_UNCOMMITTED_BYTES));
        let earlier = self.replica.pending_commit(part.epoch(), LsnRange { start: end, end });
        let earlier = earlier.ok_or(AppendError::Interrupted)?;

        let time_left = deadline.saturating_duration_since(Instant::now());
        if earlier.is_committed() || earlier.with_timeout(time_left).wait().is_committed() {
            Ok(())
        } else {
            Err(AppendError::Interrupted)
        }
    }

    fn append_batch(&self, epoch: Epoch, batch: &[&[u8]]) -> Result<PendingCommit, AppendError> {
        self.replica.append_batch_in(Some(epoch), batch).map_err(|error| match error {
            ReplicaError::Log(outrigger_wal::Error::Full { .. }) => AppendError::Full,
            error => AppendError::Refused(error),
        })
    }
}
