//! Kills and power cuts at any moment: every durable record survives, and no other record appears
//! than those appended.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::time::Duration;

use outrigger_wal::{LogOptions, Lsn};

use crate::sweep::Sweep;
use crate::wal_support::{SEGMENT, Story};

#[test]
fn acked_records_survive_kills_and_power_cuts() {
    crash_at_random(Sweep::OneIn(10));
}

#[test]
#[ignore = "slow"]
fn acked_records_survive_kills_and_power_cuts_in_full() {
    crash_at_random(Sweep::Full);
}

fn crash_at_random(sweep: Sweep) {
    let mut crashes = 0;
    let mut torn = 0;
    let mut durable = 0;
    let mut deleted = 0;
    let mut compressed = 0;
    let mut unsynced = 0;
    let mut syncs = 0;

    for seed in 0..sweep.share_of(400) {
        let mut story = Story::new(seed);
        for _ in 0..3 {
            let steps = story.rng.below(400);
            story.live(steps);
            durable += story.log.durable().0;
            story.crash();
        }

        crashes += story.crashes;
        torn += story.torn;
        deleted += story.deleted;
        compressed += story.compressed;
        unsynced += story.unsynced;
        syncs += story.syncs;
    }

    // These limits ensure that the runs covered each case.
    assert!(crashes > sweep.share_of(1200), "{crashes} crashes");
    assert!(torn > sweep.share_of(100), "{torn} torn tails");
    assert!(durable > sweep.share_of(400 << 20), "{durable} bytes");
    assert!(deleted > sweep.share_of(50), "{deleted} deletions");
    assert!(compressed > sweep.share_of(300), "{compressed} compressed blocks");
    assert!(
        syncs > sweep.share_of(300) && unsynced > 2 * syncs,
        "{unsynced} writes, {syncs} syncs"
    );
}

#[test]
fn one_sync_makes_a_backlog_durable_that_nobody_waits_for() {
    let mut story = Story::new(2);

    // Compressed blocks leave gaps, so they would be written one by one.
    let mut options = LogOptions::default();
    options.standalone = true;
    options.target_block_bytes = 50_000;
    options.max_write_bytes = 200_000;
    story.reopened_with(options);

    let mut unsynced = 0;
    let mut syncs = 0;
    for _ in 0..20 {
        story.awaited = Some(Lsn::ZERO);
        let before = (story.unsynced, story.syncs);
        while story.unsynced < before.0 + 6 {
            // If too much is pending, time passes instead.
            let is_taken = story.log.appender().append(&[7; 50_000]).is_ok();
            story.step(Duration::from_micros(if is_taken { 10 } else { 1000 }));
        }

        while !story.log.is_drained() {
            story.step(Duration::from_micros(100));
        }
        assert_eq!(story.log.durable(), story.log.end());

        unsynced += story.unsynced - before.0;
        syncs += story.syncs - before.1;
    }

    assert!(syncs * 3 < unsynced, "{syncs} syncs for {unsynced} writes");
}

#[test]
fn recycling_never_leaves_a_gap() {
    crash_while_recycling(Sweep::OneIn(5));
}

#[test]
#[ignore = "slow"]
fn recycling_never_leaves_a_gap_in_full() {
    crash_while_recycling(Sweep::Full);
}

fn crash_while_recycling(sweep: Sweep) {
    let mut at_a_boundary = 0;
    for seed in 0..sweep.share_of(100) {
        let mut story = Story::new(seed);
        let segments = story.rng.range(1..4);
        story.fill(Lsn(segments * SEGMENT - 50_000));

        let durable = story.log.durable();
        if durable.0.is_multiple_of(SEGMENT) {
            at_a_boundary += 1;
        }

        story.delete_below(durable);
        for _ in 0..story.rng.below(20) {
            story.step(Duration::from_micros(100));
        }

        story.crash();
        story.fill(durable.saturating_add(100_000));
        story.crash();
    }

    assert!(at_a_boundary > sweep.share_of(20), "{at_a_boundary}");
}

#[test]
fn runs_are_deterministic() {
    let run = |seed| {
        let mut story = Story::new(seed);
        story.live(300);
        story.crash();
        story.live(100);
        (story.disk.trace_hash(), story.log.durable_hash())
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}
