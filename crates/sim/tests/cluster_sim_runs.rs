//! Complete runs of the cluster simulator: reproducible, without violations, and with a violation
//! if a defect is seeded.

use outrigger_sim::cluster_sim::{
    Bug, ClusterOutcome, ClusterPlan, Counts, FAULT_TABLE, run_cluster,
};

fn run_seed(seed: u64) -> ClusterOutcome {
    run_cluster(ClusterPlan::swarm(seed), false)
}

#[test]
fn one_seed_is_one_run() {
    for seed in [0, 3, 8, 41] {
        let (one, two) = (run_seed(seed), run_seed(seed));
        assert_eq!(one.trace_hash, two.trace_hash, "seed {seed}");
        assert_eq!(one.counts, two.counts, "seed {seed}");
    }
    assert_ne!(run_seed(1).trace_hash, run_seed(2).trace_hash);
}

/// Every row of the fault table happens, no row is lost, no agent or instance obeys two
/// coordinators, and the cluster converges to its catalog.
#[test]
fn no_seed_loses_a_row_and_every_fault_happens() {
    let run = |seed| {
        let outcome = run_seed(seed);
        assert_eq!(outcome.violation, None, "seed {seed}");
        outcome.counts
    };
    let mut counts = Counts::default();
    std::thread::scope(|scope| {
        let half = |first: u64| scope.spawn(move || (first..500).step_by(2).map(run).collect());
        // Every row happens within these seeds.
        for half in [half(300), half(301)] {
            let half: Vec<Counts> = half.join().expect("a seed failed");
            half.iter().for_each(|of_seed| counts.add(of_seed));
        }
    });
    for (row, what) in FAULT_TABLE {
        assert!(counts.of_row(row) > 0, "row {row} never happened: {what}");
    }
    assert!(counts.get("frozen processes that still answer heartbeats") > 0);
}

fn assert_detected(bug: Bug, seeds: u64) {
    let goes_wrong = |seed| {
        let mut plan = ClusterPlan::swarm(seed);
        plan.bug = Some(bug);
        run_cluster(plan, false).violation.is_some()
    };
    assert!((0..seeds).any(goes_wrong), "{seeds} runs do not detect {bug:?}");
}

#[test]
fn obeying_a_coordinator_of_a_lower_epoch_is_detected() {
    assert_detected(Bug::ObeyLower, 300);
}

#[test]
fn an_agent_that_restarts_instances_by_itself_is_detected() {
    assert_detected(Bug::RunAgain, 20);
}

#[test]
fn a_failover_before_every_replica_has_reported_is_detected() {
    assert_detected(Bug::FailoverUnproved, 300);
}

#[test]
fn an_agent_that_trusts_its_image_is_detected() {
    let mut plans = (0..500).map(ClusterPlan::swarm).filter(|plan| plan.has_restored_voter);
    let goes_wrong = |mut plan: ClusterPlan| {
        plan.bug = Some(Bug::TrustImage);
        run_cluster(plan, false).violation.is_some()
    };
    assert!(plans.any(goes_wrong));
}
