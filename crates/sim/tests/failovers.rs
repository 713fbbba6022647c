//! Scripted runs of failovers, restarts and truncations whose order a review of the safety rules
//! found critical.

use std::time::Duration;

use outrigger_sim::internals::{Latency, ShardSim};

use crate::scripted::{CONFIG_STORE, WaitUntil, append_records, assert_converges, in_sync_pair};

/// Returns a shard whose node 0 is down with blocks that no other node has. Node 1 was promoted and
/// began its epoch below them. It reaches neither node 0 nor the configuration store.
fn deposed_primary_with_longer_log(seed: u64) -> ShardSim {
    let mut shard = in_sync_pair(seed);
    append_records(&mut shard, 0, 3);

    // Varies the moment relative to the next report to the configuration store.
    shard.run_for(Duration::from_millis(seed % 20 * 50));
    shard.block(0, 1);
    shard.block(1, 0);

    // Long enough for the connection to fail, but not for the mirror to leave the in-sync set.
    shard.run_for(Duration::from_millis(520));
    for _ in 0..4 {
        assert!(shard.append(0, 9_000));
        shard.run_for(Duration::from_millis(1));
    }

    shard.run_for(Duration::from_millis(70));
    assert!(shard.is_member(1));
    let end = shard.core(0).map(|core| core.log().end());
    shard.block(1, CONFIG_STORE);
    shard.promote_to(1);
    shard.kill(0);

    let has_taken_over =
        |shard: &ShardSim| shard.core(1).is_some_and(|core| core.counters().promotions == 1);
    shard.wait_until(Duration::from_secs(5), |shard| has_taken_over(shard));
    shard.run_for(Duration::from_millis(300));

    let other = shard.core(1).map(|core| core.log().end());
    assert!(other < end, "{other:?} {end:?}");
    shard
}

/// Returns the same shard after node 0 was recorded as primary again. When it starts, the log of
/// node 1 must replace its own tail.
fn diverged_histories(seed: u64) -> ShardSim {
    let mut shard = deposed_primary_with_longer_log(seed);
    shard.promote_to(0);
    shard.run_for(Duration::from_millis(50));
    for (from, to) in [(0, 1), (1, 0), (1, CONFIG_STORE)] {
        shard.unblock(from, to);
    }
    shard
}

/// The primary learns that it is primary of a later epoch, without having learned that it was
/// deposed meanwhile. No other replica can serve, so it must.
#[test]
fn a_primary_deposed_and_promoted_again_without_noticing_serves() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 3);
        let cut_off = [(CONFIG_STORE, 0), (0, 1), (1, 0), (1, CONFIG_STORE)];
        for (from, to) in cut_off.iter() {
            shard.block(*from, *to);
        }

        shard.promote_to(1);
        shard.run_for(Duration::from_millis(5));
        shard.unblock(CONFIG_STORE, 0);
        shard.promote_to(0);
        shard.run_for(Duration::from_millis(5));

        for (from, to) in cut_off.iter() {
            shard.unblock(*from, *to);
        }
        assert!(
            shard.run_while(Duration::from_secs(9), |shard| !shard.is_serving(0)),
            "seed {seed}"
        );
        assert_converges(shard);
    }
}

/// A restarted primary adopts the most advanced log and truncates its own longer tail for it. Its
/// earlier durable mark no longer counts, because it holds everything that the other replica holds.
#[test]
fn a_primary_that_adopted_a_shorter_log_of_a_later_epoch_serves() {
    let mut floors_above_log = 0;
    for seed in 0..20 {
        let mut shard = diverged_histories(seed);
        let other = shard.core(1).map(|core| core.log().end());
        if Some(shard.config().replicas[0].durable.lsn) > other {
            floors_above_log += 1;
        }

        shard.restart(0);
        assert!(
            shard.run_while(Duration::from_secs(9), |shard| !shard.is_serving(0)),
            "seed {seed}"
        );
        assert_converges(shard);
    }

    assert!(floors_above_log > 0, "the configuration store never knew of the longer log");
}

/// A restarted primary truncates its tail, adopts the most advanced log, and serves. The write that
/// clears the truncation mark in its control file is still in flight when it loses power. The other
/// replica is gone. All commits must survive, so the mark must be cleared before anything is
/// adopted.
#[test]
fn blocks_adopted_after_a_truncation_are_not_truncated_again() {
    check_adopted_blocks(15);
}

#[test]
#[ignore = "slow"]
fn blocks_adopted_after_a_truncation_are_not_truncated_again_with_many_seeds() {
    check_adopted_blocks(150);
}

