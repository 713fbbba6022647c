//! Appends the records of commands on the primary, and keeps the parts of a large one together.
//!
//! A record between two [parts](crate::parts) would make every replica discard the first ones, and
//! fail at the rest. So small commands that arrive meanwhile are queued, and the thread that has
//! appended the parts appends them next. No future holds a lock, because one that its caller has
//! stopped polling would stop the writes of the whole group.
//!
//! A large command takes effect only with its last part. If anything fails before that part is
//! appended, nothing was written, and the parts in the log are discarded.

use std::collections::VecDeque;
use std::sync::mpsc;
use std::time::Instant;

use outrigger_replica::{PendingCommit, Replica, ReplicaError};
use outrigger_wal::Epoch;
use outrigger_wal::format::max_record_bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;

use super::entry::MAX_HEAD_BYTES;
use crate::parts::{self, PART_BYTES};

/// A larger record is split even if the segments allow it, so that it is checked and copied on a
/// thread for blocking work.
const MAX_WHOLE_BYTES: usize = 1 << 20;
/// How many parts may await their commit. They fill only a third of a group's append buffer, so the
/// commands after them are not refused, and mirrors are served from memory.
const UNCOMMITTED_PARTS: usize = (16 << 20) / PART_BYTES;

pub(crate) struct CommandAppender {
    pub(super) replica: Replica,
    max_whole_command_bytes: usize,
    /// Held while the parts of a command are appended.
    turn: Mutex<()>,
    /// The queue for small commands, which exists during that time.
    queue: RwLock<Option<mpsc::Sender<Queued>>>,
}

struct Queued {
    epoch: Epoch,
    record: Vec<u8>,
    appended: oneshot::Sender<Result<PendingCommit, AppendError>>,
}

pub(super) enum Appended {
    Now(Result<PendingCommit, AppendError>),
    /// The record is appended after a large command, even if this is dropped.
    Later(oneshot::Receiver<Result<PendingCommit, AppendError>>),
}

/// Why a command was not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum AppendError {
    #[error("the log's buffer is full")]
    Full,
    #[error(transparent)]
    Refused(ReplicaError),
    #[error("its turn did not come in time, because other large commands were being written")]
    NoTurn,
    #[error("its first parts were not committed in time, or the primary has stepped down")]
    Interrupted,
}

impl CommandAppender {
    pub(crate) fn new(replica: Replica) -> Self {
        let max_record_bytes = max_record_bytes(replica.identity().segment_bytes) as usize;
        Self {
            replica,
            max_whole_command_bytes: max_record_bytes.min(MAX_WHOLE_BYTES) - MAX_HEAD_BYTES,
            turn: Mutex::default(),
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
    pub(super) fn append(&self, epoch: Epoch, record: Vec<u8>) -> Appended {
        // ORDER: the lock is held during the append, so that no first part can come before it.
        let queue = self.queue.read();
        let Some(queue) = &*queue else {
            return Appended::Now(self.append_batch(epoch, &[&record]));
        };

        // If the queue is gone, the dropped sender reports that.
        let (appended, result) = oneshot::channel();
        queue.send(Queued { epoch, record, appended }).ok();
        Appended::Later(result)
    }

    /// Appends a record in parts, and returns the commit of the last one. This blocks, but not past
    /// the deadline.
    pub(super) fn append_in_parts(
        &self,
        epoch: Epoch,
        record: &[u8],
        deadline: Instant,
    ) -> Result<PendingCommit, AppendError> {
        let _turn = self.turn.try_lock_until(deadline).ok_or(AppendError::NoTurn)?;
        let (sender, queued) = mpsc::channel();
        *self.queue.write() = Some(sender);

        let last_part = self.append_parts(epoch, record, deadline);

        // ORDER: the lock is held until the queue is empty, so that no later command overtakes it.
        let mut queue = self.queue.write();
        *queue = None;
        for Queued { epoch, record, appended } in queued {
            // The writer may have stopped waiting.
            appended.send(self.append_batch(epoch, &[&record])).ok();
        }
        last_part
    }

    fn append_parts(
        &self,
        epoch: Epoch,
        record: &[u8],
        deadline: Instant,
    ) -> Result<PendingCommit, AppendError> {
        let mut uncommitted = VecDeque::<PendingCommit>::new();
        for part in parts::split(record) {
            if uncommitted.len() == UNCOMMITTED_PARTS
                && let Some(oldest) = uncommitted.pop_front()
            {
                let time_left = deadline.saturating_duration_since(Instant::now());
                if !oldest.with_timeout(time_left).wait().is_committed() {
                    return Err(AppendError::Interrupted);
                }
            }
            uncommitted.push_back(self.append_batch(epoch, &part)?);
        }
        uncommitted.pop_back().ok_or(AppendError::Interrupted)
    }

    fn append_batch(&self, epoch: Epoch, batch: &[&[u8]]) -> Result<PendingCommit, AppendError> {
        self.replica.append_batch_in(Some(epoch), batch).map_err(|error| match error {
            ReplicaError::Log(outrigger_wal::Error::Full { .. }) => AppendError::Full,
            error => AppendError::Refused(error),
        })
    }
}
