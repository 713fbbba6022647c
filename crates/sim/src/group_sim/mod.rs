//! The control plane of a group: the nodes of one shard vote on their configuration, and there is
//! no coordinator.
//!
//! Each node is the production `NodeCore` with the production voter. A run starts with empty nodes,
//! so they bootstrap their group under faults too. Only I/O is simulated: the questions between
//! nodes, and the work on their files.

mod clones;
mod corrupt_stores;
mod damage;
mod databases;
mod distant_failover;
mod failing_commands;
mod files;
mod generations;
mod growth;
mod lasting_faults;
mod lost_source;
mod members;
mod migrations;
mod ordinary;
mod process;
mod questions;
mod rollback;
mod slow_stores;
mod turnover;

use std::time::Duration;

use outrigger_net::{MinInSync, ReplicaKind, ShardConfig};
use outrigger_node::internals::node_core::{Input, NodeCore, Request, set_group_times};
use outrigger_replica::internals::voters::{self, Acceptor, RegisterValue, Voter, VoterId};
use outrigger_replica::internals::{ConfigError, Event, ReplicaCore};
use outrigger_wal::{ClusterId, Lsn};

use self::clones::Clones;
use self::databases::Databases;
use self::generations::RecoveryAdmin;
use self::growth::Growth;
use self::members::MemberChange;
use self::process::{GroupNode, THREAD_HOP};
use self::questions::Caller;
use crate::rng::Rng;
use crate::world::{
    Availability, ControlPlane, Exit, Faults, NodeState, Outcome, Plan, SHARD, Voters, World,
    config_order, instance, quorum_input,
};

pub(crate) use self::growth::run_growth;
pub(crate) use self::ordinary::run_ordinary;

/// The time in which nodes have to bootstrap their group once the faults have ended.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of nodes that can be added to a group in one run.
const SPARE_NODES: usize = 3;

/// The defaults of a node. A shorter takeover time does not suit distant hosts.
const DEFAULT_TAKEOVER: Duration = Duration::from_millis(700);
const DISK_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The parameters of a run of a group.
#[derive(Clone, Debug)]
pub(crate) struct GroupPlan {
    /// The replicas, clients and faults.
    pub(crate) world: Plan,
    pub(crate) nodes: NodesPlan,
}

/// The parameters of the nodes. Probabilities are per mille.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct NodesPlan {
    /// The number of nodes at the beginning. [`Plan::replicas`] of them hold the data.
    initial_members: usize,
    /// The number of empty nodes that can be started later.
    spares: usize,
    min_in_sync: Option<u8>,
    /// The silence of a primary after which a mirror takes over.
    takeover: Duration,
    /// How long the transfer of a state takes.
    transfer_time: Duration,
    /// The probability per 50 ms, per mille, that the members change.
    change_per_mille: u32,
    /// The probability, per mille, that a request or a file operation fails.
    io_error_per_mille: u32,
    /// The probability per tick, per mille, that the next save of a vote fails.
    vote_error_per_mille: u32,
    /// The probability per tick, per mille, that the state or the log of a node is damaged.
    damage_per_mille: u32,
    /// The probability per tick, per mille, that some nodes are lost and the others start a new
    /// generation.
    loss_per_mille: u32,
    /// Whether a node is restored from a disk snapshot at the end of the run.
    has_rollback: bool,
    /// Whether one node starts a generation beside the running others at the end of the run.
    has_split: bool,
    /// Whether several stores turn out to be corrupt at the end of the run.
    has_corruption: bool,
    /// Whether each start of a node is an upgrade or a rollback of its program.
    has_upgrades: bool,
    /// Whether a release with migrations is rolled out at the end of the run.
    has_migrations: bool,
    /// Whether a command fails at the end of the run.
    has_bad_command: bool,
    /// Whether the state is in memory, and is compared only when a core orders that.
    has_clones: bool,
}

