//! The control plane of a group: the nodes of one shard vote on their configuration, and there is
//! no coordinator.
//!
//! Each node has the production voter and quorum client, driven as `Node` drives them. A run starts
//! with a formed group, so the formation itself is not simulated.

mod lasting_faults;
mod members;
mod rollback;

use std::time::Duration;

use outrigger_net::{Copies, MinInSync, ReplicaKind, ShardConfig};
use outrigger_replica::voters::{
    Acceptor, Action, Event, Input, QuorumClient, QuorumOptions, RegisterValue, Voter, VoterFile,
    VoterId, VoterList, VoterRequest,
};
use outrigger_replica::{MemorySlots, ReplicaCore};

use self::members::MemberChange;
use crate::rng::Rng;
use crate::world::{
    Availability, CLUSTER, ControlPlane, Exit, Faults, NodeState, Outcome, Plan, RecordedConfig,
    SHARD, Voters, World, config_order, first_config, instance, quorum_input,
};

/// The interval at which a node measures the silence of its primary.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The number of nodes that can be added to a group in one run.
const SPARE_NODES: usize = 3;

/// The parameters of a run of a group.
#[derive(Clone, Debug)]
pub(crate) struct GroupPlan {
    /// The replicas, clients and faults.
    pub(crate) world: Plan,
    /// The number of nodes at the beginning. [`Plan::replicas`] of them hold the data.
    pub(crate) nodes: usize,
    /// The silence of a primary after which a mirror takes over.
    pub(crate) takeover_millis: u32,
    /// The probability that the members change, in a thousand, for each 50 ms.
    pub(crate) change_per_mille: u32,
    /// Whether a node is restored from a disk snapshot at the end of the run.
    pub(crate) has_rollback: bool,
}

impl GroupPlan {
    /// Returns the run of a seed. It has no faults after which a node needs a base backup.
    #[must_use]
    pub(crate) fn swarm(seed: u64) -> Self {
        let mut world = Plan::swarm(seed);
        let rng = &mut Rng::new(seed).fork("group");
        let partition = world.faults.partition / 2;
        world.faults = Faults { partition, split: partition, bit_flip: 0, ..world.faults };
        world.retain_whole_log();
        world.core.startup_grace = world.core.replica_grace;
        let nodes = [3, 3, 3, 4, 5][rng.index(5)];
        let takeover_millis: u32 = [150, 300, 1_000][rng.index(3)];
        world.core.step_down_after = Some(Duration::from_millis(takeover_millis.into()));
        if rng.fork("floor").chance_per_mille(600) {
            world.replicas = nodes;
            world.min_in_sync = MinInSync::new(Copies::Majority);
        }
        Self {
            world,
            nodes,
            takeover_millis,
            change_per_mille: [0, 30, 100, 400][rng.index(4)],
            has_rollback: rng.chance_per_mille(200),
        }
    }
}

/// Runs a plan to its end: a phase with faults, one in which a minority stays dead, and one with
/// all nodes in which the group must converge.
#[must_use]
pub(crate) fn run_group(plan: GroupPlan) -> Outcome {
    let has_rollback = plan.has_rollback;
    let mut world = GroupSim::new(plan);
    world.start_all();
    world.after(Duration::from_millis(200), GroupSim::change_members);
    world.run_with_faults(Duration::from_millis(200));
    let primary = world.node_of(world.newest_config().primary);
    world.survive_dead_nodes(primary, GroupSim::has_live_majority);
    world.heal();
    world.converge();
    if world.violation.is_none() && Group::must_converge(&world) && !has_rollback {
        world.survive_lasting_fault();
    }
    if has_rollback && world.violation.is_none() && Group::must_converge(&world) {
        world.survive_rollback();
    }
    world.finish()
}

type GroupSim = World<Group>;

struct Group {
    /// The nodes that were ever part of the group.
    nodes: Vec<GroupNode>,
    change: Option<MemberChange>,
    takeover_millis: u32,
    change_per_mille: u32,
}

struct GroupNode {
    address: String,
    voter: Voter,
    quorum: Option<QuorumClient>,
}

impl GroupNode {
    const fn acceptor(&self) -> &Acceptor {
        self.voter.acceptor()
    }
}

fn first_address(node: usize) -> String {
    format!("node-{node}:1")
}

impl ControlPlane for Group {
    fn request(world: &mut GroupSim, node: usize, request: outrigger_replica::Action) {
        if let Some(input) = quorum_input(node, request) {
            world.send_to_quorum(Duration::from_micros(50), world.process_id(node), input);
        }
    }

    fn inject_faults(world: &mut GroupSim) {
        if world.happens(world.plan.faults.stale_config) {
            world.send_old_config();
        }
        if world.happens(world.plan.faults.switchover) {
            world.request_random_switchover(world.shards[0].config.epoch.number);
        }
    }

