//! Scripted runs of excluded replicas and of losses that an operator accepts (S10).

use std::time::Duration;

use outrigger_replica::internals::{Rule, Rules};
use outrigger_replica::{Role, SwitchoverRequest};
use outrigger_sim::internals::ShardSim;
use outrigger_wal::Epoch;

use crate::scripted::{
    CONFIG_STORE, WaitUntil, append_records, assert_converges, in_sync_pair, remove_member,
    replicas_with_rules,
};

/// Returns a shard whose node 1 left the in-sync set, and whose node 0 is down with newer commits.
fn primary_lost_with_newer_commits(seed: u64) -> ShardSim {
    let mut shard = in_sync_pair(seed);
    append_records(&mut shard, 0, 5);
    shard.kill(1);
    shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
    shard.run_for(Duration::from_millis(50));
    append_records(&mut shard, 0, 5);
    shard.run_for(Duration::from_millis(50));

    if seed.is_multiple_of(2) {
        shard.kill(0);
    } else {
        shard.cut_power(0);
    }

    shard.restart(1);
    shard.run_for(Duration::from_millis(300));
    assert!(shard.log_end(1) < shard.committed_end(), "nothing would be lost");
    shard
}

fn accept_loss_and_serve(shard: &mut ShardSim, to: usize) {
    shard.accept_loss(to);
    let serves_in_epoch = |shard: &ShardSim| {
        shard.core(to).and_then(|core| core.serving_epoch()) == Some(shard.config().epoch)
    };
    let serves = shard.run_while(Duration::from_secs(5), |shard| !serves_in_epoch(shard));
    assert!(serves, "n{to} does not serve: {:?}", shard.violation());
}

/// Checks that node 0, which holds lost commits, neither serves nor rejoins the in-sync set, even
/// if it is not excluded.
fn assert_stays_out(mut shard: ShardSim, seed: u64) {
    shard.restart(0);
    shard.run_for(Duration::from_secs(2));
    assert!(!shard.is_member(0) && !shard.is_serving(0), "seed {seed}: node 0 returned");

    shard.set_excluded(0, false);
    for _ in 0..40 {
        shard.run_for(Duration::from_millis(100));
        assert!(!shard.is_member(0) && !shard.is_serving(0), "seed {seed}: node 0 returned");
    }

    let old = shard.core(0).map(|core| (core.role(), core.commit()));
    assert!(old.is_some_and(|(role, _)| role == Role::Mirror), "seed {seed}: {old:?}");
    assert!(shard.is_serving(1));
    assert_eq!(shard.violation(), None);
}

/// The only replica with all commits seems lost, and an operator promotes the one that lacks some.
/// The old primary then returns with the lost commits. It cannot rejoin, because it would have to
/// undo commits, so it needs a rebuild.
#[test]
fn after_an_accepted_loss_the_old_primary_needs_a_rebuild() {
    for seed in 0..10 {
        let mut shard = primary_lost_with_newer_commits(seed);
        accept_loss_and_serve(&mut shard, 1);
        append_records(&mut shard, 1, 8);
        assert!(
            shard
                .config()
                .accepted_loss
                .is_some_and(|loss| loss.epoch == shard.config().epoch.number)
        );
        assert!(shard.config().is_excluded(shard.config().replicas[0].instance));
        assert_stays_out(shard, seed);
    }
}

/// The promoted replica crashes before its first block is durable, and again later. It still serves
/// from what it holds, alone.
#[test]
fn an_accepted_loss_survives_a_crash_before_the_new_epoch_begins() {
    for seed in 0..20 {
        let mut shard = primary_lost_with_newer_commits(seed);
        shard.accept_loss(1);
        let until = shard.now().plus(Duration::from_micros(300 + seed * 150));
        shard.run_until(until);

        if seed % 2 == 0 {
            shard.kill(1);
        } else {
            shard.cut_power(1);
        }

        shard.run_for(Duration::from_millis(20));
        shard.restart(1);
        let serves = shard.run_while(Duration::from_secs(5), |shard| !shard.is_serving(1));
        assert!(serves, "seed {seed}: {:?}", shard.violation());

        append_records(&mut shard, 1, 5);
        shard.cut_power(1);
        shard.restart(1);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
        assert_stays_out(shard, seed);
    }
}

/// The operator accepts the loss twice. The second time begins another epoch of the same replica
/// and loses nothing more.
#[test]
fn accepting_a_loss_twice_loses_nothing_more() {
    for seed in 0..10 {
        let mut shard = primary_lost_with_newer_commits(seed);
        shard.accept_loss(1);
        if seed % 2 == 0 {
            shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
            append_records(&mut shard, 1, 5);
            shard.run_for(Duration::from_millis(20));
        }

        let epoch = shard.config().epoch.number;
        let committed = shard.committed_end();
        accept_loss_and_serve(&mut shard, 1);
        assert!(shard.config().epoch.number > epoch);
        assert!(shard.committed_end() >= committed, "seed {seed}: it lost more");

        append_records(&mut shard, 1, 5);
        assert_stays_out(shard, seed);
    }
}

