//! The clean-close mark, and files that are not segments. The row ids are those of
//! docs/design/recovery.md.

use outrigger_wal::internals::DurabilityEvidence;
use outrigger_wal::internals::disk::{DiskOp, MemoryDisk};
use outrigger_wal::internals::format::CleanMark;
use outrigger_wal::{Error, FileId, LogId, Lsn, RunningHash};

use crate::support::*;

fn closed() -> (Sealer, MemoryDisk) {
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    log.data(100);
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    log.close(&mut disk);
    (log, disk)
}

// R27
#[test]
fn a_cleanly_closed_log_is_opened_without_a_write() {
    let (log, mut disk) = closed();
    let before = snapshot(&mut disk);
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert!(found.was_clean);
    assert_eq!((found.end, found.hash, found.durable_floor), (log.at, log.hash, log.at));
    assert_eq!(snapshot(&mut disk), before);
}

/// Returns a closed log of five segments, with this many epochs in its second one.
fn long_closed(epochs: u64) -> (Sealer, MemoryDisk) {
    let mut log = Sealer::begun_by(HERE);
    for segment in 0..4 {
        log.data(5_000);
        if segment == 1 {
            (2..2 + epochs).for_each(|number| drop(log.begin(number, HERE)));
        }
        log.pad();
    }
    log.mark_all_durable();
    log.data(100);

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    log.close(&mut disk);
    (log, disk)
}

// R42
#[test]
fn a_closed_log_is_the_same_wherever_its_reading_begins() {
    for epochs in [0, 3, 100] {
        let (log, mut disk) = long_closed(epochs);
        let whole = recovered(&mut disk, &options(HERE, log.control()));

        for from in [SEGMENT, 3 * SEGMENT + 1, log.at.0, u64::MAX] {
            let options = options(HERE, log.control()).with_read_from(Lsn(from));
            let mut found = recovered(&mut disk, &options);
            for segment in 0..5 {
                let start = Lsn(segment * SEGMENT);
                assert_eq!(found.index.at_or_before(start), Some(start));
            }

            found.index = whole.index.clone();
            assert_eq!(found, whole, "{epochs} epochs, from {from}");
        }
    }
}

// R42
#[test]
fn only_complete_old_segments_of_a_closed_log_are_left_to_the_scrub() {
    let damaged = |damage: &dyn Fn(&mut MemoryDisk)| {
        let (log, mut disk) = long_closed(1);
        damage(&mut disk);
        (disk, options(HERE, log.control()).with_read_from(Lsn(3 * SEGMENT + 200)))
    };

    let (mut disk, recent) = damaged(&|disk| flip(disk, Lsn(2 * SEGMENT + 50), 1));
    assert!(recovered(&mut disk, &recent).was_clean);
    assert!(refused(&mut disk, &recent.clone().with_read_from(Lsn::ZERO)).is_corruption());

    run(&mut disk, DiskOp::Remove(FileId::CleanMark));
    assert!(refused(&mut disk, &recent).is_corruption());

    let (mut disk, recent) = damaged(&|disk| flip(disk, Lsn(3 * SEGMENT + 50), 1));
    assert_eq!(corrupt_lsn(&refused(&mut disk, &recent)), Lsn(3 * SEGMENT));

    let (mut disk, recent) = damaged(&|disk| run(disk, DiskOp::Remove(FileId::Segment(1))));
    assert_eq!(corrupt_lsn(&refused(&mut disk, &recent)), Lsn(SEGMENT));
}

// R27
#[test]
fn log_shorter_than_its_clean_mark_is_corrupt() {
    let (log, mut disk) = closed();
    let last = log.blocks.last().unwrap().lsn();
    zero(&mut disk, last, log.at);

    let error = refused(&mut disk, &options(HERE, DurabilityEvidence::default()));
    assert_eq!(corrupt_lsn(&error), last);
    assert!(error.to_string().contains("clean-close mark"), "{error}");

    for number in [0, 1] {
        run(&mut disk, DiskOp::Remove(FileId::Segment(number)));
    }

    let error = refused(&mut disk, &options(HERE, DurabilityEvidence::default()));
    assert_eq!(corrupt_lsn(&error), Lsn::ZERO);
}

