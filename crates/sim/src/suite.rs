//! Runs of the shard simulator over many seeds, with their combined statistics and failures.

use outrigger_replica::rules::Rules;

use crate::shard_sim::{Outcome, Plan, ShardSim, Stats};

/// The result of many runs.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of runs.
    pub seeds: u64,
    /// The sum of all runs.
    pub stats: Stats,
    /// The failed seeds.
    pub failures: Vec<Failure>,
}

/// A failed seed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The trace hash of the run.
    pub trace_hash: u64,
    /// The property that was violated.
    pub text: String,
}

/// Returns the events that each suite must exercise, and how often they happened.
#[must_use]
pub const fn coverage(stats: &Stats) -> [(&'static str, u64); 19] {
    [
        ("commits", stats.commits),
        ("power cuts", stats.power_cuts),
        ("torn tails", stats.torn_tails),
        ("promotions", stats.promotions),
        ("primaries that stayed dead", stats.primaries_lost),
        ("switchovers", stats.switchovers),
        ("step-downs for a replica that lacks commits", stats.forced_step_downs),
        ("accepted losses", stats.losses),
        ("excluded replicas", stats.exclusions),
        ("truncations", stats.truncations),
        ("replicas that joined the in-sync set", stats.in_sync_joins),
        ("replicas that left the in-sync set", stats.in_sync_exits),
        ("streams that moved to another address", stats.rerouted),
        ("frames of old connections", stats.stale_frames),
        ("corrupt logs refused", stats.refused_logs),
        ("corrupt logs repaired", stats.repaired_logs),
        ("writes sent again", stats.resent),
        ("restarts of the coordinator", stats.coordinator_restarts),
        ("messages of a deposed coordinator", stats.deposed_configs),
    ]
}

/// As [`coverage`], for groups of nodes.
#[must_use]
pub const fn group_coverage(stats: &Stats) -> [(&'static str, u64); 12] {
    [
        ("commits", stats.commits),
        ("power cuts", stats.power_cuts),
        ("takeovers begun", stats.takeovers),
        ("promotions", stats.promotions),
        ("truncations", stats.truncations),
        ("writes sent again", stats.resent),
        ("primaries that stayed dead", stats.primaries_lost),
        ("nodes restored from a disk snapshot", stats.rollbacks),
        ("nodes added", stats.added_nodes),
        ("nodes replaced", stats.replaced_nodes),
        ("nodes moved", stats.moved_nodes),
        ("nodes removed", stats.removed_nodes),
    ]
}

/// Runs one seed.
#[must_use]
pub fn run_seed(seed: u64, rules: Rules) -> Outcome {
    let mut plan = Plan::swarm(seed);
    plan.rules = rules;
    ShardSim::new(plan).run()
}

/// Runs seeds until `stop_after` of them have failed.
pub fn run_seeds(seeds: impl Iterator<Item = u64>, rules: Rules, stop_after: usize) -> Summary {
    let mut summary = Summary::default();
    for seed in seeds {
        let outcome = run_seed(seed, rules);
        summary.seeds += 1;
        summary.stats.add(&outcome.stats);
        if let Some(text) = outcome.violation {
            let trace_hash = outcome.trace_hash;
            summary.failures.push(Failure { seed, trace_hash, text });
            if summary.failures.len() >= stop_after {
                break;
            }
        }
    }
    summary
}
