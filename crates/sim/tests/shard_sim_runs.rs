//! Complete runs of one shard, under the scripted coordinator and as a group: reproducible, without
//! violations, and with a violation if a safety rule is disabled.

use outrigger_replica::internals::{Rule, RuleCheck, Rules};
use outrigger_sim::internals::{Faults, Plan, Runner, ShardSim, Suite};

fn assert_repeats(runner: Runner, seed: u64) {
    let first = runner.run_seed(seed);
    let second = runner.run_seed(seed);
    assert_eq!(first.trace_hash, second.trace_hash, "seed {seed}");
    assert_eq!(first.stats, second.stats, "seed {seed}");
}

#[test]
fn one_seed_is_one_run() {
    assert_repeats(Runner::new(Suite::Shard), 0);
    assert_repeats(Runner::new(Suite::Group), 0);
}

#[test]
#[ignore = "slow"]
fn each_of_several_seeds_is_a_run_of_its_own() {
    for runner in [Suite::Shard, Suite::Group].map(Runner::new) {
        for seed in [0, 3, 17, 42] {
            assert_repeats(runner, seed);
        }
        assert_ne!(runner.run_seed(1).trace_hash, runner.run_seed(2).trace_hash);
    }
}

#[test]
fn the_first_seeds_of_a_shard_and_of_a_group_lose_no_commit() {
    for suite in [Suite::Shard, Suite::Group] {
        let summary = Runner::new(suite).run_seeds(1..4, 1);
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        assert!(summary.stats.commits > 0 && summary.stats.promotions > 0, "{:?}", summary.stats);
    }
}

