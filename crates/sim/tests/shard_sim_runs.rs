//! Complete runs of the shard simulator: reproducible, without violations, and with a violation if
//! a safety rule is disabled.

use outrigger_replica::rules::{Rule, Rules};
use outrigger_sim::shard_sim::{Plan, ShardSim};
use outrigger_sim::suite::{coverage, run_seed, run_seeds};

#[test]
fn one_seed_is_one_run() {
    for seed in [0, 3, 17, 42] {
        let (one, two) = (run_seed(seed, Rules::all()), run_seed(seed, Rules::all()));
        assert_eq!(one.trace_hash, two.trace_hash, "seed {seed}");
        assert_eq!(one.stats, two.stats, "seed {seed}");
    }
    assert_ne!(run_seed(1, Rules::all()).trace_hash, run_seed(2, Rules::all()).trace_hash);
}

#[test]
fn no_seed_loses_a_commit() {
    let summary = run_seeds(0..80, Rules::all(), 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
    for (what, seen) in coverage(&summary.stats) {
        assert!(seen > 0, "no {what} in {} seeds", summary.seeds);
    }
}

/// These seeds revealed errors of the checker, not of the code. It was wrong about late commits of
/// an earlier primary after an accepted loss. It was wrong about unreported commits of the next
/// primary, and about promotions of a replica that was down.
#[test]
fn an_accepted_loss_removes_only_what_was_announced() {
    for seed in [2757, 6875, 10181, 13690, 21185, 27710] {
        let run = run_seed(seed, Rules::all());
        assert_eq!(run.violation, None, "seed {seed}");
    }
}

fn assert_detected(rule: Rule, seeds: u64) {
    let summary = run_seeds(0..seeds, Rules::without(rule), 1);
    assert!(!summary.failures.is_empty(), "{seeds} seeds do not detect that {rule:?} is disabled");
}

#[test]
fn acknowledging_before_sync_is_detected() {
    assert_detected(Rule::S1Durable, 5);
}

#[test]
fn committing_without_a_replica_before_its_removal_is_recorded_is_detected() {
    assert_detected(Rule::S2Shrink, 5);
}

#[test]
fn adding_a_replica_without_waiting_for_it_is_detected() {
    assert_detected(Rule::S4Wait, 30);
}

#[test]
fn a_group_keeps_its_commits_and_serves_again_while_its_members_change() {
    for seed in [19, 27, 40, 41, 277, 279, 309] {
        assert_eq!(ShardSim::new(Plan::group(seed)).run().violation, None, "seed {seed}");
    }
}

fn assert_detected_in_a_group(rule: Rule, seeds: u64) {
    let goes_wrong = |seed| {
        let mut plan = Plan::group(seed);
        plan.rules = Rules::without(rule);
        ShardSim::new(plan).run().violation.is_some()
    };
    assert!((0..seeds).any(goes_wrong), "{seeds} seeds do not detect that {rule:?} is disabled");
}

#[test]
fn a_takeover_that_never_finishes_is_detected() {
    assert_detected_in_a_group(Rule::S8OwnEpoch, 200);
}

#[test]
fn a_rolled_back_node_that_becomes_primary_is_detected() {
    assert_detected_in_a_group(Rule::S6Voters, 50);
}