impl GroupPlan {
    /// Returns the run of a seed.
    #[must_use]
    pub(crate) fn swarm(seed: u64) -> Self {
        let mut world = Plan::swarm(seed).with_drawn_store().with_drawn_shortages();
        let rng = &mut Rng::new(seed).fork("group");
        let partition = world.faults.partition / 2;
        let forget = world.faults.forget * 3;
        world.faults = Faults { partition, split: partition, forget, bit_flip: 0, ..world.faults };
        if rng.fork("retention").chance_per_mille(500) {
            world.retain_whole_log();
        } else {
            // A member that lags by a whole segment then needs a rebuild.
            world.core.slots.max_bytes = 0;
        }

        let initial_members = [3, 3, 3, 4, 5][rng.index(5)];
        let takeover = Duration::from_millis([150, 300, 1_000][rng.index(3)]);
        let takeover = if world.topology.remote_hosts == 0 { takeover } else { DEFAULT_TAKEOVER };
        set_group_times(&mut world.core, takeover, DISK_PROBE_TIMEOUT);

        // A store that runs ahead is an engine's, which has neither commands nor migrations.
        let has_commands = !world.core.store_runs_ahead;

        world.replicas = world.replicas.min(initial_members);
        let mut min_in_sync = Some(match world.min_in_sync {
            MinInSync::One => 1,
            MinInSync::Two => 2,
        });
        if rng.fork("floor").chance_per_mille(600) {
            world.replicas = initial_members;
            min_in_sync = None;
        }

        let change_per_mille = [0, 30, 100, 400][rng.index(4)];
        let mut nodes = NodesPlan {
            initial_members,
            spares: if change_per_mille > 0 { SPARE_NODES } else { 0 },
            min_in_sync,
            takeover,
            transfer_time: Duration::ZERO,
            change_per_mille,
            has_rollback: rng.chance_per_mille(200),
            io_error_per_mille: rng.rate(400, 10..150),
            vote_error_per_mille: rng.rate(400, 5..30),
            damage_per_mille: rng.rate(500, 10..60),
            loss_per_mille: rng.rate(300, 5..40),
            has_split: rng.chance_per_mille(250),
            has_upgrades: rng.chance_per_mille(300),
            has_corruption: rng.chance_per_mille(700),
            has_migrations: has_commands && rng.fork("migrations").chance_per_mille(400),
            has_bad_command: has_commands && rng.fork("bad command").chance_per_mille(400),
            has_clones: false,
        };

        // Damage at random needs more frequent comparisons, and only a state on disk has migrations.
        nodes.has_clones = has_commands && nodes.damage_per_mille == 0 && !nodes.has_migrations;
        Self { world, nodes }
    }
}

/// Runs a plan to its end: a phase with faults, one in which a minority stays dead, and one with
/// all nodes in which the group must converge.
#[must_use]
pub(crate) fn run_group(plan: GroupPlan) -> Outcome {
    let NodesPlan {
        has_rollback, has_split, has_corruption, has_migrations, has_bad_command, ..
    } = plan.nodes;
    let mut world = GroupSim::new(plan);
    world.start_all();
    world.administer();
    if world.control.plan.damage_per_mille > 0 {
        world.compare_states();
    }

    world.run_with_faults(Duration::from_millis(20));
    world.finish_bootstrap();
    world.finish_generations();
    let primary = world.node_of(world.newest_config().primary);
    world.survive_dead_nodes(primary, GroupSim::has_live_majority);
    world.heal();
    world.converge();
    if !Group::must_converge(&world) {
        world.control.recovery_admin.is_wanted = true;
        world.finish_generations();
        world.converge();
    }
    world.converge_after_requests();
    world.stats.lost_groups += u64::from(!Group::must_converge(&world));

    if world.violation.is_none() && Group::must_converge(&world) {
        world.survive_distant_failover();
    }
    let has_slow_stores = world.plan.faults.store_slow > 0;
    if has_slow_stores && world.violation.is_none() && Group::must_converge(&world) {
        world.start_clients();
        world.survive_slow_store();
        world.converge();
    }
    if world.control.plan.has_clones && world.violation.is_none() && Group::must_converge(&world) {
        world.survive_slow_clones();
    }
    if has_migrations && world.violation.is_none() && Group::must_converge(&world) {
        world.survive_migrations();
    }
    if has_bad_command && world.violation.is_none() && Group::must_converge(&world) {
        world.survive_failing_command();
    }
    if has_corruption && world.violation.is_none() && Group::must_converge(&world) {
        world.survive_corrupt_stores();
    }
    if has_split && world.violation.is_none() && Group::must_converge(&world) {
        world.survive_split();
    }

    // A lasting fault never ends, so nothing can follow it.
    if world.violation.is_none() && Group::must_converge(&world) {
        if has_rollback {
            world.survive_rollback();
        } else {
            world.survive_lasting_fault();
        }
    }
    world.finish()
}

