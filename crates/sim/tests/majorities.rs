//! Sets of three: commits on a majority, elections that compare logs, and members that lose data.

use std::time::Duration;

use outrigger_net::ReplicaKind;
use outrigger_replica::internals::{Fitness, HostFault, Rule, Rules, ServingBlocker, StreamState};
use outrigger_sim::internals::{Latency, Plan, ShardSim, Topology};

use crate::scripted::{WaitUntil, append_records, assert_converges, remove_member, serving};

const PATIENCE: Duration = Duration::from_secs(5);
/// The node number of the configuration store.
const CONFIG_STORE: usize = 3;

fn plan_of_three(seed: u64) -> Plan {
    let mut plan = Plan::quiet(seed, 3);
    plan.core.step_down_after = Some(Duration::from_millis(700));
    plan.core.replica_stall_timeout = Duration::from_secs(2);
    plan.core.startup_grace = plan.core.replica_grace;
    plan.core.retain_bytes = 1 << 30;
    plan
}

fn started(plan: Plan) -> ShardSim {
    let mut shard = serving(plan);
    append_records(&mut shard, 0, 3);
    shard.run_for(Duration::from_millis(100));
    shard
}

fn three_replicas(seed: u64) -> ShardSim {
    started(plan_of_three(seed))
}

/// Appends a record, and returns whether it is committed within this much simulated time.
fn commits_within(shard: &mut ShardSim, primary: usize, limit: Duration) -> bool {
    let before = shard.committed_end();
    shard.append(primary, 100) && shard.run_while(limit, |shard| shard.committed_end() == before)
}

/// Kills node 2, and commits a record without it.
fn leave_one_behind(mut shard: ShardSim) -> ShardSim {
    shard.kill(2);
    assert!(commits_within(&mut shard, 0, Duration::from_millis(100)), "a commit waits for node 2");
    shard
}

fn one_behind(seed: u64) -> ShardSim {
    leave_one_behind(three_replicas(seed))
}

/// Runs a script with all rules, which must keep every commit, and then without one, which must
/// lose one.
fn assert_rule_matters(rule: Rule, script: impl Fn(ShardSim) -> ShardSim) {
    let violation = |rules, seed| {
        let mut plan = plan_of_three(seed);
        plan.rules = rules;
        let mut shard = script(started(plan));
        shard.run_for(PATIENCE);
        shard.violation().map(str::to_owned)
    };

    for seed in 0..3 {
        assert_eq!(violation(Rules::all(), seed), None, "seed {seed}");
        assert!(violation(Rules::without(rule), seed).is_some(), "seed {seed}");
    }
}

/// Stops the traffic from one replica to both others, once it has become primary.
fn begin_epoch_alone(shard: &mut ShardSim, node: usize) {
    let before = shard.core(node).unwrap().log().epoch();
    shard.promote_to(node);
    shard.run_while(PATIENCE, |shard| shard.core(node).unwrap().log().epoch() == before);
    for other in (0..3).filter(|other| *other != node) {
        shard.block(node, other);
    }
    shard.run_for(Duration::from_millis(100));
}

/// Leaves node 0 down, with records in its log that the others have never seen.
fn append_alone(shard: &mut ShardSim, records: usize) {
    shard.kill(1);
    shard.kill(2);
    append_records(shard, 0, records);
    shard.run_for(Duration::from_millis(50));

    shard.kill(0);
    shard.restart(1);
    shard.restart(2);
}

/// Makes a pair of nodes 0 and 2, rolls the disk of node 2 back, and leaves all nodes down.
fn roll_back_mirror_of_pair(shard: &mut ShardSim) {
    remove_member(shard, 1);
    shard.kill(1);

    shard.snapshot_disk(2);
    append_records(shard, 0, 3);
    shard.run_for(Duration::from_secs(3));
    shard.kill(0);
    shard.kill(2);
    assert_eq!(shard.stats().rollbacks, 1);
}

