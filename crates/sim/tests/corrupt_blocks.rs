//! Scripted runs in which a durable block of one replica is corrupt.

use std::time::Duration;

use outrigger_replica::internals::{Rule, Rules};
use outrigger_sim::internals::ShardSim;

use crate::scripted::{append_records, replicas_with_rules};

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
