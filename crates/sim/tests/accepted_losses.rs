//! Scripted runs of excluded replicas and of losses that an operator accepts (S10).
//! docs/failover-tests.md lists them.

use outrigger_replica::core::{Role, SwitchoverRequest};
use outrigger_replica::rules::{Rule, Rules};
use outrigger_sim::shard_sim::ShardSim;
use outrigger_wal::Epoch;

use crate::scripted::{
    CONFIG_STORE, append_records, assert_converges, in_sync_pair, replicas_with_rules,
};

/// Returns a shard whose node 1 left the in-sync set, and whose node 0 is down with newer commits.
fn primary_lost_with_newer_commits(seed: u64) -> ShardSim {
    let mut cluster = in_sync_pair(seed);
    append_records(&mut cluster, 0, 5);
    cluster.kill(1);
    assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
    cluster.run_millis(50);
    append_records(&mut cluster, 0, 5);
    cluster.run_millis(50);
    if seed.is_multiple_of(2) {
        cluster.kill(0);
    } else {
        cluster.cut_power(0);
    }
    cluster.restart(1);
    cluster.run_millis(300);
    assert!(cluster.log_end(1) < cluster.committed_end(), "nothing would be lost");
    cluster
}

fn accept_loss_and_serve(cluster: &mut ShardSim, to: usize) {
    cluster.accept_loss(to);
    let in_it = |c: &ShardSim| c.core(to).and_then(|m| m.serving_epoch()) == Some(c.config().epoch);
    let serves = cluster.run_while(5_000, |c| !in_it(c));
    assert!(serves, "n{to} does not serve: {:?}", cluster.violation());
}

/// Checks that node 0, which holds lost commits, neither serves nor rejoins the in-sync set, even
/// if it is not excluded.
fn assert_stays_out(mut cluster: ShardSim, seed: u64) {
    cluster.restart(0);
    cluster.run_millis(2_000);
    assert!(!cluster.is_in_sync(0) && !cluster.is_serving(0), "seed {seed}: node 0 returned");
    cluster.set_excluded(0, false);
    for _ in 0..40 {
        cluster.run_millis(100);
        assert!(!cluster.is_in_sync(0) && !cluster.is_serving(0), "seed {seed}: node 0 returned");
    }
    let old = cluster.core(0).map(|core| (core.role(), core.commit()));
    assert!(old.is_some_and(|(role, _)| role == Role::Mirror), "seed {seed}: {old:?}");
    assert!(cluster.is_serving(1));
    assert_eq!(cluster.violation(), None);
}

/// The only replica with all commits seems lost, and an operator promotes the one that lacks some.
/// The old primary then returns with the lost commits. It cannot rejoin, because it would have to
/// undo commits, so it needs a rebuild.
#[test]
fn after_an_accepted_loss_the_old_primary_needs_a_rebuild() {
    for seed in 0..10 {
        let mut cluster = primary_lost_with_newer_commits(seed);
        accept_loss_and_serve(&mut cluster, 1);
        append_records(&mut cluster, 1, 8);
        assert!(
            cluster
                .config()
                .accepted_loss
                .is_some_and(|loss| loss.epoch == cluster.config().epoch.number)
        );
        assert!(cluster.config().is_excluded(cluster.config().replicas[0].instance));
        assert_stays_out(cluster, seed);
    }
}

/// The promoted replica crashes before its first block is durable, and again later. It still serves
/// from what it holds, alone.
#[test]
fn an_accepted_loss_survives_a_crash_before_the_new_epoch_begins() {
    for seed in 0..20 {
        let mut cluster = primary_lost_with_newer_commits(seed);
        cluster.accept_loss(1);
        let until = cluster.now().plus(300 + seed * 150);
        cluster.run_until(until);
        if seed % 2 == 0 {
            cluster.kill(1);
        } else {
            cluster.cut_power(1);
        }
        cluster.run_millis(20);
        cluster.restart(1);
        let serves = cluster.run_while(5_000, |c| !c.is_serving(1));
        assert!(serves, "seed {seed}: {:?}", cluster.violation());
        append_records(&mut cluster, 1, 5);
        cluster.cut_power(1);
        cluster.restart(1);
        assert!(cluster.run_while(5_000, |c| !c.is_serving(1)), "{:?}", cluster.violation());
        assert_stays_out(cluster, seed);
    }
}

