//! Model check of the failover protocol of one shard, on the production step functions.
//!
//! The model runs `ReplicaCore::step` with everything below it (log, sender, receiver, handshake).
//! It also runs the recovery of log and control file, and the `Register` of the configuration
//! store. It has two or three replicas, the connections between them, and the coordinator.
//! docs/design/testing.md lists the events, the properties and the abstractions.

mod connections;
mod node;
mod plans;
mod steps;
mod world;

use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger_net::MinInSync;
use outrigger_replica::internals::Rules;
use stateright::{Checker, HasDiscoveries, Model, Property};

pub use plans::{LINKS_PLAN, MODEL_PLANS, ModelPlan, without_rule};
pub(crate) use steps::Bounds;
use steps::Step;
pub(crate) use world::Coverage;
use world::World;

const PROPERTY: &str = "nothing acknowledged is lost, and at most one replica serves";

struct FailoverModel {
    bounds: Bounds,
    initial: World,
}

impl Model for FailoverModel {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![self.initial.clone()]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        world.steps(&self.bounds, steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        world.after(step)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(PROPERTY, |_: &Self, world: &World| world.violation.is_none())]
    }
}

/// The initial state of an exploration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartState {
    /// No process runs, and the logs are empty.
    Cold,
    /// The first replica serves as primary, and the second one is its mirror.
    Serving,
    /// The same with a `min_in_sync` of 2, so that the mirror may not leave.
    StrictPair,
    /// The first replica serves as primary, and two others are its mirrors.
    ThreeServing,
    /// The same after the last mirror has crashed, and a write was committed without it.
    OneBehind,
}

/// The result of an exploration.
#[derive(Debug)]
pub struct Exploration {
    /// The number of distinct states.
    pub unique_states: usize,
    /// The number of steps taken.
    pub steps: usize,
    /// The length of the longest path.
    pub depth: usize,
    /// Whether all states within the bounds were explored.
    pub exhaustive: bool,
    /// How long the exploration took.
    pub elapsed: Duration,
    /// The violated property and the steps that lead to it, each with its state.
    pub violation: Option<(String, Vec<String>)>,
    /// The events that happened.
    pub coverage: Arc<Coverage>,
}

/// Explores all states within the bounds, breadth first. Stops after `steps` steps or at the first
/// violation.
#[must_use]
pub fn explore(
    start: StartState,
    links_down: u8,
    bounds: Bounds,
    rules: Rules,
    steps: usize,
) -> Exploration {
    let coverage = Arc::new(Coverage::default());
    let (nodes, min_in_sync) = match start {
        StartState::Cold | StartState::Serving => (2, MinInSync::One),
        StartState::StrictPair => (2, MinInSync::Two),
        StartState::ThreeServing | StartState::OneBehind => (3, MinInSync::One),
    };
    let mut world = World::cold(rules, nodes, min_in_sync, Arc::clone(&coverage));
    if start != StartState::Cold {
        for node in 0..nodes {
            world.start(node);
        }
        world.settle();
    }

    if start == StartState::OneBehind {
        world.crash(2, node::WriteKinds { blocks: true, control: true });
        world.write(0);
        world.settle();
    }

    world.begin_exploration(links_down, &bounds);
    let began = Instant::now();
    let checker = FailoverModel { bounds, initial: world }
        .checker()
        .threads(1)
        .finish_when(HasDiscoveries::AnyFailures)
        .target_state_count(steps)
        .spawn_bfs()
        .join();

    let violation = checker.discovery(PROPERTY).map(|path| {
        let text = path.last_state().violation.clone().unwrap_or_default();
        let steps = path.into_vec().into_iter();
        (text, steps.map(|(world, step)| format!("{step:?} <- {world:?}")).collect())
    });

    Exploration {
        unique_states: checker.unique_state_count(),
        steps: checker.state_count(),
        depth: checker.max_depth(),
        exhaustive: checker.state_count() < steps && violation.is_none(),
        elapsed: began.elapsed(),
        violation,
        coverage,
    }
}