/// Cuts a node off from the others and from the configuration store.
fn isolate(shard: &mut ShardSim, node: usize) {
    for other in (0..=CONFIG_STORE).filter(|other| *other != node) {
        shard.block(other, node);
        shard.block(node, other);
    }
}

fn slow_down_disk(shard: &ShardSim, node: usize, sync_time: Duration) {
    let micros = u64::try_from(sync_time.as_micros()).unwrap();
    shard.disk(node).set_latency(Latency { sync_micros: micros..micros + 1, ..Latency::default() });
}

/// Lets node 1 serve with the promise of node 2, while node 0 still believes that it is the
/// primary. Then node 2 is down, and node 0 is the only one that can reach it.
fn leave_deposed_primary_to_node_2(shard: &mut ShardSim) {
    isolate(shard, 0);
    shard.promote_to(1);
    shard.wait_until(PATIENCE, |shard| shard.is_serving(1));
    assert!(commits_within(shard, 1, PATIENCE));

    shard.kill(2);
    isolate(shard, 2);
    shard.cut_all_connections(Duration::from_millis(1));
    shard.run_for(Duration::from_millis(100));

    shard.unblock(0, 2);
    shard.unblock(2, 0);
    assert!(shard.is_serving(0));
}

fn unblock_all(shard: &mut ShardSim) {
    for from in 0..3 {
        for to in 0..3 {
            shard.unblock(from, to);
        }
    }
}

#[test]
fn a_set_of_three_commits_without_one_member_and_never_shrinks() {
    for seed in 0..5 {
        let mut shard = three_replicas(seed);
        let version = shard.config().version;
        shard.pause_node(2);
        assert!(commits_within(&mut shard, 0, Duration::from_millis(50)), "seed {seed}");

        shard.kill(1);
        assert!(!commits_within(&mut shard, 0, PATIENCE), "seed {seed}");

        shard.resume(2);
        assert!(commits_within(&mut shard, 0, PATIENCE), "seed {seed}");
        assert_eq!(shard.config().version, version);

        shard.restart(1);
        assert_converges(shard);
    }
}

#[test]
fn a_distant_member_delays_no_commit() {
    let distance = Duration::from_millis(75);
    let mut plan = plan_of_three(1);
    plan.topology = Topology { distance, remote_hosts: 0b100, ..Topology::default() };
    let mut shard = started(plan);
    let version = shard.config().version;

    for _ in 0..200 {
        assert!(commits_within(&mut shard, 0, distance));
    }
    assert_eq!(shard.config().version, version);
    assert_converges(shard);
}

#[test]
fn a_member_that_lags_fetches_the_commits_before_it_serves() {
    assert_rule_matters(Rule::S5Adopt, |shard| {
        let mut shard = leave_one_behind(shard);
        shard.kill(0);
        shard.restart(2);
        shard.promote_to(2);
        shard.run_while(PATIENCE, |shard| !shard.is_serving(2));
        assert!(shard.is_serving(2) || shard.violation().is_some());
        shard
    });
}

#[test]
fn a_lone_member_of_three_begins_no_epoch() {
    assert_rule_matters(Rule::S5Hear, |shard| {
        let mut shard = leave_one_behind(shard);
        shard.kill(0);
        shard.kill(1);
        shard.restart(2);
        shard.promote_to(2);
        shard
    });
}

#[test]
fn a_candidate_that_hears_too_few_members_gives_way() {
    let mut shard = one_behind(1);
    shard.kill(0);
    shard.promote_to(1);
    shard.wait_until(PATIENCE, |shard| {
        matches!(shard.core(1).unwrap().fitness(), Fitness::SteppedDown(_))
    });
}

/// Node 0 is left with a long tail that was never committed, and node 2 commits a shorter log.
#[test]
fn a_longer_log_of_an_earlier_epoch_loses_the_election() {
    assert_rule_matters(Rule::S5EpochFirst, |mut shard| {
        append_alone(&mut shard, 10);

        shard.promote_to(2);
        shard.wait_until(PATIENCE, |shard| shard.is_serving(2));
        shard.kill(2);

        shard.restart(0);
        shard.promote_to(0);
        shard
    });
}