/// The operator accepts the loss twice. The second time begins another epoch of the same replica
/// and loses nothing more.
#[test]
fn accepting_a_loss_twice_loses_nothing_more() {
    for seed in 0..10 {
        let mut cluster = primary_lost_with_newer_commits(seed);
        cluster.accept_loss(1);
        if seed % 2 == 0 {
            assert!(cluster.run_while(5_000, |c| !c.is_serving(1)), "{:?}", cluster.violation());
            append_records(&mut cluster, 1, 5);
            cluster.run_millis(20);
        }
        let (epoch, committed) = (cluster.config().epoch.number, cluster.committed_end());
        accept_loss_and_serve(&mut cluster, 1);
        assert!(cluster.config().epoch.number > epoch);
        assert!(cluster.committed_end() >= committed, "seed {seed}: it lost more");
        append_records(&mut cluster, 1, 5);
        assert_stays_out(cluster, seed);
    }
}

/// The old primary is healthy, but does not learn of the loss. It goes on committing for its
/// clients, which `--old-primary-is-fenced` must prevent. As soon as it learns of the new epoch, it
/// serves nothing more.
#[test]
fn a_primary_stops_serving_when_it_learns_of_an_accepted_loss() {
    for seed in 0..10 {
        let mut cluster = in_sync_pair(seed);
        append_records(&mut cluster, 0, 5);
        cluster.kill(1);
        assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
        append_records(&mut cluster, 0, 5);
        cluster.block(1, 0);
        cluster.block(0, 1);
        cluster.restart(1);
        cluster.run_millis(300);
        cluster.pause_node(0);
        accept_loss_and_serve(&mut cluster, 1);
        cluster.resume(0);
        cluster.unblock(1, 0);
        cluster.unblock(0, 1);
        assert!(cluster.run_while(1_000, |c| c.is_serving(0)), "seed {seed}: node 0 still serves");
        assert!(!cluster.append(0, 100));
        cluster.kill(0);
        assert_stays_out(cluster, seed);
    }
}

/// An excluded replica stays out for any time. Once included, it catches up. A primary that is
/// streaming to a replica when it is excluded closes the connection.
#[test]
fn an_excluded_replica_stays_out_until_it_is_included() {
    for seed in 0..10 {
        let mut cluster = in_sync_pair(seed);
        cluster.kill(1);
        assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
        if seed % 2 == 0 {
            cluster.set_excluded(1, true);
            cluster.run_millis(50);
            cluster.restart(1);
        } else {
            // The replica is already streaming, but not recorded as in sync, because the
            // configuration store does not receive the primary's messages.
            cluster.block(0, CONFIG_STORE);
            cluster.restart(1);
            let streams = |c: &ShardSim| c.last_ack(1, 0).is_some();
            assert!(cluster.run_while(5_000, |c| !streams(c)), "{:?}", cluster.violation());
            cluster.run_millis(100);
            cluster.set_excluded(1, true);
            cluster.unblock(0, CONFIG_STORE);
        }
        for _ in 0..20 {
            cluster.append(0, 2_000);
            cluster.run_millis(100);
            assert!(!cluster.is_in_sync(1), "seed {seed}: the replica returned by itself");
        }
        let mirror_end = cluster.log_end(1);
        cluster.run_millis(200);
        assert_eq!(cluster.log_end(1), mirror_end, "seed {seed}: the primary still streams to it");
        assert!(cluster.log_end(0) > mirror_end);
        cluster.set_excluded(1, false);
        assert!(cluster.run_while(5_000, |c| !c.is_in_sync(1)), "{:?}", cluster.violation());
        assert_converges(cluster);
    }
}

/// Returns a shard whose node 0 is alone in the in-sync set. Node 1 runs and lacks commits, because
/// the two nodes cannot communicate.
fn partitioned_pair(seed: u64) -> ShardSim {
    partitioned_pair_with_rules(Rules::all(), seed)
}

fn partitioned_pair_with_rules(rules: Rules, seed: u64) -> ShardSim {
    let mut cluster = replicas_with_rules(rules, seed, 2);
    append_records(&mut cluster, 0, 5);
    cluster.block(0, 1);
    cluster.block(1, 0);
    assert!(cluster.run_while(5_000, |c| c.is_in_sync(1)), "{:?}", cluster.violation());
    append_records(&mut cluster, 0, 5);
    cluster.run_millis(50);
    assert!(cluster.log_end(1) < cluster.committed_end(), "nothing would be lost");
    cluster
}

fn stepped_down_epoch(cluster: &ShardSim) -> Epoch {
    cluster.core(0).map_or(Epoch::NONE, |core| core.control().stepped_down_epoch)
}

