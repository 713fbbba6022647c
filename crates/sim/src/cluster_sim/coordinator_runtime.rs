//! The state machines above the catalog's replica core, in the processes of coordinator and
//! standby. The quorum client asks the voters. The coordinator acts while its own core serves as
//! primary.
//!
//! Both are driven as the server drives them. A recorded configuration goes to the core and to the
//! coordinator.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use outrigger_cluster::internals::{
    AgentRequest, AgentState, AlarmKind, Coordinator, CoordinatorIdentity, CoordinatorOptions,
    Event,
};
use outrigger_net::ShardConfig;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::voters::{
    self, QuorumClient, QuorumOptions, RegisterValue, VoterList,
};
use outrigger_replica::internals::{Action, Input};
use outrigger_replica::{Identity, Initiator};
use outrigger_wal::{ClusterId, Epoch, Micros};

use super::agents::{AgentConnection, host_name};
use super::instances::dbid;
use super::{ClusterSim, DATA_SHARDS};
use crate::world::{FIRST_CONTROL_LINK, config_order, instance, quorum_input};

pub(super) struct CoordinatorRuntime {
    pub(super) quorum: QuorumClient,
    pub(super) coordinator: Coordinator,
    next_deadline: Option<Micros>,
    /// The hosts whose agents the coordinator must reach.
    pub(super) agent_hosts: Vec<String>,
    /// The open connections to agents, by host.
    pub(super) agents: BTreeMap<usize, AgentConnection>,
}

pub(super) enum RuntimeInput {
    Quorum(voters::Input),
    Coordinator(outrigger_cluster::internals::Input),
}

impl From<voters::Input> for RuntimeInput {
    fn from(input: voters::Input) -> Self {
        Self::Quorum(input)
    }
}

impl From<outrigger_cluster::internals::Input> for RuntimeInput {
    fn from(input: outrigger_cluster::internals::Input) -> Self {
        Self::Coordinator(input)
    }
}

/// The inputs that the actions of one step have caused.
type Waiting = VecDeque<RuntimeInput>;

impl ClusterSim {
    pub(super) fn create_runtime(&mut self, node: usize) {
        let seed = self.rng.next_u64();
        let salt = self.rng.u128();
        let own = &self.nodes[node];
        let Some(catalog) = own.store.catalog().cloned() else { return };

        let now = own.clock.node_now(self.now);
        let rules = self.plan.rules;
        let Identity { cluster, instance, log, segment_bytes, .. } = own.identity;

        // Like the real process, it gets the voters' addresses from its order, but not their ids.
        let agent = AgentState::decode(&self.control.hosts[own.host].agent_state);
        let order = agent.ok().and_then(|mut agent| agent.specs.remove(&dbid(node)));
        let voters = order.map(|order| order.voters).unwrap_or_default();
        let list = VoterList::new(voters.clone());
        let takeover_millis = self.control.plan.takeover_millis;
        let watch_millis = if takeover_millis.is_some() { 100 } else { 1_000 };
        let options = QuorumOptions::default()
            .with_takeover(takeover_millis.map(|millis| Duration::from_millis(millis.into())))
            .with_watch_interval(Duration::from_millis(watch_millis));

        let identity = CoordinatorIdentity { cluster, instance, log, segment_bytes };
        let coordinator =
            Coordinator::new(identity, catalog, seed, CoordinatorOptions::default(), now);
        self.control.instances[node].runtime = Some(CoordinatorRuntime {
            quorum: QuorumClient::new(cluster, instance, &list, options, rules, salt, now),
            coordinator: coordinator.with_voters(voters),
            next_deadline: None,
            agent_hosts: Vec::new(),
            agents: BTreeMap::new(),
        });
        self.after_if_alive(Duration::from_millis(10), self.process_id(node), move |world| {
            world.watch_peers(node)
        });
    }

    /// Periodically checks the other replica of the catalog, and the connections to agents.
    fn watch_peers(&mut self, node: usize) {
        let delay = self.rng.micros(50_000..120_000);
        self.after_if_alive(delay, self.process_id(node), move |world| world.watch_peers(node));
        if self.is_paused(node) {
            return;
        }

        if self.control.plan.takeover_millis.is_some() {
            self.report_primary_silence(node);
        }

        let other = 1 - node;
        let answers = self.nodes[other].identity.cluster == self.nodes[node].identity.cluster
            && !self.is_paused(other)
            && self.can_reach(self.nodes[other].host, self.nodes[node].host);
        let core = if answers { self.core(other) } else { None };
        let commit = core.map(|core| core.commit()).unwrap_or_default();
        let progress = outrigger_cluster::internals::Input::CatalogReplicaProgress {
            instance: instance(other),
            connected: core.is_some(),
            durable: commit,
            commit,
            applied: commit,
        };
        self.step_coordinator(node, progress);

        for host in 0..self.host_count {
            self.update_agent_connection(node, host);
        }
    }