/// The old primary is healthy, but does not learn of the loss. It goes on committing for its
/// clients, which `--old-primary-is-fenced` must prevent. As soon as it learns of the new epoch, it
/// serves nothing more.
#[test]
fn a_primary_stops_serving_when_it_learns_of_an_accepted_loss() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        shard.kill(1);
        shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
        append_records(&mut shard, 0, 5);
        shard.block(1, 0);
        shard.block(0, 1);
        shard.restart(1);
        shard.run_for(Duration::from_millis(300));
        shard.pause_node(0);
        accept_loss_and_serve(&mut shard, 1);
        shard.resume(0);
        shard.unblock(1, 0);
        shard.unblock(0, 1);
        assert!(
            shard.run_while(Duration::from_secs(1), |shard| shard.is_serving(0)),
            "seed {seed}: node 0 still serves"
        );
        assert!(!shard.append(0, 100));

        shard.kill(0);
        assert_stays_out(shard, seed);
    }
}

/// An excluded replica stays out for any time. Once included, it catches up. A primary that is
/// streaming to a replica when it is excluded closes the connection.
#[test]
fn an_excluded_replica_stays_out_until_it_is_included() {
    for seed in 0..10 {
        let mut shard = in_sync_pair(seed);
        shard.kill(1);
        shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
        if seed % 2 == 0 {
            shard.set_excluded(1, true);
            shard.run_for(Duration::from_millis(50));
            shard.restart(1);
        } else {
            // The replica is already streaming, but not recorded as in sync, because the
            // configuration store does not receive the primary's messages.
            shard.block(0, CONFIG_STORE);
            shard.restart(1);

            let streams = |shard: &ShardSim| shard.last_ack(1, 0).is_some();
            shard.wait_until(Duration::from_secs(5), |shard| streams(shard));
            shard.run_for(Duration::from_millis(100));
            shard.set_excluded(1, true);
            shard.unblock(0, CONFIG_STORE);
        }

        for _ in 0..20 {
            shard.append(0, 2_000);
            shard.run_for(Duration::from_millis(100));
            assert!(!shard.is_member(1), "seed {seed}: the replica returned by itself");
        }

        let mirror_end = shard.log_end(1);
        shard.run_for(Duration::from_millis(200));
        assert_eq!(shard.log_end(1), mirror_end, "seed {seed}: the primary still streams to it");
        assert!(shard.log_end(0) > mirror_end);

        shard.set_excluded(1, false);
        shard.wait_until(Duration::from_secs(5), |shard| shard.is_member(1));
        assert_converges(shard);
    }
}

/// Returns a shard whose node 0 is alone in the in-sync set. Node 1 runs and lacks commits, because
/// the two nodes cannot communicate.
fn partitioned_pair(seed: u64) -> ShardSim {
    partitioned_pair_with_rules(Rules::all(), seed)
}

fn partitioned_pair_with_rules(rules: Rules, seed: u64) -> ShardSim {
    let mut shard = replicas_with_rules(rules, seed, 2);
    append_records(&mut shard, 0, 5);
    shard.block(0, 1);
    shard.block(1, 0);
    shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
    append_records(&mut shard, 0, 5);
    shard.run_for(Duration::from_millis(50));
    assert!(shard.log_end(1) < shard.committed_end(), "nothing would be lost");
    shard
}

fn stepped_down_epoch(shard: &ShardSim) -> Epoch {
    shard.core(0).map_or(Epoch::NONE, |core| core.control().stepped_down_epoch)
}

/// The old primary is healthy and steps down durably before the loss is recorded. It commits
/// nothing more, so nothing after its step-down can be lost. A write in progress is in doubt.
#[test]
fn a_live_primary_steps_down_before_a_loss_is_recorded() {
    for seed in 0..20 {
        let mut shard = partitioned_pair(seed);
        let epoch = shard.config().epoch;
        assert!(shard.append(0, 9_000));

        shard.request_step_down(1, 500);
        let lost =
            shard.run_while(Duration::from_secs(2), |shard| shard.config().accepted_loss.is_none());
        assert!(lost, "seed {seed}: {:?}", shard.violation());
        assert_eq!(stepped_down_epoch(&shard), epoch, "seed {seed}");
        assert!(!shard.is_serving(0));
        assert!(!shard.append(0, 100));

        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
        append_records(&mut shard, 1, 5);
        shard.unblock(0, 1);
        shard.unblock(1, 0);
        shard.kill(0);
        assert_stays_out(shard, seed);
    }
}

