//! Recovery with unsynced pages, power cuts and failing operations, and after it was interrupted at
//! every step. The row ids are those of docs/design/recovery.md.

use outrigger_sim::internals::{OpKind, SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{DiskExt, DiskOp};
use outrigger_wal::internals::{RecoverOptions, recover};
use outrigger_wal::{Block, Dir, DiskError, Error, FileId, Lsn, RecoveredLog, RunningHash};

use crate::support::*;
use crate::sweep::Sweep;

fn disk(seed: u64) -> SimDisk {
    SimDisk::new(SimDiskOptions::immediate(seed))
}

/// Returns a log over two segments. A first part is known to be durable, and the rest was written
/// but not synced.
fn log_with_unsynced_tail(seed: u64) -> (Sealer, SimDisk) {
    let mut log = Sealer::begun_by(HERE);
    while log.at.0 < SEGMENT - 200_000 {
        log.data(90_000);
    }

    log.data(20_000);
    log.mark_all_durable();
    let mut disk = disk(seed);
    log.write(&mut disk);
    prepare(&mut disk, [2]);

    let durable = log.blocks.len();
    for bytes in [100, 30_000, 70_000, 5_000, 50_000, 9_000, 300, 40_000] {
        log.data(bytes);
    }

    for block in &log.blocks[durable..] {
        write_block(&mut disk, block);
    }
    (log, disk)
}

fn known(log: &Sealer) -> RecoverOptions {
    let mut known = options(HERE, log.control());
    known.evidence.durable = durable_mark(1, log.durable);
    known.evidence.commit = durable_mark(1, log.commit);
    known.evidence.in_sync = true;
    known
}

/// Returns the running hash of the log at a block boundary.
fn hash_at(log: &Sealer, end: Lsn) -> RunningHash {
    let block = log.blocks.iter().find(|block| block.end() == end);
    block.map(Block::hash_after).expect("the end is a block boundary")
}

fn assert_prefix(found: &RecoveredLog, log: &Sealer) {
    assert!(found.end >= log.durable, "durable bytes were truncated");
    assert_eq!(found.hash, hash_at(log, found.end));
}

#[derive(Clone, Copy, Debug)]
enum Crash {
    Kill,
    PowerCut,
}

fn crash(disk: &SimDisk, how: Crash) -> SimDisk {
    match how {
        Crash::Kill => disk.kill(),
        Crash::PowerCut => disk.power_cut(),
    };
    disk.reopen()
}

// R23
#[test]
fn recovered_log_survives_a_power_cut() {
    let mut beyond = 0;
    for seed in 0..40 {
        let (log, disk) = log_with_unsynced_tail(seed);
        let mut disk = crash(&disk, Crash::Kill);
        let found = recover(&mut disk, &known(&log)).unwrap().unwrap();
        assert_prefix(&found, &log);
        assert_eq!(found.end, log.at, "the page cache survived");

        if found.end > log.durable {
            beyond += 1;
        }

        let mut disk = crash(&disk, Crash::PowerCut);
        let mut options = known(&log);
        options.evidence.durable = durable_mark(1, found.end);
        let again = recover(&mut disk, &options).unwrap().unwrap();
        assert_eq!((again.end, again.hash, again.torn_tail), (found.end, found.hash, None));
    }

    assert!(beyond > 30);
}

// R35
#[test]
fn bytes_whose_sync_failed_are_rewritten() {
    for seed in 0..40 {
        let (log, mut disk) = log_with_unsynced_tail(seed);
        // The kernel now considers these pages clean, although the device does not have them.
        for number in [0, 1] {
            disk.fail_nth(OpKind::Sync, 1);
            let file = FileId::Segment(number);
            disk.blocking().run(DiskOp::Sync(file)).expect_err("the sync fails");
        }

        let mut disk = crash(&disk, Crash::Kill);
        let found = recover(&mut disk, &known(&log)).unwrap().unwrap();
        assert_eq!(found.end, log.at);

        let mut disk = crash(&disk, Crash::PowerCut);
        let mut options = known(&log);
        options.evidence.durable = durable_mark(1, found.end);
        assert_eq!(recover(&mut disk, &options).unwrap().unwrap().end, found.end);
    }
}

// R6
#[test]
fn power_cut_never_turns_unsynced_bytes_into_corruption() {
    let mut torn = 0;
    for seed in 0..200 {
        let (log, disk) = log_with_unsynced_tail(seed);
        let mut disk = crash(&disk, Crash::PowerCut);
        let found = recover(&mut disk, &known(&log)).unwrap().unwrap();
        assert_prefix(&found, &log);
        if found.torn_tail.is_some() {
            torn += 1;
        }
    }
    assert!(torn > 100, "only {torn} tails were torn");
}

/// Interrupts recovery at every operation, by a kill and by a power cut. Returns the number of
/// interruptions.
fn interrupt_everywhere(
    seed: u64,
    disk: &SimDisk,
    options: &RecoverOptions,
    first: Crash,
    check: impl Fn(&RecoveredLog),
) -> u64 {
    let expected = recover(&mut disk.duplicate(seed).reopen(), options).unwrap().unwrap();
    let mut interruptions = 0;
    for how in [Crash::Kill, Crash::PowerCut] {
        for n in 0.. {
            let disk = disk.duplicate(seed * 1_000 + n);
            disk.crash_after(n);
            let outcome = recover(&mut disk.reopen(), options);
            let complete = !disk.is_crashed();

            match outcome {
                Ok(_) => assert!(complete),
                Err(Error::Io(DiskError::Closed)) => assert!(!complete),
                Err(other) => panic!("seed {seed}, step {n}: {other}"),
            }

            let mut disk = crash(&disk, how);
            let again = recover(&mut disk, options).unwrap().unwrap();
            check(&again);

            // A kill leaves the same visible bytes. So does a power cut if there was one before.
            if complete || matches!((first, how), (Crash::PowerCut, _) | (_, Crash::Kill)) {
                assert_eq!(again.end, expected.end, "seed {seed}, {how:?} at step {n}");
            }

            let mut disk = crash(&disk, Crash::PowerCut);
            let last = recover(&mut disk, options).unwrap().unwrap();
            assert_eq!((last.end, last.hash), (again.end, again.hash), "seed {seed}, step {n}");
            assert_eq!(
                (last.torn_tail, last.truncated),
                (None, None),
                "seed {seed}, step {n}: removed bytes reappeared"
            );

            interruptions += 1;
            if complete {
                break;
            }
        }
    }

    interruptions
}

// R30
#[test]
fn interrupted_recovery_of_a_torn_tail_reaches_the_same_end() {
    interrupt_recoveries_of_torn_tails(Sweep::OneIn(5));
}

#[test]
#[ignore = "slow"]
fn interrupted_recovery_of_a_torn_tail_reaches_the_same_end_in_full() {
    interrupt_recoveries_of_torn_tails(Sweep::Full);
}

fn interrupt_recoveries_of_torn_tails(sweep: Sweep) {
    let mut interruptions = 0;
    for seed in 0..sweep.share_of(5) {
        for first in [Crash::Kill, Crash::PowerCut] {
            let (log, disk) = log_with_unsynced_tail(seed);
            let mut disk = crash(&disk, first);
            if matches!(first, Crash::Kill) {
                // The payload of a block in the middle of the cached bytes was never written.
                let at = log.blocks[log.blocks.len() - 4].lsn();
                write_bytes(&mut disk, at.saturating_add(1_000), &[0; 600]);
            }

            let check = |found: &RecoveredLog| assert_prefix(found, &log);
            interruptions += interrupt_everywhere(seed, &disk, &known(&log), first, check);
        }
    }

    assert!(interruptions > sweep.share_of(300), "only {interruptions}");
}

// R31
#[test]
fn interrupted_truncation_reaches_the_same_end() {
    interrupt_truncations(Sweep::OneIn(3));
}

#[test]
#[ignore = "slow"]
fn interrupted_truncation_reaches_the_same_end_in_full() {
    interrupt_truncations(Sweep::Full);
}

fn interrupt_truncations(sweep: Sweep) {
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    log.mark_all_durable();

    let truncate_at = log.data(100).end();
    while log.at.0 < 2 * SEGMENT {
        log.data(200_000);
        log.durable = log.at;
    }

    let mut options = known(&log);
    options.truncate_at = Some(truncate_at);
    for (seed, closed) in [(1, true), (0, false), (2, false)].into_iter().step_by(sweep.step()) {
        let mut disk = disk(seed);
        log.write(&mut disk);
        if closed {
            log.close(&mut disk);
        }

        let check = |found: &RecoveredLog| {
            assert_eq!((found.end, found.hash), (truncate_at, hash_at(&log, truncate_at)));
        };
        interrupt_everywhere(seed, &disk, &options, Crash::PowerCut, check);
    }
}

// R31
#[test]
fn truncated_bytes_are_saved_before_they_are_removed() {
    let mut log = Sealer::begun_by(HERE);
    let truncate_at = log.at;
    let lost = log.data(5_000);
    let options = options(HERE, log.control()).with_truncate_at(Some(truncate_at));

    for n in 0.. {
        let mut first = disk(n);
        log.write(&mut first);
        first.crash_after(n);

        let outcome = recover(&mut first.reopen(), &options);
        let mut disk = crash(&first, Crash::PowerCut);
        let segment = disk.file_bytes(FileId::Segment(0)).unwrap();
        let at = usize::try_from(truncate_at.0).unwrap();
        let there = segment[at..].starts_with(lost.stored());
        let aside = disk.blocking().list(Dir::Saved).unwrap().0;
        let aside = aside.iter().any(|file| disk.file_bytes(*file).unwrap() == lost.stored());
        assert!(there || aside, "step {n}: the truncated bytes are lost");

        if outcome.is_ok() {
            assert!(!there);
            assert!(aside);
            break;
        }
    }
}

// R32
#[test]
fn failed_operation_does_not_change_where_recovery_ends() {
    for kind in [OpKind::Read, OpKind::Write, OpKind::Sync, OpKind::Name] {
        for nth in 1.. {
            let (log, first) = log_with_unsynced_tail(nth);
            let mut disk = crash(&first, Crash::PowerCut);
            let expected = recover(&mut disk.duplicate(1).reopen(), &known(&log));
            let expected = expected.unwrap().unwrap().end;
            disk.fail_nth(kind, nth);

            // Recovery handles some errors itself.
            if let Err(error) = recover(&mut disk, &known(&log)) {
                assert!(matches!(error, Error::Io(_)), "{error}");
            }

            if disk.clear_scripted_faults() {
                break;
            }

            let mut disk = crash(&disk, Crash::Kill);
            let again = recover(&mut disk, &known(&log)).unwrap().unwrap();
            assert_eq!(again.end, expected, "{kind:?} {nth}");

            let mut disk = crash(&disk, Crash::PowerCut);
            let last = recover(&mut disk, &known(&log)).unwrap().unwrap();
            assert_eq!((last.end, last.torn_tail), (expected, None), "{kind:?} {nth}");
        }
    }
}

// R33
#[test]
fn recovery_on_a_full_disk_is_retryable_and_loses_nothing() {
    let (log, first) = log_with_unsynced_tail(3);
    let mut disk = crash(&first, Crash::PowerCut);
    disk.blocking().remove(FileId::Segment(2)).unwrap();

    let before = snapshot(&mut disk);
    disk.set_capacity(Some(disk.used_bytes() + 100_000));
    for _ in 0..3 {
        let error = recover(&mut disk, &known(&log)).unwrap_err();
        assert!(error.is_retryable(), "{error}");
    }

    for (file, bytes) in &before {
        assert_eq!(disk.file_bytes(*file).as_ref(), Some(bytes), "{file}");
    }

    disk.set_capacity(None);
    assert_prefix(&recover(&mut disk, &known(&log)).unwrap().unwrap(), &log);
}

// R33
#[test]
fn an_empty_segment_makes_room_for_recovery_on_a_full_disk() {
    // The torn tail is saved besides, after a power cut.
    for (how, saved_bytes) in [(Crash::Kill, 0), (Crash::PowerCut, 400_000)] {
        let (log, first) = log_with_unsynced_tail(3);
        let mut disk = crash(&first, how);
        assert!(disk.files().contains(&FileId::Segment(2)));
        disk.set_capacity(Some(disk.used_bytes() + saved_bytes));
        let recovered = recover(&mut disk, &known(&log)).unwrap().unwrap();
        assert_prefix(&recovered, &log);
        assert!(!disk.files().contains(&FileId::Segment(2)));
    }
}

// R34
#[test]
fn unreadable_sector_is_an_error_and_not_a_torn_tail() {
    let (log, mut disk) = log_with_unsynced_tail(1);
    sync(&mut disk);
    disk.break_sector(FileId::Segment(1), 8192);
    let before = disk.files();
    let error = recover(&mut disk, &known(&log)).unwrap_err();
    assert!(matches!(error, Error::Io(_)), "{error}");
    assert_eq!(disk.files(), before);
}

// R21
#[test]
fn files_with_foreign_names_are_left_alone() {
    let (log, mut disk) = log_with_unsynced_tail(1);
    disk.add_foreign(Dir::Log, "1.seg");
    disk.add_foreign(Dir::Log, "notes.txt");
    recovered(&mut disk, &known(&log));
    let (_, foreign) = disk.blocking().list(Dir::Log).unwrap();
    assert_eq!(foreign, ["1.seg", "notes.txt"]);
}
