//! The process of a simulated node: the production core, and what its control task does for it.
//!
//! A node outlives its replica. It has no replica while it is empty, being rebuilt or failed, but
//! it still votes and answers requests. The replica's exit therefore ends the node's process only
//! if it was killed.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use outrigger_node::internals::node_core::{
    Action, BootstrapTerms, FileJob, Input, JoinOptions, NodeCore, NodeOptions, QuestionId,
    RandomValues, RebuildNeed, ReplicaOrder, ReplicaView, RequestId, generation_state_at_start,
};
use outrigger_node::{Error, ErrorKind, Failure, Program};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::voters::{
    self, Acceptor, MemberKind, Voter, VoterFile, VoterId, VoterRequest,
};
use outrigger_replica::internals::{ConfigError, MemorySlots};
use outrigger_replica::{FailureCause, StoreFault, SwitchoverRequest};
use outrigger_wal::Micros;

use super::damage::Damage;
use super::databases::Database;
use super::questions::Caller;
use super::{DISK_PROBE_TIMEOUT, GroupSim, clones, corrupt_stores, first_address};
use crate::world::{CLUSTER, Exit, NodeState, RecordedConfig, SEGMENT_BYTES, instance};

/// The time that a message takes from one thread of a process to another.
pub(super) const THREAD_HOP: Duration = Duration::from_micros(50);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct GroupNode {
    pub(super) address: String,
    pub(super) previous_address: Option<String>,
    /// The kind of member as which it adds itself, if it has opted in to joins.
    pub(super) join: Option<MemberKind>,
    /// The files of the vote.
    pub(super) slots: MemorySlots,
    /// The vote as its latest process had it; `None` while the node is empty.
    pub(super) voter: Option<Voter>,
    /// The generation state that it saved when it left its generation, until it enters another one.
    pub(super) generation_state: Option<GenerationState>,
    pub(super) damage: Option<Damage>,
    /// Whether its store is marked as corrupt. Unlike a damaged one, it opens and works.
    pub(super) is_store_corrupt: bool,
    /// Whether it has started empty in a group of corrupt stores, and so may copy one.
    pub(super) is_new_beside_corrupt_stores: bool,
    /// Whether the hash of its state is unlike any other, even after a rebuild.
    pub(super) has_faulty_apply: bool,
    /// Whether nobody can connect to it, although it reaches the others.
    pub(super) is_inbound_blocked: bool,
    /// Counts its starts.
    process_number: u64,
    /// The command version of its latest process.
    pub(super) command_version: u32,
    pub(super) database: Database,
    pub(super) process: Option<NodeProcess>,
}

pub(super) struct NodeProcess {
    pub(super) core: NodeCore,
    /// When the scheduled event for the deadline of the core is due.
    tick_at: Option<Micros>,
    /// When another process last sent a request.
    pub(super) asked_at: Micros,
    /// The vote as the core knows it.
    told_vote: Option<Acceptor>,
    pub(super) callers: BTreeMap<RequestId, Caller>,
    pub(super) last_request: u64,
    pub(super) open_questions: Vec<QuestionId>,
    /// The first one is being carried out.
    pub(super) jobs: VecDeque<FileJob>,
    pub(super) is_fetch_cancelled: bool,
    pub(super) store_fault: Option<StoreFault>,
    pub(super) was_outvoted: bool,
    has_failed: bool,
    /// The events that wait until it resumes. Unlike those of its replica, they outlast a rebuild.
    deferred: Vec<Event>,
}

type Event = Box<dyn FnOnce(&mut GroupSim)>;

/// Identifies one process of a node, so that its events do not reach the next process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct NodeId {
    pub(super) node: usize,
    process_number: u64,
}

impl GroupNode {
    pub(super) fn empty(address: String) -> Self {
        Self {
            address,
            previous_address: None,
            join: None,
            slots: MemorySlots::default(),
            voter: None,
            generation_state: None,
            damage: None,
            is_store_corrupt: false,
            is_new_beside_corrupt_stores: false,
            has_faulty_apply: false,
            is_inbound_blocked: false,
            process_number: 0,
            command_version: 0,
            database: Database::default(),
            process: None,
        }
    }

    pub(super) fn acceptor(&self) -> Option<&Acceptor> {
        self.voter.as_ref().map(Voter::acceptor)
    }
}

