//! Scripted runs in which a durable block of one replica is corrupt.

use std::time::Duration;

use outrigger_replica::internals::{Rule, Rules};
use outrigger_sim::internals::{Plan, ShardSim};
use outrigger_wal::Lsn;

use crate::scripted::{WaitUntil, append_records, assert_converges, replicas_with_rules, serving};

const SEGMENT_BYTES: u64 = 1 << 20;

/// The mirror holds 30 writes, and both slots of its control file record most of them as durable.
/// One bit of a durable block flips, and the mirror restarts.
fn restart_with_corrupt_block(rules: Rules, seed: u64) -> ShardSim {
    let mut shard = replicas_with_rules(rules, seed, 2);
    append_records(&mut shard, 0, 30);
    shard.run_for(Duration::from_millis(2_500));
    shard.corrupt_block(1);
    assert_eq!(shard.stats().corrupted_blocks, 1, "there was no durable block to corrupt");

    shard.kill(1);
    shard.restart(1);
    shard.run_for(Duration::from_millis(500));
    shard
}

/// The mirror reports corruption and stays down. Its primary continues without it and loses
/// nothing.
#[test]
fn a_replica_with_a_corrupt_durable_block_refuses_to_open() {
    for seed in 0..10 {
        let mut shard = restart_with_corrupt_block(Rules::all(), seed);
        assert_eq!(shard.violation(), None, "seed {seed}");
        assert_eq!(shard.stats().refused_logs, 1, "seed {seed}: the mirror did not refuse to open");
        assert!(shard.run_while(Duration::from_secs(5), |shard| shard.is_member(1)), "seed {seed}");
        assert!(shard.append(0, 3_000));
        shard.run_for(Duration::from_millis(100));
        assert_eq!(shard.violation(), None, "seed {seed}");
    }
}

/// The primary still has the block. The mirror copies it, even if it is killed meanwhile, opens its
/// log, and is in sync with all commits.
#[test]
fn a_corrupt_block_is_repaired_from_the_other_replica() {
    let mut unproven = 0;
    for seed in 0..20 {
        let mut shard = restart_with_corrupt_block(Rules::all(), seed);
        assert_eq!(shard.stats().refused_logs, 1, "seed {seed}: the mirror did not refuse to open");
        if !shard.repair(1) {
            // The last block of the log has no successor that proves it. Or the repair was killed
            // after its last step.
            unproven += 1;
            continue;
        }

        shard.restart(1);
        assert!(shard.append(0, 3_000));
        assert!(
            shard.run_while(Duration::from_secs(5), |shard| !shard.is_member(1)
                || shard.core(1).is_none()),
            "seed {seed}"
        );
        assert!(shard.append(0, 3_000));

        shard.run_for(Duration::from_millis(500));
        let ends = [0, 1].map(|node| shard.core(node).map(|at| (at.log().end(), at.log().hash())));
        assert_eq!(ends[0], ends[1], "seed {seed}");
        assert_eq!((shard.violation(), shard.stats().refused_logs), (None, 1), "seed {seed}");
    }

    assert!(unproven < 5, "{unproven} of 20 were not repaired");
}

/// Without the rule the log ends at the corrupt block, and acknowledged records are truncated. The
/// checker detects that at once.
#[test]
fn truncating_at_the_first_bad_checksum_is_detected() {
    for seed in 0..10 {
        let shard = restart_with_corrupt_block(Rules::without(Rule::L5Judge), seed);
        let found = shard.violation().is_some_and(|text| text.contains("flipped bit"));
        assert!(found, "seed {seed}: {:?}", shard.violation());
    }
}

/// Returns five replicas. Node 0 was deposed by node 1, and has truncated its log without reading a
/// corrupt block in its first segment. Node 4 has been down since before that block was written.
fn truncated_after_corrupt_block(seed: u64) -> ShardSim {
    let mut plan = Plan::quiet(seed, 5);
    plan.core.retain_bytes = 8 * SEGMENT_BYTES;
    let mut shard = serving(plan);
    shard.kill(4);

    let missed_from = shard.log_end(0);
    while shard.log_end(0) < Lsn(2 * SEGMENT_BYTES) {
        assert!(shard.append(0, 30_000));
        shard.run_for(Duration::from_millis(3));
    }
    shard.run_for(Duration::from_millis(2_500));
    assert!(shard.corrupt_block_in(0, missed_from..Lsn(SEGMENT_BYTES)));

    // Node 0 writes a record that no other replica gets.
    for other in 1..4 {
        shard.block(0, other);
        shard.block(other, 0);
    }
    shard.cut_all_connections(Duration::ZERO);
    append_records(&mut shard, 0, 1);
    shard.promote_to(1);
    shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
    append_records(&mut shard, 1, 3);

    for other in 1..4 {
        shard.unblock(0, other);
        shard.unblock(other, 0);
    }
    wait_until_caught_up(&mut shard, 0);
    assert_eq!(shard.stats().truncations_after_corruption, 1, "seed {seed}");
    shard
}

#[track_caller]
fn wait_until_caught_up(shard: &mut ShardSim, node: usize) {
    shard.wait_until(Duration::from_secs(9), |shard| {
        shard.core(node).is_some_and(|core| core.commit() == shard.committed_end())
    });
}

/// Restarts node 0, whose recovery reads the whole log, and node 4, which needs all of it.
fn assert_log_is_intact(mut shard: ShardSim) {
    let refused_logs = shard.stats().refused_logs;
    for node in [0, 4] {
        shard.kill(node);
        shard.restart(node);
    }
    assert_eq!(shard.stats().refused_logs, refused_logs);

    wait_until_caught_up(&mut shard, 0);
    wait_until_caught_up(&mut shard, 4);
    assert_converges(shard);
}

#[test]
fn the_scrub_repairs_a_corrupt_block_that_a_truncation_has_not_read() {
    for seed in 0..3 {
        let mut shard = truncated_after_corrupt_block(seed);
        assert!(shard.scrub(0), "seed {seed}: {:?}", shard.violation());
        assert_log_is_intact(shard);
    }
}

#[test]
fn a_restart_finds_a_corrupt_block_that_a_truncation_has_not_read() {
    for seed in 0..3 {
        let mut shard = truncated_after_corrupt_block(seed);
        shard.kill(0);
        shard.restart(0);
        assert_eq!(shard.stats().refused_logs, 1, "seed {seed}");

        assert!(shard.repair(0), "seed {seed}");
        assert_log_is_intact(shard);
    }
}

/// The replica becomes the primary before its scrub reaches the block. It commits, never sends the
/// block to the mirror that lacks it, and repairs it without leaving its epoch.
#[test]
fn a_promoted_replica_repairs_a_corrupt_block_that_a_truncation_has_not_read() {
    for seed in 0..3 {
        let mut shard = truncated_after_corrupt_block(seed);
        shard.promote_to(0);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(0));
        let epoch = shard.config().epoch;
        let committed = shard.committed_end();

        shard.restart(4);
        append_records(&mut shard, 0, 3);
        shard.run_for(Duration::from_secs(2));
        assert!(shard.committed_end() > committed, "seed {seed}");
        assert!(shard.log_end(4) < Lsn(SEGMENT_BYTES), "seed {seed}");

        assert!(shard.scrub(0), "seed {seed}: {:?}", shard.violation());
        shard.kill(4);
        shard.restart(4);
        wait_until_caught_up(&mut shard, 4);
        assert!(shard.is_serving(0) && shard.config().epoch == epoch, "seed {seed}");
        assert_log_is_intact(shard);
    }
}