/// The old primary is healthy and steps down durably before the loss is recorded. It commits
/// nothing more, so nothing after its step-down can be lost. A write in progress is in doubt.
#[test]
fn a_live_primary_steps_down_before_a_loss_is_recorded() {
    for seed in 0..20 {
        let mut cluster = partitioned_pair(seed);
        let epoch = cluster.config().epoch;
        assert!(cluster.append(0, 9_000));
        cluster.request_step_down(1, 500);
        let lost = cluster.run_while(2_000, |c| c.config().accepted_loss.is_none());
        assert!(lost, "seed {seed}: {:?}", cluster.violation());
        assert_eq!(stepped_down_epoch(&cluster), epoch, "seed {seed}");
        assert!(!cluster.is_serving(0) && !cluster.append(0, 100));
        assert!(cluster.run_while(5_000, |c| !c.is_serving(1)), "{:?}", cluster.violation());
        append_records(&mut cluster, 1, 5);
        cluster.unblock(0, 1);
        cluster.unblock(1, 0);
        cluster.kill(0);
        assert_stays_out(cluster, seed);
    }
}

/// Without the rule the primary reports a step-down but keeps serving. Its later commits are lost.
#[test]
fn serving_after_an_unrecorded_step_down_is_detected() {
    let mut cluster = partitioned_pair_with_rules(Rules::without(Rule::S9StepDown), 1);
    cluster.request_step_down(1, 500);
    cluster.run_millis(500);
    assert!(cluster.violation().is_some_and(|text| text.contains("after it stepped down")
        || text.contains("after the primary stepped down")));
}

/// The primary steps down, but the operator records nothing. It then starts a new epoch and serves
/// with all its commits. The old request arrives again, twice, and has no effect on the new epoch.
#[test]
fn a_primary_starts_a_new_epoch_when_its_step_down_is_not_used() {
    for seed in 0..20 {
        let mut cluster = partitioned_pair(seed);
        let epoch = cluster.config().epoch;
        let asked = cluster.request_step_down(1, 100);
        // The coordinator does not receive the step-down report.
        cluster.run_while(100, |c| stepped_down_epoch(c) != epoch && c.is_serving(0));
        cluster.block(0, CONFIG_STORE);
        cluster.run_millis(150);
        assert!(!cluster.is_serving(0), "seed {seed}");
        cluster.restart_coordinator();
        cluster.unblock(0, CONFIG_STORE);
        assert!(cluster.run_while(3_000, |c| !c.is_serving(0)), "{:?}", cluster.violation());
        assert!(
            cluster.config().accepted_loss.is_none()
                && cluster.config().epoch.number > epoch.number
        );
        for _ in 0..2 {
            cluster.deliver_step_down(0, asked);
            cluster.run_millis(20);
            assert!(cluster.is_serving(0), "seed {seed}: a late request ended another epoch");
        }
        append_records(&mut cluster, 0, 3);
        cluster.unblock(0, 1);
        cluster.unblock(1, 0);
        assert_converges(cluster);
    }
}

/// A request has no effect if it comes from a deposed coordinator or names another version of the
/// configuration.
#[test]
fn step_down_requests_of_a_deposed_coordinator_are_ignored() {
    for seed in 0..10 {
        let mut cluster = partitioned_pair(seed);
        let config = cluster.config();
        let (epoch, version, to) = (config.epoch, config.version, config.replicas[1].instance);
        let old =
            SwitchoverRequest { to, max_pause_millis: 500, epoch, version, coordinator_epoch: 1 };
        cluster.restart_coordinator();
        cluster.run_millis(400);
        let coordinator_epoch = cluster.core(0).map_or(0, |m| m.control().coordinator_epoch);
        assert!(coordinator_epoch > 1, "seed {seed}");
        let other = SwitchoverRequest { coordinator_epoch, version: version.next(), ..old };
        let earlier = SwitchoverRequest { coordinator_epoch, epoch: Epoch::NONE, ..old };
        for asked in [old, other, earlier] {
            cluster.deliver_step_down(0, asked);
            cluster.run_millis(20);
            assert!(cluster.is_serving(0), "seed {seed}: {asked:?}");
        }
        assert_eq!(cluster.stats().forced_step_downs, 0);
        append_records(&mut cluster, 0, 3);
        cluster.unblock(0, 1);
        cluster.unblock(1, 0);
        assert_converges(cluster);
    }
}

