//! Scripted runs with in-sync replicas that disconnect repeatedly, or stay connected without
//! progress: how long commits wait for them.

use std::time::Duration;

use outrigger_sim::internals::{Latency, ShardSim};
use outrigger_wal::InstanceId;

use crate::scripted::{append_records, assert_converges, in_sync_pair};

/// The default options.
const GRACE: Duration = Duration::from_millis(200);
const SILENCE: Duration = Duration::from_millis(500);
const STALL: Duration = Duration::from_secs(5);

/// Hangs the disk of node 1 after all earlier writes are committed.
fn hang_mirror_disk(shard: &mut ShardSim) {
    shard.run_for(Duration::from_millis(50));
    let long = 3_600_000_000..3_600_000_001;
    let hanging = Latency { sync_micros: long.clone(), write_micros: long, ..Latency::default() };
    shard.disk(1).set_latency(hanging);
}

/// Returns how long a write waited, while `act` was called once per `interval`.
fn measure_commit(
    shard: &mut ShardSim,
    most: Duration,
    interval: Duration,
    mut act: impl FnMut(&mut ShardSim),
) -> Duration {
    let began = shard.now();
    let commits = shard.stats().commits;
    assert!(shard.append(0, 3_000));

    while shard.stats().commits == commits {
        assert!(shard.violation().is_none(), "{:?}", shard.violation());
        let waited = shard.now().since(began);
        assert!(waited <= most, "a commit waits for {waited:?}");

        for _ in 0..interval.as_millis() / 10 {
            if shard.stats().commits == commits {
                shard.run_for(Duration::from_millis(10));
            }
        }
        act(shard);
    }

    shard.now().since(began)
}

/// The mirror's disk hangs, and its connection breaks again and again, each time for less than the
/// grace. The grace is counted from the first break, so the wait for it is limited.
#[test]
fn a_flapping_replica_that_never_catches_up_delays_a_commit_by_its_grace_and_one_flap_at_most() {
    for (seed, flap_millis) in [(0, 30), (1, 60), (2, 100), (3, 150), (4, 190), (5, 400)] {
        let flap = Duration::from_millis(flap_millis);
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        hang_mirror_disk(&mut shard);

        let waited = measure_commit(
            &mut shard,
            2 * flap + GRACE + Duration::from_millis(100),
            flap,
            |shard| shard.cut_all_connections(Duration::from_millis(2)),
        );
        assert!(waited >= flap, "seed {seed}: the commit did not wait for the replica");
        assert!(!shard.is_member(1), "seed {seed}: the replica was still in sync");
    }
}

/// The connection breaks as often, but the mirror catches up each time. It stays in sync, and
/// commits wait at most for a reconnection.
#[test]
fn a_flapping_replica_that_catches_up_stays_in_sync() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        for _ in 0..20 {
            measure_commit(
                &mut shard,
                Duration::from_millis(150),
                Duration::from_millis(100),
                |_| (),
            );
            shard.cut_all_connections(Duration::from_millis(2));
            shard.run_for(Duration::from_millis(60));
            assert!(shard.is_member(1), "seed {seed}: the replica left the in-sync set");
        }
        assert_converges(shard);
    }
}

/// The kernel still accepts connections for a process that hangs.
#[test]
fn a_paused_mirror_delays_a_commit_by_one_silence_and_its_grace() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        shard.pause_node(1);

        let interval = Duration::from_millis(10);
        let most = SILENCE + GRACE + Duration::from_millis(100);
        let waited = measure_commit(&mut shard, most, interval, |_| ());
        assert!(waited >= SILENCE, "seed {seed}: the commit did not wait for the mirror");
        assert!(!shard.is_member(1), "seed {seed}: the mirror was still in sync");

        shard.resume(1);
        assert_converges(shard);
    }
}

/// The mirror stays connected and responds, but its disk writes nothing.
#[test]
fn a_connected_replica_that_makes_no_progress_leaves_the_in_sync_set() {
    for seed in 0..5 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        hang_mirror_disk(&mut shard);
        let waited = measure_commit(
            &mut shard,
            2 * STALL + GRACE + Duration::from_secs(1),
            Duration::from_millis(50),
            |_| (),
        );
        assert!(waited >= STALL, "seed {seed}: {waited:?}");
        assert!(!shard.is_member(1), "seed {seed}");
    }
}

#[test]
fn after_the_verdict_on_its_disk_a_mirror_delays_a_commit_like_a_dead_one() {
    let verdict = |shard: &mut ShardSim| shard.deliver_disk_verdict(0, InstanceId(2));
    for seed in 0..5 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        measure_commit(&mut shard, Duration::from_millis(100), Duration::from_millis(10), verdict);
        hang_mirror_disk(&mut shard);
        assert!(shard.is_member(1), "seed {seed}: a mirror that keeps up stays");
        measure_commit(
            &mut shard,
            GRACE + Duration::from_millis(200),
            Duration::from_millis(50),
            verdict,
        );
        assert!(!shard.is_member(1), "seed {seed}");
    }
}

/// Without writes no replica is behind, so none leaves the in-sync set, however long that lasts.
#[test]
fn an_idle_replica_stays_in_sync() {
    for seed in 0..5 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        for _ in 0..10 {
            shard.run_for(2 * STALL);
            assert!(shard.is_member(1), "seed {seed}");
            measure_commit(
                &mut shard,
                Duration::from_millis(100),
                Duration::from_millis(10),
                |_| (),
            );
        }
        assert_converges(shard);
    }
}
