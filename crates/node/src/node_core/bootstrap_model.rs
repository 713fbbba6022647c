//! A model check of the bootstrap: three nodes run the production decisions in every possible
//! order.
//!
//! A node learns of each peer at a different moment, or not at all, so it may decide on answers
//! that are out of date. A restart only forgets answers, which the model covers by letting a node
//! wait for ever. A disk is lost at any moment, and every node keeps asking for a bootstrap, as if
//! `--init` had stayed in its unit file.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use outrigger_replica::internals::voters::RegisterValue;
use outrigger_wal::InstanceId;

use super::bootstrap::tests::empty;
use super::bootstrap::{EntryStep, entry_step, first_value, first_voter};
use super::description::{Description, Survey, VoteState};
use super::formation::{Findings, FormationStep, next_step};

const ADDRESSES: [&str; 3] = ["a", "b", "c"];

/// The disks that a bootstrap names, and the node that drew its id. It stands for the random id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Bootstrap {
    first_node: u8,
    disks: [u8; 3],
}

impl Bootstrap {
    fn id(self) -> u128 {
        let [a, b, c] = self.disks;
        u32::from_be_bytes([self.first_node + 1, a, b, c]).into()
    }

    fn from_id(id: u128) -> Self {
        let [.., first_node, a, b, c] = id.to_be_bytes();
        Self { first_node: first_node - 1, disks: [a, b, c] }
    }

    fn value(self) -> RegisterValue {
        let [a, b, c] = [0, 1, 2].map(|at| empty(ADDRESSES[at], self.disks[at].into()));
        first_value(&[&a, &b, &c], 2)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Disk {
    /// How many disks the node has lost before this one.
    number: u8,
    vote: Option<Bootstrap>,
    has_started: bool,
}

/// What a node has heard of each node. Its own entry is its disk.
type View = [Option<Disk>; 3];

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
struct World {
    disks: [Disk; 3],
    heard: [View; 3],
    /// The nodes that have ever accepted each bootstrap.
    accepted: BTreeSet<(Bootstrap, usize)>,
    /// The groups in which a node has begun to act.
    begun: BTreeSet<Bootstrap>,
}

#[derive(Clone, Copy)]
enum Decision {
    Wait,
    Vote(Bootstrap),
    Begin(Bootstrap),
}

fn describe(at: usize, disk: Disk) -> Description {
    let node = empty(ADDRESSES[at], disk.number.into());
    let vote = disk.vote.map(|bootstrap| VoteState {
        id: first_voter(InstanceId(node.instance)).0,
        has_started: disk.has_started,
        accepted: bootstrap.value().clone(),
        removals_seen: None,
    });
    Description { group: disk.vote.map(Bootstrap::id), vote, wants_bootstrap: true, ..node }
}

fn decide(at: usize, view: View) -> Decision {
    let mut others: Survey = (0..3)
        .filter_map(|node| Some((ADDRESSES[node].to_owned(), describe(node, view[node]?))))
        .collect();
    let me = others.remove(ADDRESSES[at]).unwrap();

    if let Some(bootstrap) = view[at].unwrap().vote {
        let at_own_address = std::slice::from_ref(&me);
        let findings = Findings {
            me: &me,
            others: &others,
            at_own_address,
            previous_address: None,
            incompatible_peers: &[],
        };
        let begins = matches!(next_step(&findings), FormationStep::Begin { .. });
        return if begins { Decision::Begin(bootstrap) } else { Decision::Wait };
    }

    match entry_step(&me, &others) {
        EntryStep::Bootstrap { first } => {
            let disks = view.map(|disk| disk.expect("a bootstrap without a peer").number);
            let bootstrap = Bootstrap { first_node: u8::try_from(at).unwrap(), disks };
            assert_eq!(first, bootstrap.value());
            Decision::Vote(bootstrap)
        }
        EntryStep::Accept { group, .. } => Decision::Vote(Bootstrap::from_id(group.0)),
        EntryStep::Wait(_) | EntryStep::Blocked(_) => Decision::Wait,
        step => unreachable!("no node of the model serves or adds itself: {step:?}"),
    }
}

#[derive(Default)]
struct Model {
    decisions: HashMap<(usize, View), Decision>,
}

impl Model {
    /// Lets a node act on what it has heard, and forget it.
    fn act(&mut self, world: &mut World, at: usize) {
        let mut view = std::mem::take(&mut world.heard[at]);
        view[at] = Some(world.disks[at]);

        match *self.decisions.entry((at, view)).or_insert_with(|| decide(at, view)) {
            Decision::Wait => {}
            Decision::Vote(bootstrap) => {
                let disk = &mut world.disks[at];
                assert_eq!(bootstrap.disks[at], disk.number, "a lost vote was created again");
                disk.vote = Some(bootstrap);
                world.accepted.insert((bootstrap, at));
            }
            Decision::Begin(bootstrap) => {
                let accepted = |node| world.accepted.contains(&(bootstrap, node));
                assert!((0..3).all(accepted), "a group began without a peer: {world:?}");
                world.begun.insert(bootstrap);
                world.disks[at].has_started = true;
                assert_eq!(world.begun.len(), 1, "two groups have begun: {world:?}");
            }
        }
    }

    /// Returns every world that can be reached if at most this many disks are lost.
    fn explore(&mut self, losses: u8) -> HashSet<World> {
        let mut seen = HashSet::new();
        let mut pending = vec![World::default()];

        while let Some(world) = pending.pop() {
            if !seen.insert(world.clone()) {
                continue;
            }

            for at in 0..3 {
                let mut acted = world.clone();
                self.act(&mut acted, at);
                pending.push(acted);

                // A node that has begun takes no further step of the bootstrap.
                let is_asking = !world.disks[at].has_started;
                for peer in (0..3).filter(|peer| *peer != at && is_asking) {
                    if world.heard[at][peer].is_none() {
                        let mut asked = world.clone();
                        asked.heard[at][peer] = Some(world.disks[peer]);
                        pending.push(asked);
                    }
                }

                if world.disks.iter().map(|disk| disk.number).sum::<u8>() < losses {
                    let mut lost = world.clone();
                    lost.disks[at] = Disk { number: lost.disks[at].number + 1, ..Disk::default() };
                    lost.heard[at] = View::default();
                    pending.push(lost);
                }
            }
        }
        seen
    }
}

#[test]
fn no_order_of_steps_and_lost_disks_lets_a_group_begin_without_a_peer_or_beside_another() {
    let worlds = Model::default().explore(1);
    let has_two_bootstraps =
        |world: &World| world.accepted.iter().copied().collect::<BTreeMap<_, _>>().len() > 1;
    assert!(worlds.iter().any(|world| has_two_bootstraps(world) && !world.begun.is_empty()));
}

#[test]
fn a_bootstrap_finishes_after_any_order_of_steps_once_all_peers_answer() {
    let mut model = Model::default();
    for mut world in model.explore(0) {
        (0..3).for_each(|at| model.act(&mut world, at));
        for at in (0..3).cycle().take(9) {
            world.heard[at] = world.disks.map(Some);
            model.act(&mut world, at);
        }
        assert!(world.disks.iter().all(|disk| disk.has_started), "{world:?}");
    }
}