/// Node 2 follows an epoch of node 0, but gets none of its log. It must not outrank node 1, which
/// holds a commit of the epoch before.
#[test]
fn a_log_ranks_by_its_last_block_and_not_by_the_epoch_that_it_followed() {
    assert_rule_matters(Rule::S5LogEpoch, |shard| {
        let mut shard = leave_one_behind(shard);
        shard.kill(1);
        shard.kill(0);
        shard.restart(2);
        shard.restart(0);

        let followed = shard.core(2).unwrap().history_epoch();
        shard.wait_until(PATIENCE, |shard| shard.core(2).unwrap().history_epoch() > followed);
        shard.block(0, 2);
        shard.kill(0);

        shard.restart(1);
        shard.promote_to(2);
        shard
    });
}

/// Figure 8 of the Raft paper. Node 0 brings its own old record to a majority, while node 1 has
/// begun a later epoch without it.
#[test]
fn a_majority_for_a_record_of_an_earlier_epoch_commits_nothing() {
    assert_rule_matters(Rule::S1OwnEpoch, |mut shard| {
        append_alone(&mut shard, 1);
        let old_end = shard.log_end(0);

        begin_epoch_alone(&mut shard, 1);
        shard.kill(1);

        // Node 2 gets the old record by a fetch, which brings no block of a later epoch.
        unblock_all(&mut shard);
        shard.restart(0);
        shard.promote_to(2);
        shard.wait_until(PATIENCE, |shard| shard.log_end(2) >= old_end);

        // Node 0 then confirms that it holds the record too, and gets nothing more.
        let followed = shard.core(0).unwrap().history_epoch();
        shard.wait_until(PATIENCE, |shard| shard.core(0).unwrap().history_epoch() > followed);
        shard.block(2, 0);
        shard.run_for(Duration::from_millis(100));
        shard.kill(0);
        shard.kill(2);

        unblock_all(&mut shard);
        shard.restart(0);
        shard.restart(1);
        shard.promote_to(1);
        shard
    });
}

#[test]
fn a_replica_outside_the_set_does_not_make_up_the_quorum() {
    assert_rule_matters(Rule::S5MembersOnly, |mut shard| {
        roll_back_mirror_of_pair(&mut shard);
        shard.restart(1);
        shard.restart(2);
        shard.promote_to(2);
        shard
    });
}

/// Node 1 has begun an epoch with the promise of node 2, and node 0 has heard nothing of it.
#[test]
fn a_deposed_primary_commits_nothing_with_a_member_that_has_promised_a_later_epoch() {
    assert_rule_matters(Rule::S0Epoch, |mut shard| {
        isolate(&mut shard, 0);
        begin_epoch_alone(&mut shard, 1);
        assert!(shard.append(0, 100));

        shard.unblock(0, 2);
        shard.unblock(2, 0);
        shard.cut_all_connections(Duration::from_millis(1));

        // Node 2 must not learn of a commit, because it would then refuse to truncate the record.
        let before = shard.committed_end();
        shard.run_while(Duration::from_secs(1), |shard| shard.committed_end() == before);
        shard.kill(0);

        unblock_all(&mut shard);
        shard.promote_to(1);
        shard
    });
}

#[test]
fn the_mirror_of_a_pair_does_not_take_over_with_a_disk_that_was_rolled_back() {
    assert_rule_matters(Rule::S6Floor, |mut shard| {
        roll_back_mirror_of_pair(&mut shard);
        shard.restart(2);
        shard.promote_to(2);
        shard
    });
}

#[test]
fn a_deposed_primary_confirms_no_read() {
    assert_rule_matters(Rule::S1Read, |mut shard| {
        for other in 1..=3 {
            shard.block(other, 0);
        }
        shard.promote_to(1);
        shard.wait_until(PATIENCE, |shard| shard.is_serving(1));

        assert!(shard.is_serving(0));
        shard.begin_read(0);
        shard
    });
}

