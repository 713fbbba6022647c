//! Divides the log into what a replica replays after it has opened, and what is new to it.
//!
//! The replica's own files cannot draw that line. They do not record how far an earlier process had
//! applied, their tail may be truncated and replaced with new records, and they may have been lost.
//! So the line is where the log was committed when the replica first reached a primary. No decision
//! of the replica depends on it.

use outrigger_wal::{EpochEntry, Lsn};

use super::ReplicaCore;

/// The first primary that a replica has heard since it opened, or has become itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstPrimary {
    epoch: u64,
    /// The first commit LSN that it announced.
    commit: Lsn,
}

impl ReplicaCore {
    pub(super) fn note_primary(&mut self, epoch: u64, commit: Lsn) {
        self.first_primary.get_or_insert(FirstPrimary { epoch, commit });
    }

    /// Returns where replay ends, once a later record is committed. Until then, everything that the
    /// store gets is a replay.
    pub(crate) fn replay_end(&self) -> Option<Lsn> {
        // An epoch whose start is not committed may still be truncated.
        self.first_primary?.replay_end(self.log.epochs()).filter(|end| *end < self.commit)
    }
}

impl FirstPrimary {
    fn replay_end(self, epochs: &[EpochEntry]) -> Option<Lsn> {
        // A new primary learns only with its first commit that all earlier epochs are committed.
        let start = epochs.iter().find(|entry| entry.epoch.number >= self.epoch)?.start;
        let end = self.commit.max(start);

        // After an accepted loss, a later epoch has new records below the announced LSN.
        let later = epochs.iter().find(|entry| entry.epoch.number > self.epoch);
        Some(later.map_or(end, |later| end.min(later.start)))
    }
}

#[cfg(test)]
mod tests {
    use outrigger_wal::{Epoch, InstanceId};

    use super::*;

    fn replay_end(epoch: u64, commit: u64, starts: &[(u64, u64)]) -> Option<u64> {
        let entry = |&(number, start)| EpochEntry {
            epoch: Epoch { number, nonce: 0 },
            start: Lsn(start),
            instance: InstanceId(1),
        };
        let epochs: Vec<_> = starts.iter().map(entry).collect();
        FirstPrimary { epoch, commit: Lsn(commit) }.replay_end(&epochs).map(|end| end.0)
    }

    #[test]
    fn earlier_epochs_are_replayed_even_if_their_primary_does_not_know_them_to_be_committed() {
        assert_eq!(replay_end(2, 30, &[(1, 0)]), None);
        assert_eq!(replay_end(2, 30, &[(1, 0), (2, 50)]), Some(50));
        assert_eq!(replay_end(2, 70, &[(1, 0), (2, 50), (3, 90)]), Some(70));
    }

    #[test]
    fn records_of_a_later_epoch_are_never_replayed() {
        assert_eq!(replay_end(2, 30, &[(1, 0), (3, 40)]), Some(40));
        assert_eq!(replay_end(2, 70, &[(1, 0), (2, 50), (3, 60)]), Some(60));
    }
}
