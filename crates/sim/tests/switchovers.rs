//! Scripted runs of switchovers (S9) with a fault at each step. docs/failover-tests.md lists them.

use outrigger_replica::core::SwitchoverRequest;
use outrigger_replica::rules::{Rule, Rules};
use outrigger_sim::disk::Latency;
use outrigger_sim::shard_sim::ShardSim;
use outrigger_wal::Epoch;

use crate::scripted::{
    CONFIG_STORE, append_records, assert_converges, in_sync_pair, in_sync_replicas,
    replicas_with_rules,
};

fn wait_serving(cluster: &mut ShardSim, node: usize, millis: u64) {
    let serves = cluster.run_while(millis, |c| !c.is_serving(node));
    assert!(serves, "n{node} does not serve: {:?}", cluster.violation());
}

/// Returns the epoch of the last step-down in a node's control file.
fn stepped_down_epoch(cluster: &ShardSim, node: usize) -> Epoch {
    cluster.core(node).map_or(Epoch::NONE, |core| core.control().stepped_down_epoch)
}

fn is_switching_over(cluster: &ShardSim, node: usize) -> bool {
    cluster.core(node).is_some_and(|core| core.switchover_target().is_some())
}

/// The request goes to the primary, or to the mirror if the coordinator cannot reach the primary.
/// The mirror continues where the primary stopped, no write is in doubt, and the old primary is in
/// sync at once.
#[test]
fn switchover_works_through_the_primary_and_through_the_mirror() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        assert!(cluster.append(0, 9_000));
        let through = usize::from(seed % 2 == 1);
        if through == 1 {
            cluster.block(0, CONFIG_STORE);
            cluster.block(CONFIG_STORE, 0);
        }
        cluster.request_switchover(through, 1, 500);
        wait_serving(&mut cluster, 1, 400);
        assert_eq!(cluster.stats().in_doubt, 0, "seed {seed}: a write is in doubt");
        assert_eq!(cluster.stats().switchovers, 1);
        assert!(cluster.is_in_sync(0), "seed {seed}: the old primary left the in-sync set");
        if through == 1 {
            // The old primary learns of the new configuration only now, from its former mirror.
            cluster.run_millis(100);
            cluster.unblock(0, CONFIG_STORE);
            cluster.unblock(CONFIG_STORE, 0);
        }
        append_records(&mut cluster, 1, 5);
        assert_converges(cluster);
    }
}

/// A rebalance switches over one shard after another, and waits until both replicas have reported
/// the new epoch. Both must therefore report it at once, not with their next periodic report up to
/// a second later.
#[test]
fn both_replicas_report_a_new_epoch_at_once() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        cluster.request_switchover(0, 1, 500);
        wait_serving(&mut cluster, 1, 400);
        let epoch = cluster.config().epoch.number;
        cluster.run_millis(60);
        assert_eq!([0, 1].map(|node| cluster.reported_epoch(node)), [epoch; 2], "seed {seed}");
    }
}

/// The primary steps down and reports it, but the coordinator does not receive the report. When
/// asked again, the primary repeats it. No replica serves in between.
#[test]
fn a_lost_step_down_report_is_sent_again() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        cluster.block(0, CONFIG_STORE);
        let asked = cluster.request_switchover(0, 1, 500);
        let epoch = cluster.config().epoch;
        let gave = cluster.run_while(400, |c| c.stats().step_downs == 0);
        assert!(gave, "{:?}", cluster.violation());
        assert_eq!(stepped_down_epoch(&cluster, 0), epoch);
        assert!(
            !cluster.append(0, 100) && !cluster.append(1, 100),
            "seed {seed}: a write was accepted"
        );
        cluster.run_millis(50);
        assert_eq!(cluster.stats().switchovers, 0);
        cluster.unblock(0, CONFIG_STORE);
        // The repeated request goes through the mirror.
        let other = usize::from(seed % 2 == 1);
        if other == 1 {
            cluster.block(0, CONFIG_STORE);
        }
        cluster.deliver_switchover(other, asked);
        wait_serving(&mut cluster, 1, 400);
        cluster.unblock(0, CONFIG_STORE);
        append_records(&mut cluster, 1, 5);
        assert_converges(cluster);
    }
}