/// Node 0 is the only member, and never learns that node 1 has joined and has replaced it.
#[test]
fn a_read_needs_the_new_set_while_a_change_is_open() {
    assert_rule_matters(Rule::S4Read, |mut shard| {
        remove_member(&mut shard, 1);
        remove_member(&mut shard, 2);
        shard.kill(2);
        shard.run_for(Duration::from_millis(100));

        shard.set_kind(1, ReplicaKind::Full);
        let joiner = shard.config().replicas[1].instance;
        shard.wait_until(PATIENCE, |shard| {
            shard.core(0).unwrap().config().unwrap().may_join(joiner)
        });
        shard.block(CONFIG_STORE, 0);
        shard.wait_until(PATIENCE, |shard| shard.is_member(1));

        isolate(&mut shard, 0);
        shard.promote_to(1);
        shard.wait_until(PATIENCE, |shard| shard.is_serving(1));

        assert!(shard.is_serving(0));
        shard.begin_read(0);
        shard
    });
}

#[test]
fn a_new_primary_answers_no_read_before_it_knows_the_earlier_commits() {
    assert_rule_matters(Rule::S5Serve, |mut shard| {
        assert!(commits_within(&mut shard, 0, PATIENCE));
        shard.kill(0);
        slow_down_disk(&shard, 2, Duration::from_millis(100));

        shard.promote_to(1);
        shard.wait_until(PATIENCE, |shard| shard.is_serving(1));
        shard.begin_read(1);
        shard
    });
}

/// Node 0 has forgotten in a restart that its last record is committed, and only node 1 shares it.
#[test]
fn a_member_is_not_removed_before_the_others_hold_the_commits_of_earlier_epochs() {
    assert_rule_matters(Rule::S4Begin, |shard| {
        let mut shard = leave_one_behind(shard);
        shard.kill(0);
        shard.kill(1);
        shard.set_kind(1, ReplicaKind::ReadReplica);

        // Node 2 follows the new epoch, and gets none of its log.
        shard.restart(2);
        shard.restart(0);
        let followed = shard.core(2).unwrap().history_epoch();
        shard.wait_until(PATIENCE, |shard| shard.core(2).unwrap().history_epoch() > followed);
        shard.block(0, 2);
        shard.run_for(Duration::from_millis(100));

        shard.kill(0);
        shard.promote_to(2);
        shard
    });
}

/// Node 2 knows only the pair that it has formed with node 0, in which it would need no answer.
#[test]
fn an_election_counts_the_members_that_were_recorded_with_its_epoch() {
    assert_rule_matters(Rule::S5FreshSet, |mut shard| {
        remove_member(&mut shard, 1);
        shard.run_for(Duration::from_millis(100));
        shard.block(CONFIG_STORE, 2);
        shard.set_kind(1, ReplicaKind::Full);
        shard.wait_until(PATIENCE, |shard| shard.is_member(1));

        shard.block(0, 2);
        shard.cut_all_connections(Duration::from_millis(1));
        shard.run_for(Duration::from_millis(100));
        assert!(commits_within(&mut shard, 0, PATIENCE));
        shard.kill(0);
        shard.kill(1);

        shard.promote_to(2);
        shard.run_for(Duration::from_millis(100));
        shard.deliver_config(2, shard.config().clone());
        shard
    });
}

/// The blocks that node 2 gets while it catches up were sealed after commits that it lacked.
#[test]
fn a_member_that_loses_power_while_it_catches_up_takes_its_torn_tail_for_no_corruption() {
    let violations = |rules| {
        let violates = |seed: &u64| {
            let mut plan = plan_of_three(*seed);
            plan.rules = rules;
            plan.core.log.max_write_bytes = 4096;
            let mut shard = leave_one_behind(started(plan));
            append_records(&mut shard, 0, 20);

            let behind = shard.log_end(2);
            shard.restart(2);
            shard.wait_until(PATIENCE, |shard| shard.core(2).unwrap().log().end() > behind);
            shard.run_for(Duration::from_micros(100));
            shard.cut_power(2);
            shard.restart(2);
            shard.violation().is_some()
        };
        (0..20).filter(violates).count()
    };

    assert_eq!(violations(Rules::all()), 0);
    assert!(violations(Rules::without(Rule::L5Stamp)) > 0);
}