type GroupSim = World<Group>;

struct Group {
    /// The nodes that were ever part of the group.
    nodes: Vec<GroupNode>,
    change: Option<MemberChange>,
    recovery_admin: RecoveryAdmin,
    growth: Growth,
    databases: Databases,
    clones: Clones,
    plan: NodesPlan,
    /// Stands for the LSN of the latest comparison of the states.
    compared_at: Lsn,
}

fn first_address(node: usize) -> String {
    format!("node-{node}:1")
}

impl ControlPlane for Group {
    fn request(world: &mut GroupSim, node: usize, request: outrigger_replica::internals::Action) {
        if let Some(input) = quorum_input(node, request) {
            world.send_to_quorum(THREAD_HOP, world.process_id(node), input);
        }
    }

    fn inject_faults(world: &mut GroupSim) {
        if world.happens(world.plan.faults.stale_config) {
            world.send_old_config();
        }
        if world.happens(world.plan.faults.switchover) {
            world.switch_over();
        }
        if world.is_bootstrapped() && world.happens(world.control.plan.loss_per_mille) {
            world.lose_nodes();
        }
        world.inject_damage();
        if world.control.plan.has_clones {
            world.inject_copies();
        }
    }

    fn unconverged_reason(world: &GroupSim) -> Option<String> {
        if let Some(change) = world.control.change.or_else(|| world.next_return()) {
            return Some(format!("{change:?} does not end"));
        }
        world.present_nodes().find_map(|node| world.problem(node))
    }

    fn may_lag(world: &GroupSim, node: usize) -> bool {
        let kind = world.shards[0].config.kind(instance(node));
        kind.is_none_or(|it| it == ReplicaKind::ReadReplica)
    }

    fn must_progress(world: &GroupSim, _shard: usize) -> bool {
        // A damaged member counts for commits, because it has to heal, but not for the election.
        let config = world.newest_config();
        let members = config.members().filter_map(|member| world.node_of(member));
        let live = members.filter(|node| {
            world.nodes[*node].state != NodeState::Absent && !world.dead.contains(node)
        });

        let intact = live.clone().filter(|node| world.is_intact(*node));
        intact.count() >= config.election_quorum() && live.count() >= config.required_copies()
    }

    fn can_record(world: &GroupSim, primary: usize) -> bool {
        let recorded = world.node_core(primary).and_then(NodeCore::owned_config);
        recorded.map(|it| it.epoch) == world.core(primary).and_then(ReplicaCore::serving_epoch)
    }

    fn heal(world: &mut GroupSim) {
        for node in &world.control.nodes {
            node.slots.fail_after(None);
        }
        world.control.clones.is_slow = false;
        world.restart_all();
    }

    fn start(world: &mut GroupSim, node: usize) {
        world.start_node(node);
    }

    fn on_exit(world: &mut GroupSim, node: usize, exit: Exit) {
        world.on_replica_exit(node, exit);
    }

    fn may_apply(world: &mut GroupSim, node: usize, to: Lsn) -> bool {
        world.passes_bad_command(node, to) && world.passes_migrations(node, to)
    }

    fn on_resumed(world: &mut GroupSim, node: usize) {
        world.on_node_resumed(node);
    }