/// After an accepted loss, a mirror catches up while its primary's store is locked. It applies writes
/// that no other replica has applied, and is then promoted.
#[test]
fn the_checker_sees_writes_that_only_a_returning_mirror_has_applied() {
    let summary = Runner::new(Suite::Shard).run_seeds(3_002_985..3_002_986, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
fn a_truncation_leaves_corruption_in_an_earlier_segment_to_be_found_later() {
    let summary = Runner::new(Suite::Shard).run_seeds(96_001_305..96_001_306, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
    assert!(summary.stats.truncations_after_corruption > 0, "{:?}", summary.stats);
    assert!(summary.stats.scrub_findings > 0, "{:?}", summary.stats);
}

#[test]
#[ignore = "slow"]
fn a_late_switchover_is_not_blamed_on_a_slow_store() {
    let summary = Runner::new(Suite::Group).run_seeds(96_000_235..96_000_236, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn a_candidate_that_has_given_way_replaces_its_rival_when_that_dies() {
    let summary = Runner::new(Suite::Group).run_seeds(97_600_242..97_600_243, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn a_claim_for_one_local_migration_does_not_count_for_the_next() {
    let summary = Runner::new(Suite::Group).run_seeds(109_202_569..109_202_570, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn an_upgrade_ends_although_a_mirror_is_slower_than_the_clients() {
    let summary = Runner::new(Suite::Group).run_seeds(109_300_526..109_300_527, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn a_new_primary_waits_for_a_distant_mirror_before_it_clones_its_own_state() {
    let summary = Runner::new(Suite::Group).run_seeds(109_402_541..109_402_542, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn a_primary_that_needs_a_rebuild_during_its_comparison_does_not_have_to_return() {
    let summary = Runner::new(Suite::Group).run_seeds(109_601_378..109_601_379, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn no_mirror_misses_the_round_that_decides_which_replica_is_wrong() {
    let summary = Runner::new(Suite::Group).run_seeds(109_601_768..109_601_769, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn no_seed_loses_a_commit() {
    let runner = Runner::new(Suite::Shard);
    let summary = runner.run_seeds(0..80, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
    let missing = runner.rare_events(&summary.stats, 1);
    assert!(missing.is_empty(), "{missing:?}");
}

/// The checker must allow for late commits of an earlier primary after an accepted loss, for
/// unreported commits of the next primary, and for nothing else.
#[test]
fn an_accepted_loss_removes_only_what_was_announced() {
    let mut losses = 0;
    for seed in 100..110 {
        let mut plan = Plan::swarm(seed);
        plan.faults = Faults {
            forced_step_down: 200,
            pause: 40,
            partition: 50,
            kill: 20,
            ..Faults::default()
        };

        let outcome = ShardSim::new(plan).run();
        assert_eq!(outcome.violation, None, "seed {seed}");
        losses += outcome.stats.losses;
    }

    assert!(losses > 0);
}

fn assert_detected(suite: Suite, rule: Rule, seeds: u64) {
    let summary =
        Runner { rules: Rules::without(rule), ..Runner::new(suite) }.run_seeds(0..seeds, 1);
    assert!(!summary.failures.is_empty(), "{seeds} seeds do not detect that {rule:?} is disabled");
    assert!(!summary.failures[0].panicked, "{:?}", summary.failures[0].violation);
}

#[test]
fn acknowledging_before_sync_is_detected() {
    assert_detected(Suite::Shard, Rule::S1Durable, 5);
}

#[test]
fn committing_without_a_replica_before_its_removal_is_recorded_is_detected() {
    assert_detected(Suite::Shard, Rule::S2Shrink, 5);
}

#[test]
fn a_store_that_has_run_ahead_and_is_not_reopened_is_detected() {
    assert_detected(Suite::Shard, Rule::S12Reopen, 30);
}

#[test]
fn shrinking_a_set_that_must_keep_its_size_is_detected() {
    assert_detected(Suite::Shard, Rule::S2MinInSync, 10);
}

#[test]
fn adding_a_replica_without_waiting_for_it_is_detected() {
    assert_detected(Suite::Shard, Rule::S4Wait, 30);
}

#[test]
#[ignore = "slow"]
fn a_group_keeps_its_commits_and_serves_again_while_its_members_change() {
    let runner = Runner::new(Suite::Group);
    let summary = runner.run_seeds(0..40, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
    let missing = runner.rare_events(&summary.stats, 1);
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
#[ignore = "slow"]
fn ordinary_events_leave_a_group_with_full_redundancy_and_every_commit() {
    let runner = Runner::new(Suite::Ordinary);
    let summary = runner.run_seeds(0..40, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
    let missing = runner.rare_events(&summary.stats, 1);
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
#[ignore = "slow"]
fn a_replica_that_serves_in_an_epoch_which_its_process_gave_up_takes_a_new_one() {
    let seed = 962_097;
    let summary = Runner::new(Suite::Group).run_seeds(seed..seed + 1, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
#[ignore = "slow"]
fn an_old_primary_gives_way_to_a_distant_successor_after_a_switchover_or_a_lost_tie() {
    for seed in [800_024, 902_894] {
        let summary = Runner::new(Suite::Ordinary).run_seeds(seed..seed + 1, 1);
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
    }
}

#[test]
#[ignore = "slow"]
fn a_takeover_that_never_finishes_is_detected() {
    assert_detected(Suite::Group, Rule::S8OwnEpoch, 200);
}

/// Two candidates in different regions used to preempt each other again and again.
#[test]
#[ignore = "slow"]
fn a_duel_between_distant_candidates_is_detected() {
    assert_detected(Suite::Group, Rule::S8GiveWay, 200);
}

/// A node used to stay green after its vote had failed, and the next failure left no majority.
#[test]
#[ignore = "slow"]
fn a_node_that_outlives_its_vote_is_detected() {
    assert_detected(Suite::Group, Rule::S8FailedVote, 100);
}

#[test]
#[ignore = "slow"]
fn a_rolled_back_node_that_becomes_primary_is_detected() {
    assert_detected(Suite::Group, Rule::S6Voters, 50);
}

#[test]
#[ignore = "slow"]
fn a_join_that_breaks_one_of_its_rules_is_detected() {
    for rule in RuleCheck::GrowthSimulator.rules() {
        assert_detected(Suite::Growth, rule, 50);
    }
}