    /// Passes a request of the catalog's own replica core to the quorum client.
    pub(super) fn handle_catalog_request(&mut self, node: usize, request: Action) {
        let progress = match request {
            Action::SteppedDown { .. } => return,
            Action::Report { durable, commit, applied, .. } => {
                Some(outrigger_cluster::internals::Input::CatalogReplicaProgress {
                    instance: instance(node),
                    connected: true,
                    durable,
                    commit,
                    applied,
                })
            }
            _ => None,
        };

        if let Some(input) = quorum_input(node, request) {
            self.step_coordinator(node, input);
        }
        if let Some(progress) = progress {
            self.step_coordinator(node, progress);
        }
    }

    /// Tells the coordinator that its own core serves in an epoch, or no longer serves.
    pub(super) fn set_coordinator_serving(&mut self, node: usize, epoch: Option<Epoch>) {
        let host = self.nodes[node].host;
        if epoch.is_some() && self.control.hosts[host].has_booted_too_late {
            self.record_violation(format!("h{host} was lost, and serves after its boot"));
        }

        if self.control.instances[node].runtime.is_some() {
            let has_rival = self.serving_coordinator().is_some_and(|other| other != node);
            if epoch.is_some() && has_rival {
                self.stats.rival_coordinators += 1;
            }
            self.step_coordinator(node, outrigger_cluster::internals::Input::Serving(epoch));
        }
    }

    /// Handles the deadlines of both state machines.
    pub(super) fn tick_coordinator(&mut self, node: usize) {
        if !self.is_paused(node)
            && let Some(runtime) = &mut self.control.instances[node].runtime
        {
            runtime.next_deadline.take_if(|due| *due <= self.now);
            self.step_coordinator(node, voters::Input::Tick);
            self.step_coordinator(node, outrigger_cluster::internals::Input::Tick);
        }
    }

    /// Passes an input to a state machine, or queues it while the process is paused.
    pub(super) fn deliver_to_coordinator(&mut self, node: usize, input: impl Into<RuntimeInput>) {
        let input = input.into();
        self.run_in(node, move |world| world.step_coordinator(node, input));
    }

    /// Steps a state machine and executes its actions.
    pub(super) fn step_coordinator(&mut self, node: usize, input: impl Into<RuntimeInput>) {
        let mut waiting = Waiting::from([input.into()]);
        while let Some(input) = waiting.pop_front()
            && let Some(process) = &self.nodes[node].process
            && let Some(runtime) = &mut self.control.instances[node].runtime
        {
            let now = self.nodes[node].clock.node_now(self.now);
            match input {
                RuntimeInput::Quorum(input) => {
                    let mut actions = Vec::new();
                    runtime.quorum.set_position((&process.core).into());
                    runtime.quorum.step(now, input, &mut actions);
                    runtime.quorum.check_invariants();
                    for action in actions {
                        self.perform_quorum_action(node, action, &mut waiting);
                    }
                }
                RuntimeInput::Coordinator(input) => {
                    let mut actions = Vec::new();
                    let is_tick = matches!(input, outrigger_cluster::internals::Input::Tick);
                    runtime.coordinator.receive(now, input, &mut actions);

                    // A busy process settles once for all events that have gathered.
                    if is_tick || !self.rng.chance_per_mille(200) {
                        runtime.coordinator.settle(&mut actions);
                    }
                    runtime.coordinator.check_invariants();
                    runtime.coordinator.check_catalog_invariants();
                    self.mix_into_hash(node, actions.len() as u64);
                    for action in actions {
                        self.perform_coordinator_action(node, action, &mut waiting);
                    }
                }
            }
        }

        self.schedule_coordinator(node);
    }

    fn schedule_coordinator(&mut self, node: usize) {
        let now = self.now;
        let clock = &self.nodes[node].clock;
        let process = self.process_id(node);
        let Some(runtime) = &mut self.control.instances[node].runtime else { return };

        let due = [runtime.quorum.deadline(), runtime.coordinator.deadline()];
        let due = due.into_iter().flatten().min().and_then(|due| clock.global_at(due, now));
        if let Some(due) = due.map(|due| due.max(now.plus(Duration::from_micros(500))))
            && runtime.next_deadline.is_none_or(|known| due < known || known < now)
        {
            runtime.next_deadline = Some(due);
            self.after_if_alive(due.since(now), process, move |world| world.tick_coordinator(node));
        }
    }

