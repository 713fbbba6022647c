//! Runs of a control plane over many seeds.

use outrigger_replica::internals::Rules;

use crate::cluster_sim::{Bug, ClusterPlan, run_cluster};
use crate::group_sim::{GroupPlan, run_group, run_growth, run_ordinary};
use crate::shard_sim::ShardSim;
use crate::stats::{Counter, Stats, Suite};
use crate::world::{Outcome, Plan};

/// What all runs of a suite have in common. The seed decides everything else.
#[derive(Clone, Copy, Debug)]
pub struct Runner {
    /// The control plane.
    pub suite: Suite,
    /// The enforced safety rules.
    pub rules: Rules,
    /// The defect that is seeded into a cluster.
    pub bug: Option<Bug>,
    /// Whether kills are the only faults of a shard.
    pub kills_only: bool,
    /// Whether every event is printed to standard error.
    pub trace: bool,
}

/// The result of many runs.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of runs.
    pub seeds: u64,
    /// The sum of their counters.
    pub stats: Stats,
    /// The runs that violated a property.
    pub failures: Vec<Outcome>,
}

impl Runner {
    /// Returns a runner that enforces all rules and injects all faults.
    #[must_use]
    pub fn new(suite: Suite) -> Self {
        Self { suite, rules: Rules::all(), bug: None, kills_only: false, trace: false }
    }

    /// Runs one seed. A panic fails the seed like any other violation.
    #[must_use]
    pub fn run_seed(&self, seed: u64) -> Outcome {
        Outcome::of(seed, || self.simulate(seed))
    }

    fn simulate(&self, seed: u64) -> Outcome {
        let adjust = |plan| Plan { rules: self.rules, trace: self.trace, ..plan };
        match self.suite {
            Suite::Shard if self.kills_only => ShardSim::new(adjust(Plan::kills_only(seed))).run(),
            Suite::Shard => {
                ShardSim::new(adjust(Plan::swarm(seed).with_drawn_store().with_drawn_shortages()))
                    .run()
            }
            Suite::Group => {
                let plan = GroupPlan::swarm(seed);
                let first = run_group(GroupPlan { world: adjust(plan.world), ..plan });
                first.followed_by(|| Self { suite: Suite::Growth, ..*self }.simulate(seed))
            }
            Suite::Growth => {
                let plan = GroupPlan::growth(seed);
                run_growth(GroupPlan { world: adjust(plan.world), ..plan })
            }
            Suite::Ordinary => {
                let plan = GroupPlan::ordinary(seed);
                run_ordinary(GroupPlan { world: adjust(plan.world), ..plan })
            }
            Suite::Cluster => {
                let plan = ClusterPlan::swarm(seed);
                run_cluster(ClusterPlan { world: adjust(plan.world), bug: self.bug, ..plan })
            }
        }
    }

    /// Runs seeds until `stop_after` of them have failed. With a seeded defect, the seeds in which
    /// it cannot show are skipped.
    pub fn run_seeds(&self, seeds: impl IntoIterator<Item = u64>, stop_after: usize) -> Summary {
        let mut summary = Summary::default();
        let is_useful =
            |seed: &u64| self.bug.is_none_or(|bug| bug.may_show_in(&ClusterPlan::swarm(*seed)));
        for outcome in seeds.into_iter().filter(is_useful).map(|seed| self.run_seed(seed)) {
            summary.seeds += 1;
            summary.stats.add(&outcome.stats);
            if outcome.violation.is_some() {
                summary.failures.push(outcome);
                if summary.failures.len() >= stop_after {
                    break;
                }
            }
        }

        summary
    }

    /// Returns the events that the suite requires, but that happened fewer than `min_count` times.
    #[must_use]
    pub fn rare_events(&self, stats: &Stats, min_count: u64) -> Vec<Counter> {
        let mut counters = stats.counters();
        counters.retain(|counter| {
            counter.required_by.contains(&self.suite) && counter.count < min_count
        });
        counters
    }
}
