//! Salvage of corrupt logs: every valid block is found, and blocks of different histories are never
//! joined. The row ids are those of docs/design/recovery.md.
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of a test, which may panic")]

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use outrigger_sim::internals::{SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{Disk, PlainDisk, PlainOptions};
use outrigger_wal::internals::format::Kind;
use outrigger_wal::internals::salvage;
use outrigger_wal::{
    Block, Continuity, Error, FileId, Gap, Lsn, Part, SalvageReport, Wal, WalOptions,
};

use crate::support::*;
use crate::sweep::Sweep;

/// Runs a salvage, and also returns the blocks that it found.
fn run_salvage(disk: &mut dyn Disk) -> (SalvageReport, Vec<Lsn>) {
    let before = snapshot(disk);
    let mut blocks = Vec::new();
    let found = salvage(disk, &mut |run, block| {
        assert!(run.blocks > 0 || run.from == block.lsn());
        blocks.push(block.lsn());
        ControlFlow::Continue(())
    });
    assert_eq!(snapshot(disk), before, "salvage changed a file");
    (found.unwrap(), blocks)
}

/// Returns a log over three segments.
fn three_segment_log(seed: u64) -> (Sealer, SimDisk) {
    let mut log = Sealer::begun_by(HERE);
    while log.at.0 < 2 * SEGMENT + 300_000 {
        log.data(90_000);
        log.data(200);
        log.mark_all_durable();
    }

    let mut disk = SimDisk::new(SimDiskOptions::immediate(seed));
    log.write(&mut disk);
    (log, disk)
}

fn data(log: &Sealer) -> Vec<Block> {
    log.blocks.iter().filter(|block| block.kind() == Kind::Data).cloned().collect()
}

fn gap(part: &Part) -> &Gap {
    match part {
        Part::Gap(gap) => gap,
        Part::Run(run) => panic!("expected a gap, not a run: {run:?}"),
    }
}

fn continuities(found: &SalvageReport) -> Vec<&Continuity> {
    found.runs().map(|run| &run.continuity).collect()
}

// G1
#[test]
fn nothing_is_missing_from_a_sound_log() {
    for closed in [false, true] {
        let (log, mut disk) = three_segment_log(1);
        if closed {
            log.close(&mut disk);
        }

        let (found, blocks) = run_salvage(&mut disk);
        assert!(found.is_complete());
        assert_eq!((found.log, found.shard, &found.tail), (Some(LOG), Some(SHARD), &None));

        let run = found.runs().next().unwrap();
        assert_eq!((run.from, run.to, run.epochs.as_slice()), (Lsn::ZERO, log.at, [1].as_slice()));
        assert_eq!(run.records, data(&log).len() as u64);
        assert_eq!(blocks.len(), log.blocks.len());
    }
}

// G2
#[test]
fn flipped_payload_bit_loses_one_block_and_keeps_continuity() {
    let (log, mut disk) = three_segment_log(1);
    let bad = &data(&log)[4];
    flip(&mut disk, bad.lsn().saturating_add(100), 3);

    let (found, _) = run_salvage(&mut disk);
    assert!(!found.is_complete());
    let [Part::Run(before), hole, Part::Run(after)] = found.parts.as_slice() else {
        panic!("{:?}", found.parts)
    };

    assert_eq!((gap(hole).from, gap(hole).to), (bad.lsn(), bad.end()));
    assert!(gap(hole).cause.contains("payload"), "{}", gap(hole).cause);
    assert_eq!((before.to, after.from, after.to), (bad.lsn(), bad.end(), log.at));
    assert_eq!(after.continuity, Continuity::Proven);
    assert_eq!(before.records + after.records, data(&log).len() as u64 - 1);
}

// G3
#[test]
fn continuity_is_unproven_after_a_corrupt_header() {
    let (log, mut disk) = three_segment_log(1);
    let bad = &data(&log)[4];
    flip(&mut disk, bad.lsn().saturating_add(50), 3);
    let (found, _) = run_salvage(&mut disk);
    assert_eq!((gap(&found.parts[1]).from, gap(&found.parts[1]).to), (bad.lsn(), bad.end()));
    assert_eq!(continuities(&found), [&Continuity::Proven, &Continuity::Unproven]);
}

// G3
#[test]
fn missing_segment_is_a_gap_and_a_missing_first_one_raises_the_start() {
    let (log, mut disk) = three_segment_log(1);
    disk.remove_file(FileId::Segment(1));
    let (found, _) = run_salvage(&mut disk);
    let hole = gap(&found.parts[1]);
    assert_eq!((hole.from, hole.to), (Lsn(SEGMENT), Lsn(2 * SEGMENT)));
    assert!(hole.cause.contains("missing"), "{}", hole.cause);
    assert_eq!(continuities(&found), [&Continuity::Proven, &Continuity::Unproven]);
    assert_eq!(found.runs().last().unwrap().to, log.at);

    let (log, mut disk) = three_segment_log(1);
    disk.remove_file(FileId::Segment(0));
    let (found, _) = run_salvage(&mut disk);
    assert!(found.is_complete());
    assert_eq!((found.start, found.runs().last().unwrap().to), (Lsn(SEGMENT), log.at));
}

// G1, G2, G3
#[test]
fn every_valid_block_is_found_among_corrupt_ones() {
    salvage_after_random_flips(Sweep::OneIn(5));
}

#[test]
#[ignore = "slow"]
fn every_valid_block_is_found_among_corrupt_ones_in_full() {
    salvage_after_random_flips(Sweep::Full);
}

fn salvage_after_random_flips(sweep: Sweep) {
    for seed in 1..sweep.share_of(60) {
        let (log, mut disk) = three_segment_log(seed);
        let mut hit = BTreeSet::new();
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..seed % 9 + 1 {
            let block = rng.choice(&log.blocks).unwrap();
            if hit.insert(block.lsn()) {
                let at = rng.u64(..block.stored().len() as u64);
                flip(&mut disk, block.lsn().saturating_add(at), 5);
            }
        }

        let expected: Vec<Lsn> =
            log.blocks.iter().map(Block::lsn).filter(|lsn| !hit.contains(lsn)).collect();
        let (found, blocks) = run_salvage(&mut disk);
        assert_eq!(blocks, expected, "seed {seed}");

        let has_diverged =
            found.runs().any(|run| matches!(run.continuity, Continuity::Diverged(_)));
        assert!(!has_diverged, "seed {seed}");

        // The parts are consecutive.
        let mut at = found.start;
        for part in &found.parts {
            let (from, to) = match part {
                Part::Run(run) => (run.from, run.to),
                Part::Gap(gap) => (gap.from, gap.to),
            };
            assert!(from == at, "seed {seed}: {:?}", found.parts);
            assert!(to > from, "seed {seed}: {:?}", found.parts);
            at = to;
        }
    }
}

// G6
#[test]
fn garbage_is_reported_as_a_gap() {
    for marked in [false, true] {
        let (log, mut disk) = three_segment_log(1);
        let mut rng = fastrand::Rng::with_seed(7);
        for number in 0..3 {
            let mut garbage = vec![0; usize::try_from(SEGMENT).unwrap()];
            rng.fill(&mut garbage);
            write_bytes(&mut disk, Lsn(number * SEGMENT), &garbage);
        }

        if marked {
            log.close(&mut disk);
        }

        let (found, blocks) = run_salvage(&mut disk);
        assert!(!found.is_complete());
        assert!(blocks.is_empty());
        assert_eq!(gap(&found.parts[0]).from, Lsn::ZERO);

        let end = if marked { log.at } else { Lsn(3 * SEGMENT) };
        assert_eq!(gap(found.parts.last().unwrap()).to, end);
        assert_eq!(found.log.is_some(), marked);
    }
}

// G6
#[test]
fn an_empty_directory_is_an_error_and_an_empty_log_is_whole() {
    let mut disk = SimDisk::new(SimDiskOptions::immediate(1));
    let nothing = salvage(&mut disk, &mut |_, _| ControlFlow::Continue(()));
    assert!(matches!(nothing, Err(Error::NoLog { .. })));
    prepare(&mut disk, [0]);
    let (found, _) = run_salvage(&mut disk);
    assert!(found.is_complete());
    assert!(found.parts.is_empty());
}

// G5
#[test]
fn missing_end_is_a_gap_only_if_the_log_was_closed() {
    let (log, mut disk) = three_segment_log(1);
    let last = log.blocks.last().unwrap().clone();
    flip(&mut disk, last.lsn().saturating_add(10), 1);

    let (found, _) = run_salvage(&mut disk);
    assert!(found.is_complete(), "an incomplete write looks the same");
    assert_eq!(found.tail.unwrap().0, last.lsn());

    log.close(&mut disk);
    let (found, _) = run_salvage(&mut disk);
    let hole = gap(found.parts.last().unwrap());
    assert_eq!((hole.from, hole.to, &found.tail), (last.lsn(), log.at, &None));

    disk.remove_file(FileId::Segment(2));
    disk.remove_file(FileId::Segment(3));
    let (found, _) = run_salvage(&mut disk);
    assert_eq!(gap(found.parts.last().unwrap()).to, log.at);
}

// G3
#[test]
fn epoch_begun_in_a_gap_is_not_reported_as_divergence() {
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    let lost = log.begin(2, THERE);
    while log.at.0 < 2 * SEGMENT + 300_000 {
        log.data(90_000);
    }

    let mut disk = SimDisk::new(SimDiskOptions::immediate(1));
    log.write(&mut disk);
    flip(&mut disk, lost.lsn().saturating_add(30), 1);

    // Another gap makes salvage compare the epochs in the next segment head with the known ones.
    disk.remove_file(FileId::Segment(1));
    let (found, _) = run_salvage(&mut disk);
    let expected = [&Continuity::Proven, &Continuity::Unproven, &Continuity::Unproven];
    assert_eq!(continuities(&found), expected);
    assert_eq!(found.runs().last().unwrap().to, log.at);
}

// G4
#[test]
fn blocks_of_another_history_are_reported_as_diverged() {
    // Right after the end: two logs that diverged before their last blocks.
    let (log, mut disk) = three_segment_log(1);
    let mut other = log.clone();
    other.blocks.clear();
    other.watermark();
    let stray = other.data(300);
    let mut ours = log.clone();
    ours.data(300);
    assert_eq!(ours.at, stray.lsn());
    write_block(&mut disk, ours.blocks.last().unwrap());
    write_block(&mut disk, &stray);
    let (found, _) = run_salvage(&mut disk);
    assert!(!found.is_complete());
    assert!(
        matches!(continuities(&found)[..], [Continuity::Proven, Continuity::Diverged(_)]),
        "{found:?}"
    );

    // After a lost segment: the blocks there belong to a replica that diverged in the first
    // segment.
    let (log, mut disk) = three_segment_log(1);
    let mut diverged = Sealer::begun_by(HERE);
    diverged.data(500);
    diverged.begin(2, THERE);
    while diverged.at.0 < 2 * SEGMENT + 100_000 {
        diverged.data(90_000);
    }
    disk.remove_file(FileId::Segment(1));
    zero(&mut disk, Lsn(2 * SEGMENT), log.at);
    for block in diverged.blocks.iter().filter(|block| block.lsn().0 >= 2 * SEGMENT) {
        write_block(&mut disk, block);
    }
    let (found, _) = run_salvage(&mut disk);
    assert!(
        matches!(continuities(&found)[..], [Continuity::Proven, Continuity::Diverged(_)]),
        "{found:?}"
    );
}

// G2
#[test]
fn unreadable_sector_loses_only_its_block() {
    let (log, disk) = three_segment_log(1);
    let bad = &data(&log)[4];
    let at = bad.lsn().saturating_add(5000).0;
    assert!(disk.break_sector(FileId::Segment(at / SEGMENT), at % SEGMENT));

    let mut blocks = Vec::new();
    let found = salvage(&mut disk.reopen(), &mut |_, block| {
        blocks.push(block.lsn());
        ControlFlow::Continue(())
    })
    .unwrap();
    assert_eq!(blocks.len(), log.blocks.len() - 1);
    assert_eq!((gap(&found.parts[1]).from, gap(&found.parts[1]).to), (bad.lsn(), bad.end()));
}

#[test]
fn running_log_can_be_salvaged() {
    let home = tempfile::tempdir().unwrap();
    let options = WalOptions::default().with_create(true).with_segment_bytes(SEGMENT);
    let wal = Wal::open(home.path(), &options).unwrap();
    for round in 1..4 {
        for _ in 0..10 {
            let at = wal.append([7; 100_000]).unwrap();
            wal.wait_durable(at.end).blocking().unwrap();
        }

        let mut disk = PlainDisk::open(PlainOptions::new(home.path())).unwrap();
        let found = salvage(&mut disk, &mut |_, _| ControlFlow::Continue(())).unwrap();
        assert!(found.is_complete(), "{found:?}");
        assert_eq!(found.runs().map(|run| run.records).sum::<u64>(), 10 * round);
    }

    wal.close().unwrap();
}
