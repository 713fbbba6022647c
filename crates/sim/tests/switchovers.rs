//! Scripted runs of switchovers (S9) with a fault at each step.

use std::time::Duration;

use outrigger_replica::SwitchoverRequest;
use outrigger_replica::internals::{Rule, Rules};
use outrigger_sim::internals::{Latency, ShardSim};
use outrigger_wal::Epoch;

use crate::scripted::{
    CONFIG_STORE, WaitUntil, append_records, assert_converges, in_sync_pair, in_sync_replicas,
    remove_member, replicas_with_rules,
};

fn wait_serving(shard: &mut ShardSim, node: usize, limit: Duration) {
    let serves = shard.run_while(limit, |shard| !shard.is_serving(node));
    assert!(serves, "n{node} does not serve: {:?}", shard.violation());
}

/// Returns the epoch of the last step-down in a node's control file.
fn stepped_down_epoch(shard: &ShardSim, node: usize) -> Epoch {
    shard.core(node).map_or(Epoch::NONE, |core| core.control().stepped_down_epoch)
}

fn is_switching_over(shard: &ShardSim, node: usize) -> bool {
    shard.core(node).is_some_and(|core| core.switchover_target().is_some())
}

/// The request goes to the primary, or to the mirror if the coordinator cannot reach the primary.
/// The mirror continues where the primary stopped, no write is in doubt, and the old primary is in
/// sync at once.
#[test]
fn switchover_works_through_the_primary_and_through_the_mirror() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        assert!(shard.append(0, 9_000));

        let through = usize::from(seed % 2 == 1);
        if through == 1 {
            shard.block(0, CONFIG_STORE);
            shard.block(CONFIG_STORE, 0);
        }

        shard.request_switchover(through, 1, 500);
        wait_serving(&mut shard, 1, Duration::from_millis(400));
        assert_eq!(shard.stats().in_doubt, 0, "seed {seed}: a write is in doubt");
        assert_eq!(shard.stats().switchovers, 1);
        assert!(shard.is_member(0), "seed {seed}: the old primary left the in-sync set");

        if through == 1 {
            // The old primary learns of the new configuration only now, from its former mirror.
            shard.run_for(Duration::from_millis(100));
            shard.unblock(0, CONFIG_STORE);
            shard.unblock(CONFIG_STORE, 0);
        }

        append_records(&mut shard, 1, 5);
        assert_converges(shard);
    }
}

/// A rebalance switches over one shard after another, and waits until both replicas have reported
/// the new epoch. Both must therefore report it at once, not with their next periodic report up to
/// a second later.
#[test]
fn both_replicas_report_a_new_epoch_at_once() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        shard.request_switchover(0, 1, 500);
        wait_serving(&mut shard, 1, Duration::from_millis(400));
        let epoch = shard.config().epoch.number;
        shard.run_for(Duration::from_millis(60));
        assert_eq!([0, 1].map(|node| shard.reported_epoch(node)), [epoch; 2], "seed {seed}");
    }
}

/// The primary steps down and reports it, but the coordinator does not receive the report. When
/// asked again, the primary repeats it. No replica serves in between.
#[test]
fn a_lost_step_down_report_is_sent_again() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        shard.block(0, CONFIG_STORE);

        let asked = shard.request_switchover(0, 1, 500);
        let epoch = shard.config().epoch;
        let has_stepped_down =
            shard.run_while(Duration::from_millis(400), |shard| shard.stats().step_downs == 0);
        assert!(has_stepped_down, "{:?}", shard.violation());
        assert_eq!(stepped_down_epoch(&shard, 0), epoch);
        assert!(
            !shard.append(0, 100) && !shard.append(1, 100),
            "seed {seed}: a write was accepted"
        );

        shard.run_for(Duration::from_millis(50));
        assert_eq!(shard.stats().switchovers, 0);
        shard.unblock(0, CONFIG_STORE);

        // The repeated request goes through the mirror.
        let other = usize::from(seed % 2 == 1);
        if other == 1 {
            shard.block(0, CONFIG_STORE);
        }

        shard.deliver_switchover(other, asked);
        wait_serving(&mut shard, 1, Duration::from_millis(400));
        shard.unblock(0, CONFIG_STORE);
        append_records(&mut shard, 1, 5);
        assert_converges(shard);
    }
}

