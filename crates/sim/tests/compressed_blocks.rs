//! Replicas of a primary that compresses its log: blocks are sent and stored exactly as the primary
//! sealed them.

use std::time::Duration;

use outrigger_sim::internals::{Plan, ShardSim};
use outrigger_wal::Compress;

use crate::scripted;

/// A mirror receives plain and compressed blocks, restarts, and holds the same log.
#[test]
fn a_mirror_stores_compressed_blocks_unchanged() {
    for seed in 0..5 {
        let mut plan = Plan::quiet(seed, 2);
        plan.clients = 1;
        plan.core.log.compress = Compress::On;

        let mut cluster = ShardSim::new(plan);
        cluster.start();
        assert!(
            cluster.run_while(Duration::from_secs(5), |shard| !shard.is_serving(0)),
            "{:?}",
            cluster.violation()
        );

        for n in 0..30 {
            assert!(cluster.append(0, if n % 3 == 0 { 60_000 } else { 700 }));
            cluster.run_for(Duration::from_millis(3));
        }

        cluster.run_for(Duration::from_millis(500));
        let compressed = cluster.compressed_blocks(0);
        assert!(compressed >= 10, "{compressed}");
        assert_eq!(cluster.compressed_blocks(1), compressed);

        cluster.kill(1);
        cluster.restart(1);
        scripted::assert_converges(cluster);
    }
}

#[test]
fn no_seed_loses_a_commit_with_compression() {
    run_with_compression(2);
}

#[test]
#[ignore = "slow"]
fn no_seed_loses_a_commit_with_compression_among_many() {
    run_with_compression(25);
}

fn run_with_compression(seeds: u64) {
    for seed in 0..seeds {
        let mut plan = Plan::swarm(seed);
        plan.core.log.compress = Compress::On;
        let outcome = ShardSim::new(plan).run();
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}
