//! Three replicas with a `min_in_sync` of two: who leaves the in-sync set, when, and who may not.

use std::time::Duration;

use outrigger_net::{Copies, MinInSync};
use outrigger_replica::{Fitness, HostFault};
use outrigger_sim::{Latency, Plan, ShardSim};

use crate::scripted::{WaitUntil, append_records, assert_converges, serving};

fn three_replicas(seed: u64) -> ShardSim {
    let mut plan = Plan::quiet(seed, 3);
    plan.min_in_sync = MinInSync::new(Copies::Majority);
    plan.core.step_down_after = Some(Duration::from_millis(700));
    let mut shard = serving(plan);
    append_records(&mut shard, 0, 3);
    shard.run_for(Duration::from_millis(100));
    shard
}

/// Appends a record, and returns whether it is committed within this much simulated time.
fn commits_within(shard: &mut ShardSim, primary: usize, limit: Duration) -> bool {
    let before = shard.committed_end();
    shard.append(primary, 100) && shard.run_while(limit, |shard| shard.committed_end() == before)
}

/// Returns a shard in which node 2 is down, and lacks a commit.
fn at_min_in_sync(seed: u64) -> ShardSim {
    let mut shard = three_replicas(seed);
    shard.kill(2);
    assert!(
        commits_within(&mut shard, 0, Duration::from_millis(100)),
        "a lost mirror gets no grace period"
    );
    shard
}

#[test]
fn the_last_mirror_stays_in_sync_and_can_take_over_with_every_commit() {
    for seed in 0..10 {
        let mut shard = at_min_in_sync(seed);
        shard.kill(1);
        assert!(!commits_within(&mut shard, 0, Duration::from_secs(5)));
        assert!(shard.is_in_sync(1));

        shard.kill(0);
        shard.restart(1);
        shard.restart(2);
        shard.promote_to(1);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
        assert!(shard.config_history().all(|config| config.copies() >= 2));
    }
}

#[test]
fn a_restarted_primary_goes_on_without_a_silent_mirror_and_waits_for_another_one() {
    for seed in 0..10 {
        let mut shard = at_min_in_sync(seed);
        shard.kill(1);
        shard.kill(0);
        shard.restart(0);
        shard.run_for(Duration::from_secs(5));
        assert!(shard.is_in_sync(1));
        assert!(!shard.is_serving(0));

        let grant = shard.core(0).unwrap().grant_backup(shard.config().replicas[2].instance);
        assert!(grant.is_ok_and(|grant| grant.commit < grant.log_end));
        shard.restart(2);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(0));
        assert!(shard.config_history().all(|config| config.copies() >= 2));

        shard.restart(1);
        assert_converges(shard);
    }
}

#[test]
fn a_mirror_that_keeps_stalling_stays_out_longer_unless_commits_wait_for_it() {
    for seed in 0..5 {
        let mut shard = three_replicas(seed);
        for delay_millis in [250, 500, 1_000, 2_000, 4_000] {
            assert!(shard.run_while(Duration::from_secs(5), |shard| !shard.is_in_sync(2)));
            shard.run_for(Duration::from_millis(50));
            shard.pause_node(2);
            assert!(commits_within(&mut shard, 0, Duration::from_millis(200)), "seed {seed}");
            shard.resume(2);
            shard.run_for(Duration::from_millis(delay_millis * 3 / 4));
            assert!(!shard.is_in_sync(2));
        }

        shard.pause_node(1);
        assert!(commits_within(&mut shard, 0, Duration::from_millis(300)), "seed {seed}");
        assert!(shard.is_in_sync(2));
        assert!(!shard.is_in_sync(1));
    }
}

#[test]
fn a_hung_primary_steps_down_only_if_a_mirror_does_better() {
    let steps_down = |mut shard: ShardSim, hung: &[usize]| {
        for node in hung {
            let sync_micros = 60_000_000..60_000_001;
            shard.disk(*node).set_latency(Latency { sync_micros, ..Latency::default() });
        }
        assert!(!commits_within(&mut shard, 0, Duration::from_secs(1)));
        matches!(shard.core(0).unwrap().fitness(), Fitness::SteppedDown(_))
    };
    assert!(steps_down(three_replicas(1), &[0]));
    assert!(!steps_down(three_replicas(1), &[0, 1, 2]));
    assert!(steps_down(at_min_in_sync(1), &[0]));
}

#[test]
fn a_restarted_primary_whose_disk_fails_steps_down_before_it_has_heard_its_mirrors() {
    let mut shard = three_replicas(1);
    shard.kill(0);
    shard.restart(0);

    let fitness = |shard: &ShardSim| shard.core(0).map(|core| core.fitness());
    shard.pause_node(2);
    assert!(shard.run_while(Duration::from_secs(5), |shard| !matches!(
        fitness(shard),
        Some(Fitness::Blocked(_))
    )));

    let sync_micros = 60_000_000..60_000_001;
    shard.disk(0).set_latency(Latency { sync_micros, ..Latency::default() });
    shard.deliver_host_fault(0, HostFault::DiskUnwritable);
    assert!(shard.run_while(Duration::from_secs(3), |shard| !matches!(
        fitness(shard),
        Some(Fitness::SteppedDown(_))
    )));
}

/// If it followed while it is in sync, its first report would replace its durable floor, and it
/// could be promoted before it has the commits back.
#[test]
fn a_rolled_back_replica_that_min_in_sync_holds_leaves_before_it_follows_a_promoted_mirror() {
    for seed in 0..5 {
        let mut shard = at_min_in_sync(seed);
        shard.snapshot_disk(0);
        append_records(&mut shard, 0, 5);
        shard.run_for(Duration::from_secs(3));
        shard.kill(0);
        assert_eq!(shard.stats().rollbacks, 1);

        shard.promote_to(1);
        shard.run_for(Duration::from_secs(1));
        shard.restart(0);
        shard.run_while(Duration::from_secs(5), |shard| {
            shard.is_in_sync(0) && shard.reported_epoch(0) < shard.config().epoch.number
        });
        assert!(!shard.is_in_sync(0), "seed {seed}");

        shard.restart(2);
        assert_converges(shard);
    }
}
