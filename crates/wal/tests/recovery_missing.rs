//! Missing segments: recycled ones are not needed, and any other missing segment is corruption. The
//! row ids are those of docs/design/recovery.md.

use outrigger_wal::internals::RecoverOptions;
use outrigger_wal::internals::disk::{DiskOp, MemoryDisk};
use outrigger_wal::{FileId, Lsn};

use crate::support::*;

/// Returns a log over six segments without those in `missing`, and the options to recover it if log
/// before `keep` is no longer needed.
fn log_without_segments(missing: &[u64], keep: Lsn) -> (Sealer, MemoryDisk, RecoverOptions) {
    let mut log = Sealer::begun_by(HERE);
    while log.at.0 < 5 * SEGMENT + 100_000 {
        log.data(200_000);
    }

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    for number in missing {
        run(&mut disk, DiskOp::Remove(FileId::Segment(*number)));
    }

    let mut control = log.control();
    control.durable = durable_mark(1, log.at);
    let options = options(HERE, control).with_retain_from(keep);
    (log, disk, options)
}

// R17
#[test]
fn recycled_leftovers_before_an_unneeded_gap_are_removed() {
    // Segments 0 to 2 were recycled. A power cut has restored the name of 0 or 1, because a sync of
    // the directory was lost. None of them is needed.
    for missing in [vec![1, 2], vec![0, 2], vec![2]] {
        for keep in [3 * SEGMENT, 3 * SEGMENT + 5_000, 5 * SEGMENT] {
            let (log, mut disk, options) = log_without_segments(&missing, Lsn(keep));
            let found = recovered(&mut disk, &options);
            assert_eq!((found.start, found.end), (Lsn(3 * SEGMENT), log.at), "{missing:?}");
            let left: Vec<_> = snapshot(&mut disk).into_keys().collect();
            assert_eq!(left, [3, 4, 5, 6].map(FileId::Segment), "{missing:?}");
        }
    }
}

// R17
#[test]
fn missing_needed_segment_is_corruption_and_earlier_ones_stay() {
    // Segment 2 is needed and its file is lost. It must not pass for a recycled one. Otherwise 0
    // and 1 would be deleted, and the log would start after records that were durable.
    for keep in [3 * SEGMENT - 4096, 2 * SEGMENT + 5_000, 2 * SEGMENT, SEGMENT, 0] {
        let (_, mut disk, options) = log_without_segments(&[2], Lsn(keep));
        let error = refused(&mut disk, &options);
        assert_eq!(corrupt_lsn(&error), Lsn(2 * SEGMENT), "keep {keep}: {error}");
    }
}

// R17
#[test]
fn missing_segment_after_recycled_leftovers_is_corruption() {
    // Segment 1 was recycled, 0 has reappeared, and 4 is lost.
    let (_, mut disk, options) = log_without_segments(&[1, 4], Lsn(2 * SEGMENT));
    let error = refused(&mut disk, &options);
    assert_eq!(corrupt_lsn(&error), Lsn(4 * SEGMENT), "{error}");
}