/// The report never arrives. After twice the time limit the primary starts a new epoch, as after a
/// restart, and serves again. The earlier epoch stays ended, and a late report of it promotes
/// nobody.
#[test]
fn a_primary_starts_a_new_epoch_when_its_switchover_is_not_recorded() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        let epoch = cluster.config().epoch;
        cluster.block(0, CONFIG_STORE);
        cluster.request_switchover(0, 1, 100);
        let gave = cluster.run_while(400, |c| c.stats().step_downs == 0);
        assert!(gave, "{:?}", cluster.violation());
        cluster.run_millis(100);
        assert!(!cluster.is_serving(0));
        cluster.run_millis(150);
        cluster.unblock(0, CONFIG_STORE);
        wait_serving(&mut cluster, 0, 2_000);
        assert!(
            cluster.config().epoch.number > epoch.number,
            "seed {seed}: the primary returned to its old epoch"
        );
        assert!(cluster.is_in_sync(1));
        append_records(&mut cluster, 0, 5);
        assert_converges(cluster);
    }
}

/// The primary crashes right after its step-down, by a kill or a power cut, before or after the
/// coordinator received the report. Either the mirror takes over, or the primary starts a new
/// epoch. The primary remembers its step-down.
#[test]
fn a_primary_that_dies_after_stepping_down_leaves_one_primary() {
    for seed in 0..40 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        let epoch = cluster.config().epoch;
        if seed % 2 == 0 {
            cluster.block(0, CONFIG_STORE);
        }
        cluster.request_switchover(0, 1, 500);
        let gave = cluster.run_while(400, |c| c.stats().step_downs == 0);
        assert!(gave, "{:?}", cluster.violation());
        if seed % 4 < 2 {
            cluster.kill(0);
        } else {
            cluster.cut_power(0);
        }
        cluster.unblock(0, CONFIG_STORE);
        cluster.run_millis(20);
        cluster.restart(0);
        assert_eq!(stepped_down_epoch(&cluster, 0), epoch, "seed {seed}");
        let served = cluster.run_while(5_000, |c| !c.is_serving(0) && !c.is_serving(1));
        assert!(served, "seed {seed}: {:?}", cluster.violation());
        assert_converges(cluster);
    }
}

/// The primary crashes at any moment of a switchover: before it stops writes, while writes are
/// stopped, during the step-down, or after it. One primary remains, with everything that was
/// acknowledged.
#[test]
fn a_crash_at_any_step_of_a_switchover_leaves_one_primary() {
    for seed in 0..60 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 3);
        assert!(cluster.append(0, 9_000));
        let (slow, most) = (if seed % 3 == 0 { 8_000 } else { 1_500 }, seed * 170);
        let latency = Latency { sync_micros: 100..slow, slow_per_mille: 0, ..Latency::default() };
        cluster.disk(0).set_latency(latency);
        cluster.request_switchover(usize::from(seed % 2 == 1), 1, 300);
        let until = cluster.now().plus(most);
        cluster.run_until(until);
        let dies = usize::from(seed % 5 == 4);
        if seed % 2 == 0 {
            cluster.cut_power(dies);
        } else {
            cluster.kill(dies);
        }
        cluster.disk(0).set_latency(Latency::default());
        cluster.run_millis(30);
        cluster.restart(dies);
        let served = cluster.run_while(5_000, |c| !c.is_serving(0) && !c.is_serving(1));
        assert!(served, "seed {seed}: {:?}", cluster.violation());
        assert_converges(cluster);
    }
}

/// The mirror crashes while its primary has stopped writes for it. The primary accepts writes again
/// at once, in the same epoch. The mirror leaves the in-sync set by S2, and earlier writes commit.
#[test]
fn the_primary_resumes_when_the_mirror_dies_during_a_switchover() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        let epoch = cluster.config().epoch;
        // A slow disk of the mirror prolongs the pause.
        let slow =
            Latency { sync_micros: 300_000..300_001, slow_per_mille: 0, ..Latency::default() };
        cluster.disk(1).set_latency(slow);
        assert!(cluster.append(0, 9_000));
        cluster.request_switchover(usize::from(seed % 2 == 1), 1, 5_000);
        assert!(cluster.run_while(100, |c| !is_switching_over(c, 0)), "{:?}", cluster.violation());
        assert!(!cluster.append(0, 100), "seed {seed}: writes are not stopped");
        cluster.kill(1);
        assert!(
            cluster.run_while(1_500, |c| is_switching_over(c, 0)),
            "seed {seed}: writes stay stopped"
        );
        assert!(cluster.is_serving(0) && cluster.config().epoch == epoch);
        assert!(cluster.append(0, 100));
        assert!(cluster.run_while(3_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
        cluster.disk(1).set_latency(Latency::default());
        cluster.restart(1);
        append_records(&mut cluster, 0, 3);
        assert_converges(cluster);
    }
}