impl GroupSim {
    pub(super) fn start_node(&mut self, node: usize) {
        self.trace(|| format!("n{node} starts its node"));
        self.reopen_vote(node);
        let options = self.node_options(node);
        let now = self.nodes[node].clock.node_now(self.now);

        let starting = &mut self.control.nodes[node];
        let vote = starting.acceptor().cloned();
        let group = vote.as_ref().map(Acceptor::cluster);
        let generation_state =
            generation_state_at_start(group, vote.is_some(), starting.generation_state.clone());
        let opens_replica = vote.is_some() && generation_state.is_active();
        starting.generation_state.take_if(|_| generation_state.is_active());
        starting.process_number += 1;
        starting.database.restart();
        starting.process = Some(NodeProcess {
            core: NodeCore::new(options, vote.clone(), generation_state, now),
            tick_at: None,
            asked_at: self.now,
            told_vote: vote,
            callers: BTreeMap::new(),
            last_request: 0,
            open_questions: Vec::new(),
            jobs: VecDeque::new(),
            is_fetch_cancelled: false,
            store_fault: None,
            was_outvoted: false,
            has_failed: false,
            deferred: Vec::new(),
        });
        self.nodes[node].state = NodeState::Up;

        if opens_replica {
            self.queue_job(node, FileJob::OpenReplica);
        }
        self.step_node(node, Input::Tick);
    }

    /// Opens the vote from its files. It remembers nothing else.
    pub(super) fn reopen_vote(&mut self, node: usize) {
        let slots = self.control.nodes[node].slots.clone();
        slots.fail_after(None);
        match VoterFile::open(Box::new(slots), self.plan.rules) {
            Ok(file) => self.control.nodes[node].voter = Some(Voter::new(file, self.now)),
            Err(ConfigError::VoterLost { .. }) => {}
            Err(error) => self.record_violation(format!("the vote of n{node}: {error}")),
        }
    }

    pub(super) fn on_replica_exit(&mut self, node: usize, exit: Exit) {
        if node >= self.control.nodes.len() {
            return;
        }

        let cause = match exit {
            Exit::Killed | Exit::PowerCut => return self.on_node_exit(node, exit),
            Exit::Completed => None,
            Exit::MissingLog => Some(FailureCause::MissingLog),
            _ => Some(FailureCause::Other),
        };

        self.nodes[node].state = NodeState::Up;
        if exit == Exit::MissingLog {
            self.on_unusable_log(node);
        }
        if let Some(cause) = cause {
            self.tell(node, Input::ReplicaFailed { cause, text: format!("{exit:?}") });
        }
    }

    /// Runs an event in the process of a node after a delay, or when it resumes. The event is
    /// dropped if the process has exited by then.
    pub(super) fn after_in_node(
        &mut self,
        delay: Duration,
        id: NodeId,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        self.after(delay, move |world| {
            let is_paused = world.is_paused(id.node);
            let GroupNode { process_number, process, .. } = &mut world.control.nodes[id.node];
            match process {
                Some(process) if *process_number == id.process_number && is_paused => {
                    process.deferred.push(Box::new(event));
                }
                Some(_) if *process_number == id.process_number => event(world),
                _ => {}
            }
        });
    }

    pub(super) fn on_node_resumed(&mut self, node: usize) {
        let Some(id) = self.running(node) else { return };
        let Some(process) = &mut self.control.nodes[node].process else { return };
        for event in std::mem::take(&mut process.deferred) {
            self.after_in_node(Duration::ZERO, id, event);
        }
        self.tell(node, Input::Tick);
    }

    /// Queues an input for the core of a node, as another of its threads would.
    pub(super) fn tell(&mut self, node: usize, input: Input) {
        if let Some(id) = self.running(node) {
            self.after_in_node(THREAD_HOP, id, move |world| world.step_node(node, input));
        }
    }

    /// Steps the core of a node, and carries out its actions.
    pub(super) fn step_node(&mut self, node: usize, input: Input) {
        let replica = self.replica_view(node);
        let now = self.nodes[node].clock.node_now(self.now);
        if !matches!(input, Input::Tick | Input::Voters(_) | Input::Answered { .. }) {
            self.trace(|| format!("n{node} node <- {input:?}"));
        }
        let Some(process) = &mut self.control.nodes[node].process else { return };

        let mut actions = Vec::new();
        let waited_for = self.plan.trace.then(|| process.core.status().waiting.clone());
        process.core.step(now, replica, input, &mut actions);
        process.core.check_invariants();

        let waiting = self.plan.trace.then(|| process.core.status().waiting.clone());
        if waiting != waited_for {
            self.trace(|| format!("n{node} waits for {:?}", waiting.flatten()));
        }
        for action in actions {
            self.perform_for_node(node, action);
        }
        self.supervise_failure(node);
        self.schedule_tick(node);
    }