fn check_adopted_blocks(seeds: u64) {
    for seed in 0..seeds {
        let mut shard = diverged_histories(seed);
        shard.disk(0).set_latency(Latency { sync_micros: 100..60_000, ..Latency::default() });
        shard.restart(0);
        shard.wait_until(Duration::from_secs(9), |shard| shard.is_serving(0));
        shard.kill(1);
        shard.cut_power(0);
        shard.restart(0);
        shard.wait_until(Duration::from_secs(9), |shard| shard.is_serving(0));
        shard.restart(1);
        assert_converges(shard);
    }
}

/// The disk of the primary was rolled back, and the mirror is disconnected. Only the mirror has all
/// commits, so it must stay in the in-sync set (S5, S6).
#[test]
fn a_primary_below_its_durable_floor_keeps_the_complete_replica_in_sync() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        shard.snapshot_disk(0);
        append_records(&mut shard, 0, 5);
        shard.run_for(Duration::from_secs(3));

        let committed = shard.committed_end();
        shard.kill(0);
        assert_eq!(shard.stats().rollbacks, 1);

        shard.kill(1);
        shard.restart(0);
        shard.run_for(Duration::from_secs(4));
        assert!(shard.is_member(1), "seed {seed}: no replica can become primary");

        shard.restart(1);
        assert!(
            shard.run_while(Duration::from_secs(9), |shard| !shard.is_serving(0)),
            "seed {seed}"
        );
        assert!(shard.committed_end() >= committed);
        assert_converges(shard);
    }
}

/// The mirror lost its connection, and the primary proposes a configuration without it. The mirror
/// reconnects and is told that it is in sync before that configuration is recorded. From then on
/// commits do not wait for it. A commit LSN in a later block may become durable before earlier
/// blocks, and is then no durable mark of the mirror. It must start after a power cut.
#[test]
fn a_replica_that_left_the_in_sync_set_records_no_new_durable_mark() {
    check_durable_mark_after_leaving(10);
}

#[test]
#[ignore = "slow"]
fn a_replica_that_left_the_in_sync_set_records_no_new_durable_mark_with_many_seeds() {
    check_durable_mark_after_leaving(100);
}

fn check_durable_mark_after_leaving(seeds: u64) {
    for seed in 0..seeds {
        let mut shard = in_sync_pair(seed);
        shard.block(0, 1);
        shard.block(1, 0);
        shard.block(CONFIG_STORE, 0);
        shard.block(CONFIG_STORE, 1);

        let asked = shard.run_while(Duration::from_secs(5), |shard| shard.is_member(1));
        assert!(asked, "{:?}", shard.violation());
        shard.unblock(0, 1);
        shard.unblock(1, 0);
        shard.run_for(Duration::from_secs(3));
        shard.disk(1).set_latency(Latency { sync_micros: 100..30_000, ..Latency::default() });

        for _ in 0..20 {
            shard.append(0, 3_000);
            shard.run_for(Duration::from_millis(1));
        }

        shard.unblock(CONFIG_STORE, 0);
        let knows = |shard: &ShardSim| {
            shard
                .core(0)
                .and_then(|core| core.config())
                .is_some_and(|config| !config.replicas[1].is_member)
        };

        for _ in 0..600 {
            shard.append(0, 3_000);
            shard.run_for(Duration::from_millis(1));
            if knows(&shard) {
                break;
            }
        }

        assert!(knows(&shard), "{:?}", shard.violation());
        for _ in 0..seed % 40 + 1 {
            shard.append(0, 3_000);
            shard.run_for(Duration::from_millis(1));
        }

        shard.cut_power(1);
        shard.unblock(CONFIG_STORE, 1);
        shard.disk(1).set_latency(Latency::default());
        shard.restart(1);
        assert_converges(shard);
    }
}

/// A deposed primary is killed while it truncates its log, and recovery finishes the truncation.
/// The new primary dies before it streams. The configuration store must learn of the lower durable
/// floor, because the replica is in sync and can be promoted (S6).
#[test]
fn a_truncation_finished_by_recovery_lowers_the_recorded_durable_floor() {
    promote_after_finished_truncation(|shard| shard.run_for(Duration::from_millis(2_500)));
}

/// As before, but the promotion precedes the first report of the replica. The configuration carries
/// the durable mark from before the truncation, which counts only up to the divergence point.
#[test]
fn an_unreported_truncation_does_not_block_a_promotion() {
    promote_after_finished_truncation(|shard| {
        let follows = |shard: &ShardSim| shard.core(0).is_some_and(|core| core.config().is_some());
        assert!(
            shard.run_while(Duration::from_millis(900), |shard| !follows(shard)),
            "the replica receives no configuration"
        );
        shard.run_for(Duration::from_millis(50));
    });
}