/// The mirror crashes after the primary has stepped down, but before the coordinator received the
/// report. The primary starts a new epoch, in which the mirror leaves the in-sync set by S2.
#[test]
fn the_primary_starts_a_new_epoch_when_the_mirror_dies_after_the_step_down() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        cluster.block(0, CONFIG_STORE);
        cluster.request_switchover(0, 1, 100);
        let gave = cluster.run_while(400, |c| c.stats().step_downs == 0);
        assert!(gave, "{:?}", cluster.violation());
        cluster.kill(1);
        cluster.run_millis(50);
        cluster.unblock(0, CONFIG_STORE);
        wait_serving(&mut cluster, 0, 5_000);
        assert!(!cluster.is_in_sync(1));
        append_records(&mut cluster, 0, 3);
        cluster.restart(1);
        assert_converges(cluster);
    }
}

/// A switchover request for an older version or epoch arrives late, at either replica. No primary
/// stops writes for it.
#[test]
fn switchover_requests_for_older_versions_are_ignored() {
    for seed in 0..20 {
        let mut cluster = in_sync_pair(seed);
        let config = cluster.config();
        let (epoch, version) = (config.epoch, config.version);
        let to = config.replicas[1].instance;
        let old =
            SwitchoverRequest { to, max_pause_millis: 500, epoch, version, coordinator_epoch: 1 };
        if seed % 2 == 0 {
            // The epoch is current, but the version is old.
            cluster.kill(1);
            assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
            cluster.restart(1);
            assert!(cluster.run_while(9_000, |c| !c.is_in_sync(1)), "{:?}", cluster.violation());
        } else {
            cluster.kill(0);
            cluster.restart(0);
            wait_serving(&mut cluster, 0, 5_000);
        }
        cluster.run_millis(300);
        for node in [0, 1] {
            cluster.deliver_switchover(node, old);
            cluster.run_millis(5);
            assert!(!is_switching_over(&cluster, 0), "seed {seed}: n{node} accepted the request");
            assert!(cluster.append(0, 100));
        }
        assert_eq!(cluster.stats().step_downs, 0);
        assert_converges(cluster);
    }
}

/// A deposed coordinator requests a switchover for the current version and epoch (S0).
#[test]
fn switchover_requests_of_a_deposed_coordinator_are_ignored() {
    for seed in 0..10 {
        let mut cluster = in_sync_pair(seed);
        let config = cluster.config();
        let (epoch, version, to) = (config.epoch, config.version, config.replicas[1].instance);
        cluster.restart_coordinator();
        cluster.run_millis(500);
        let old =
            SwitchoverRequest { to, max_pause_millis: 500, epoch, version, coordinator_epoch: 1 };
        cluster.deliver_switchover(usize::from(seed % 2 == 1), old);
        cluster.run_millis(50);
        assert_eq!(cluster.stats().step_downs, 0, "seed {seed}");
        assert!(cluster.append(0, 100));
        assert_converges(cluster);
    }
}

/// The primary pauses for a long time at any moment of a switchover. Either it has stepped down, or
/// the coordinator promotes the mirror, as it does for any silent primary. When the primary
/// resumes, it accepts writes again or learns that it is deposed. It acknowledges nothing that the
/// new history lacks.
#[test]
fn a_primary_paused_during_a_switchover_acknowledges_nothing_alone() {
    for seed in 0..40 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 3);
        assert!(cluster.append(0, 9_000));
        cluster.request_switchover(usize::from(seed % 2 == 1), 1, 300);
        let until = cluster.now().plus(seed * 150);
        cluster.run_until(until);
        cluster.pause_node(0);
        cluster.run_millis(3_000);
        if !cluster.is_serving(1) {
            cluster.promote_to(1);
            wait_serving(&mut cluster, 1, 5_000);
        }
        append_records(&mut cluster, 1, 5);
        cluster.run_millis(27_000);
        cluster.resume(0);
        cluster.run_millis(5);
        cluster.append(0, 3_000);
        cluster.run_millis(3_000);
        assert!(cluster.is_serving(1) && !cluster.is_serving(0), "seed {seed}");
        // Four writes preceded the pause and may be on both replicas, and five went to the new
        // primary.
        assert!(
            cluster.stats().commits <= 9,
            "seed {seed}: the old primary acknowledged a write alone"
        );
        assert_converges(cluster);
    }
}