/// Without the rule the primary reports a step-down but keeps serving. Its later commits are lost.
#[test]
fn serving_after_an_unrecorded_step_down_is_detected() {
    let mut shard = partitioned_pair_with_rules(Rules::without(Rule::S9StepDown), 1);
    shard.request_step_down(1, 500);
    shard.run_for(Duration::from_millis(500));
    assert!(shard.violation().is_some_and(|text| text.contains("after it stepped down")
        || text.contains("after the primary stepped down")));
}

/// The primary steps down, but the operator records nothing. It then starts a new epoch and serves
/// with all its commits. The old request arrives again, twice, and has no effect on the new epoch.
#[test]
fn a_primary_starts_a_new_epoch_when_its_step_down_is_not_used() {
    for seed in 0..20 {
        let mut shard = partitioned_pair(seed);
        let epoch = shard.config().epoch;
        let asked = shard.request_step_down(1, 100);

        // The coordinator does not receive the step-down report.
        shard.run_while(Duration::from_millis(100), |shard| {
            stepped_down_epoch(shard) != epoch && shard.is_serving(0)
        });
        shard.block(0, CONFIG_STORE);
        shard.run_for(Duration::from_millis(150));
        assert!(!shard.is_serving(0), "seed {seed}");

        shard.restart_coordinator();
        shard.unblock(0, CONFIG_STORE);
        shard.wait_until(Duration::from_secs(3), |shard| shard.is_serving(0));
        assert!(
            shard.config().accepted_loss.is_none() && shard.config().epoch.number > epoch.number
        );

        for _ in 0..2 {
            shard.deliver_step_down(0, asked);
            shard.run_for(Duration::from_millis(20));
            assert!(shard.is_serving(0), "seed {seed}: a late request ended another epoch");
        }

        append_records(&mut shard, 0, 3);
        shard.unblock(0, 1);
        shard.unblock(1, 0);
        assert_converges(shard);
    }
}

/// A request has no effect if it comes from a deposed coordinator or names another version of the
/// configuration.
#[test]
fn step_down_requests_of_a_deposed_coordinator_are_ignored() {
    for seed in 0..10 {
        let mut shard = partitioned_pair(seed);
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

        shard.restart_coordinator();
        shard.run_for(Duration::from_millis(400));
        let coordinator_epoch = shard.core(0).map_or(0, |core| core.control().coordinator_epoch);
        assert!(coordinator_epoch > 1, "seed {seed}");

        let other = SwitchoverRequest { coordinator_epoch, version: version.next(), ..old };
        let earlier = SwitchoverRequest { coordinator_epoch, epoch: Epoch::NONE, ..old };
        for asked in [old, other, earlier] {
            shard.deliver_step_down(0, asked);
            shard.run_for(Duration::from_millis(20));
            assert!(shard.is_serving(0), "seed {seed}: {asked:?}");
        }

        assert_eq!(shard.stats().forced_step_downs, 0);
        append_records(&mut shard, 0, 3);
        shard.unblock(0, 1);
        shard.unblock(1, 0);
        assert_converges(shard);
    }
}

/// The old primary crashes at any moment between its step-down and the record of the loss. If the
/// loss was recorded, it does not serve again. Otherwise it starts a new epoch with all its
/// commits.
#[test]
fn a_primary_that_dies_while_stepping_down_leaves_one_primary() {
    let mut lost = 0;
    let mut kept = 0;
    for seed in 0..60 {
        let mut shard = partitioned_pair(seed);
        let epoch = shard.config().epoch;
        assert!(shard.append(0, 9_000));

        shard.request_step_down(1, 200);
        let until = shard.now().plus(Duration::from_micros(100 + seed * 150));
        shard.run_until(until);
        if seed % 2 == 0 {
            shard.kill(0);
        } else {
            shard.cut_power(0);
        }

        shard.run_for(Duration::from_millis(20));
        shard.restart(0);
        let has_taken_over = |shard: &ShardSim| {
            let of = usize::from(shard.config().primary != shard.config().replicas[0].instance);
            shard.core(of).and_then(|core| core.serving_epoch()) == Some(shard.config().epoch)
        };
        let serves = shard.run_while(Duration::from_secs(6), |shard| !has_taken_over(shard));
        assert!(serves, "seed {seed}: {:?}", shard.violation());

        shard.unblock(0, 1);
        shard.unblock(1, 0);
        if shard.config().accepted_loss.is_some() {
            lost += 1;
            append_records(&mut shard, 1, 3);
            shard.kill(0);
            assert_stays_out(shard, seed);
        } else {
            kept += 1;
            assert!(
                shard.config().epoch.number > epoch.number,
                "seed {seed}: node 0 still serves in {epoch}"
            );
            append_records(&mut shard, 0, 3);
            assert_converges(shard);
        }
    }

    assert!(lost > 5 && kept > 5, "{lost} lost, {kept} kept: one of the two cases never happened");
}

