//! Scripted runs with coordinator restarts, in which replicas receive messages of a deposed
//! coordinator.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_sim::internals::ShardSim;
use outrigger_wal::{Epoch, InstanceId};

use crate::scripted::{
    append_records, assert_converges, in_sync_pair, in_sync_replicas, remove_member,
};

/// Returns a promotion of node 1 that only an isolated coordinator has recorded.
fn deposed_promotion(shard: &ShardSim) -> ShardConfig {
    let now = shard.config().clone();
    let epoch = Epoch { number: now.epoch.number + 1, nonce: 99 };
    ShardConfig { version: now.version.next(), epoch, primary: InstanceId(2), ..now }
}

/// The coordinator restarts and records nothing new. Its replicas receive the version that they
/// already know, now from a higher coordinator epoch. From then on the previous coordinator is
/// deposed for them (S0). This holds for any version that it sends, and after a restart of the
/// replica.
#[test]
fn a_replica_that_knows_the_successor_refuses_a_deposed_coordinator() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        let alone = deposed_promotion(&shard);
        shard.restart_coordinator();
        shard.run_for(Duration::from_millis(50));

        if seed % 2 == 1 {
            shard.kill(1);
            shard.restart(1);
        }

        shard.deliver_config_from(1, 1, alone);
        shard.run_for(Duration::from_millis(50));
        let version = shard.core(1).map(|core| core.control().version);
        assert_eq!(
            version,
            Some(shard.config().version),
            "seed {seed}: the configuration was accepted"
        );
        assert!(!shard.is_serving(1), "seed {seed}: two primaries");
        assert!(shard.append(0, 3_000));
        assert_converges(shard);
    }
}

/// The durable floor of a replica is in the catalog. A restarted coordinator refuses to promote a
/// replica that has lost durable records (S6), whether it recovers from its log or from a
/// checkpoint.
#[test]
fn durable_floors_survive_a_coordinator_restart() {
    for seed in 0..10 {
        let mut shard = in_sync_replicas(seed, 3);
        shard.snapshot_disk(1);
        append_records(&mut shard, 0, 5);
        shard.run_for(Duration::from_millis(2_500));

        let committed = shard.committed_end();

        // One replica leaves, and the record of that change contains all reports so far.
        shard.kill(2);
        remove_member(&mut shard, 2);
        if seed % 2 == 1 {
            shard.checkpoint_coordinator();
        }

        shard.restart_coordinator();
        shard.kill(1);
        assert_eq!(shard.stats().rollbacks, 1, "seed {seed}");

        shard.restart(1);
        shard.kill(0);
        shard.promote_to(1);
        shard.run_for(Duration::from_secs(3));
        assert!(
            !shard.is_serving(1),
            "seed {seed}: node 1 serves without records that it had reported as durable"
        );

        shard.restart(0);
        shard.promote_to(0);
        assert!(
            shard.run_while(Duration::from_secs(9), |shard| !shard.is_serving(0)),
            "seed {seed}"
        );
        assert!(shard.committed_end() >= committed);
    }
}
