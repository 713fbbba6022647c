//! The first steps of the model check. `.ci/soak` runs all of it.

use outrigger_replica::internals::Rules;
use outrigger_sim::internals::{MODEL_PLANS, explore};

const STEPS: usize = 200;

#[test]
fn every_exploration_leaves_its_start_without_a_violation() {
    for plan in MODEL_PLANS {
        let exploration = explore(plan.start, 0, plan.bounds, Rules::all(), STEPS);

        assert_eq!(exploration.violation, None, "{}", plan.name);
        assert!(exploration.depth > 2, "{} ends at depth {}", plan.name, exploration.depth);
    }
}