    fn perform_quorum_action(
        &mut self,
        node: usize,
        action: voters::Action,
        waiting: &mut Waiting,
    ) {
        let Some(runtime) = &self.control.instances[node].runtime else { return };
        match action {
            voters::Action::Send(request) => {
                match self.host_at(runtime.quorum.addresses(request.voter)) {
                    // An agent of another generation refuses the connection.
                    Some(host)
                        if self.generation_state_of(host).generation() != request.cluster =>
                    {
                        let unreachable = voters::Input::Unreachable(request.voter);
                        let delay = Duration::from_millis(1);
                        self.send_to_quorum(delay, self.process_id(node), unreachable);
                    }
                    Some(host) => self.send_to_voter(node, host, &request),
                    None => {}
                }
            }
            voters::Action::Recorded { config } => {
                let quorum = &runtime.quorum;
                let voters = quorum.recorded_voters().unwrap_or(quorum.voters()).clone();
                if voters.is_changing() {
                    self.stats.voter_changes += 1;
                }

                let value = RegisterValue { config: config.clone(), voters };
                waiting.push_back(outrigger_cluster::internals::Input::Voters(value).into());
                let known =
                    outrigger_cluster::internals::Input::CatalogConfig { config: config.clone() };
                waiting.push_back(known.into());

                let coordinator_epoch = config.epoch.number;
                if config_order(&self.shard_of(node).config) < config_order(&config) {
                    let generation = self.nodes[node].identity.cluster;
                    self.record_config_in(0, generation, coordinator_epoch, config.clone());
                }
                self.deliver(node, Input::Config { config, coordinator_epoch });
            }
            voters::Action::StepDown(epoch) => self.deliver(node, Input::QuorumLost(epoch)),
            voters::Action::Activated { text, .. } => {
                self.trace(|| format!("n{node} is activated: {text}"));
                self.stats.activations += 1;
            }
            voters::Action::Denied { denial, .. } => {
                self.trace(|| format!("n{node} is not activated: {denial}"));
                self.on_activation_refused(denial.reason);
            }
            voters::Action::Event(event) => {
                self.trace(|| format!("n{node} voters: {event:?}"));
                match event {
                    voters::Event::Preempted { .. } => self.stats.rival_coordinators += 1,
                    voters::Event::TakeoverStarted { .. } => self.stats.takeovers += 1,
                    _ => {}
                }
            }
        }
    }

    fn perform_coordinator_action(
        &mut self,
        node: usize,
        action: outrigger_cluster::internals::Action,
        waiting: &mut Waiting,
    ) {
        use outrigger_cluster::internals::Action;

        match action {
            Action::Append { ticket, record } => {
                let epoch = ticket.epoch;
                let generation = self.nodes[node].identity.cluster;
                let owner = *self.control.epoch_owners.entry((generation, epoch)).or_insert(node);
                if owner != node {
                    self.record_violation(format!("n{node} and n{owner} append in epoch {epoch}"));
                }

                let Some(core) = self.core(node) else { return };
                match core.appender().append_batch(&[&record[..]]) {
                    Ok(_) => self.deliver(node, Input::Tick),
                    Err(error) => {
                        let text = error.to_string();
                        waiting.push_back(
                            outrigger_cluster::internals::Input::AppendFailed { ticket, text }
                                .into(),
                        );
                    }
                }
            }
            Action::Send { link, message, .. } if link.0 < FIRST_CONTROL_LINK.0 => {
                self.on_admin_response(message);
            }
            Action::Send { link, envelope, message } => {
                self.send(node, link, envelope, message, &[]);
            }
            Action::CloseLink(link) => {
                self.on_admin_link_closed(link);
                self.hang_up(node, link);
            }
            Action::ConnectAgents { agents } => {
                if let Some(runtime) = &mut self.control.instances[node].runtime {
                    runtime.agent_hosts = agents.into_iter().map(|(host, _)| host).collect();
                    runtime
                        .agents
                        .retain(|host, _| runtime.agent_hosts.contains(&host_name(*host)));
                }
            }
            // No rows move in this simulator. The tests of `outrigger-kv` simulate that.
            Action::PartitionMapDecided { .. } => {}
            Action::SwapCatalogConfig { seen, new } => {
                waiting
                    .push_back(voters::Input::Swap { seen, new, by: Initiator::Operator }.into());
            }
            Action::ChangeVoters(change) => {
                waiting.push_back(voters::Input::ChangeVoters(change).into());
            }
            Action::Activate { .. } => {
                let op = self.control.new_id();
                self.stats.planned_activations += 1;
                waiting.push_back(voters::Input::Activate { op }.into());
            }
            Action::AskAgent { host, request } => self.send_order(node, &host, request),
            Action::Ping { address, ping } => self.send_heartbeat_request(node, &address, ping),
            Action::Event(event) => self.on_coordinator_event(node, &event),
        }
    }