    /// Tells the core of a node what its vote has saved, or that it could not.
    pub(super) fn on_vote_used(&mut self, node: usize, result: Result<(), ConfigError>) {
        let GroupNode { voter: Some(voter), process: Some(process), .. } =
            &mut self.control.nodes[node]
        else {
            return;
        };
        if let Err(error) = result {
            return self.tell(node, Input::VoteFailed(Error::new(ErrorKind::System, error)));
        }

        let vote = voter.acceptor();
        let is_known = process.told_vote.as_ref().is_some_and(|told| {
            told.cluster() == vote.cluster()
                && told.promised() == vote.promised()
                && told.accepted() == vote.accepted()
        });
        if !is_known {
            let vote = vote.clone();
            process.told_vote = Some(vote.clone());
            self.check_joins(vote.accepted());
            self.step_node(node, Input::VoteChanged(Box::new(vote)));
        }
    }

    /// Returns the process of a node, if it runs.
    pub(super) fn running(&self, node: usize) -> Option<NodeId> {
        let GroupNode { process_number, process, .. } = self.control.nodes.get(node)?;
        process.as_ref().map(|_| NodeId { node, process_number: *process_number })
    }

    pub(super) fn node_core(&self, node: usize) -> Option<&NodeCore> {
        Some(&self.control.nodes.get(node)?.process.as_ref()?.core)
    }

    fn on_node_exit(&mut self, node: usize, exit: Exit) {
        let process = self.control.nodes[node].process.take();
        // The host of a killed process closes its connections, so the others notice at once.
        if let Some(process) = process.filter(|_| exit == Exit::Killed) {
            self.disconnect_voters(node);
            for caller in process.callers.into_values() {
                self.respond(node, caller, None);
            }
        }
        self.supervise(node, exit);
    }

    fn node_options(&mut self, node: usize) -> NodeOptions {
        let random_values = RandomValues {
            process: self.rng.u128(),
            group: CLUSTER,
            voter: VoterId(self.rng.next_u64()),
        };

        if self.control.plan.has_upgrades {
            self.control.nodes[node].command_version = [0, 1, 2, 2][self.rng.index(4)];
        }

        // The administrator keeps the peers up to date, which each node reads at its start. Seeds
        // never change.
        let nodes = &self.control.nodes;
        let join = nodes[node].join.map(|kind| JoinOptions { kind, group: None });
        let peers = match join {
            Some(_) => match self.control.growth.later_seeds.get(&node) {
                Some(seeds) => seeds.clone(),
                None => (0..self.control.growth.seeds).map(first_address).collect(),
            },
            None => self.present_nodes().map(|peer| nodes[peer].address.clone()).collect(),
        };
        let terms = BootstrapTerms {
            peers,
            replicas: self.plan.replicas,
            min_in_sync: self.control.plan.min_in_sync,
            segment_bytes: SEGMENT_BYTES,
            ..BootstrapTerms::default()
        };

        let mut program = Program::default();
        program.command_version = nodes[node].command_version;
        program.migrations = nodes[node].database.listed;
        program.state_version = nodes[node].database.state_version;

        NodeOptions {
            address: nodes[node].address.clone(),
            previous_address: nodes[node].previous_address.clone(),
            client_address: None,
            instance: instance(node),
            replica_group: None,
            terms,
            program,
            skips: nodes[node].database.skips.clone(),
            layout: None,
            waits_for_apply: false,
            init: false,
            join,
            takeover: self.control.plan.takeover,
            write_timeout: WRITE_TIMEOUT,
            disk_probe_timeout: DISK_PROBE_TIMEOUT,
            compare_interval: clones::COMPARE_INTERVAL,
            random_values,
            rules: self.plan.rules,
        }
    }

