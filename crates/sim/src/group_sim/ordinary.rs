//! Runs in which a group experiences only routine events, one at a time.
//!
//! Under random faults a group may legitimately need its administrator, which would hide problems
//! caused by everyday operation. Here nobody helps once the group is set up. After each event every
//! node has to be ready and every replica a member again, and no acknowledged write may be lost.

use std::time::Duration;

use outrigger_net::ReplicaKind;
use outrigger_node::internals::node_core::{Request, set_group_times};
use outrigger_replica::internals::voters::MemberKind;
use outrigger_wal::Lsn;

use super::members::MemberChange;
use super::questions::Caller;
use super::{DEFAULT_TAKEOVER, DISK_PROBE_TIMEOUT, GroupPlan, GroupSim, NodesPlan, first_address};
use crate::rng::Rng;
use crate::world::{Faults, Outcome, Plan, instance};

const EVENTS_PER_RUN: usize = 3;
/// The time in which a node has to stop or to become ready, and a group to recover from an event.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest round trip that the documentation supports.
const FAR_ROUND_TRIP: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OrdinaryEvent {
    /// Each node is restarted as soon as the one before it is ready.
    RollingRestart(Disks),
    /// One node loses the network for a moment.
    NodeOutage,
    /// All nodes do.
    NetworkOutage,
    /// A transaction, a reader or a slow start holds up the store of the primary.
    SlowStore,
    /// The stores of the primary and perhaps others fail to supply snapshots for a while.
    FaultyStores,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Disks {
    Kept,
    Empty,
}

impl OrdinaryEvent {
    const ALL: &[Self] = &[
        Self::RollingRestart(Disks::Kept),
        Self::RollingRestart(Disks::Empty),
        Self::NodeOutage,
        Self::NetworkOutage,
        Self::SlowStore,
        Self::FaultyStores,
    ];

    fn of_seed(seed: u64) -> [Self; EVENTS_PER_RUN] {
        let mut rng = Rng::new(seed).fork("events");
        std::array::from_fn(|_| Self::ALL[rng.index(Self::ALL.len())])
    }
}

impl GroupPlan {
    /// Returns the group of a seed without its faults.
    #[must_use]
    pub(crate) fn ordinary(seed: u64) -> Self {
        let Self { mut world, nodes } = Self::swarm(seed);
        let rng = &mut Rng::new(seed).fork("ordinary");
        world.faults = Faults::default();
        world.network = Plan::quiet(seed, world.replicas).network;
        // These runs are long, and writes take most of their time.
        world.clients = 2;
        world.think_micros = 500..rng.range(50_000..300_000);

        let mut takeover = DEFAULT_TAKEOVER;
        if world.topology.remote_hosts != 0 && rng.chance_per_mille(250) {
            world.topology.distance = FAR_ROUND_TRIP / 2;
            takeover = FAR_ROUND_TRIP * 5;
        }
        set_group_times(&mut world.core, takeover, DISK_PROBE_TIMEOUT);

        // An emptied node is a new one. The read replica and `survive_lost_source` need one each.
        let events = OrdinaryEvent::of_seed(seed).into_iter();
        let rollouts = events.filter(|it| *it == OrdinaryEvent::RollingRestart(Disks::Empty));
        let nodes = NodesPlan {
            initial_members: nodes.initial_members,
            spares: rollouts.count() * (nodes.initial_members + 1) + 2,
            min_in_sync: nodes.min_in_sync,
            takeover,
            transfer_time: rng.micros(0..3_000_000),
            has_upgrades: nodes.has_upgrades,
            ..NodesPlan::default()
        };
        Self { world, nodes }
    }
}

/// Runs a plan of [`GroupPlan::ordinary`] to its end.
#[must_use]
pub(crate) fn run_ordinary(plan: GroupPlan) -> Outcome {
    let mut world = GroupSim::new(plan);
    world.start_all();
    world.administer();
    world.finish_bootstrap();
    world.start_clients();
    if world.faults.chance_per_mille(250) {
        let node = world.start_empty_node(first_address(world.control.nodes.len()));
        world.control.change = Some(MemberChange::Add { node, kind: MemberKind::ReadReplica });
    }
    world.expect_full_redundancy("its first start");

    for event in OrdinaryEvent::of_seed(world.plan.seed) {
        world.trace(|| format!("the group meets {event:?}"));
        world.run_event(event);
        world.expect_full_redundancy(&format!("{event:?}"));
    }

    world.survive_lost_source();
    world.expect_full_redundancy("the replacement of a disk");
    world.converge();
    world.finish()
}

impl GroupSim {
    /// Runs until the event is over.
    fn run_event(&mut self, event: OrdinaryEvent) {
        let mut nodes: Vec<_> = self.present_nodes().collect();
        match event {
            OrdinaryEvent::RollingRestart(disks) => {
                while !nodes.is_empty() && self.violation.is_none() {
                    let node = nodes.swap_remove(self.faults.index(nodes.len()));
                    self.roll(node, disks);
                }
            }
            OrdinaryEvent::NodeOutage => {
                let node = self.random_node();
                self.interrupt_network(&[node]);
            }
            OrdinaryEvent::NetworkOutage => self.interrupt_network(&nodes),
            OrdinaryEvent::SlowStore => self.survive_slow_store(),
            OrdinaryEvent::FaultyStores => self.survive_faulty_stores(),
        }
    }

    /// Restarts a node, and returns at the very moment at which it reports that it is ready.
    fn roll(&mut self, mut node: usize, disks: Disks) {
        self.trace(|| format!("n{node} is next in the rolling restart"));
        self.dead.insert(node);
        if self.faults.chance_per_mille(300) {
            self.kill(node);
        } else {
            self.request(node, Request::Leave, Caller::Embedder);
        }
        if !self.run_while(RECOVERY_TIMEOUT, |sim| sim.running(node).is_some()) {
            return self.record_violation(format!("n{node} does not shut down"));
        }

        let longest_micros = [50_000, 3_000_000][self.faults.index(2)];
        let downtime = self.faults.micros(0..longest_micros);
        self.run_for(downtime);
        self.dead.clear();

        let committed = self.shards[0].checker.committed_end();
        match disks {
            Disks::Kept => {
                self.stats.rolled_nodes += 1;
                self.restart(node);
            }
            Disks::Empty => node = self.replace_disk(node),
        }

        if self.run_while(RECOVERY_TIMEOUT, |sim| !sim.is_ready(node)) {
            self.check_ready(node, committed);
        } else {
            let problem = self.problem(node).unwrap_or_default();
            self.record_violation(format!("a rolling restart is stuck: {problem}"));
        }
    }

    /// Checks that a node which reports itself ready really is. `committed` is the commit LSN from
    /// before it started.
    fn check_ready(&mut self, node: usize, committed: Lsn) {
        let address = &self.control.nodes[node].address;
        let mut replicas = self.shards[0].config.replicas.iter();
        let Some(replica) = replicas.find(|it| it.addresses.contains(address)) else { return };

        let has_place = replica.is_member || replica.kind == ReplicaKind::ReadReplica;
        if replica.instance != instance(node) || !has_place {
            self.record_violation(format!("n{node} is ready, but has not taken its place"));
        } else if self.nodes[node].store.applied() < committed {
            self.record_violation(format!("n{node} is ready, but has not applied {committed}"));
        }
    }

    /// Starts an empty node at the address of this one, and returns it.
    pub(super) fn replace_disk(&mut self, node: usize) -> usize {
        self.stats.emptied_nodes += 1;
        self.lose_node(node);
        self.start_empty_node(self.control.nodes[node].address.clone())
    }

    fn interrupt_network(&mut self, nodes: &[usize]) {
        let longest_micros = [1_000_000, 3_000_000, 30_000_000][self.faults.index(3)];
        let duration = self.faults.micros(100_000..longest_micros);
        for node in nodes {
            self.isolate(*node, duration);
        }
        self.run_for(duration);
    }

    pub(super) fn isolate(&mut self, node: usize, duration: Duration) {
        self.stats.isolated_nodes += 1;
        let others: Vec<_> = self.present_nodes().filter(|other| *other != node).collect();
        for other in others {
            self.block_for(node, other, duration);
            self.block_for(other, node, duration);
        }
    }

    /// Runs until every node is ready, every replica is a member, and a new write has committed.
    fn expect_full_redundancy(&mut self, after: &str) {
        // The nodes may not have noticed a short event yet.
        self.run_for(self.control.plan.takeover * 2);

        let commits = self.shards[0].commits;
        let has_recovered = |sim: &Self| {
            sim.shards[0].commits > commits
                && sim.control.change.is_none()
                && sim.shards[0].config.members().count() == sim.plan.replicas
                && sim.present_nodes().all(|node| sim.is_ready(node))
        };
        if !self.run_while(RECOVERY_TIMEOUT, |sim| !has_recovered(sim)) {
            let problem = self.present_nodes().find_map(|node| self.problem(node));
            let reason = problem.as_deref().unwrap_or("it lacks a member, or commits nothing");
            self.record_violation(format!("the group does not recover from {after}: {reason}"));
        }
    }

    pub(super) fn is_ready(&self, node: usize) -> bool {
        self.node_core(node).is_some_and(|core| core.status().readiness.is_ready())
    }
}