fn promote_after_finished_truncation(wait: impl Fn(&mut ShardSim)) {
    let mut floors_above_log = 0;
    for seed in 0..20 {
        let mut shard = deposed_primary_with_longer_log(seed);
        let floor = shard.config().replicas[0].durable.lsn;
        shard.block(0, CONFIG_STORE);
        shard.unblock(0, 1);
        shard.unblock(1, 0);
        shard.restart(0);

        let is_truncated =
            |shard: &ShardSim| shard.core(0).is_some_and(|core| core.counters().truncations == 1);
        shard.wait_until(Duration::from_secs(9), |shard| is_truncated(shard));
        shard.kill(0);
        shard.kill(1);
        shard.run_for(Duration::from_millis(5));
        shard.unblock(0, CONFIG_STORE);
        shard.unblock(1, CONFIG_STORE);
        shard.restart(0);

        let end = shard.core(0).map(|core| core.log().end());
        if Some(floor) > end {
            floors_above_log += 1;
        }

        wait(&mut shard);
        shard.promote_to(0);
        assert!(
            shard.run_while(Duration::from_secs(9), |shard| !shard.is_serving(0)),
            "seed {seed}"
        );

        shard.restart(1);
        assert_converges(shard);
    }

    assert!(floors_above_log > 0, "the configuration store never knew of the longer log");
}

/// A deposed primary truncates its log for its successor, and the report of that is lost. The
/// successor never removes it from the in-sync set. It is promoted again, at once or a moment
/// later. The configuration carries its durable mark from its own epoch, which is higher than its
/// log and counts only up to the divergence point (S6).
#[test]
fn a_truncated_replica_can_be_promoted_before_it_reports_the_truncation() {
    promote_before_truncation_report(12);
}

#[test]
#[ignore = "slow"]
fn a_truncated_replica_can_be_promoted_before_it_reports_the_truncation_with_many_seeds() {
    promote_before_truncation_report(120);
}

fn promote_before_truncation_report(seeds: u64) {
    let mut floors_above_log = 0;
    for seed in 0..seeds {
        let mut shard = deposed_primary_with_longer_log(seed);
        shard.block(0, CONFIG_STORE);
        shard.unblock(0, 1);
        shard.unblock(1, 0);
        shard.restart(0);

        let is_truncated =
            |shard: &ShardSim| shard.core(0).is_some_and(|core| core.counters().truncations == 1);
        shard.wait_until(Duration::from_secs(9), |shard| is_truncated(shard));

        // Before or after the first block of the new epoch.
        shard.run_for(Duration::from_millis(seed % 2 * 100));
        assert!(shard.is_member(0), "seed {seed}");

        let end = shard.core(0).map(|core| core.log().end());
        shard.promote_to(0);
        if Some(shard.config().replicas[0].durable.lsn) > end {
            floors_above_log += 1;
        }

        shard.unblock(0, CONFIG_STORE);
        shard.unblock(1, CONFIG_STORE);
        assert!(
            shard.run_while(Duration::from_secs(9), |shard| !shard.is_serving(0)),
            "seed {seed}"
        );
        assert_converges(shard);
    }

    assert!(
        floors_above_log > seeds / 30,
        "the configuration store rarely knew of the longer log: {floors_above_log}"
    );
}

/// The kernel still accepts connections for a process that hangs.
#[test]
fn a_promoted_mirror_does_not_wait_again_for_a_primary_that_hangs() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 3);
        shard.pause_node(0);
        shard.run_for(Duration::from_millis(600));

        shard.promote_to(1);
        shard.wait_until(Duration::from_millis(300), |shard| shard.is_serving(1));
        assert!(!shard.is_member(0), "seed {seed}");

        shard.resume(0);
        assert_converges(shard);
    }
}

/// An unreachable deposed primary leaves the in-sync set at once. This one was reachable and
/// streams. When its connection breaks later, it has the ordinary grace (S2).
#[test]
fn a_deposed_primary_that_streams_again_has_the_ordinary_grace() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 3);
        shard.promote_to(1);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
        append_records(&mut shard, 1, 3);
        assert!(shard.is_member(0), "the old primary left the in-sync set");

        shard.kill(0);
        shard.run_for(Duration::from_millis(150));
        assert!(shard.is_member(0), "seed {seed}: the replica had no grace");

        shard.wait_until(Duration::from_secs(2), |shard| !shard.is_member(0));
        shard.restart(0);
        assert_converges(shard);
    }
}
