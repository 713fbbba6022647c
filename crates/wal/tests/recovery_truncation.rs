//! Truncation at a divergence point. It works like the removal of a torn tail, but the caller names
//! the position. The row ids are those of docs/design/recovery.md.

use std::collections::BTreeSet;

use outrigger_sim::internals::{OpKind, SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{DiskOp, MemoryDisk};
use outrigger_wal::internals::{DurabilityEvidence, RecoverOptions, recover};
use outrigger_wal::{Error, FileId, Lsn, RecoveredLog};

use crate::support::*;

/// Returns a log over three segments, and a position in the middle at which to truncate it.
fn log_to_truncate() -> (Sealer, Lsn) {
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    log.mark_all_durable();
    log.begin(2, HERE);

    let truncate_at = log.at;
    while log.at.0 < 2 * SEGMENT {
        log.data(200_000);
        log.durable = log.at;
    }

    log.begin(3, HERE);
    log.data(100);
    (log, truncate_at)
}

fn truncate_options(log: &Sealer, truncate_at: Lsn) -> RecoverOptions {
    let mut known = options(HERE, log.control());
    known.evidence.durable = durable_mark(3, log.at);
    known.truncate_at = Some(truncate_at);
    known
}

fn on_disk(log: &Sealer) -> MemoryDisk {
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    disk
}

fn assert_truncated(found: &RecoveredLog, log: &Sealer, truncate_at: Lsn) {
    let kept = log.blocks.iter().rfind(|block| block.end() == truncate_at).unwrap();
    assert_eq!((found.end, found.hash), (truncate_at, kept.hash_after()));
    assert!(found.epochs.iter().all(|entry| entry.start < truncate_at));
    assert!(found.index.at_or_before(log.at).unwrap() < truncate_at);
    assert!(!found.was_clean);
}

// R24
#[test]
fn truncation_removes_and_saves_everything_after_it() {
    let (log, truncate_at) = log_to_truncate();
    let mut disk = on_disk(&log);
    let found = recovered(&mut disk, &truncate_options(&log, truncate_at));
    assert_truncated(&found, &log, truncate_at);
    assert_eq!(found.segments, [0]);
    assert_eq!(found.torn_tail, None);

    let saved = found.truncated.expect("three segments were removed");
    assert_eq!((saved.from, saved.file), (truncate_at, Some(FileId::Saved(truncate_at, 0))));
    let kept = snapshot(&mut disk)[&saved.file.unwrap()].clone();
    for block in log.blocks.iter().filter(|block| block.lsn() >= truncate_at) {
        let at = usize::try_from(block.lsn().since(truncate_at)).unwrap();
        assert_eq!(kept[at..at + block.stored().len()], block.stored()[..]);
    }

    // Without the pending truncation, nothing counts as missing, because the durable mark in the
    // control file was lowered with it.
    let mut known = options(HERE, log.control());
    known.evidence.durable = durable_mark(2, truncate_at);
    assert_eq!(recovered(&mut disk, &known).end, truncate_at);
}

// R24
#[test]
fn truncated_segments_stay_away_after_failed_syncs_and_a_power_cut() {
    let (log, truncate_at) = log_to_truncate();
    let mut original = SimDisk::new(SimDiskOptions::immediate(0));
    for (file, bytes) in snapshot(&mut on_disk(&log)) {
        original.set_file(file, &bytes);
    }
    recovered(&mut original, &options(HERE, log.control()));

    let pending = truncate_options(&log, truncate_at);
    for seed in 0..32 {
        let disk = original.duplicate(seed);

        // The second failure hits the recovery that cleans up after the first.
        for nth in [1 + seed % 4, 1] {
            disk.fail_nth(OpKind::Sync, nth);
            recover(&mut disk.reopen(), &pending).ok();
            disk.kill();
        }
        let truncated = (0..3).find_map(|_| recover(&mut disk.reopen(), &pending).ok());
        assert_truncated(&truncated.flatten().unwrap(), &log, truncate_at);

        disk.power_cut();
        let found = recovered(&mut disk.reopen(), &options(HERE, log.control()));
        assert_eq!(found.end, truncate_at, "seed {seed}");
    }
}

// R24
#[test]
fn truncation_at_any_block_keeps_the_log_before_it() {
    let (log, first) = log_to_truncate();
    for truncate_at in log.blocks.iter().map(|block| block.lsn()) {
        if truncate_at >= first {
            let mut disk = on_disk(&log);
            assert_truncated(
                &recovered(&mut disk, &truncate_options(&log, truncate_at)),
                &log,
                truncate_at,
            );
        }
    }
}

// R24
#[test]
fn truncation_at_or_after_the_end_removes_nothing() {
    let (log, _) = log_to_truncate();
    for truncate_at in [log.at, log.at.saturating_add(4096)] {
        let mut disk = on_disk(&log);
        let found = recovered(&mut disk, &truncate_options(&log, truncate_at));
        assert_eq!((found.end, found.truncated), (log.at, None));
    }
}

// R24
#[test]
fn truncation_inside_a_block_or_below_the_commit_lsn_is_refused() {
    let (log, truncate_at) = log_to_truncate();
    let mut disk = on_disk(&log);
    let error = refused(&mut disk, &truncate_options(&log, truncate_at.saturating_add(8192)));
    assert!(matches!(error, Error::NotABoundary { .. }), "{error}");

    let below = log.blocks[1].lsn();
    let error = refused(&mut disk, &truncate_options(&log, below));
    let Error::BelowCommit { to, commit } = error else {
        panic!("expected a refusal, not: {error}");
    };
    assert_eq!((to, commit), (below, log.commit));
}

// R24
#[test]
fn new_epoch_cannot_truncate_committed_records() {
    let (log, truncate_at) = log_to_truncate();
    let mut disk = on_disk(&log);
    let mut known = truncate_options(&log, truncate_at);
    known.evidence.commit = durable_mark(2, truncate_at.saturating_add(4096));
    known.evidence.epochs.push(outrigger_wal::EpochEntry {
        epoch: outrigger_wal::Epoch { number: 4, nonce: 4 },
        start: truncate_at,
        instance: THERE,
    });
    let error = refused(&mut disk, &known);
    assert!(matches!(error, Error::BelowCommit { .. }), "{error}");
}

// R24
#[test]
fn first_segment_head_is_never_truncated() {
    let (log, _) = log_to_truncate();
    let mut disk = on_disk(&log);
    run(&mut disk, DiskOp::Remove(FileId::Segment(0)));
    let error = refused(&mut disk, &truncate_options(&log, Lsn(SEGMENT)));
    assert!(matches!(error, Error::Recycled { .. }), "{error}");
}

// R25
#[test]
fn only_corruption_below_a_pending_truncation_is_reported() {
    let (log, truncate_at) = log_to_truncate();
    let mut disk = on_disk(&log);
    flip(&mut disk, truncate_at.saturating_add(300), 0);
    let found = recovered(&mut disk, &truncate_options(&log, truncate_at));
    assert_eq!(found.end, truncate_at);

    let mut disk = on_disk(&log);
    let below = log.blocks[2].lsn();
    flip(&mut disk, below, 0);
    let error = refused(&mut disk, &truncate_options(&log, truncate_at));
    assert_eq!(corrupt_lsn(&error), below);
}

// R25
#[test]
fn pending_truncation_after_a_torn_tail_removes_nothing() {
    let mut log = Sealer::begun_by(HERE);
    let torn = log.data(5_000).lsn();
    let truncate_at = log.data(5_000).end();
    log.data(5_000);

    let mut disk = on_disk(&log);
    flip(&mut disk, torn, 0);
    let mut known = options(HERE, log.control());
    known.truncate_at = Some(truncate_at);

    let found = recover(&mut disk, &known).unwrap().unwrap();
    assert_eq!((found.end, found.truncated), (torn, None));
    assert_eq!(found.torn_tail.map(|saved| saved.from), Some(torn));
}

// R25
#[test]
fn truncation_removes_the_clean_mark() {
    let (log, truncate_at) = log_to_truncate();
    let mut disk = on_disk(&log);
    log.close(&mut disk);
    let found = recovered(&mut disk, &truncate_options(&log, truncate_at));
    assert_truncated(&found, &log, truncate_at);
    assert!(!snapshot(&mut disk).contains_key(&FileId::CleanMark));
}

// R31
#[test]
fn forgotten_truncation_removes_only_a_suffix() {
    // A standalone log has no control file that records a pending truncation. After a power cut
    // during the truncation, recovery does not know of it. It finds the log up to some block at or
    // after the truncation point, and reports no corruption. Removed blocks do not reappear.
    let (log, truncate_at) = log_to_truncate();
    let lone = options(HERE, DurabilityEvidence::default());
    let told = lone.clone().with_truncate_at(Some(truncate_at));

    let mut ends = BTreeSet::new();
    for n in 0.. {
        let mut disk = SimDisk::new(SimDiskOptions::immediate(n));
        log.write(&mut disk);
        disk.crash_after(n);

        let outcome = recover(&mut disk.reopen(), &told);
        disk.power_cut();
        let found = recovered(&mut disk.reopen(), &lone);
        assert!(found.end >= truncate_at, "step {n}: too much was truncated");

        let last = log.blocks.iter().rfind(|block| block.end() == found.end);
        let last =
            last.unwrap_or_else(|| panic!("step {n}: {} is not a block boundary", found.end));
        assert_eq!(found.hash, last.hash_after(), "step {n}");

        disk.power_cut();
        assert_eq!(recovered(&mut disk.reopen(), &lone).end, found.end, "step {n}");
        ends.insert(found.end);

        if outcome.is_ok() {
            assert_eq!(found.end, truncate_at);
            break;
        }
    }

    assert!(ends.contains(&log.at), "{ends:?}");
    assert!(ends.len() > 2, "{ends:?}");
}

// R24
#[test]
fn an_epoch_is_truncated_right_at_the_commit_lsn_of_a_partly_recycled_log() {
    let mut log = Sealer::begun_by(HERE);
    log.pad();
    log.data(100);
    log.mark_all_durable();
    log.begin(2, HERE);

    let mut disk = on_disk(&log);
    run(&mut disk, DiskOp::Remove(FileId::Segment(0)));
    let mut options = options(HERE, log.control());
    options.truncate_at = Some(log.commit);

    let found = recovered(&mut disk, &options);
    assert_eq!((found.end, found.commit), (log.commit, log.commit));
    assert_eq!(found.epochs, log.epochs[..1]);
    assert_eq!(durable_mark(1, log.at).unwrap().valid_up_to(&log.epochs), found.end);
}

// R24
#[test]
fn a_log_without_commits_can_be_truncated_completely() {
    let log = Sealer::begun_by(HERE);
    let options = options(HERE, log.control()).with_truncate_at(Some(Lsn::ZERO));
    assert_eq!(recovered(&mut on_disk(&log), &options).end, Lsn::ZERO);
}
