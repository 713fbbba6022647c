//! Complete runs of the cluster simulator: reproducible, without violations, and with a violation
//! if a defect is seeded.

use outrigger_sim::internals::{Bug, ClusterPlan, Outcome, Runner, Stats, Suite, run_cluster};

fn run_seed(seed: u64) -> Outcome {
    Runner::new(Suite::Cluster).run_seed(seed)
}

fn assert_repeats(seed: u64) {
    let first = run_seed(seed);
    let second = run_seed(seed);
    assert_eq!(first.trace_hash, second.trace_hash, "seed {seed}");
    assert_eq!(first.stats, second.stats, "seed {seed}");
}

#[test]
fn one_seed_is_one_run() {
    assert_repeats(0);
}

#[test]
#[ignore = "slow"]
fn each_of_several_seeds_is_a_run_of_its_own() {
    for seed in [0, 3, 8, 41] {
        assert_repeats(seed);
    }
    assert_ne!(run_seed(1).trace_hash, run_seed(2).trace_hash);
}

#[test]
fn the_first_seeds_lose_no_row() {
    let summary = Runner::new(Suite::Cluster).run_seeds(1..4, 1);
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
    assert!(summary.stats.commits > 0 && summary.stats.failovers > 0, "{:?}", summary.stats);
}

/// Every row of the fault table happens, no row is lost, no agent or instance obeys two
/// coordinators, and the cluster converges to its catalog.
#[test]
#[ignore = "slow"]
fn no_seed_loses_a_row_and_every_fault_happens() {
    let runner = Runner::new(Suite::Cluster);
    let mut stats = Stats::default();
    std::thread::scope(|scope| {
        // Every row happens within these seeds.
        let half = |first: u64| scope.spawn(move || runner.run_seeds((first..200).step_by(2), 1));
        for half in [half(0), half(1)] {
            let summary = half.join().expect("a seed panicked");
            assert!(summary.failures.is_empty(), "{:?}", summary.failures);
            stats.add(&summary.stats);
        }
    });

    let missing = runner.rare_events(&stats, 1);
    assert!(missing.is_empty(), "{missing:?}");
    assert!(stats.frozen_processes > 0);
}

fn plans_with_short_outages() -> impl Iterator<Item = ClusterPlan> {
    (0..).map(ClusterPlan::swarm).filter(|plan| plan.has_short_outages)
}

#[test]
fn a_cluster_that_meets_only_short_outages_needs_no_administrator() {
    for plan in plans_with_short_outages().take(2) {
        let outcome = run_cluster(plan);
        assert_eq!(outcome.violation, None, "seed {}", outcome.seed);
    }
}

#[test]
fn a_replica_that_stays_out_after_a_short_outage_is_detected() {
    let violation = plans_with_short_outages().take(10).find_map(|plan| {
        run_cluster(ClusterPlan { short_outage_millis: Some(0), ..plan }).violation
    });
    assert!(violation.unwrap().contains("is not in sync again after a short outage"));
}

fn assert_detected(bug: Bug, seeds: u64) {
    let summary = Runner { bug: Some(bug), ..Runner::new(Suite::Cluster) }.run_seeds(0..seeds, 1);
    assert!(!summary.failures.is_empty(), "{} runs do not detect {bug:?}", summary.seeds);
    assert!(!summary.failures[0].panicked, "{:?}", summary.failures[0].violation);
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
fn a_shard_that_is_called_healthy_because_of_a_role_is_detected() {
    let plans = (0..).map(ClusterPlan::swarm).filter(|plan| Bug::TrustRole.may_show_in(plan));
    let run = |plan| run_cluster(ClusterPlan { bug: Some(Bug::TrustRole), ..plan }).violation;

    // Where the held replica is not promoted, only the convergence at the end fails.
    let mut violations = plans.take(10).filter_map(run);
    assert!(violations.any(|violation| violation.contains("is called healthy, but")));
}

#[test]
fn an_agent_that_trusts_its_snapshot_is_detected() {
    assert_detected(Bug::TrustImage, 500);
}

#[test]
#[ignore = "slow"]
fn a_lost_host_that_serves_alone_after_its_boot_is_detected() {
    assert_detected(Bug::ServeAlone, 5_000);
}

#[test]
#[ignore = "slow"]
fn a_shard_that_has_begun_empty_converges_without_its_old_logs() {
    let mut stats = Stats::default();
    let plans = (0..).map(ClusterPlan::swarm).filter(|plan| plan.faults.lose_hosts > 0);

    // These repeat an interrupted forced recovery, or follow an accepted loss.
    let rare = [417, 660, 1012].map(ClusterPlan::swarm);
    for mut plan in plans.take(12).chain(rare) {
        plan.faults.lose_hosts = 20;
        plan.faults.exclude_shard = 500;

        let outcome = run_cluster(plan);
        assert_eq!(outcome.violation, None, "seed {}", outcome.seed);
        stats.add(&outcome.stats);
    }
    assert!(stats.emptied_shards > 0, "{stats:?}");
}

#[test]
fn a_mirror_whose_state_goes_wrong_is_found_never_promoted_and_rebuilt() {
    for plan in (0..).map(ClusterPlan::swarm).filter(ClusterPlan::compares_states).take(2) {
        let outcome = run_cluster(plan);
        assert_eq!(outcome.violation, None, "seed {}", outcome.seed);
        assert_eq!(outcome.stats.differing_mirrors, 1, "seed {}", outcome.seed);
    }
}

#[test]
fn comparing_the_states_of_two_builds_is_detected() {
    assert_detected(Bug::HideBuild, 200);
}