    fn replica_view(&self, node: usize) -> Option<ReplicaView> {
        let core = self.core(node)?;
        let process = self.control.nodes[node].process.as_ref()?;
        let now = self.nodes[node].clock.node_now(self.now);
        let (state_hash, differs_at) = self.comparison_of(node);
        let corruption = core.is_store_corrupt().then(corrupt_stores::fault);

        Some(ReplicaView {
            role: core.role(),
            epoch: core.epoch(),
            is_serving: core.serving_epoch().is_some(),
            config: core.config().cloned(),
            position: core.into(),
            commit: core.commit(),
            applied: core.applied(),
            primary_heard_ago: core.primary_heard_at().map(|at| now.since(at)),
            mirrors_in_sync: core.mirrors_in_sync(),
            has_caught_up: core.has_caught_up(),
            rebuild_need: core.base_backup_need().cloned().map(RebuildNeed::from),
            paused: None,
            store_fault: corruption.or_else(|| process.store_fault.clone()),
            serving_blocker: core.serving_blocker(),
            probe_delay: Duration::ZERO,
            asked_ago: self.now.since(process.asked_at),
            is_store_busy: self.is_store_busy(node),
            activity: self.activity_of(node),
            is_cloned: self.control.plan.has_clones,
            build: self.build_of(node),
            time_ahead: Duration::ZERO,
            retention: None,
            state_hash,
            differs_at,
            schema: self.schema_of(node),
            failed_command: self.control.nodes[node].database.failed.clone(),
            copy: None,
            archive_fault: None,
            certificate_fault: None,
        })
    }

    fn perform_for_node(&mut self, node: usize, action: Action) {
        match action {
            Action::Ask(question) => self.send_question(node, question),
            Action::Respond { id, response } => {
                let process = self.control.nodes[node].process.as_mut();
                if let Some(caller) = process.and_then(|process| process.callers.remove(&id)) {
                    self.respond(node, caller, Some(response));
                }
            }
            Action::AskVoter { addresses, request } => self.ask_voter(node, &addresses, &request),
            Action::AskOwnVoter(request) => self.send_to_voter(node, node, &request),
            Action::DisconnectVoters => self.disconnect_voters(node),
            Action::CatchUpVote(others) => {
                let Some(id) = self.running(node) else { return };
                let delay = self.rng.micros(200..10_000);
                self.after_in_node(delay, id, move |world| world.catch_up_vote(node, &others));
            }
            Action::LogVoters(event) => {
                self.stats.takeovers +=
                    u64::from(matches!(event, voters::Event::TakeoverStarted { .. }));
                self.trace(|| format!("n{node} voters: {event:?}"));
            }
            Action::Replica(order) => {
                if let ReplicaOrder::Recorded(config) = &order {
                    self.check_recorded(node, config);
                }
                let replica = self.process_id(node);
                self.after_if_alive(THREAD_HOP, replica, move |world| {
                    world.execute_order(node, order)
                });
            }
            Action::Files(job) => self.queue_job(node, job),
            Action::CancelFetch => {
                if let Some(process) = &mut self.control.nodes[node].process {
                    process.is_fetch_cancelled = true;
                }
            }
        }
    }

    fn execute_order(&mut self, node: usize, order: ReplicaOrder) {
        use outrigger_replica::internals::Input as ReplicaInput;

        match order {
            ReplicaOrder::Recorded(config) => {
                let coordinator_epoch = config.epoch.number;
                self.deliver_recorded_config(node, RecordedConfig { coordinator_epoch, config });
            }
            ReplicaOrder::QuorumLost(epoch) => self.deliver(node, ReplicaInput::QuorumLost(epoch)),
            ReplicaOrder::HostFault(fault) => self.deliver(node, ReplicaInput::HostFault(fault)),
            ReplicaOrder::StoreLoad(load) => self.deliver(node, ReplicaInput::StoreLoad(load)),
            ReplicaOrder::RequestSwitchover { max_pause } => {
                let Some(core) = self.core(node) else { return };
                let Some(config) = core.config() else { return };
                let request = SwitchoverRequest {
                    to: instance(node),
                    max_pause,
                    epoch: core.epoch(),
                    version: config.version,
                    coordinator_epoch: core.control().coordinator_epoch,
                };
                self.deliver(node, ReplicaInput::Switchover(request));
            }
            // The clients already test linearizable reads, so the simulator's own knowledge
            // replaces one here.
            ReplicaOrder::ConfirmPrimary { id, .. } => {
                let is_primary = self.primary(0) == Some(node);
                let result = if is_primary {
                    Ok(())
                } else {
                    Err(Error::new(ErrorKind::NotPrimary, "it is deposed"))
                };
                self.tell(node, Input::PrimaryConfirmed { id, result });
            }
            ReplicaOrder::TryClone { id } => self.try_clone(node, id),
            ReplicaOrder::LeadRound { id, participants } => self.lead_round(node, id, participants),
            ReplicaOrder::Announce(hash) => self.announce(hash),
        }
    }

