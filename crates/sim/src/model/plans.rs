//! The explorations: with all safety rules, and without each one.
//!
//! `steps` explains the bounds, docs/design/testing.md lists the results.

use outrigger_replica::Rule;

use super::{Bounds, StartState};

/// One exploration.
#[derive(Clone, Copy, Debug)]
pub struct ModelPlan {
    /// Its name.
    pub name: &'static str,
    /// The initial state.
    pub start: StartState,
    /// The bounds of the explored states.
    pub bounds: Bounds,
    /// The maximum number of steps.
    pub steps: usize,
}

const NONE: Bounds = Bounds {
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

const fn plan(name: &'static str, bounds: Bounds, steps: usize) -> ModelPlan {
    ModelPlan { name, start: StartState::Serving, bounds, steps }
}

/// The explorations with all rules.
pub const MODEL_PLANS: [ModelPlan; 11] = [
    plan(
        "every order, to a limited depth",
        Bounds { delays: None, crashes: 1, failovers: 1, ..NONE },
        700_000,
    ),
    plan(
        "crash and failover",
        Bounds { delays: Some(1), versions: 6, crashes: 1, failovers: 1, ..NONE },
        800_000,
    ),
    plan(
        "two crashes, failover and back",
        Bounds { versions: 6, crashes: 2, failovers: 2, ..NONE },
        800_000,
    ),
    plan(
        "partition, replica removed and added, failover",
        Bounds { delays: Some(1), versions: 6, cuts: 1, failovers: 1, ..NONE },
        600_000,
    ),
    plan("switchover", Bounds { switchovers: 1, crashes: 1, failovers: 1, ..NONE }, 700_000),
    plan(
        "stale and repeated messages, deposed coordinator",
        Bounds {
            cuts: 1,
            failovers: 1,
            stale_messages: 1,
            stale_configs: 1,
            coordinators: 1,
            ..NONE
        },
        600_000,
    ),
    plan(
        "a crash at every write of a control file",
        Bounds { separate_disk_steps: true, crashes: 1, failovers: 1, ..NONE },
        700_000,
    ),
    plan(
        "rolled back disk",
        Bounds { crashes: 1, failovers: 1, reports: 1, rollbacks: 1, ..NONE },
        700_000,
    ),
    ModelPlan {
        name: "from empty logs",
        start: StartState::Cold,
        bounds: Bounds { crashes: 1, failovers: 1, ..NONE },
        steps: 400_000,
    },
    ModelPlan {
        name: "three replicas: two crashes and a failover",
        start: StartState::ThreeServing,
        bounds: Bounds { versions: 6, crashes: 2, failovers: 1, ..NONE },
        steps: 600_000,
    },
    AT_FLOOR,
];

const AT_FLOOR: ModelPlan = ModelPlan {
    name: "three replicas: two crashes and a failover at the floor",
    start: StartState::AtFloor,
    bounds: Bounds { versions: 7, crashes: 2, failovers: 1, ..NONE },
    steps: 600_000,
};

/// Returns one of the 64 combinations of blocked directions. Each bit of `down` blocks one
/// direction.
#[must_use]
pub const fn with_links_down(down: u8) -> (u8, ModelPlan) {
    let bounds = Bounds { versions: 4, failovers: 1, crashes: 1, ..NONE };
    (down, plan("links", bounds, 60_000))
}

/// Returns the exploration that detects the absence of a rule, or `None` if none is known.
/// docs/design/testing.md gives the reasons.
#[must_use]
pub const fn without_rule(rule: Rule) -> Option<ModelPlan> {
    let steps = 2_500_000;
    let bounds = match rule {
        // Their absence is visible only if events can happen in any order.
        Rule::S0Epoch | Rule::S2Shrink => Bounds { delays: None, crashes: 1, failovers: 1, ..NONE },
        Rule::S2MinInSync => return Some(AT_FLOOR),
        Rule::S5Epoch => Bounds { crashes: 1, failovers: 1, ..NONE },
        Rule::S1Session => Bounds { versions: 6, cuts: 1, failovers: 2, stale_messages: 1, ..NONE },
        Rule::S1Durable => Bounds { delays: Some(1), crashes: 1, failovers: 1, ..NONE },
        Rule::S3Member => Bounds { versions: 6, cuts: 1, crashes: 1, failovers: 1, ..NONE },
        Rule::S4Wait | Rule::S4Reach => {
            Bounds { delays: Some(1), versions: 6, cuts: 1, failovers: 1, ..NONE }
        }
        Rule::S4Abandon => Bounds { delays: Some(1), versions: 6, cuts: 2, failovers: 1, ..NONE },
        Rule::S5Drain => {
            Bounds { delays: Some(1), versions: 4, cuts: 1, crashes: 1, failovers: 1, ..NONE }
        }
        Rule::S6Floor => Bounds { crashes: 1, failovers: 1, reports: 1, rollbacks: 1, ..NONE },
        Rule::S9StepDown => Bounds { switchovers: 1, ..NONE },
        _ => return None,
    };
    Some(plan("without a rule", bounds, steps))
}