/// The old primary pauses for 30 s after it has received the request to step down. The loss is
/// accepted because an administrator fenced it. When it resumes, the request has expired. In the
/// other case it pauses after its step-down, asks for a new epoch later, and is refused.
#[test]
fn a_paused_old_primary_acknowledges_nothing_after_a_loss() {
    for seed in 0..20 {
        let mut shard = partitioned_pair(seed);
        if seed % 2 == 0 {
            shard.request_step_down(1, 200);
            shard.pause_node(0);
        } else {
            // Blocks in flight to its disk when it steps down are never committed, however long it
            // pauses.
            assert!(shard.append(0, 9_000));

            shard.request_step_down(1, 200);
            shard.block(0, CONFIG_STORE);
            let has_stepped_down = shard.run_while(Duration::from_millis(400), |shard| {
                shard.stats().forced_step_downs == 0
            });
            assert!(has_stepped_down, "seed {seed}: {:?}", shard.violation());

            shard.pause_node(0);
            shard.unblock(0, CONFIG_STORE);
        }

        shard.run_for(Duration::from_secs(30));
        if shard.config().accepted_loss.is_none() {
            shard.accept_loss(1);
        }

        shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(1));
        append_records(&mut shard, 1, 5);
        shard.resume(0);

        let steps_down = shard.run_while(Duration::from_secs(2), |shard| shard.is_serving(0));
        assert!(steps_down, "seed {seed}: node 0 still serves: {:?}", shard.violation());
        for _ in 0..20 {
            shard.run_for(Duration::from_millis(100));
            assert!(!shard.is_serving(0), "seed {seed}: node 0 serves again");
        }

        shard.unblock(0, 1);
        shard.unblock(1, 0);
        shard.kill(0);
        assert_stays_out(shard, seed);
    }
}

/// Three replicas. The primary pauses while its last block is in flight to both disks. The other
/// in-sync replica takes over and steps down, at once or after it has served, and the third one
/// continues with a shorter log. When the first primary resumes, it knows nothing of this, receives
/// the awaited acknowledgement, and commits. That block belongs to the accepted loss, even if the
/// second primary has not committed it in its own epoch. The next primary need not hold it.
#[test]
fn late_commits_of_an_earlier_primary_are_part_of_the_loss() {
    for at_once in [true, false] {
        let mut late = 0;
        for seed in 0..40 {
            if old_primary_commits_late(seed, at_once) {
                late += 1;
            }
        }
        assert!(late > 3, "{late} of 40 committed late (at once: {at_once})");
    }
}

fn old_primary_commits_late(seed: u64, at_once: bool) -> bool {
    let mut shard = replicas_with_rules(Rules::all(), seed, 3);
    append_records(&mut shard, 0, 5);
    shard.kill(2);
    remove_member(&mut shard, 2);
    shard.set_excluded(2, true);
    append_records(&mut shard, 0, 5);
    shard.run_for(Duration::from_millis(50));
    assert!(shard.append(0, 9_000));

    shard.run_until(shard.now().plus(Duration::from_micros(seed * 40)));
    shard.pause_node(0);
    let committed = shard.core(0).map(|core| core.commit());
    shard.restart(2);
    shard.run_for(Duration::from_millis(20));
    shard.promote_to(1);

    if at_once {
        let epoch = |shard: &ShardSim| shard.core(1).map(|core| core.epoch());
        let before = epoch(&shard);
        assert!(
            shard.run_while(Duration::from_secs(5), |shard| epoch(shard) == before),
            "{:?}",
            shard.violation()
        );
    } else {
        shard.wait_until(Duration::from_secs(10), |shard| shard.is_serving(1));
    }

    shard.request_step_down(2, 500);
    let lost =
        shard.run_while(Duration::from_secs(2), |shard| shard.config().accepted_loss.is_none());
    assert!(lost, "seed {seed}: {:?}", shard.violation());

    shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(2));
    shard.resume(0);
    shard.run_for(Duration::from_millis(100));

    let is_late = shard.core(0).map(|core| core.commit()) > committed;

    // Starts another epoch of the promoted replica.
    shard.kill(2);
    shard.restart(2);
    shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(2));
    append_records(&mut shard, 2, 5);
    assert_eq!(shard.violation(), None, "seed {seed}, at once: {at_once}");
    is_late
}