#[test]
fn a_commit_survives_a_disk_that_forgets_it_if_the_election_hears_another_holder() {
    for seed in 0..5 {
        let mut shard = three_replicas(seed);
        shard.snapshot_disk(1);
        append_records(&mut shard, 0, 1);
        shard.run_for(Duration::from_millis(100));
        let committed = shard.committed_end();

        shard.kill(0);
        shard.forget_last_writes(1);
        shard.restart(1);
        assert!(shard.log_end(1) < committed);

        shard.promote_to(1);
        shard.wait_until(PATIENCE, |shard| shard.is_serving(1));
        shard.restart(0);
        assert_converges(shard);
    }
}

/// This is the documented limit: nobody can know that node 1 once held the commit.
#[test]
fn a_commit_is_lost_if_its_only_holder_in_the_election_has_forgotten_it_unnoticed() {
    let mut shard = three_replicas(1);
    shard.snapshot_disk(1);
    let mut shard = leave_one_behind(shard);

    shard.kill(0);
    shard.forget_last_writes(1);
    shard.restart(1);
    shard.restart(2);
    shard.promote_to(1);
    shard.run_for(PATIENCE);
    assert_eq!(shard.stats().unnoticed_losses, 1);
}

#[test]
fn a_member_whose_loss_was_noticed_counts_in_no_election_until_it_has_caught_up() {
    assert_rule_matters(Rule::S6Lost, |mut shard| {
        shard.snapshot_disk(1);
        let mut shard = leave_one_behind(shard);
        shard.forget_last_writes(1);
        shard.restart(1);

        shard.wait_until(PATIENCE, |shard| shard.core(1).unwrap().control().is_lost);
        shard.block(0, 1);
        shard.kill(0);

        shard.restart(2);
        shard.promote_to(2);
        shard
    });
}

#[test]
fn a_lost_member_counts_again_only_when_it_holds_the_log_of_its_primary() {
    assert_rule_matters(Rule::S6CatchUp, |mut shard| {
        shard.snapshot_disk(1);
        shard.kill(2);
        for _ in 0..20 {
            assert!(shard.append(0, 100_000));
            shard.run_for(Duration::from_millis(20));
        }
        shard.forget_last_writes(1);
        shard.restart(1);

        shard.wait_until(PATIENCE, |shard| shard.core(1).unwrap().control().is_lost);
        shard.wait_until(PATIENCE, |shard| !shard.core(1).unwrap().control().is_lost);
        isolate(&mut shard, 0);
        shard.restart(2);
        shard.promote_to(2);
        shard
    });
}

#[test]
fn a_member_that_has_lost_its_promise_answers_no_deposed_primary() {
    assert_rule_matters(Rule::S6Promise, |mut shard| {
        leave_deposed_primary_to_node_2(&mut shard);
        shard.destroy_control_file(2);
        assert!(shard.rebuild_from(2, 0, false));

        shard.restart(2);
        shard.begin_read(0);
        shard
    });
}

#[test]
fn a_member_is_not_rebuilt_from_a_deposed_primary() {
    assert_rule_matters(Rule::S6Source, |mut shard| {
        // Node 2 would otherwise know the later epoch from its configuration as well.
        shard.block(CONFIG_STORE, 2);
        leave_deposed_primary_to_node_2(&mut shard);
        shard.rebuild_from(2, 0, true);

        shard.restart(2);
        shard.begin_read(0);
        shard
    });
}

#[test]
fn a_member_that_was_rebuilt_because_it_was_behind_counts_in_the_next_election() {
    let mut shard = one_behind(1);
    shard.run_for(Duration::from_millis(100));
    assert!(shard.rebuild_from(2, 0, true));

    shard.kill(0);
    shard.restart(2);
    shard.promote_to(1);
    shard.wait_until(PATIENCE, |shard| shard.is_serving(1));
}

