//! Model check of rule S8 on the shipped code: three voters, a coordinator and a standby.
//!
//! Processes crash; messages are lost, duplicated and delayed. `world.rs` says what is abstracted.
//!
//! `bash .ci/soak model/voters` explores several million states and prints their number. Other runs
//! explore at most 20,000.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]
#![expect(clippy::indexing_slicing, reason = "tests")]

mod world;

use outrigger_net::ConfigVersion;
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::voters::{PaxosRequest, RegisterValue};
use outrigger_wal::Epoch;
use stateright::{Checker, Model, Property};
use world::{Change, NODES, Proposal, World};

/// Limits of the model.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    epochs: u64,
    proposals: u8,
    crashes: u8,
    activations: u8,
    writes: u8,
    takeovers: u8,
    voter_change: Option<Change>,
}

struct CatalogModel {
    rules: Rules,
    bounds: Bounds,
    /// Builds the initial state.
    begin: fn(Rules) -> World,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// A voter handles a request, and its reply arrives at once.
    Exchange(usize),
    /// A voter handles a request. Its reply arrives later, or never.
    Ask(usize),
    Deliver(usize),
    Tick(usize),
    Read(usize),
    Crash(usize),
    Restart(usize),
    Activate(usize),
    Write(usize),
    Replicate(usize),
    Commit(usize),
    Propose(usize, Proposal),
    Suspect(usize),
    ChangeVoters(usize, Change),
}

impl Model for CatalogModel {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![(self.begin)(self.rules)]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let bounds = self.bounds;
        steps.extend((0..world.replies.len()).map(Step::Deliver));
        for at in (0..world.requests.len()).filter(|at| world.has_effect(*at, self.rules)) {
            steps.push(Step::Exchange(at));
            if world.requests[at].body.request != PaxosRequest::Read {
                steps.push(Step::Ask(at));
            }
        }

        for at in 0..2 {
            let acts = world.nodes[at].acting().is_some();
            if !world.is_up(at) {
                steps.push(Step::Restart(at));
                continue;
            }

            steps.push(Step::Tick(at));
            if world.crashes < bounds.crashes {
                steps.push(Step::Crash(at));
            }
            if world.proposals < bounds.proposals {
                steps.push(Step::Read(at));
            }
            if at == 1 && !acts && world.activations < bounds.activations {
                steps.push(Step::Activate(at));
            }

            if !acts && world.takeovers < bounds.takeovers {
                steps.push(Step::Suspect(at));
            }

            if acts {
                if world.written < bounds.writes {
                    steps.push(Step::Write(at));
                }

                let change = bounds.voter_change.filter(|_| world.voter_changes == 0);
                steps.extend(change.map(|change| Step::ChangeVoters(at, change)));
                steps.push(Step::Replicate(at));
                steps.push(Step::Commit(at));
                if world.proposals < bounds.proposals {
                    steps.extend([
                        Step::Propose(at, Proposal::Remove),
                        Step::Propose(at, Proposal::Add),
                    ]);
                }
            }
        }
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        let sense = match step {
            Step::Ask(at) => {
                world.deliver_request(at, self.rules);
                true
            }
            Step::Exchange(at) => {
                world.exchange(at, self.rules);
                true
            }
            Step::Deliver(at) => {
                world.deliver_reply(at);
                true
            }
            Step::Tick(at) => world.tick(at),
            Step::Read(at) => {
                world.proposals += 1;
                world.nodes[at].phase == world::Phase::Waiting && world.read(at)
            }
            Step::Crash(at) => {
                world.crash(at);
                true
            }
            Step::Restart(at) => {
                world.restart(at, self.rules);
                true
            }
            Step::Activate(at) => {
                world.activate(at);
                true
            }
            Step::Write(at) => {
                world.write(at);
                true
            }
            Step::Replicate(at) => world.replicate(at),
            Step::Commit(at) => {
                world.commit(at);
                true
            }
            Step::Propose(at, proposal) => world.propose(at, proposal),
            Step::Suspect(at) => {
                world.suspect(at);
                true
            }
            Step::ChangeVoters(at, change) => world.change_voters(at, change),
        };
        (sense && world != *before).then_some(world)
    }

    fn within_boundary(&self, world: &World) -> bool {
        world.voters.iter().all(|voter| voter.promised().number <= self.bounds.epochs)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "the acting coordinator has every acknowledged write",
                |_: &Self, world: &World| {
                    world.nodes.iter().all(|node| holds_acknowledged_writes(world, node))
                },
            ),
            Property::always("each epoch has one coordinator", |_: &Self, world: &World| {
                let acting =
                    |at: usize| world.nodes[at].acting().map(|acting| acting.config.epoch.number);
                !world.epoch_used_twice && (acting(0).is_none() || acting(0) != acting(1))
            }),
            Property::always("(epoch, version) identifies one value", |_: &Self, world: &World| {
                one_value(world)
            }),
            Property::sometimes("the coordinator commits alone", |_: &Self, world: &World| {
                commits_alone(world, 0) && world.acknowledged.iter().any(|epoch| *epoch > 0)
            }),
            Property::sometimes("the standby acts", |_: &Self, world: &World| {
                world.nodes[1].acting().is_some()
            }),
            Property::sometimes("the standby commits alone", |_: &Self, world: &World| {
                commits_alone(world, 1)
            }),
            Property::sometimes("the old coordinator follows", |_: &Self, world: &World| {
                let two = &world.nodes;
                two[0].phase == world::Phase::Following
                    && two[0].log != 0
                    && two[1].acting().is_some_and(|acting| acting.acked == two[0].log)
            }),
            Property::sometimes("a replica rejoins the in-sync set", |_: &Self, world: &World| {
                world.nodes[0].acting().is_some_and(|acting| {
                    acting.config.version.0 >= 4
                        && acting.config.is_member(NODES[1])
                        && acting.config.epoch.number == 1
                })
            }),
        ]
    }
}

