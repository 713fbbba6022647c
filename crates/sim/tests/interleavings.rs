//! Scripted runs of the interleavings from which the safety rules were derived.
//! docs/failover-tests.md lists them.

use outrigger_replica::rules::{Rule, Rules};
use outrigger_sim::disk::Latency;
use outrigger_sim::shard_sim::ShardSim;

use crate::scripted::{
    CONFIG_STORE, append_records, assert_converges, in_sync_pair, in_sync_replicas,
    replicas_with_rules,
};

/// The primary sends its last block and restarts while that block is in flight to the mirror's
/// disk. A mirror that reported its end too early would let the new epoch begin below a block that
/// it then holds durably. It therefore drains its disk before it reports (S5).
#[test]
fn a_primary_restarts_while_its_last_block_is_on_its_way_to_the_mirrors_disk() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        let before = cluster.core(1).map(|core| core.log().end());
        assert!(cluster.append(0, 9_000));
        // Runs until the mirror has received the block, but not written it.
        let arrived = cluster.run_while(100, |c| c.core(1).map(|m| m.log().end()) == before);
        assert!(arrived, "{:?}", cluster.violation());
        cluster.cut_power(0);
        cluster.restart(0);
        assert!(cluster.run_while(5_000, |c| !c.is_serving(0)), "{:?}", cluster.violation());
        append_records(&mut cluster, 0, 5);
        assert_converges(cluster);
    }
}

/// A replica joins the in-sync set, but the primary does not receive the confirmation. Then the
/// replica disconnects. The primary must not commit without it until a configuration without it is
/// recorded (S4).
#[test]
fn the_reply_to_a_grow_request_is_lost_and_the_mirror_leaves() {
    for seed in 0..10 {
        let mut cluster = in_sync_pair(seed);
        cluster.kill(1);
        assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
        cluster.run_millis(50);
        cluster.restart(1);
        // The configuration store records the replica, but the primary does not learn of it.
        let config_store = 2;
        cluster.block(config_store, 0);
        assert!(cluster.run_while(5_000, |c| !c.is_in_sync(1)), "{:?}", cluster.violation());
        cluster.kill(1);
        let committed = cluster.committed_end();
        assert!(cluster.append(0, 5_000));
        cluster.run_millis(3_000);
        assert!(
            cluster.committed_end() <= committed.saturating_add(4096),
            "the primary committed alone"
        );
        cluster.unblock(config_store, 0);
        assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
        cluster.run_millis(100);
        assert!(cluster.committed_end() > committed);
        cluster.restart(1);
        assert_converges(cluster);
    }
}

/// A configuration without the mirror was recorded earlier, and the mirror is in sync again. The
/// old message arrives once more. It must not let the primary commit without the mirror (S0).
#[test]
fn a_delayed_older_configuration_removes_no_replica() {
    for seed in 0..10 {
        let mut cluster = in_sync_pair(seed);
        cluster.kill(1);
        assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
        let release = cluster.config().clone();
        cluster.restart(1);
        assert!(cluster.run_while(5_000, |c| !c.is_in_sync(1)), "{:?}", cluster.violation());
        cluster.run_millis(100);
        cluster.block(0, 1);
        cluster.block(1, 0);
        cluster.block(0, CONFIG_STORE);
        let committed = cluster.committed_end();
        assert!(cluster.append(0, 5_000));
        cluster.deliver_config(0, release);
        cluster.run_millis(2_000);
        assert!(
            cluster.committed_end() <= committed.saturating_add(4096),
            "the primary committed alone"
        );
        for (from, to) in [(0, 1), (1, 0), (0, CONFIG_STORE)] {
            cluster.unblock(from, to);
        }
        assert_converges(cluster);
    }
}

/// Both replicas lose power and start one by one, in either order. The first one loses power again
/// before the second one runs. The primary starts a new epoch each time, and no commit is lost
/// (S5).
#[test]
fn an_aborted_power_up_of_both_replicas_in_either_order_loses_nothing() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        let committed = cluster.committed_end();
        assert!(cluster.append(0, 9_000));
        let (first, second) = if seed % 2 == 0 { (0, 1) } else { (1, 0) };
        cluster.cut_power(0);
        cluster.cut_power(1);
        cluster.run_millis(50);
        cluster.restart(first);
        cluster.run_millis(seed * 17);
        cluster.cut_power(first);
        cluster.restart(second);
        cluster.run_millis(seed * 17);
        cluster.cut_power(second);
        cluster.restart(first);
        cluster.restart(second);
        assert!(cluster.run_while(10_000, |c| !c.is_serving(0)), "{:?}", cluster.violation());
        assert!(cluster.committed_end() >= committed);
        append_records(&mut cluster, 0, 3);
        assert_converges(cluster);
    }
}