/// The old primary crashes at any moment between its step-down and the record of the loss. If the
/// loss was recorded, it does not serve again. Otherwise it starts a new epoch with all its
/// commits.
#[test]
fn a_primary_that_dies_while_stepping_down_leaves_one_primary() {
    let (mut lost, mut kept) = (0, 0);
    for seed in 0..60 {
        let mut cluster = partitioned_pair(seed);
        let epoch = cluster.config().epoch;
        assert!(cluster.append(0, 9_000));
        cluster.request_step_down(1, 200);
        let until = cluster.now().plus(100 + seed * 150);
        cluster.run_until(until);
        if seed % 2 == 0 {
            cluster.kill(0);
        } else {
            cluster.cut_power(0);
        }
        cluster.run_millis(20);
        cluster.restart(0);
        let has_taken_over = |c: &ShardSim| {
            let of = usize::from(c.config().primary != c.config().replicas[0].instance);
            c.core(of).and_then(|m| m.serving_epoch()) == Some(c.config().epoch)
        };
        let serves = cluster.run_while(6_000, |c| !has_taken_over(c));
        assert!(serves, "seed {seed}: {:?}", cluster.violation());
        cluster.unblock(0, 1);
        cluster.unblock(1, 0);
        if cluster.config().accepted_loss.is_some() {
            lost += 1;
            append_records(&mut cluster, 1, 3);
            cluster.kill(0);
            assert_stays_out(cluster, seed);
        } else {
            kept += 1;
            assert!(
                cluster.config().epoch.number > epoch.number,
                "seed {seed}: node 0 still serves in {epoch}"
            );
            append_records(&mut cluster, 0, 3);
            assert_converges(cluster);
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
        let mut cluster = partitioned_pair(seed);
        if seed % 2 == 0 {
            cluster.request_step_down(1, 200);
            cluster.pause_node(0);
        } else {
            // Blocks in flight to its disk when it steps down are never committed, however long it
            // pauses.
            assert!(cluster.append(0, 9_000));
            cluster.request_step_down(1, 200);
            cluster.block(0, CONFIG_STORE);
            let gave = cluster.run_while(400, |c| c.stats().forced_step_downs == 0);
            assert!(gave, "seed {seed}: {:?}", cluster.violation());
            cluster.pause_node(0);
            cluster.unblock(0, CONFIG_STORE);
        }
        cluster.run_millis(30_000);
        if cluster.config().accepted_loss.is_none() {
            cluster.accept_loss(1);
        }
        assert!(cluster.run_while(5_000, |c| !c.is_serving(1)), "{:?}", cluster.violation());
        append_records(&mut cluster, 1, 5);
        cluster.resume(0);
        let steps_down = cluster.run_while(2_000, |c| c.is_serving(0));
        assert!(steps_down, "seed {seed}: node 0 still serves: {:?}", cluster.violation());
        for _ in 0..20 {
            cluster.run_millis(100);
            assert!(!cluster.is_serving(0), "seed {seed}: node 0 serves again");
        }
        cluster.unblock(0, 1);
        cluster.unblock(1, 0);
        cluster.kill(0);
        assert_stays_out(cluster, seed);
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
            late += usize::from(old_primary_commits_late(seed, at_once));
        }
        assert!(late > 3, "{late} of 40 committed late (at once: {at_once})");
    }
}

fn old_primary_commits_late(seed: u64, at_once: bool) -> bool {
    let mut cluster = replicas_with_rules(Rules::all(), seed, 3);
    append_records(&mut cluster, 0, 5);
    cluster.kill(2);
    assert!(cluster.run_while(5_000, |c| c.is_in_sync(2)), "{:?}", cluster.violation());
    cluster.set_excluded(2, true);
    append_records(&mut cluster, 0, 5);
    cluster.run_millis(50);
    assert!(cluster.append(0, 9_000));
    cluster.run_until(cluster.now().plus(seed * 40));
    cluster.pause_node(0);
    let committed = cluster.core(0).map(|core| core.commit());
    cluster.restart(2);
    cluster.run_millis(20);
    cluster.promote_to(1);
    if at_once {
        let epoch = |c: &ShardSim| c.core(1).map(|core| core.epoch());
        let before = epoch(&cluster);
        assert!(cluster.run_while(5_000, |c| epoch(c) == before), "{:?}", cluster.violation());
    } else {
        assert!(cluster.run_while(10_000, |c| !c.is_serving(1)), "{:?}", cluster.violation());
    }
    cluster.request_step_down(2, 500);
    let lost = cluster.run_while(2_000, |c| c.config().accepted_loss.is_none());
    assert!(lost, "seed {seed}: {:?}", cluster.violation());
    assert!(cluster.run_while(5_000, |c| !c.is_serving(2)), "{:?}", cluster.violation());
    cluster.resume(0);
    cluster.run_millis(100);
    let is_late = cluster.core(0).map(|core| core.commit()) > committed;
    // Starts another epoch of the promoted replica.
    cluster.kill(2);
    cluster.restart(2);
    assert!(cluster.run_while(5_000, |c| !c.is_serving(2)), "{:?}", cluster.violation());
    append_records(&mut cluster, 2, 5);
    assert_eq!(cluster.violation(), None, "seed {seed}, at once: {at_once}");
    is_late
}