fn commits_alone(world: &World, at: usize) -> bool {
    world.nodes[at].acting().is_some_and(|acting| !acting.config.is_member(NODES[1 - at]))
}

fn holds_acknowledged_writes(world: &World, node: &world::Node) -> bool {
    let Some(acting) = node.acting() else { return true };
    let epoch = acting.config.epoch.number;
    world
        .acknowledged
        .iter()
        .enumerate()
        .all(|(write, at)| *at == 0 || *at > epoch || node.log & (1 << write) != 0)
}

fn one_value(world: &World) -> bool {
    let values: Vec<_> = world
        .requests
        .iter()
        .filter_map(|ask| match &ask.body.request {
            PaxosRequest::Accept { value } => Some(value),
            _ => None,
        })
        .collect();
    values.iter().enumerate().all(|(at, one)| {
        values[at..].iter().all(|other| one == other || order(one) != order(other))
    })
}

fn order(value: &RegisterValue) -> (Epoch, ConfigVersion) {
    (value.config.epoch, value.config.version)
}

const BOUNDS: Bounds = Bounds {
    epochs: 3,
    proposals: 3,
    crashes: 1,
    activations: 1,
    writes: 1,
    takeovers: 0,
    voter_change: None,
};

/// Returns whether to explore millions of states. The build cannot tell, because the optimised
/// profile `simulator` has debug assertions too.
fn is_full() -> bool {
    std::env::var_os("OUTRIGGER_FULL_MODEL").is_some()
}

/// Explores this many states, breadth first. Returns the properties found, with the number of
/// steps.
fn explore(rules: Rules, bounds: Bounds, states: usize) -> Vec<(&'static str, usize)> {
    let begin = if bounds.takeovers > 0 { World::group } else { World::new };
    let model = CatalogModel { rules, bounds, begin };
    let checker = model.checker().threads(1).target_state_count(states).spawn_bfs().join();
    let states = checker.state_count();
    let unique = checker.unique_state_count();

    let found: Vec<_> = checker
        .discoveries()
        .into_iter()
        .map(|(name, path)| (name, path.into_actions().len()))
        .collect();

    let depth = checker.max_depth();
    print_line(format!("{unique} unique states of {states}, depth {depth}, found {found:?}"));
    found
}

const ALWAYS: [&str; 3] = [
    "the acting coordinator has every acknowledged write",
    "each epoch has one coordinator",
    "(epoch, version) identifies one value",
];

#[test]
#[ignore = "slow"]
fn no_interleaving_with_a_change_of_the_voters_loses_an_acknowledged_write() {
    let states = if is_full() { 1_000_000 } else { 10_000 };
    for change in [Change::Remove, Change::Add, Change::Replace, Change::AddTwo] {
        let bounds = Bounds { proposals: 1, voter_change: Some(change), ..BOUNDS };
        let found = explore(Rules::all(), bounds, states);
        assert!(found.iter().all(|(name, _)| !ALWAYS.contains(name)), "{change:?}: {found:?}");
    }
}