    fn send_order(&mut self, node: usize, name: &str, request: AgentRequest) {
        let Some(host) = (0..self.host_count).find(|host| host_name(*host) == name) else { return };

        // In reality no request survives a restart of its agent, and a late one of this kind would
        // revive a lost voter.
        let may_be_late = !matches!(request, AgentRequest::CreateVoter { .. });
        if may_be_late && self.happens(self.control.plan.faults.late_order) {
            self.stats.late_orders += 1;
            let delay = self.faults.micros(1_000..5_000_000);
            self.post_to_agent(delay, host, request.clone());
        }
        self.send_to_agent(node, host, request);
    }

    fn on_coordinator_event(&mut self, node: usize, event: &Event) {
        self.trace(|| format!("n{node} coordinator: {event:?}"));
        match event {
            Event::FailoverStarted { to, .. } => {
                self.stats.failovers += 1;
                if self.happens(self.control.plan.faults.kill_promotion) {
                    self.stats.promotion_kills += 1;
                    let victim = match self.node_of(*to) {
                        Some(promoted) if self.faults.chance_per_mille(600) => promoted,
                        _ => node,
                    };
                    let delay = self.faults.micros(0..30_000);
                    self.kill_later(victim, delay);
                }
            }
            Event::OperationStep { .. } => self.on_operation_step(node),
            Event::Alarm { kind, .. } => {
                self.stats.alarms += 1;
                if *kind == AlarmKind::Superseded {
                    self.stats.stale_coordinators += 1;
                }
                if *kind == AlarmKind::DuplicateIdentity {
                    self.stats.duplicate_answers += 1;
                }
            }
            _ => {}
        }
    }

    /// Examines the newly applied records of a catalog for configurations of shards.
    pub(super) fn record_shard_configs(&mut self, node: usize) {
        let generation = self.nodes[node].identity.cluster;
        let store = &self.nodes[node].store;
        let Some(catalog) = store.catalog().cloned() else { return };

        let end = self.control.catalog_ends.entry(generation).or_default();
        if store.applied() <= *end {
            return;
        }
        *end = store.applied();

        let coordinator_epoch = self.shard_of(node).config.epoch.number;
        for number in DATA_SHARDS {
            let id = self.shards[number].id;
            let config = catalog.read(|state| state.shards.get(&id)?.register.config().cloned());
            let Some(config) = config else { continue };

            // A shard that is created in a later generation begins empty there.
            let shard = self.add_generation(number, generation);
            if config_order(&shard.config) < config_order(&config) {
                let before = shard.config.clone();
                self.check_accepted_loss(generation, &before, &config);
                if let Some(primary) = self.node_of(config.primary)
                    && self.control.instances[primary].has_wrong_state
                {
                    self.record_violation(format!("n{primary} is promoted with a wrong state"));
                }
                self.record_config_in(number, generation, coordinator_epoch, config);
            }
        }
    }

    /// Checks that no loss is accepted for a replica while another one that runs has more commits,
    /// except for the primary that the administrator gives up (S10).
    fn check_accepted_loss(
        &mut self,
        generation: ClusterId,
        before: &ShardConfig,
        new: &ShardConfig,
    ) {
        let loss = new.accepted_loss.filter(|_| new.accepted_loss != before.accepted_loss);
        let Some(chosen) = loss.and_then(|loss| self.node_of(loss.instance)) else { return };
        let shard = self.shard_of(chosen);
        let shadow = &self.nodes[chosen].shadow;
        let kept = shard.checker.committed_prefix(shadow, shadow.durable);

        let has_more = |other: &usize| {
            let rival = &self.nodes[*other];
            rival.identity.cluster == generation
                && (before.primary != instance(*other) || rival.shadow.is_damaged)
                && !rival.shadow.holds_lost_commits
                && self.reported_log(*other).is_some_and(|held| held > kept)
        };
        if let Some(other) = shard.nodes.clone().find(has_more) {
            self.record_violation(format!(
                "a loss is accepted for n{chosen}, but n{other} has more"
            ));
        }
    }
}