    fn unconverged_reason(world: &GroupSim) -> Option<String> {
        world.control.change.map(|change| format!("{change:?} does not end"))
    }

    fn may_lag(world: &GroupSim, node: usize) -> bool {
        let kind = world.shards[0].config.kind(instance(node));
        kind.is_none_or(|it| it == ReplicaKind::ReadReplica)
            || world.nodes[node].state == NodeState::Corrupt
    }

    fn must_progress(world: &GroupSim, _shard: usize) -> bool {
        world.has_live_replicas(world.newest_config())
    }

    fn can_record(world: &GroupSim, primary: usize) -> bool {
        let recorded = world.control.nodes[primary].quorum.as_ref().and_then(|it| it.recorded());
        recorded.map(|it| it.epoch) == world.core(primary).and_then(ReplicaCore::serving_epoch)
    }

    fn on_opened(world: &mut GroupSim, node: usize) {
        let seed = world.rng.u128();
        let rules = world.plan.rules;
        let running = world.present_nodes().filter(|other| world.is_up(*other));
        let Some(known) = world.newest_value(running) else { return };
        let takeover = Some(Duration::from_millis(world.control.takeover_millis.into()));
        let options = QuorumOptions {
            watch_interval: Duration::from_millis(100),
            takeover,
            is_group: true,
            ..Default::default()
        };
        let now = world.nodes[node].clock.node_now(world.now);
        let quorum =
            QuorumClient::new(CLUSTER, instance(node), &known.voters, options, rules, seed, now);
        world.control.nodes[node].quorum = Some(quorum);
        world.open_voter(node, world.control.nodes[node].acceptor().clone());
        world.send_to_quorum(Duration::ZERO, world.process_id(node), Input::Read);
        world.after_if_alive(Duration::ZERO, world.process_id(node), move |world| {
            world.watch_primary(node)
        });
    }

    fn on_exit(world: &mut GroupSim, node: usize, exit: Exit) {
        // The host of a killed primary closes its connections, so the voters notice at once.
        for other in world.control.nodes.iter_mut().filter(|_| exit == Exit::Killed) {
            if other.acceptor().accepted().config.primary == instance(node) {
                other.voter.primary_disconnected();
            }
        }
        world.supervise(node, exit);
    }
}

impl Voters for Group {
    const HAS_OWN_VOTER: bool = true;

    fn step_quorum(world: &mut GroupSim, node: usize, input: Input) {
        world.step_quorum(node, input);
    }

    fn availability(world: &GroupSim, from: usize, host: usize) -> Availability {
        if world.is_blocked(from, host) {
            Availability::Unreachable
        } else if !world.is_up(host) {
            Availability::Down
        } else if world.is_paused(host) {
            Availability::Busy
        } else {
            Availability::Ready
        }
    }

    fn voter(&mut self, host: usize) -> Option<&mut Voter> {
        Some(&mut self.nodes[host].voter)
    }
}

impl GroupSim {
    /// Creates a formed group in which only the primary is in sync. The spare nodes are absent.
    fn new(plan: GroupPlan) -> Self {
        let GroupPlan { world, nodes, takeover_millis, change_per_mille, .. } = plan;
        let mut config = first_config(world.replicas, |node| vec![first_address(node)]);
        config.min_in_sync = world.min_in_sync;
        config.replicas.iter_mut().skip(1).for_each(|replica| replica.in_sync = false);
        let all_nodes = if change_per_mille > 0 { nodes + SPARE_NODES } else { nodes };
        let group = Group { nodes: Vec::new(), change: None, takeover_millis, change_per_mille };
        let mut world = Self::empty(world, all_nodes + 1, group);
        world.add_shard(SHARD, 0..all_nodes);
        world.create_first_shard(config.epoch.number, config.clone());
        world.add_clients(0);
        let voters = VoterList::new((0..nodes).map(|node| vec![first_address(node)]));
        let first = RegisterValue { config, voters };
        for node in 0..nodes {
            match Acceptor::create(CLUSTER, VoterId(node as u64), first.clone()) {
                Ok(vote) => world.add_node(first_address(node), vote),
                Err(error) => world.record_violation(error),
            }
        }
        world.nodes[nodes..].iter_mut().for_each(|node| node.state = NodeState::Absent);
        world
    }

    fn add_node(&mut self, address: String, vote: Acceptor) {
        let voter = self.new_voter(vote);
        self.control.nodes.extend(voter.map(|voter| GroupNode { address, voter, quorum: None }));
    }

    /// Starts the voter of a node from this durable state. It remembers nothing else.
    fn open_voter(&mut self, node: usize, vote: Acceptor) {
        if let Some(voter) = self.new_voter(vote) {
            self.control.nodes[node].voter = voter;
        }
    }

