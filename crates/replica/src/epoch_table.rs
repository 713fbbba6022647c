//! Epoch table of a log, including epochs whose log was recycled.
//!
//! Once its first segments are recycled, a log lists only the last 64 epochs before its start. The
//! control file keeps older epochs, so that the [commit status](crate::commit_status) of old writes
//! can still be determined.

use outrigger_wal::EpochEntry;

use crate::control::MAX_EPOCHS;

/// Returns the epochs of the log, preceded by remembered ones that are older than all of them.
#[must_use]
pub(crate) fn merge_epoch_tables(remembered: &[EpochEntry], log: &[EpochEntry]) -> Vec<EpochEntry> {
    let Some(first) = log.first() else { return Vec::new() };
    let is_older =
        |entry: &EpochEntry| entry.epoch.number < first.epoch.number && entry.start <= first.start;
    let mut all: Vec<EpochEntry> = remembered.iter().copied().take_while(is_older).collect();
    all.extend_from_slice(log);
    all.drain(..all.len().saturating_sub(MAX_EPOCHS));
    all
}

#[cfg(test)]
mod tests {
    use outrigger_wal::{Epoch, InstanceId, Lsn};

    use super::*;

    fn entries(numbers: impl IntoIterator<Item = u64>) -> Vec<EpochEntry> {
        let entry = |number| EpochEntry {
            epoch: Epoch { number, nonce: 7 },
            start: Lsn(number * 4096),
            instance: InstanceId(1),
        };
        numbers.into_iter().map(entry).collect()
    }

    #[test]
    fn epochs_of_recycled_log_are_remembered() {
        assert_eq!(merge_epoch_tables(&entries(1..=90), &entries(27..=91)), entries(1..=91));
        assert_eq!(merge_epoch_tables(&entries(1..=90), &entries(91..=91)), entries(1..=91));
        assert_eq!(merge_epoch_tables(&[], &entries(3..=4)), entries(3..=4));
    }

    #[test]
    fn the_log_overrides_remembered_epochs() {
        let mut other = entries(1..=5);
        for entry in other.iter_mut().skip(2) {
            entry.epoch.nonce = 8;
        }
        assert_eq!(merge_epoch_tables(&other, &entries(3..=4)), entries(1..=4));
        assert_eq!(
            merge_epoch_tables(&entries(1..=5), &[]),
            [],
            "a log without epochs has an empty table"
        );
    }

    #[test]
    fn the_merged_table_fits_the_control_file() {
        let all = merge_epoch_tables(&entries(1..=5_000), &entries(4_990..=5_010));
        assert_eq!(all, entries(5_010 - MAX_EPOCHS as u64 + 1..=5_010));
    }
}