// R27
#[test]
fn log_longer_than_its_clean_mark_is_refused() {
    let (mut log, mut disk) = closed();
    let next = log.data(100);
    for at in [next.lsn(), next.lsn().saturating_add(4096)] {
        log.at = at;
        write_block(&mut disk, &log.watermark());
        let error = refused(&mut disk, &options(HERE, DurabilityEvidence::default()));
        assert!(error.is_corruption(), "{error}");
        assert!(error.to_string().contains("continues after"), "{error}");
        zero(&mut disk, at, at.saturating_add(4096));
    }
}

// R27
#[test]
fn a_clean_mark_with_another_hash_or_of_another_log_is_refused() {
    let (log, mut disk) = closed();
    let mut mark = log.mark();
    mark.hash = RunningHash(1);
    write_mark(&mut disk, &mark.encode());

    let error = refused(&mut disk, &options(HERE, DurabilityEvidence::default()));
    assert!(error.is_corruption(), "{error}");
    assert!(error.to_string().contains("hash"), "{error}");
    let mark = CleanMark { log: LogId(9), ..log.mark() };
    write_mark(&mut disk, &mark.encode());
    let error = refused(&mut disk, &options(HERE, DurabilityEvidence::default()));
    assert!(matches!(error, Error::WrongLog { .. }), "{error}");
}

// R28
#[test]
fn unreadable_clean_mark_is_ignored() {
    let (log, mut disk) = closed();
    let whole = log.mark().encode();
    let mut flipped = whole;
    flipped[30] ^= 4;

    for bytes in [&[][..], &whole[..40], &flipped] {
        write_mark(&mut disk, bytes);
        let found = recovered(&mut disk, &options(HERE, log.control()));
        assert_eq!((found.end, found.was_clean), (log.at, false));
        let left = snapshot(&mut disk).contains_key(&FileId::CleanMark);
        assert!(!left, "recovery changed the log, so the mark must be gone");
    }
}

// R29
#[test]
fn only_a_clean_log_keeps_its_complete_prepared_files() {
    // A complete file, a short one, an empty one, and a clean-close mark that was not renamed yet.
    let files = [
        (FileId::Prepared(3), SEGMENT),
        (FileId::Prepared(1), SEGMENT - 4096),
        (FileId::Prepared(7), 0),
        (FileId::NEW_CLEAN_MARK, 64),
    ];

    for is_clean in [true, false] {
        let (log, mut disk) = closed();
        if !is_clean {
            run(&mut disk, DiskOp::Remove(FileId::CleanMark));
        }

        for (file, len) in files {
            run(&mut disk, DiskOp::Create(file));
            run(&mut disk, DiskOp::Zero { file, at: 0, len });
        }

        write_at(&mut disk, FileId::Prepared(3), 5_000, &[1]);
        let found = recovered(&mut disk, &options(HERE, log.control()));
        assert_eq!((found.end, found.was_clean), (log.at, is_clean));

        let kept: &[u32] = if is_clean { &[3] } else { &[] };
        assert_eq!(found.spares, kept);
        let left = snapshot(&mut disk);
        let prepared = left.keys().filter(|file| matches!(file, FileId::Prepared(_)));
        assert!(prepared.eq(kept.iter().map(|n| FileId::Prepared(*n)).collect::<Vec<_>>().iter()));
        assert_eq!(left.contains_key(&FileId::CleanMark), is_clean);
    }
}

// R29
#[test]
fn partial_segment_rewrite_is_removed() {
    let (log, mut disk) = closed();
    run(&mut disk, DiskOp::Create(FileId::RewrittenSegment(0)));
    write_at(&mut disk, FileId::RewrittenSegment(0), 0, &[7; 100]);
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!(found.end, log.at);
    assert!(!snapshot(&mut disk).contains_key(&FileId::RewrittenSegment(0)));
}

/// Recovery of a long log takes time. It reports its progress, so that the caller can see that it
/// advances.
#[test]
fn recovery_reports_its_progress() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    let (log, mut disk) = closed();
    let progress = Arc::new(AtomicU64::new(0));
    let options = options(HERE, log.control()).with_progress(Some(Arc::clone(&progress)));
    let found = recovered(&mut disk, &options);
    assert_eq!(Lsn(progress.load(Ordering::Relaxed)), found.end);
    // The value never decreases, even if the next recovery reads only a part of the log.
    progress.store(u64::MAX, Ordering::Relaxed);
    recovered(&mut disk, &options);
    assert_eq!(progress.load(Ordering::Relaxed), u64::MAX);
}