/// This history is too long for the search above, unless that explores millions of states.
#[cfg(all(feature = "seeded-bugs", debug_assertions))]
#[test]
fn two_new_voters_decide_nothing_without_a_majority_of_the_old_ones() {
    let keeps_writes = |rules| {
        let mut world = World::old_voters_miss_a_change(Change::AddTwo, rules);
        world.write(0);
        world.commit(0);

        world.requests.clear();
        world.activate(1);
        world.deliver_requests_to(..2, rules);
        assert!(world.nodes[1].acting().is_some());
        holds_acknowledged_writes(&world, &world.nodes[1])
    };

    assert!(keeps_writes(Rules::all()));
    assert!(!keeps_writes(Rules::without(outrigger_replica::internals::Rule::S8BothLists)));
}

/// No operator activates anything here, so the standby acts only after a pre-vote and a takeover.
#[test]
#[ignore = "slow"]
fn no_interleaving_with_takeovers_loses_an_acknowledged_write() {
    let states = if is_full() { 1_000_000 } else { 10_000 };
    let bounds = Bounds { proposals: 1, activations: 0, takeovers: 2, ..BOUNDS };
    let found = explore(Rules::all(), bounds, states);
    assert!(found.iter().all(|(name, _)| !ALWAYS.contains(name)), "{found:?}");
    let has_taken_over = found.iter().any(|(name, _)| *name == "the standby acts");
    assert!(has_taken_over || !is_full(), "{found:?}");
}

#[test]
#[ignore = "slow"]
fn no_interleaving_loses_an_acknowledged_write() {
    let states = if is_full() { 9_000_000 } else { 20_000 };
    let found = explore(Rules::all(), BOUNDS, states);
    assert!(found.iter().all(|(name, _)| !ALWAYS.contains(name)), "{found:?}");
    if is_full() {
        assert_eq!(found.len(), 5, "a property was never reached: {found:?}");
    }
}

/// Finds a violation for each missing rule, with as few other events as possible. Two of the
/// histories are long. Their search starts in the middle, in a state that is reachable with every
/// rule.
#[cfg(all(feature = "seeded-bugs", debug_assertions))]
#[test]
#[ignore = "soak: takes minutes"]
fn every_rule_is_necessary() {
    use outrigger_replica::internals::Rule;
    use outrigger_replica::internals::RuleCheck;

    let small = Bounds { proposals: 1, crashes: 0, ..BOUNDS };
    for rule in RuleCheck::VotersModel.rules() {
        let begin: fn(Rules) -> World = match rule {
            Rule::S8Again => World::one_voter_holds_a_shrink,
            Rule::S8Start => World::a_start_is_overtaken_by_an_activation,
            Rule::S8BothLists => |rules| World::old_voters_miss_a_change(Change::Replace, rules),
            _ => World::new,
        };

        let bounds = match rule {
            Rule::S8OneOpen => Bounds { proposals: 2, ..small },
            _ => small,
        };
        let (states, broken) = search(CatalogModel { rules: Rules::without(rule), bounds, begin });
        print_line(format!("without {rule:?}: {broken:?} after {states} states"));
        assert!(!broken.is_empty(), "without {rule:?} nothing breaks");

        // With the rule, the same search finds nothing.
        let model = CatalogModel { rules: Rules::all(), bounds, begin };
        let checker = model.checker().threads(1).target_state_count(states).spawn_bfs().join();
        let found = checker.discoveries();
        assert!(ALWAYS.iter().all(|name| !found.contains_key(name)), "with every rule: {rule:?}");
    }
}

/// Searches for violations, breadth first.
#[cfg(all(feature = "seeded-bugs", debug_assertions))]
fn search(model: CatalogModel) -> (usize, Vec<(&'static str, usize)>) {
    let checker = model
        .checker()
        .threads(1)
        .finish_when(stateright::HasDiscoveries::AnyFailures)
        .target_state_count(8_000_000)
        .spawn_bfs()
        .join();

    let found = checker.discoveries().into_iter();
    let broken = found.filter(|(name, _)| ALWAYS.contains(name));
    let steps = broken.map(|(name, path)| (name, path.into_actions().len()));
    (checker.unique_state_count(), steps.collect())
}

fn print_line(line: String) {
    use std::io::Write;
    std::io::stdout().write_all((line + "\n").as_bytes()).unwrap();
}