#[test]
fn a_lost_member_stays_in_the_set_and_counts_again_when_it_has_caught_up() {
    for seed in 0..5 {
        let mut shard = three_replicas(seed);
        shard.snapshot_disk(1);
        let mut shard = leave_one_behind(shard);
        shard.forget_last_writes(1);
        shard.restart(1);

        shard.wait_until(PATIENCE, |shard| shard.core(1).unwrap().control().is_lost);
        shard.wait_until(PATIENCE, |shard| !shard.core(1).unwrap().control().is_lost);
        shard.kill(0);
        shard.restart(2);
        shard.promote_to(2);
        shard.wait_until(PATIENCE, |shard| shard.is_serving(2));
        assert!(shard.config_history().all(|config| config.members().count() == 3));
    }
}

#[test]
fn a_member_is_rebuilt_in_its_place_with_all_that_it_has_acknowledged() {
    assert_rule_matters(Rule::S6Backup, |shard| {
        let mut shard = leave_one_behind(shard);
        slow_down_disk(&shard, 0, Duration::from_millis(300));
        assert!(shard.append(0, 100));
        shard.run_for(Duration::from_millis(100));
        assert!(shard.log_end(1) > shard.committed_end());

        shard.kill(1);
        let is_rebuilt = (0..20).any(|_| {
            shard.run_for(Duration::from_millis(50));
            shard.rebuild_from(1, 0, true)
        });
        assert!(is_rebuilt);
        shard
    });
}

#[test]
fn a_corrupt_mirror_needs_no_base_backup_any_more_once_its_primary_is_corrupt_too() {
    let mut shard = three_replicas(1);
    let needs_backup = |shard: &ShardSim| shard.core(1).unwrap().base_backup_need().is_some();
    shard.deliver_store_corruption(1);
    shard.wait_until(PATIENCE, needs_backup);

    shard.deliver_store_corruption(0);
    shard.wait_until(PATIENCE, |shard| !needs_backup(shard));
    shard.kill(2);
    assert!(commits_within(&mut shard, 0, PATIENCE));
}

#[test]
fn a_member_is_removed_only_once_the_others_can_commit_without_it() {
    let mut shard = one_behind(1);
    shard.set_kind(1, ReplicaKind::ReadReplica);
    shard.run_for(Duration::from_secs(1));
    assert!(shard.is_member(1));
    assert!(commits_within(&mut shard, 0, Duration::from_millis(100)));

    shard.restart(2);
    shard.wait_until(PATIENCE, |shard| !shard.is_member(1));
}

#[test]
fn a_candidate_fetches_a_tail_that_is_longer_than_its_window() {
    let mut plan = plan_of_three(1);
    plan.core.window_bytes = 32 << 10;
    let mut shard = leave_one_behind(started(plan));
    for _ in 0..20 {
        assert!(shard.append(0, 20_000));
        shard.run_for(Duration::from_millis(10));
    }

    shard.kill(0);
    shard.restart(2);
    shard.promote_to(2);
    shard.wait_until(PATIENCE, |shard| shard.is_serving(2));
}

#[test]
fn a_candidate_that_lags_far_behind_gives_way_and_still_wins_if_nobody_else_stands() {
    let mut plan = plan_of_three(1);
    plan.core.window_bytes = 32 << 10;
    let mut shard = leave_one_behind(started(plan));
    for _ in 0..100 {
        assert!(shard.append(0, 20_000));
        shard.run_for(Duration::from_millis(10));
    }

    shard.kill(0);
    shard.restart(2);
    let slow = Latency { sync_micros: 60_000..60_001, ..Latency::default() };
    shard.disk(2).set_latency(slow.clone());
    shard.promote_to(2);
    shard.wait_until(PATIENCE, |shard| {
        shard.core(2).unwrap().serving_blocker() == Some(ServingBlocker::Log)
    });
    shard.wait_until(PATIENCE, |shard| {
        matches!(shard.core(2).unwrap().fitness(), Fitness::SteppedDown(_))
    });

    // A restart lets the recorded primary run for election again, as the voters of a group would.
    let has_won = (0..20).any(|_| {
        shard.kill(2);
        shard.restart(2);
        shard.disk(2).set_latency(slow.clone());
        shard.run_while(PATIENCE, |shard| !shard.is_serving(2))
    });
    assert!(has_won, "{:?}", shard.violation());
}