/// The report never arrives. After twice the time limit the primary starts a new epoch, as after a
/// restart, and serves again. The earlier epoch stays ended, and a late report of it promotes
/// nobody.
#[test]
fn a_primary_starts_a_new_epoch_when_its_switchover_is_not_recorded() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        let epoch = shard.config().epoch;
        shard.block(0, CONFIG_STORE);
        shard.request_switchover(0, 1, 100);

        let has_stepped_down =
            shard.run_while(Duration::from_millis(400), |shard| shard.stats().step_downs == 0);
        assert!(has_stepped_down, "{:?}", shard.violation());
        shard.run_for(Duration::from_millis(100));
        assert!(!shard.is_serving(0));

        shard.run_for(Duration::from_millis(150));
        shard.unblock(0, CONFIG_STORE);
        wait_serving(&mut shard, 0, Duration::from_secs(2));
        assert!(
            shard.config().epoch.number > epoch.number,
            "seed {seed}: the primary returned to its old epoch"
        );
        assert!(shard.is_member(1));

        append_records(&mut shard, 0, 5);
        assert_converges(shard);
    }
}

/// The primary crashes right after its step-down, by a kill or a power cut, before or after the
/// coordinator received the report. Either the mirror takes over, or the primary starts a new
/// epoch. The primary remembers its step-down.
#[test]
fn a_primary_that_dies_after_stepping_down_leaves_one_primary() {
    for seed in 0..40 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        let epoch = shard.config().epoch;
        if seed % 2 == 0 {
            shard.block(0, CONFIG_STORE);
        }

        shard.request_switchover(0, 1, 500);
        let has_stepped_down =
            shard.run_while(Duration::from_millis(400), |shard| shard.stats().step_downs == 0);
        assert!(has_stepped_down, "{:?}", shard.violation());

        if seed % 4 < 2 {
            shard.kill(0);
        } else {
            shard.cut_power(0);
        }

        shard.unblock(0, CONFIG_STORE);
        shard.run_for(Duration::from_millis(20));
        shard.restart(0);
        assert_eq!(stepped_down_epoch(&shard, 0), epoch, "seed {seed}");

        let served = shard.run_while(Duration::from_secs(5), |shard| {
            !shard.is_serving(0) && !shard.is_serving(1)
        });
        assert!(served, "seed {seed}: {:?}", shard.violation());
        assert_converges(shard);
    }
}

/// The primary crashes at any moment of a switchover: before it stops writes, while writes are
/// stopped, during the step-down, or after it. One primary remains, with everything that was
/// acknowledged.
#[test]
fn a_crash_at_any_step_of_a_switchover_leaves_one_primary() {
    for seed in 0..60 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 3);
        assert!(shard.append(0, 9_000));

        let slow = if seed % 3 == 0 { 8_000 } else { 1_500 };
        let most = Duration::from_micros(seed * 170);
        let latency = Latency { sync_micros: 100..slow, slow_per_mille: 0, ..Latency::default() };
        shard.disk(0).set_latency(latency);
        shard.request_switchover(usize::from(seed % 2 == 1), 1, 300);

        let until = shard.now().plus(most);
        shard.run_until(until);
        let dies = usize::from(seed % 5 == 4);
        if seed % 2 == 0 {
            shard.cut_power(dies);
        } else {
            shard.kill(dies);
        }

        shard.disk(0).set_latency(Latency::default());
        shard.run_for(Duration::from_millis(30));
        shard.restart(dies);

        let served = shard.run_while(Duration::from_secs(5), |shard| {
            !shard.is_serving(0) && !shard.is_serving(1)
        });
        assert!(served, "seed {seed}: {:?}", shard.violation());
        assert_converges(shard);
    }
}

/// The mirror crashes while its primary has stopped writes for it. The primary accepts writes again
/// at once, in the same epoch. The mirror leaves the in-sync set by S2, and earlier writes commit.
#[test]
fn the_primary_resumes_when_the_mirror_dies_during_a_switchover() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        let epoch = shard.config().epoch;

        // A slow disk of the mirror prolongs the pause.
        let slow =
            Latency { sync_micros: 300_000..300_001, slow_per_mille: 0, ..Latency::default() };
        shard.disk(1).set_latency(slow);
        assert!(shard.append(0, 9_000));

        shard.request_switchover(usize::from(seed % 2 == 1), 1, 5_000);
        shard.wait_until(Duration::from_millis(100), |shard| is_switching_over(shard, 0));
        assert!(!shard.append(0, 100), "seed {seed}: writes are not stopped");

        shard.kill(1);
        assert!(
            shard.run_while(Duration::from_millis(1_500), |shard| is_switching_over(shard, 0)),
            "seed {seed}: writes stay stopped"
        );
        assert!(shard.is_serving(0));
        assert!(shard.config().epoch == epoch);
        assert!(shard.append(0, 100));

        shard.wait_until(Duration::from_secs(3), |shard| !shard.is_member(1));
        shard.disk(1).set_latency(Latency::default());
        shard.restart(1);
        append_records(&mut shard, 0, 3);
        assert_converges(shard);
    }
}

