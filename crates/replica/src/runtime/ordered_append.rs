//! Blocking appends, for a writer whose records depend on its earlier ones.
//!
//! An ordinary append is refused while the log's buffer is full, and during a switchover that may
//! still be abandoned. If the writer's next record were then accepted, its sequence of records
//! would have a gap. The appends in this module wait instead, until they succeed or the epoch ends.

use outrigger_wal::{Epoch, Error, LsnRange};

use super::metrics::CommitTimer;
use super::{PendingCommit, Replica, ReplicaError, Status};
use crate::core::FailureCause;

#[doc(hidden)]
impl Replica {
    /// As [`Replica::append_batch_in`], but blocks while the log takes no records. Returns `None`
    /// only when [`Replica::serving_epoch`] is no longer `epoch`, so that no later record of that
    /// epoch can be appended either. If the log can never take the batch, the replica fails.
    ///
    /// # Durability
    /// None, as for [`Replica::append`].
    pub fn append_or_wait(&self, epoch: Epoch, records: &[&[u8]]) -> Option<PendingCommit> {
        let timer = CommitTimer::start();
        if let Ok(pending) = self.append_batch_in(Some(epoch), records) {
            return Some(pending.timed(timer));
        }

        let progress =
            |status: &Status| (status.serving_epoch, status.durable, status.switchover_target);
        loop {
            // ORDER: the status is read before the attempt, so that no change is missed.
            let before = self.status();
            if before.serving_epoch != Some(epoch) {
                return None;
            }

            match self.append_batch_in(Some(epoch), records) {
                Ok(pending) => return Some(pending.timed(timer)),
                Err(ReplicaError::NotPrimary | ReplicaError::Log(Error::Full { .. })) => {}
                Err(error) => {
                    let text = format!("the log cannot take a record of the store: {error}");
                    self.shared.fail(FailureCause::Other, text);
                }
            }

            // A switchover may begin and be abandoned between two looks, hence the time limit.
            let has_changed = |status: &Status| progress(status) != progress(&before);
            self.shared.wait_until(self.shared.tick_interval, has_changed);
        }
    }

    /// Returns another handle to records that were appended in `epoch`, or `None` if this replica
    /// no longer serves in it.
    pub fn pending_commit(&self, epoch: Epoch, range: LsnRange) -> Option<PendingCommit> {
        // Whoever has been refused an append in this epoch has asked the same question.
        if self.serving_epoch() != Some(epoch) {
            return None;
        }

        let handle = self.shared.serving_handle().filter(|handle| handle.epoch == epoch)?;
        Some(PendingCommit::new(handle, range))
    }
}
