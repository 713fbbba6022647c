//! Determines whether an in-doubt write was committed. A write is in doubt if its epoch ended
//! before its outcome was known.
//!
//! The records of an epoch survive exactly up to the LSN at which the next epoch began, so the
//! start LSNs of the epochs (the epoch table) and the commit LSN are enough to decide. A store with
//! client sessions can also look up the outcome of a named write.

use outrigger_wal::{Epoch, EpochEntry, Lsn};

/// Whether a write was committed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum CommitStatus {
    /// The write is committed.
    Committed,
    /// The write is lost: a later epoch, which is committed, began before its end.
    Lost,
    /// Not decided yet.
    Pending,
    /// The epoch is older than the epoch table.
    Unknown,
}

/// Returns the status of a write that ended at `end` in `epoch`. `epochs` is a replica's epoch
/// table, oldest first, and `commit` its commit LSN.
///
/// ```
/// use outrigger_replica::CommitStatus;
/// use outrigger_replica::internals::commit_status;
/// use outrigger_wal::{Epoch, InstanceId, Lsn};
/// use outrigger_wal::EpochEntry;
///
/// let entry = |number, start| EpochEntry {
///     epoch: Epoch { number, nonce: 7 }, start: Lsn(start), instance: InstanceId(1),
/// };
/// let table = [entry(1, 0), entry(2, 8192)];
/// let one = Epoch { number: 1, nonce: 7 };
/// assert_eq!(commit_status(&table, Lsn(16384), one, Lsn(8000)), CommitStatus::Committed);
/// assert_eq!(commit_status(&table, Lsn(16384), one, Lsn(9000)), CommitStatus::Lost);
/// ```
#[must_use]
pub fn commit_status(epochs: &[EpochEntry], commit: Lsn, epoch: Epoch, end: Lsn) -> CommitStatus {
    let successor = match epochs.iter().position(|entry| entry.epoch == epoch) {
        Some(index) => {
            let successor = epochs.get(index + 1);
            let is_in_log =
                end > epochs[index].start && successor.is_none_or(|next| end <= next.start);
            if is_in_log && end <= commit {
                return CommitStatus::Committed;
            }
            successor
        }
        None if epochs.first().is_some_and(|first| epoch.number < first.epoch.number) => {
            return CommitStatus::Unknown;
        }
        None => epochs.iter().find(|entry| entry.epoch.number >= epoch.number),
    };

    // A later epoch is final once its first byte is committed.
    match successor {
        Some(next) if commit > next.start => CommitStatus::Lost,
        _ => CommitStatus::Pending,
    }
}

#[cfg(test)]
mod tests {
    use outrigger_wal::InstanceId;

    use super::*;

    fn entry(number: u64, start: u64) -> EpochEntry {
        let epoch = Epoch { number, nonce: u128::from(number) };
        EpochEntry { epoch, start: Lsn(start), instance: InstanceId(1) }
    }

    fn epoch(number: u64) -> Epoch {
        Epoch { number, nonce: u128::from(number) }
    }

    #[test]
    fn a_write_below_the_commit_lsn_of_its_epoch_is_committed() {
        let table = [entry(1, 0), entry(3, 8192)];
        assert_eq!(commit_status(&table, Lsn(20000), epoch(1), Lsn(8192)), CommitStatus::Committed);
        assert_eq!(commit_status(&table, Lsn(20000), epoch(3), Lsn(9000)), CommitStatus::Committed);
    }

    #[test]
    fn a_write_of_an_epoch_missing_from_the_table_is_lost() {
        // Replica B wrote at 8000 in epoch 2. Epoch 3 of replica A begins beyond that, and A never
        // had epoch 2.
        let table = [entry(1, 0), entry(3, 8192)];
        assert_eq!(commit_status(&table, Lsn(20000), epoch(2), Lsn(8000)), CommitStatus::Lost);
    }

    #[test]
    fn another_nonce_is_another_epoch() {
        let table = [entry(1, 0), entry(2, 8192)];
        let twin = Epoch { number: 2, nonce: 99 };
        assert_eq!(commit_status(&table, Lsn(20000), twin, Lsn(9000)), CommitStatus::Lost);
    }

    #[test]
    fn a_write_is_pending_until_a_later_epoch_commits() {
        let table = [entry(1, 0)];
        assert_eq!(commit_status(&table, Lsn(4096), epoch(1), Lsn(9000)), CommitStatus::Pending);
        let table = [entry(1, 0), entry(2, 8192)];
        assert_eq!(commit_status(&table, Lsn(8192), epoch(1), Lsn(9000)), CommitStatus::Pending);
        assert_eq!(commit_status(&table, Lsn(8193), epoch(1), Lsn(9000)), CommitStatus::Lost);
    }

    #[test]
    fn an_epoch_before_the_table_is_unknown() {
        let table = [entry(5, 40960)];
        assert_eq!(commit_status(&table, Lsn(50000), epoch(2), Lsn(8000)), CommitStatus::Unknown);
    }
}