/// The mirror crashes after the primary has stepped down, but before the coordinator received the
/// report. The primary starts a new epoch, in which the mirror leaves the in-sync set by S2.
#[test]
fn the_primary_starts_a_new_epoch_when_the_mirror_dies_after_the_step_down() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        shard.block(0, CONFIG_STORE);
        shard.request_switchover(0, 1, 100);

        let has_stepped_down =
            shard.run_while(Duration::from_millis(400), |shard| shard.stats().step_downs == 0);
        assert!(has_stepped_down, "{:?}", shard.violation());
        shard.kill(1);
        shard.run_for(Duration::from_millis(50));
        shard.unblock(0, CONFIG_STORE);
        wait_serving(&mut shard, 0, Duration::from_secs(5));
        assert!(!shard.is_member(1));

        append_records(&mut shard, 0, 3);
        shard.restart(1);
        assert_converges(shard);
    }
}

/// A switchover request for an older version or epoch arrives late, at either replica. No primary
/// stops writes for it.
#[test]
fn switchover_requests_for_older_versions_are_ignored() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        let config = shard.config();
        let epoch = config.epoch;
        let version = config.version;
        let to = config.replicas[1].instance;
        let old = SwitchoverRequest {
            to,
            max_pause: Duration::from_millis(500),
            epoch,
            version,
            coordinator_epoch: 1,
        };

        if seed % 2 == 0 {
            // The epoch is current, but the version is old.
            shard.kill(1);
            shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
            shard.restart(1);
            shard.wait_until(Duration::from_secs(9), |shard| shard.is_member(1));
        } else {
            shard.kill(0);
            shard.restart(0);
            wait_serving(&mut shard, 0, Duration::from_secs(5));
        }

        shard.run_for(Duration::from_millis(300));
        for node in [0, 1] {
            shard.deliver_switchover(node, old);
            shard.run_for(Duration::from_millis(5));
            assert!(!is_switching_over(&shard, 0), "seed {seed}: n{node} accepted the request");
            assert!(shard.append(0, 100));
        }

        assert_eq!(shard.stats().step_downs, 0);
        assert_converges(shard);
    }
}

/// A deposed coordinator requests a switchover for the current version and epoch (S0).
#[test]
fn switchover_requests_of_a_deposed_coordinator_are_ignored() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        let config = shard.config();
        let epoch = config.epoch;
        let version = config.version;
        let to = config.replicas[1].instance;

        shard.restart_coordinator();
        shard.run_for(Duration::from_millis(500));
        let old = SwitchoverRequest {
            to,
            max_pause: Duration::from_millis(500),
            epoch,
            version,
            coordinator_epoch: 1,
        };
        shard.deliver_switchover(usize::from(seed % 2 == 1), old);
        shard.run_for(Duration::from_millis(50));
        assert_eq!(shard.stats().step_downs, 0, "seed {seed}");
        assert!(shard.append(0, 100));
        assert_converges(shard);
    }
}

/// The primary pauses for a long time at any moment of a switchover. Either it has stepped down, or
/// the coordinator promotes the mirror, as it does for any silent primary. When the primary
/// resumes, it accepts writes again or learns that it is deposed. It acknowledges nothing that the
/// new history lacks.
#[test]
fn a_primary_paused_during_a_switchover_acknowledges_nothing_alone() {
    for seed in 0..40 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 3);
        assert!(shard.append(0, 9_000));

        shard.request_switchover(usize::from(seed % 2 == 1), 1, 300);
        let until = shard.now().plus(Duration::from_micros(seed * 150));
        shard.run_until(until);
        shard.pause_node(0);
        shard.run_for(Duration::from_secs(3));

        if !shard.is_serving(1) {
            shard.promote_to(1);
            wait_serving(&mut shard, 1, Duration::from_secs(5));
        }

        append_records(&mut shard, 1, 5);
        shard.run_for(Duration::from_secs(27));
        shard.resume(0);
        shard.run_for(Duration::from_millis(5));
        shard.append(0, 3_000);
        shard.run_for(Duration::from_secs(3));
        assert!(shard.is_serving(1) && !shard.is_serving(0), "seed {seed}");

        // Four writes preceded the pause and may be on both replicas, and five went to the new
        // primary.
        assert!(
            shard.stats().commits <= 9,
            "seed {seed}: the old primary acknowledged a write alone"
        );
        assert_converges(shard);
    }
}