#[test]
fn an_empty_replacement_of_a_dead_member_lets_the_set_survive_its_primary() {
    let mut plan = plan_of_three(1);
    plan.replicas = 4;
    let mut shard = started(plan);
    remove_member(&mut shard, 3);
    shard.kill(3);

    let mut shard = leave_one_behind(shard);
    let of = shard.config().replicas[2].instance;
    shard.set_kind(3, ReplicaKind::Replacement { of });
    shard.wait_until(PATIENCE, |shard| shard.is_member(3) && !shard.is_member(2));

    shard.kill(0);
    shard.restart(3);
    shard.promote_to(1);
    shard.wait_until(PATIENCE, |shard| shard.is_serving(1));
}

#[test]
fn a_stall_of_one_second_on_the_disk_of_the_primary_ends_no_epoch() {
    let mut shard = three_replicas(1);
    slow_down_disk(&shard, 0, Duration::from_secs(1));
    assert!(commits_within(&mut shard, 0, Duration::from_millis(1_500)));
    assert!(shard.is_serving(0));
}

#[test]
fn a_hung_primary_steps_down_only_if_a_mirror_does_better() {
    let steps_down = |mut shard: ShardSim, hung: &[usize]| {
        for node in hung {
            slow_down_disk(&shard, *node, Duration::from_secs(60));
        }
        assert!(!commits_within(&mut shard, 0, Duration::from_secs(3)));
        matches!(shard.core(0).unwrap().fitness(), Fitness::SteppedDown(_))
    };
    assert!(steps_down(three_replicas(1), &[0]));
    assert!(!steps_down(three_replicas(1), &[0, 1, 2]));
    assert!(steps_down(one_behind(1), &[0]));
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

    slow_down_disk(&shard, 0, Duration::from_secs(60));
    shard.deliver_host_fault(0, HostFault::DiskUnwritable);
    assert!(shard.run_while(Duration::from_secs(3), |shard| !matches!(
        fitness(shard),
        Some(Fitness::SteppedDown(_))
    )));
}

#[test]
fn an_unreachable_primary_gives_way_for_a_mirror_that_cannot_fetch_its_base_backup() {
    let mut plan = plan_of_three(1);
    plan.core.retain_bytes = 0;
    plan.core.slots.max_bytes = 0;
    let mut shard = leave_one_behind(started(plan));
    while shard.core(0).unwrap().log().start() <= shard.log_end(2) {
        assert!(shard.append(0, 50_000));
        shard.run_for(Duration::from_millis(20));
    }

    // One mirror alone could not commit, so the primary is still the best choice.
    shard.deliver_host_fault(0, HostFault::Unreachable);
    shard.run_for(PATIENCE);
    assert!(shard.is_serving(0));

    // A replica is closed while it tries to fetch a base backup.
    shard.restart(2);
    shard.wait_until(PATIENCE, |shard| {
        shard.core(0).unwrap().streams().iter().any(|it| it.state == StreamState::NeedsBaseBackup)
    });
    shard.kill(2);
    shard.wait_until(PATIENCE, |shard| {
        matches!(shard.core(0).unwrap().fitness(), Fitness::SteppedDown(_))
    });
}

#[test]
fn a_primary_that_hears_no_mirror_counts_that_time_as_an_absence() {
    let mut shard = three_replicas(1);
    let replicated_later = |shard: &mut ShardSim| {
        shard.run_for(PATIENCE);
        shard.core(0).unwrap().replicated_at().unwrap()
    };
    assert!(replicated_later(&mut shard) < replicated_later(&mut shard));

    shard.block(1, 0);
    shard.block(2, 0);
    assert_eq!(replicated_later(&mut shard), replicated_later(&mut shard));
}