/// Counterexample 6: the old primary is ahead of the divergence point, truncates its log, and is
/// promoted again. The configuration store must know of the truncation. Otherwise an in-sync
/// replica could not be promoted (S6).
#[test]
fn a_truncation_lowers_the_durable_floor_in_the_configuration_store() {
    let mut cluster = in_sync_pair(7);
    append_records(&mut cluster, 0, 5);
    // The primary continues alone for a moment and records a durable mark that no other replica
    // reaches.
    cluster.block(0, 1);
    for _ in 0..5 {
        assert!(cluster.append(0, 9_000));
    }
    cluster.run_millis(300);
    cluster.promote_to(1);
    cluster.kill(0);
    cluster.unblock(0, 1);
    assert!(cluster.run_while(5_000, |c| !c.is_serving(1)), "{:?}", cluster.violation());
    cluster.restart(0);
    assert!(cluster.run_while(9_000, |c| !c.is_in_sync(0)), "{:?}", cluster.violation());
    cluster.run_millis(500);
    cluster.promote_to(0);
    cluster.kill(1);
    assert!(cluster.run_while(9_000, |c| !c.is_serving(0)), "{:?}", cluster.violation());
    cluster.restart(1);
    assert_converges(cluster);
}

/// Counterexample 8: two replicas that both consider themselves primary propose configurations on
/// the same base. The register decides when it applies them. Each epoch has one nonce, which the
/// checker verifies, and each version has one value.
#[test]
fn two_swaps_on_one_base_record_one() {
    let mut cluster = in_sync_replicas(8, 3);
    append_records(&mut cluster, 0, 3);
    cluster.kill(0);
    cluster.restart(0);
    cluster.promote_to(1);
    cluster.promote_to(2);
    assert!(cluster.run_while(9_000, |c| !c.is_serving(2)), "{:?}", cluster.violation());
    let versions: Vec<u64> = cluster.config_history().map(|config| config.version.0).collect();
    assert!(versions.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{versions:?}");
    assert_converges(cluster);
}

/// Counterexample 9: the LSN from which commits wait for a new replica is never below the commit
/// LSN. A replica joins while its primary writes as fast as possible, and is promoted at once.
#[test]
fn a_replica_that_just_joined_has_all_commits() {
    for seed in 0..10 {
        let mut cluster = in_sync_pair(seed);
        cluster.kill(1);
        assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
        cluster.run_millis(20);
        cluster.restart(1);
        for _ in 0..4_000 {
            if cluster.is_in_sync(1) {
                break;
            }
            cluster.append(0, 2_000);
            cluster.run_millis(1);
        }
        assert!(cluster.is_in_sync(1), "{:?}", cluster.violation());
        cluster.kill(0);
        cluster.promote_to(1);
        assert!(cluster.run_while(5_000, |c| !c.is_serving(1)), "{:?}", cluster.violation());
        cluster.restart(0);
        assert_converges(cluster);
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
    let mut cluster = replicas_with_rules(rules, 2, 2);
    cluster.kill(1);
    assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
    cluster.run_millis(100);
    cluster.restart(1);
    // The mirror streams, but is not recorded as in sync, because the configuration store does not
    // receive the primary's messages.
    cluster.block(0, CONFIG_STORE);
    let streams = |c: &ShardSim| c.last_ack(1, 0).is_some();
    assert!(cluster.run_while(5_000, |c| !streams(c)), "{:?}", cluster.violation());
    cluster.run_millis(400);
    // From now on the mirror's disk completes writes, and the primary's does not.
    cluster.disk(0).set_latency(slow());
    for _ in 0..20 {
        assert!(cluster.append(0, 30_000));
    }
    cluster.run_millis(100);
    let ack = cluster.last_ack(1, 0)?;
    let held = cluster.core(1).map(|core| core.log().durable());
    cluster.cut_power(0);
    cluster.disk(0).set_latency(Latency::default());
    cluster.unblock(0, CONFIG_STORE);
    cluster.restart(0);
    assert!(
        cluster.run_while(9_000, |c| !(c.is_serving(0) && c.is_in_sync(1))),
        "{:?}",
        cluster.violation()
    );
    cluster.run_millis(300);
    assert!(cluster.core(0).map(|core| core.log().end()) < held, "nothing was lost");
    // Now the mirror's disk is slow, and the old acknowledgement arrives.
    cluster.disk(1).set_latency(slow());
    assert!(cluster.append(0, 30_000));
    cluster.run_millis(20);
    assert!(cluster.deliver_stale_ack(1, 0, ack));
    cluster.run_millis(20);
    if cluster.violation().is_none() {
        cluster.disk(1).set_latency(Latency::default());
        cluster.converge();
    }
    cluster.violation().map(str::to_owned)
}

#[test]
fn a_late_acknowledgement_of_an_old_session_commits_nothing() {
    assert_eq!(deliver_ack_of_an_old_session(Rules::all()), None);
    assert!(deliver_ack_of_an_old_session(Rules::without(Rule::S1Session)).is_some());
}