    fn on_core_event(world: &mut GroupSim, node: usize, event: &Event) {
        if matches!(event, Event::NeedsBaseBackup { .. }) {
            world.on_base_backup_needed();
        }
        world.tell(node, Input::ReplicaChanged);
    }
}

impl Voters for Group {
    const HAS_OWN_VOTER: bool = true;

    fn step_quorum(world: &mut GroupSim, node: usize, input: voters::Input) {
        world.step_node(node, Input::Voters(input));
    }

    fn availability(world: &GroupSim, from: usize, host: usize) -> Availability {
        let voter = &world.control.nodes[host];
        if world.is_blocked(from, host) || (voter.is_inbound_blocked && from != host) {
            Availability::Unreachable
        } else if voter.process.is_none()
            || voter.voter.is_none()
            || voter.generation_state.is_some()
        {
            Availability::Down
        } else if world.is_paused(host) {
            Availability::Busy
        } else {
            Availability::Ready
        }
    }

    fn voter(&mut self, host: usize) -> Option<&mut Voter> {
        self.nodes[host].voter.as_mut()
    }

    fn on_request(world: &mut GroupSim, from: usize, host: usize) {
        if from != host {
            world.note_request(host);
        }
    }

    fn on_voted(world: &mut GroupSim, host: usize, result: Result<(), ConfigError>) {
        world.on_vote_used(host, result);
    }
}

impl GroupSim {
    /// Creates empty nodes. The spare ones are absent.
    fn new(GroupPlan { world, nodes: plan }: GroupPlan) -> Self {
        let all_nodes = plan.initial_members + plan.spares;
        let nodes =
            (0..plan.initial_members).map(|node| GroupNode::empty(first_address(node))).collect();
        let group = Group {
            nodes,
            change: None,
            recovery_admin: RecoveryAdmin::default(),
            growth: Growth::default(),
            databases: Databases::default(),
            clones: Clones::default(),
            plan,
            compared_at: Lsn::ZERO,
        };

        let mut world = Self::empty(world, all_nodes + 1, group);
        world.add_shard(SHARD, 0..all_nodes);
        world.add_clients(0);
        for node in 0..all_nodes {
            // An empty replica is the same whenever it is created, and nobody opens it before then.
            let in_sync = false;
            world.create_files(node, in_sync);
        }
        for spare in &mut world.nodes[plan.initial_members..] {
            spare.state = NodeState::Absent;
        }
        world
    }

    /// Ends the faults if they have prevented the bootstrap, which needs every node.
    fn finish_bootstrap(&mut self) {
        if self.is_bootstrapped() {
            return;
        }

        self.heal();
        if !self.run_while(BOOTSTRAP_TIMEOUT, |world| !world.is_bootstrapped()) {
            self.record_violation("the nodes do not bootstrap their group");
        }
    }

    /// Begins a switchover: at a replica, at the node that is to take over, or by a shutdown.
    fn switch_over(&mut self) {
        let (node, request, caller) = match self.faults.below(4) {
            0 => (self.pick_node(Self::is_member_mirror), Request::TakeOver, Caller::Detached),
            1 => (self.primary(0), Request::Leave, Caller::Embedder),
            _ => {
                self.request_random_switchover(self.shards[0].config.epoch.number);
                return;
            }
        };

        if let Some(node) = node.filter(|node| !self.is_paused(*node)) {
            self.stats.switchovers_requested += 1;
            self.request(node, request, caller);
        }
    }

    /// Checks that all recorded configurations form one sequence.
    fn check_recorded(&mut self, node: usize, config: &ShardConfig) {
        let order = config_order(config);
        let contradicts = |known: &&ShardConfig| {
            *known != config
                && (known.version == config.version
                    || (known.version < config.version) != (config_order(known) < order))
        };

        let mut history = self.shard_of(node).history.iter().map(|recorded| &recorded.config);
        if let Some(known) = history.find(contradicts).map(config_order) {
            self.record_violation(format!(
                "n{node} records {order:?}, which contradicts {known:?}"
            ));
        } else if config_order(&self.shard_of(node).config) < order {
            let generation = self.nodes[node].identity.cluster;
            self.record_config_in(0, generation, config.epoch.number, config.clone());
        }
    }

