//! The explorations: with all safety rules, and without each one.
//!
//! [`Bounds`] explains the limits, and docs/design/testing.md what the model leaves out.

use outrigger_replica::internals::Rule;

use super::{Bounds, StartState};

/// One exploration.
#[derive(Clone, Copy, Debug)]
pub struct ModelPlan {
    /// The name in the report, by which `--only` selects explorations.
    pub name: &'static str,
    /// The initial state.
    pub start: StartState,
    /// The bounds of the explored states.
    pub bounds: Bounds,
    /// The work limit: the total number of steps tried, as opposed to the length of a path.
    pub steps: usize,
}

/// One write and no fault, with pending events in one fixed order.
const NO_FAULTS: Bounds = Bounds {
    versions: 5,
    crashes: 0,
    failovers: 0,
    switchovers: 0,
    writes: 1,
    cuts: 0,
    stale_messages: 0,
    stale_configs: 0,
    reports: 0,
    coordinators: 0,
    rollbacks: 0,
    delays: Some(0),
    separate_disk_steps: false,
};

/// The `delays` of an exploration in which pending events happen in every order.
const EVERY_ORDER: Option<u8> = None;

const fn plan(name: &'static str, bounds: Bounds, steps: usize) -> ModelPlan {
    ModelPlan { name, start: StartState::Serving, bounds, steps }
}

/// The explorations with all rules.
pub const MODEL_PLANS: [ModelPlan; 12] = [
    plan(
        "every order, to a limited depth",
        Bounds { delays: EVERY_ORDER, crashes: 1, failovers: 1, ..NO_FAULTS },
        700_000,
    ),
    plan(
        "crash and failover",
        Bounds { delays: Some(1), versions: 6, crashes: 1, failovers: 1, ..NO_FAULTS },
        800_000,
    ),
    plan(
        "two crashes, failover and back",
        Bounds { versions: 6, crashes: 2, failovers: 2, ..NO_FAULTS },
        800_000,
    ),
    plan(
        "partition, replica removed and added, failover",
        Bounds { delays: Some(1), versions: 6, cuts: 1, failovers: 1, ..NO_FAULTS },
        600_000,
    ),
    plan("switchover", Bounds { switchovers: 1, crashes: 1, failovers: 1, ..NO_FAULTS }, 700_000),
    plan(
        "stale and repeated messages, deposed coordinator",
        Bounds {
            cuts: 1,
            failovers: 1,
            stale_messages: 1,
            stale_configs: 1,
            coordinators: 1,
            ..NO_FAULTS
        },
        600_000,
    ),
    plan(
        "a crash at every write of a control file",
        Bounds { separate_disk_steps: true, crashes: 1, failovers: 1, ..NO_FAULTS },
        700_000,
    ),
    plan(
        "rolled back disk",
        Bounds { crashes: 1, failovers: 1, reports: 1, rollbacks: 1, ..NO_FAULTS },
        700_000,
    ),
    ModelPlan {
        name: "from empty logs",
        start: StartState::Cold,
        bounds: Bounds { crashes: 1, failovers: 1, ..NO_FAULTS },
        steps: 400_000,
    },
    ModelPlan {
        name: "three replicas: two crashes and a failover",
        start: StartState::ThreeServing,
        bounds: Bounds { versions: 6, crashes: 2, failovers: 1, ..NO_FAULTS },
        steps: 600_000,
    },
    ONE_BEHIND,
    STRICT_PAIR,
];

const ONE_BEHIND: ModelPlan = ModelPlan {
    name: "three replicas, one of them behind: a crash and two failovers",
    start: StartState::OneBehind,
    bounds: Bounds { versions: 6, crashes: 1, failovers: 2, ..NO_FAULTS },
    steps: 600_000,
};

const STRICT_PAIR: ModelPlan = ModelPlan {
    name: "a pair that may not shrink: rolled back disk and failover",
    start: StartState::StrictPair,
    bounds: Bounds { crashes: 2, failovers: 1, reports: 1, rollbacks: 1, ..NO_FAULTS },
    steps: 600_000,
};

/// The exploration that is repeated for each combination of blocked directions.
pub const LINKS_PLAN: ModelPlan =
    plan("links", Bounds { versions: 4, failovers: 1, crashes: 1, ..NO_FAULTS }, 60_000);

/// Returns the exploration that detects the absence of a rule, or `None` if none is known.
/// docs/design/testing.md gives the reasons.
#[must_use]
pub const fn without_rule(rule: Rule) -> Option<ModelPlan> {
    let steps = 2_500_000;
    let bounds = match rule {
        // Their absence is visible only if events can happen in any order.
        Rule::S0Epoch | Rule::S2Shrink => {
            Bounds { delays: EVERY_ORDER, crashes: 1, failovers: 1, ..NO_FAULTS }
        }
        Rule::S2MinInSync => return Some(STRICT_PAIR),
        Rule::S1Majority | Rule::S5Adopt => return Some(ONE_BEHIND),
        Rule::S5Hear => {
            let bounds = Bounds { crashes: 2, failovers: 1, writes: 0, ..NO_FAULTS };
            return Some(ModelPlan { bounds, steps, ..ONE_BEHIND });
        }
        Rule::S5Epoch => Bounds { crashes: 1, failovers: 1, ..NO_FAULTS },
        Rule::S1Session => {
            Bounds { versions: 6, cuts: 1, failovers: 2, stale_messages: 1, ..NO_FAULTS }
        }
        Rule::S1Durable => Bounds { delays: Some(1), crashes: 1, failovers: 1, ..NO_FAULTS },
        Rule::S3Member => Bounds { versions: 6, cuts: 1, crashes: 1, failovers: 1, ..NO_FAULTS },
        Rule::S4Wait | Rule::S4Reach => {
            Bounds { delays: Some(1), versions: 6, cuts: 1, failovers: 1, ..NO_FAULTS }
        }
        Rule::S4Abandon => {
            Bounds { delays: Some(1), versions: 6, cuts: 2, failovers: 1, ..NO_FAULTS }
        }
        Rule::S5Drain => {
            Bounds { delays: Some(1), versions: 4, cuts: 1, crashes: 1, failovers: 1, ..NO_FAULTS }
        }
        Rule::S6Floor | Rule::S6Lost => {
            Bounds { crashes: 1, failovers: 1, reports: 1, rollbacks: 1, ..NO_FAULTS }
        }
        Rule::S9StepDown => Bounds { switchovers: 1, ..NO_FAULTS },
        _ => return None,
    };
    Some(plan("without a rule", bounds, steps))
}
