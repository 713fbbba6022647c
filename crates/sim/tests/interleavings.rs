//! Scripted runs of the interleavings from which the safety rules were derived.

use std::time::Duration;

use outrigger_replica::internals::{Rule, Rules};
use outrigger_sim::internals::{Latency, ShardSim};

use crate::scripted::{
    CONFIG_STORE, WaitUntil, append_records, assert_converges, in_sync_pair, in_sync_replicas,
    replicas_with_rules,
};

/// The primary sends its last block and restarts while that block is in flight to the mirror's
/// disk. A mirror that reported its end too early would let the new epoch begin below a block that
/// it then holds durably. It therefore drains its disk before it reports (S5).
#[test]
fn a_primary_restarts_while_its_last_block_is_on_its_way_to_the_mirrors_disk() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        let before = shard.core(1).map(|core| core.log().end());
        assert!(shard.append(0, 9_000));

        // Runs until the mirror has received the block, but not written it.
        let arrived = shard.run_while(Duration::from_millis(100), |shard| {
            shard.core(1).map(|core| core.log().end()) == before
        });
        assert!(arrived, "{:?}", shard.violation());

        shard.cut_power(0);
        shard.restart(0);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(0));
        append_records(&mut shard, 0, 5);
        assert_converges(shard);
    }
}

/// A replica joins the in-sync set, but the primary does not receive the confirmation. Then the
/// replica disconnects. The primary must not commit without it until a configuration without it is
/// recorded (S4).
#[test]
fn the_reply_to_a_grow_request_is_lost_and_the_mirror_leaves() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        shard.kill(1);
        shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
        shard.run_for(Duration::from_millis(50));
        shard.restart(1);

        // The configuration store records the replica, but the primary does not learn of it.
        let config_store = 2;
        shard.block(config_store, 0);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_member(1));
        shard.kill(1);

        let committed = shard.committed_end();
        assert!(shard.append(0, 5_000));
        shard.run_for(Duration::from_secs(3));
        assert!(
            shard.committed_end() <= committed.saturating_add(4096),
            "the primary committed alone"
        );

        shard.unblock(config_store, 0);
        shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
        shard.run_for(Duration::from_millis(100));
        assert!(shard.committed_end() > committed);

        shard.restart(1);
        assert_converges(shard);
    }
}

/// A configuration without the mirror was recorded earlier, and the mirror is in sync again. The
/// old message arrives once more. It must not let the primary commit without the mirror (S0).
#[test]
fn a_delayed_older_configuration_removes_no_replica() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        shard.kill(1);
        shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));

        let release = shard.config().clone();
        shard.restart(1);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_member(1));
        shard.run_for(Duration::from_millis(100));
        shard.block(0, 1);
        shard.block(1, 0);
        shard.block(0, CONFIG_STORE);

        let committed = shard.committed_end();
        assert!(shard.append(0, 5_000));
        shard.deliver_config(0, release);
        shard.run_for(Duration::from_secs(2));
        assert!(
            shard.committed_end() <= committed.saturating_add(4096),
            "the primary committed alone"
        );

        for (from, to) in [(0, 1), (1, 0), (0, CONFIG_STORE)] {
            shard.unblock(from, to);
        }
        assert_converges(shard);
    }
}

/// Both replicas lose power and start one by one, in either order. The first one loses power again
/// before the second one runs. The primary starts a new epoch each time, and no commit is lost
/// (S5).
#[test]
fn an_aborted_power_up_of_both_replicas_in_either_order_loses_nothing() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        let committed = shard.committed_end();
        assert!(shard.append(0, 9_000));

        let (first, second) = if seed % 2 == 0 { (0, 1) } else { (1, 0) };
        shard.cut_power(0);
        shard.cut_power(1);
        shard.run_for(Duration::from_millis(50));
        shard.restart(first);
        shard.run_for(Duration::from_millis(seed * 17));
        shard.cut_power(first);
        shard.restart(second);
        shard.run_for(Duration::from_millis(seed * 17));
        shard.cut_power(second);
        shard.restart(first);
        shard.restart(second);
        shard.wait_until(Duration::from_secs(10), |shard| shard.is_serving(0));
        assert!(shard.committed_end() >= committed);

        append_records(&mut shard, 0, 3);
        assert_converges(shard);
    }
}