    /// Returns what is wrong with a node of a group that should be healthy, including problems that
    /// the node reports itself.
    fn problem(&self, node: usize) -> Option<String> {
        let Some(core) = self.node_core(node) else { return Some(format!("n{node} is down")) };
        if self.must_heal(node) || self.control.nodes[node].is_store_corrupt {
            return Some(format!("n{node} does not heal"));
        }

        // A shutdown can wait seconds for a successor, and would then hit the next phase of the run.
        let processes = self.control.nodes[node].process.iter();
        if processes.flat_map(|it| it.callers.values()).any(|it| matches!(it, Caller::Embedder)) {
            return Some(format!("n{node} does not finish its shutdown"));
        }

        if core.is_delegating_copy() {
            return Some(format!("n{node} does not finish a snapshot or a comparison"));
        }

        let status = core.status();
        let replicas = self.shards[0].config.replicas.iter().filter(|replica| !replica.excluded);
        let replicas = replicas.filter_map(|replica| self.node_of(replica.instance));
        let lowest_version = replicas.map(|it| self.control.nodes[it].command_version).min();

        let differs = status.state_mismatch.is_some();
        let is_well = (status.readiness.is_ready() != differs)
            && (status.command_version == lowest_version || !self.control.plan.has_upgrades)
            && status.waiting.is_none()
            && status.stale.is_none()
            && status.failed.is_none()
            && (status.state_mismatch.is_none() || self.has_damaged_node());
        (!is_well).then(|| format!("n{node} shows {status:?}"))
    }

    /// Returns whether a primary has started.
    fn is_bootstrapped(&self) -> bool {
        self.shards[0].config.epoch.number > 0
    }

    /// Returns the nodes that have files.
    fn present_nodes(&self) -> impl Iterator<Item = usize> {
        (0..self.control.nodes.len()).filter(|node| self.nodes[*node].state != NodeState::Absent)
    }

    /// Returns the generation of a node's vote.
    fn generation_of(&self, node: usize) -> Option<ClusterId> {
        self.control.nodes[node].acceptor().map(Acceptor::cluster)
    }

    /// Returns the vote of a node, if it is of the latest generation.
    fn latest_vote(&self, node: usize) -> Option<&Acceptor> {
        self.control.nodes[node].acceptor().filter(|it| it.cluster() == self.shards[0].generation)
    }

    /// Returns the newest value that one of these nodes has accepted in the latest generation.
    fn newest_value(&self, nodes: impl Iterator<Item = usize>) -> Option<&RegisterValue> {
        let values = nodes.filter_map(|node| Some(self.latest_vote(node)?.accepted()));
        values.max_by_key(|value| config_order(&value.config))
    }

    /// Returns the configuration that the next primary has to start from. It cannot learn of one
    /// that only dead nodes have accepted.
    fn newest_config(&self) -> &ShardConfig {
        let live = self.present_nodes().filter(|node| !self.dead.contains(node));
        self.newest_value(live).map_or(&self.shards[0].config, |it| &it.config)
    }

    /// Returns whether the nodes that are not dead are a majority in every register value that
    /// could be current.
    fn has_live_majority(&self) -> bool {
        let nodes = &self.control.nodes;
        let recorded = config_order(&self.shards[0].config);
        let values =
            self.present_nodes().filter_map(|node| Some(self.latest_vote(node)?.accepted()));
        values.filter(|value| config_order(&value.config) >= recorded).all(|value| {
            let is_live = |voter: VoterId| {
                let mut live = self.present_nodes().filter(|node| !self.dead.contains(node));
                live.any(|node| {
                    self.latest_vote(node).is_some_and(|vote| vote.id() == voter)
                        && value
                            .voters
                            .addresses(voter)
                            .is_some_and(|at| at == [&*nodes[node].address])
                })
            };
            value.voters.is_quorum(is_live, self.plan.rules)
        })
    }
}