    fn ask_voter(&mut self, node: usize, addresses: &[String], request: &VoterRequest) {
        // A node of another generation refuses the connection.
        let is_foreign =
            |host: &usize| self.generation_of(*host).is_some_and(|it| it != request.cluster);
        match self.node_at(addresses).filter(|host| !is_foreign(host)) {
            Some(host) => self.send_to_voter(node, host, request),
            None => {
                let unreachable = voters::Input::Unreachable(request.voter);
                self.send_to_quorum(Duration::from_millis(1), self.process_id(node), unreachable);
            }
        }
    }

    fn catch_up_vote(&mut self, node: usize, others: &[Acceptor]) {
        if let GroupNode { voter: Some(voter), generation_state: None, .. } =
            &mut self.control.nodes[node]
        {
            let result = voter.catch_up(others);
            self.stats.caught_up_voters += u64::from(result == Ok(true));
            self.on_vote_used(node, result.map(drop));
        }
        self.step_node(node, Input::VoteCaughtUp);
    }

    /// Closes the connections of a node to the voters, who notice that if it is their primary.
    fn disconnect_voters(&mut self, node: usize) {
        for other in (0..self.control.nodes.len()).filter(|other| *other != node) {
            let is_reached = !self.is_blocked(node, other)
                && self.generation_of(other) == self.generation_of(node);
            if let Some(voter) = &mut self.control.nodes[other].voter
                && voter.acceptor().accepted().config.primary == instance(node)
                && is_reached
            {
                voter.primary_disconnected();
                self.tell(other, Input::ReplicaChanged);
            }
        }
    }

    /// Restarts a node that has failed, as a service manager would, if that can help.
    fn supervise_failure(&mut self, node: usize) {
        let Some(id) = self.running(node) else { return };
        let GroupNode { process: Some(process), damage, .. } = &mut self.control.nodes[node] else {
            return;
        };
        let Some(failure) = process.core.status().failed.clone() else { return };
        if std::mem::replace(&mut process.has_failed, true) {
            return;
        }

        if matches!(failure, Failure::HasOnlyCopy { .. }) && self.stats.kept_replicas > 0 {
            return self.after_in_node(Duration::ZERO, id, move |world| world.on_only_copy(node));
        }

        // Only the last replica of a group has no peer from which to fetch a state.
        let is_explained = match failure {
            Failure::Unusable(_) => damage.is_some(),
            Failure::Command { .. } => self.control.databases.bad_command.is_some(),
            _ => false,
        };
        if !failure.can_restart_help() && !is_explained {
            return self.record_violation(format!("n{node} fails for good: {failure}"));
        }

        self.trace(|| format!("n{node} fails: {failure}"));
        self.stats.failed_votes += u64::from(matches!(failure, Failure::Vote(_)));
        let delay = self.rng.micros(1_000..300_000);
        self.after_in_node(delay, id, move |world| world.kill(node));
    }

    fn schedule_tick(&mut self, node: usize) {
        let Some(id) = self.running(node) else { return };
        let now = self.now;
        let clock = &self.nodes[node].clock;
        let Some(process) = &mut self.control.nodes[node].process else { return };
        let Some(due) = process.core.deadline().and_then(|at| clock.global_at(at, now)) else {
            return;
        };

        // An event is needed only if it comes before the one that is scheduled already.
        let due = due.max(now.plus(Duration::from_millis(1)));
        if process.tick_at.is_none_or(|scheduled| due < scheduled) {
            process.tick_at = Some(due);
            self.after_in_node(due.since(now), id, move |world| {
                let process = world.control.nodes[node].process.as_mut();
                if process.and_then(|process| process.tick_at.take_if(|at| *at == due)).is_some() {
                    world.step_node(node, Input::Tick);
                }
            });
        }
    }
}