#[test]
fn a_dead_third_replica_does_not_delay_a_switchover() {
    for seed in 0..10 {
        let mut shard = in_sync_replicas(seed, 3);
        append_records(&mut shard, 0, 3);
        shard.kill(2);
        assert!(shard.append(0, 9_000));

        shard.request_switchover(0, 1, 100);
        wait_serving(&mut shard, 1, Duration::from_millis(200));
        assert!(shard.is_member(2));

        shard.restart(2);
        assert_converges(shard);
    }
}

/// A mirror that is not in sync and the primary itself cannot take over. Each request gets a
/// response.
#[test]
fn only_an_in_sync_mirror_can_be_the_target_of_a_switchover() {
    let mut shard = in_sync_replicas(3, 3);
    shard.kill(2);
    remove_member(&mut shard, 2);
    shard.run_for(Duration::from_millis(300));

    for (refused, to) in [(1, 0), (2, 2)] {
        shard.request_switchover(0, to, 500);
        shard.run_for(Duration::from_millis(50));
        assert_eq!(shard.stats().switchovers_refused, refused);
        assert!(!is_switching_over(&shard, 0));
    }

    assert!(shard.append(0, 100));
    shard.set_kind(2, outrigger_net::ReplicaKind::Full);
    shard.restart(2);
    assert_converges(shard);
}

/// Without the rule the primary reports a step-down but keeps serving. The checker detects that at
/// once.
#[test]
fn serving_after_a_step_down_is_detected() {
    let mut shard = replicas_with_rules(Rules::without(Rule::S9StepDown), 1, 2);
    shard.request_switchover(0, 1, 500);
    shard.run_for(Duration::from_millis(100));
    let found = shard.violation().is_some_and(|text| text.contains("stepped down"));
    assert!(found, "{:?}", shard.violation());
}

/// A mirror measures the silence of its primary, so no other event may put off a keepalive.
#[test]
fn an_idle_primary_wakes_up_when_its_keepalive_is_due() {
    let mut shard = in_sync_pair(1);
    append_records(&mut shard, 0, 5);
    shard.run_for(Duration::from_millis(30));

    let mut deadlines = std::collections::BTreeSet::new();
    for _ in 0..10 {
        shard.deliver_config(0, shard.config().clone());
        shard.run_for(Duration::from_millis(10));
        deadlines.extend(shard.core(0).and_then(|core| core.deadline()));
    }
    assert!((1..=3).contains(&deadlines.len()), "{deadlines:?}");
}

/// Nothing is written during a switchover, so the old primary sends only keepalives. One that is
/// late by less than the grace period must not cost the shard its second copy.
#[test]
fn a_late_keepalive_during_a_switchover_leaves_the_old_primary_in_sync() {
    let keeps_both_copies = |seed, silence| {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        shard.block(0, CONFIG_STORE);

        let asked = shard.request_switchover(0, 1, 500);
        assert!(shard.run_while(Duration::from_millis(400), |shard| shard.stats().step_downs == 0));
        shard.block(0, 1);
        shard.run_for(silence);
        shard.unblock(0, CONFIG_STORE);
        shard.deliver_switchover(0, asked);

        let is_mirror =
            |shard: &ShardSim| shard.core(1).is_some_and(|core| core.primary_heard_at().is_some());
        assert!(shard.run_while(Duration::from_millis(400), is_mirror));

        shard.unblock(0, 1);
        wait_serving(&mut shard, 1, Duration::from_millis(400));
        shard.run_for(Duration::from_millis(100));
        let mut later = shard.config_history().filter(|config| config.version > asked.version);
        later.all(|config| config.members().count() == 2)
    };
    assert!((0..20).all(|seed| keeps_both_copies(seed, Duration::from_millis(220))));
    assert!(
        !(0..20).all(|seed| keeps_both_copies(seed, Duration::from_millis(320))),
        "silence has no effect here"
    );
}