    fn new_voter(&mut self, vote: Acceptor) -> Option<Voter> {
        let file = VoterFile::create(Box::new(MemorySlots::default()), vote, self.plan.rules);
        let file = file.map_err(|error| self.record_violation(error)).ok()?;
        Some(Voter::new(file, self.now))
    }

    fn watch_primary(&mut self, node: usize) {
        let process = self.process_id(node);
        self.after_if_alive(WATCH_INTERVAL, process, move |world| world.watch_primary(node));
        if !self.is_paused(node) {
            self.report_primary_silence(node);
            self.step_quorum(node, Input::Tick);
        }
    }

    fn step_quorum(&mut self, node: usize, input: Input) {
        let Some(position) = self.core(node).map(Into::into) else { return };
        let Some(quorum) = &mut self.control.nodes[node].quorum else { return };
        let mut actions = Vec::new();
        quorum.set_position(position);
        quorum.step(self.nodes[node].clock.node_now(self.now), input, &mut actions);
        quorum.check_invariants();
        for action in actions {
            match action {
                Action::Send(request) => self.route_to_voter(node, &request),
                Action::Recorded { config } => self.on_recorded(node, config),
                Action::StepDown(epoch) => {
                    self.deliver(node, outrigger_replica::Input::QuorumLost(epoch))
                }
                Action::Event(event) => {
                    self.stats.takeovers +=
                        u64::from(matches!(event, Event::TakeoverStarted { .. }));
                    self.trace(|| format!("n{node} voters: {event:?}"));
                }
                _ => {}
            }
        }
    }

    fn route_to_voter(&mut self, node: usize, request: &VoterRequest) {
        let nodes = &self.control.nodes;
        let own = &self.control.nodes[node];
        let addresses = own.quorum.as_ref().map_or(&[][..], |it| it.addresses(request.voter));
        let host = if own.acceptor().id() == request.voter {
            Some(node)
        } else {
            self.present_nodes().find(|other| addresses.contains(&nodes[*other].address))
        };
        let unreachable = Input::Unreachable(request.voter);
        match host {
            Some(host) => self.send_to_voter(node, host, request),
            None => {
                self.send_to_quorum(Duration::from_millis(1), self.process_id(node), unreachable)
            }
        }
    }

    /// Checks that all recorded configurations form one sequence, and tells the replica.
    fn on_recorded(&mut self, node: usize, config: ShardConfig) {
        let order = config_order(&config);
        let coordinator_epoch = config.epoch.number;
        let contradicts = |known: &&ShardConfig| {
            **known != config
                && (known.version == config.version
                    || (known.version < config.version) != (config_order(known) < order))
        };
        let mut history = self.shards[0].history.iter().map(|recorded| &recorded.config);
        if let Some(known) = history.find(contradicts).map(config_order) {
            let violation = format!("n{node} records {order:?}, which contradicts {known:?}");
            return self.record_violation(violation);
        }
        if config_order(&self.shards[0].config) < order {
            self.record_config(0, coordinator_epoch, config.clone());
        }
        self.deliver_recorded_config(node, RecordedConfig { coordinator_epoch, config });
    }

    /// Returns the nodes that have files.
    fn present_nodes(&self) -> impl Iterator<Item = usize> {
        (0..self.control.nodes.len()).filter(|node| self.nodes[*node].state != NodeState::Absent)
    }

    /// Returns the newest value that one of these nodes has accepted.
    fn newest_value(&self, nodes: impl Iterator<Item = usize>) -> Option<&RegisterValue> {
        let values = nodes.map(|node| self.control.nodes[node].acceptor().accepted());
        values.max_by_key(|value| config_order(&value.config))
    }

    /// Returns the configuration that the next primary has to start from.
    fn newest_config(&self) -> &ShardConfig {
        self.newest_value(self.present_nodes()).map_or(&self.shards[0].config, |it| &it.config)
    }

    /// Returns whether the nodes that are not dead are a majority in every value that may count.
    fn has_live_majority(&self) -> bool {
        let nodes = &self.control.nodes;
        let recorded = config_order(&self.shards[0].config);
        let values = self.present_nodes().map(|node| nodes[node].acceptor().accepted());
        values.filter(|value| config_order(&value.config) >= recorded).all(|value| {
            let is_live = |voter: VoterId| {
                let live = self.present_nodes().filter(|node| !self.dead.contains(node));
                live.map(|node| &nodes[node]).any(|node| {
                    node.acceptor().id() == voter
                        && value.voters.addresses(voter).is_some_and(|at| at == [&*node.address])
                })
            };
            value.voters.is_quorum(is_live, self.plan.rules)
        })
    }
}