/// One of three replicas is down. The switchover waits until it has left the in-sync set by S2,
/// because nothing commits without it before. If the time limit expires first, the primary
/// continues.
#[test]
fn a_dead_third_replica_only_delays_a_switchover() {
    for seed in 0..10 {
        let mut cluster = in_sync_replicas(seed, 3);
        append_records(&mut cluster, 0, 3);
        cluster.kill(2);
        assert!(cluster.append(0, 9_000));
        let patient = seed % 2 == 0;
        cluster.request_switchover(0, 1, if patient { 5_000 } else { 100 });
        if patient {
            wait_serving(&mut cluster, 1, 4_000);
            assert!(!cluster.is_in_sync(2));
        } else {
            cluster.run_millis(200);
            assert!(
                cluster.is_serving(0) && cluster.append(0, 100),
                "seed {seed}: writes are still stopped"
            );
            assert_eq!(cluster.stats().switchovers_refused, 1);
        }
        cluster.restart(2);
        assert_converges(cluster);
    }
}

/// A mirror that is not in sync and the primary itself cannot take over. Each request gets a
/// response.
#[test]
fn only_an_in_sync_mirror_can_be_the_target_of_a_switchover() {
    let mut cluster = in_sync_replicas(3, 3);
    cluster.kill(2);
    assert!(cluster.run_while(5_000, |c| c.is_in_sync(2)), "{:?}", cluster.violation());
    cluster.run_millis(300);
    for (refused, to) in [(1, 0), (2, 2)] {
        cluster.request_switchover(0, to, 500);
        cluster.run_millis(50);
        assert_eq!(cluster.stats().switchovers_refused, refused);
        assert!(!is_switching_over(&cluster, 0));
    }
    assert!(cluster.append(0, 100));
    cluster.restart(2);
    assert_converges(cluster);
}

/// Without the rule the primary reports a step-down but keeps serving. The checker detects that at
/// once.
#[test]
fn serving_after_a_step_down_is_detected() {
    let mut cluster = replicas_with_rules(Rules::without(Rule::S9StepDown), 1, 2);
    cluster.request_switchover(0, 1, 500);
    cluster.run_millis(100);
    let found = cluster.violation().is_some_and(|text| text.contains("stepped down"));
    assert!(found, "{:?}", cluster.violation());
}

/// A mirror measures the silence of its primary, so no other event may put off a keepalive.
#[test]
fn an_idle_primary_wakes_up_when_its_keepalive_is_due() {
    let mut cluster = in_sync_pair(1);
    append_records(&mut cluster, 0, 5);
    cluster.run_millis(30);
    let mut deadlines = std::collections::BTreeSet::new();
    for _ in 0..10 {
        cluster.deliver_config(0, cluster.config().clone());
        cluster.run_millis(10);
        deadlines.extend(cluster.core(0).and_then(|core| core.deadline()));
    }
    assert!((1..=3).contains(&deadlines.len()), "{deadlines:?}");
}

/// Nothing is written during a switchover, so the old primary owes only keepalives. One that is
/// late by less than the grace period must not cost the shard its second copy.
#[test]
fn a_late_keepalive_during_a_switchover_leaves_the_old_primary_in_sync() {
    let keeps_both_copies = |seed, silent_millis| {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        cluster.block(0, CONFIG_STORE);
        let asked = cluster.request_switchover(0, 1, 500);
        assert!(cluster.run_while(400, |c| c.stats().step_downs == 0));
        cluster.block(0, 1);
        cluster.run_millis(silent_millis);
        cluster.unblock(0, CONFIG_STORE);
        cluster.deliver_switchover(0, asked);
        let is_mirror = |c: &ShardSim| c.core(1).is_some_and(|it| it.primary_heard_at().is_some());
        assert!(cluster.run_while(400, is_mirror));
        cluster.unblock(0, 1);
        wait_serving(&mut cluster, 1, 400);
        cluster.run_millis(100);
        let mut later = cluster.config_history().filter(|it| it.version > asked.version);
        later.all(|config| config.copies() == 2)
    };
    assert!((0..20).all(|seed| keeps_both_copies(seed, 220)));
    assert!(!(0..20).all(|seed| keeps_both_copies(seed, 320)), "silence has no effect here");
}