/// Counterexample 6: the old primary is ahead of the divergence point, truncates its log, and is
/// promoted again. The configuration store must know of the truncation. Otherwise an in-sync
/// replica could not be promoted (S6).
#[test]
fn a_truncation_lowers_the_durable_floor_in_the_configuration_store() {
    let mut shard = in_sync_pair(7);
    append_records(&mut shard, 0, 5);

    // The primary continues alone for a moment and records a durable mark that no other replica
    // reaches.
    shard.block(0, 1);

    for _ in 0..5 {
        assert!(shard.append(0, 9_000));
    }

    shard.run_for(Duration::from_millis(300));
    shard.promote_to(1);
    shard.kill(0);
    shard.unblock(0, 1);
    shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
    shard.restart(0);
    shard.wait_until(Duration::from_secs(9), |shard| shard.is_member(0));
    shard.run_for(Duration::from_millis(500));
    shard.promote_to(0);
    shard.kill(1);
    shard.wait_until(Duration::from_secs(9), |shard| shard.is_serving(0));
    shard.restart(1);
    assert_converges(shard);
}

/// Counterexample 8: two replicas that both consider themselves primary propose configurations on
/// the same base. The register decides when it applies them. Each epoch has one nonce, which the
/// checker verifies, and each version has one value.
#[test]
fn two_swaps_on_one_base_record_one() {
    let mut shard = in_sync_replicas(8, 3);
    append_records(&mut shard, 0, 3);
    shard.kill(0);
    shard.restart(0);
    shard.promote_to(1);
    shard.promote_to(2);
    shard.wait_until(Duration::from_secs(9), |shard| shard.is_serving(2));

    let versions: Vec<u64> = shard.config_history().map(|config| config.version.0).collect();
    assert!(versions.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{versions:?}");
    assert_converges(shard);
}

/// Counterexample 9: the LSN from which commits wait for a new replica is never below the commit
/// LSN. A replica joins while its primary writes as fast as possible, and is promoted at once.
#[test]
fn a_replica_that_just_joined_has_all_commits() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        shard.kill(1);
        shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
        shard.run_for(Duration::from_millis(20));
        shard.restart(1);

        for _ in 0..4_000 {
            if shard.is_member(1) {
                break;
            }
            shard.append(0, 2_000);
            shard.run_for(Duration::from_millis(1));
        }

        assert!(shard.is_member(1), "{:?}", shard.violation());
        shard.kill(0);
        shard.promote_to(1);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
        shard.restart(0);
        assert_converges(shard);
    }
}

/// A primary is alone in the in-sync set. Its mirror acknowledges bytes that the primary itself
/// loses in a power cut. In the next epoch the mirror has truncated them and is in sync again. The
/// old acknowledgement then arrives on the new connection and must commit nothing (S1).
fn deliver_ack_of_an_old_session(rules: Rules) -> Option<String> {
    let slow =
        || Latency { sync_micros: 400_000..400_001, slow_per_mille: 0, ..Latency::default() };

    // With this seed the power cut loses the unsynced bytes. With others they had reached the
    // device.
    let mut shard = replicas_with_rules(rules, 2, 2);
    shard.kill(1);
    shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
    shard.run_for(Duration::from_millis(100));
    shard.restart(1);

    // The mirror streams, but is not recorded as in sync, because the configuration store does not
    // receive the primary's messages.
    shard.block(0, CONFIG_STORE);

    let streams = |shard: &ShardSim| shard.last_ack(1, 0).is_some();
    shard.wait_until(Duration::from_secs(5), |shard| streams(shard));
    shard.run_for(Duration::from_millis(400));

    // From now on the mirror's disk completes writes, and the primary's does not.
    shard.disk(0).set_latency(slow());
    for _ in 0..20 {
        assert!(shard.append(0, 30_000));
    }

    shard.run_for(Duration::from_millis(100));
    let ack = shard.last_ack(1, 0)?;
    let held = shard.core(1).map(|core| core.log().durable());
    shard.cut_power(0);
    shard.disk(0).set_latency(Latency::default());
    shard.unblock(0, CONFIG_STORE);
    shard.restart(0);
    assert!(
        shard.run_while(Duration::from_secs(9), |shard| !(shard.is_serving(0)
            && shard.is_member(1))),
        "{:?}",
        shard.violation()
    );

    shard.run_for(Duration::from_millis(300));
    assert!(shard.core(0).map(|core| core.log().end()) < held, "nothing was lost");

    // Now the mirror's disk is slow, and the old acknowledgement arrives.
    shard.disk(1).set_latency(slow());
    assert!(shard.append(0, 30_000));

    shard.run_for(Duration::from_millis(20));
    assert!(shard.deliver_stale_ack(1, 0, ack));
    shard.run_for(Duration::from_millis(20));
    if shard.violation().is_none() {
        shard.disk(1).set_latency(Latency::default());
        shard.converge();
    }
    shard.violation().map(str::to_owned)
}

#[test]
fn a_late_acknowledgement_of_an_old_session_commits_nothing() {
    assert_eq!(deliver_ack_of_an_old_session(Rules::all()), None);
    assert!(deliver_ack_of_an_old_session(Rules::without(Rule::S1Session)).is_some());
}
