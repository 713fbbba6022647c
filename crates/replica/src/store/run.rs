//! Validates a run of records, as passed to `StateStore::apply`, and splits it into atomic batches.
//!
//! A run that breaks the contract is refused as a whole, before anything is applied.

use outrigger_wal::{Lsn, Record, RecordFlag};

use super::{RunError, StoreError};

/// Largest LSN that a store supports: 2^62.
pub const MAX_LSN: Lsn = Lsn(1 << 62);

/// Returns the batches of `run` that end after `applied`, in order. A record that stands alone is a
/// batch of one.
///
/// # Errors
/// Fails if the run breaks the contract of [`super::StateStore`].
pub fn batches(
    run: &[Record],
    applied: Lsn,
) -> Result<impl Iterator<Item = &[Record]>, StoreError> {
    let mut after = Lsn::ZERO;
    let mut batch_start = None;
    for record in run {
        let lsn = record.lsn;
        let refuse = |fault| Err(StoreError::InvalidRun { lsn, fault });
        if record.flag == RecordFlag::Void {
            return refuse(RunError::Void);
        }
        if lsn < after || record.end <= lsn {
            return refuse(RunError::Order);
        }
        if record.end > MAX_LSN {
            return refuse(RunError::LsnTooLarge);
        }

        after = record.end;
        let start = *batch_start.get_or_insert(lsn);
        if record.flag == RecordFlag::Record {
            if start < applied && record.end > applied {
                return refuse(RunError::PartlyAppliedBatch);
            }
            batch_start = None;
        }
    }

    if let Some(lsn) = batch_start {
        return Err(StoreError::InvalidRun { lsn, fault: RunError::IncompleteBatch });
    }

    Ok(run
        .split_inclusive(|record| record.flag == RecordFlag::Record)
        .filter(move |batch| batch.last().is_some_and(|last| last.end > applied)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn record(lsn: u64, end: u64, flag: RecordFlag) -> Record {
        Record { lsn: Lsn(lsn), end: Lsn(end), flag, body: Bytes::new() }
    }

    fn batch_lengths(run: &[Record], applied: u64) -> Result<Vec<usize>, RunError> {
        match batches(run, Lsn(applied)) {
            Ok(batches) => Ok(batches.map(<[Record]>::len).collect()),
            Err(StoreError::InvalidRun { fault, .. }) => Err(fault),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn a_run_is_split_into_whole_unapplied_batches() {
        use RecordFlag::{BatchContinues, Record};

        let run = [
            record(1, 2, Record),
            record(2, 3, BatchContinues),
            record(3, 4, BatchContinues),
            record(4, 5, Record),
            record(9, 12, Record),
        ];
        assert_eq!(batch_lengths(&run, 0), Ok(vec![1, 3, 1]));
        assert_eq!(batch_lengths(&run, 2), Ok(vec![3, 1]));
        assert_eq!(batch_lengths(&run, 5), Ok(vec![1]));
        assert_eq!(batch_lengths(&run, 12), Ok(vec![]));
        assert_eq!(batch_lengths(&run, 3), Err(RunError::PartlyAppliedBatch));
        assert_eq!(batch_lengths(&run[..3], 0), Err(RunError::IncompleteBatch));
        assert_eq!(batch_lengths(&[], 0), Ok(vec![]));
    }

    #[test]
    fn voids_overlaps_and_lsns_beyond_the_limit_are_refused() {
        use RecordFlag::{Record, Void};

        assert_eq!(batch_lengths(&[record(1, 2, Void)], 0), Err(RunError::Void));
        assert_eq!(
            batch_lengths(&[record(1, 5, Record), record(4, 6, Record)], 0),
            Err(RunError::Order)
        );
        assert_eq!(batch_lengths(&[record(5, 5, Record)], 0), Err(RunError::Order));
        assert_eq!(batch_lengths(&[record(1, u64::MAX, Record)], 0), Err(RunError::LsnTooLarge));
    }
}
