//! The state machines above the catalog's replica core, in the processes of coordinator and
//! standby. The quorum client asks the voters. The coordinator acts while its own core serves as
//! primary.
//!
//! Both are driven as the server drives them. A recorded configuration goes to the core and to the
//! coordinator.

use std::collections::{BTreeMap, VecDeque};

use outrigger_cluster::agent::{AgentRequest, AgentState};
use outrigger_cluster::coordinator::{
    self, AlarmKind, Coordinator, CoordinatorIdentity, CoordinatorOptions,
};
use outrigger_net::rpc::Encoding;
use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::config::register::Initiator;
use outrigger_replica::config::voters::{
    self, QuorumClient, QuorumOptions, RegisterValue, VoterList,
};
use outrigger_replica::core::Input;
use outrigger_wal::{Epoch, Micros};

use super::ClusterSim;
use super::agents::AgentConnection;
use super::coordinator_links::is_coordinator_link;
use super::event::{CoordinatorInput, Event};
use super::plan::Bug;
use crate::shard_sim::queue::Life;

/// The state machines above one replica of the catalog.
pub(super) struct CoordinatorRuntime {
    pub(super) quorum: QuorumClient,
    pub(super) coordinator: Coordinator,
    pub(super) next_deadline: Option<Micros>,
    /// Whether it was activated by force since its process started.
    pub(super) was_forced: bool,
    /// The hosts whose agents the coordinator must reach.
    pub(super) agent_hosts: Vec<String>,
    pub(super) agents: BTreeMap<String, AgentConnection>,
}

impl ClusterSim {
    /// Creates the state machines after the process of a catalog replica has opened its log.
    pub(super) fn create_runtime(&mut self, at: usize) {
        let (seed, salt) = (self.rng.u128(), self.rng.u128());
        let node = &self.nodes[at];
        let now = node.replica.clock.node_now(self.now);
        let id = node.replica.identity;
        let Some(store) = node.replica.store.as_catalog() else { return };
        let catalog = store.catalog.clone();
        let rules = self.plan.rules();
        // Like its process, it knows the addresses in its order, but not the ids.
        let agent = AgentState::decode(&self.hosts[node.host].agent_state).unwrap_or_default();
        let voters = agent.specs.get(&node.dbid).map(|it| it.voters.clone()).unwrap_or_default();
        let list = VoterList::new(voters.clone());
        let options = QuorumOptions {
            takeover_millis: self.plan.takeover_millis,
            watch_millis: if self.plan.takeover_millis.is_some() { 100 } else { 1_000 },
            ..QuorumOptions::default()
        };
        let quorum = QuorumClient::new(id.cluster, id.instance, &list, options, rules, salt, now);
        let identity = CoordinatorIdentity {
            cluster: id.cluster,
            instance: id.instance,
            log: id.log,
            segment_bytes: id.segment_bytes,
        };
        let coordinator =
            Coordinator::new(identity, catalog, seed, CoordinatorOptions::default(), now)
                .with_voters(voters);
        let runtime = CoordinatorRuntime {
            quorum,
            coordinator,
            next_deadline: None,
            was_forced: false,
            agent_hosts: Vec::new(),
            agents: BTreeMap::new(),
        };
        self.nodes[at].runtime = Some(runtime);
        let life = self.nodes[at].replica.life;
        self.schedule_in(10_000, Event::AgentConnectionCheck { at, life });
    }

    /// Tells the coordinator that its own core serves in an epoch, or no longer serves.
    pub(super) fn set_coordinator_serving(&mut self, at: usize, epoch: Option<Epoch>) {
        if self.nodes[at].runtime.is_none() {
            return;
        }
        if epoch.is_some() && self.serving_coordinator().is_some_and(|other| other != at) {
            self.counts.count_row(44);
        }
        self.step_coordinator(
            at,
            CoordinatorInput::Coordinator(coordinator::Input::Serving(epoch)),
        );
    }

    /// Tells the quorum client how long its replica has not heard its primary.
    pub(super) fn report_primary_silence(&mut self, at: usize) {
        let replica = &self.nodes[at].replica;
        let (Some(_), Some(process)) = (self.plan.takeover_millis, &replica.process) else {
            return;
        };
        let now = replica.clock.node_now(self.now);
        let core = &process.core;
        let has_other = core.config().is_some_and(|config| config.primary != replica.instance);
        let silence = core.primary_heard_at().map_or(u64::MAX, |heard| now.since(heard) / 1_000);
        let silence = has_other.then(|| u32::try_from(silence).unwrap_or(u32::MAX));
        let silence = CoordinatorInput::Quorum(voters::Input::PrimarySilence(silence));
        self.step_coordinator(at, silence);
    }

    /// Handles the deadlines of both state machines.
    pub(super) fn on_coordinator_deadline(&mut self, at: usize, life: Life) {
        if !self.is_alive(at, life) || self.nodes[at].replica.clock.is_paused() {
            return;
        }
        let Some(runtime) = &mut self.nodes[at].runtime else { return };
        if runtime.next_deadline.is_some_and(|due| due <= self.now) {
            runtime.next_deadline = None;
        }
        self.step_coordinator(at, CoordinatorInput::Quorum(voters::Input::Tick));
        self.step_coordinator(at, CoordinatorInput::Coordinator(coordinator::Input::Tick));
    }

    /// Steps a state machine and executes its actions.
    pub(super) fn step_coordinator(&mut self, at: usize, event: CoordinatorInput) {
        let life = self.nodes[at].replica.life;
        let mut waiting = VecDeque::from([event]);
        while let Some(event) = waiting.pop_front() {
            let now = self.nodes[at].replica.clock.node_now(self.now);
            let node = &mut self.nodes[at];
            let Some(runtime) = &mut node.runtime else { return };
            match event {
                CoordinatorInput::Quorum(event) => {
                    if let Some(process) = &node.replica.process {
                        runtime.quorum.set_position((&process.core).into());
                    }
                    let mut action = Vec::new();
                    runtime.quorum.step(now, event, &mut action);
                    for action in action {
                        self.perform_quorum_action(at, action, &mut waiting);
                    }
                }
                CoordinatorInput::Coordinator(event) => {
                    let mut action = Vec::new();
                    runtime.coordinator.step(now, event, &mut action);
                    self.mix_into_hash(4, at, action.len() as u64);
                    for action in action {
                        self.perform_coordinator_action(at, action, &mut waiting);
                    }
                }
            }
            if !self.is_alive(at, life) {
                return;
            }
        }
        self.schedule_coordinator(at);
    }

    fn schedule_coordinator(&mut self, at: usize) {
        let now = self.now;
        let node = &mut self.nodes[at];
        let (clock, life) = (&node.replica.clock, node.replica.life);
        let Some(runtime) = &mut node.runtime else { return };
        let due = [runtime.quorum.deadline(), runtime.coordinator.deadline()];
        let due = due.into_iter().flatten().min().and_then(|due| clock.global_at(due, now));
        if let Some(due) = due.map(|due| due.max(now.plus(500)))
            && runtime.next_deadline.is_none_or(|known| due < known || known < now)
        {
            runtime.next_deadline = Some(due);
            self.queue.push(due, Event::CoordinatorDeadline { at, life });
        }
    }

    fn perform_quorum_action(
        &mut self,
        at: usize,
        action: voters::Action,
        waiting: &mut VecDeque<CoordinatorInput>,
    ) {
        match action {
            voters::Action::Send(ask) => self.send_voter_request(at, ask),
            voters::Action::Recorded { config } => {
                self.on_catalog_config(&config);
                if let Some(CoordinatorRuntime { quorum, .. }) = &self.nodes[at].runtime {
                    let voters = quorum.recorded_voters().unwrap_or(quorum.voters()).clone();
                    if voters.is_changing() {
                        self.counts.count_row(62);
                    }
                    let value = RegisterValue { config: config.clone(), voters };
                    waiting.push_back(CoordinatorInput::Coordinator(coordinator::Input::Voters(
                        value,
                    )));
                }
                let coordinator_epoch = config.epoch.number;
                let mut own = config.clone();
                let forced =
                    self.nodes[at].runtime.as_ref().is_some_and(|runtime| runtime.was_forced);
                if self.plan.bug == Some(Bug::ForgetForce) && !forced {
                    own.accepted_loss = None;
                }
                let own = coordinator::Input::CatalogConfig { config: own };
                waiting.push_back(CoordinatorInput::Coordinator(own));
                self.step(at, Input::Config { config, coordinator_epoch });
            }
            voters::Action::Activated { outcome, text, .. } => {
                self.trace(|| format!("p{at} is activated: {text}"));
                self.on_activated(at, outcome);
            }
            voters::Action::Denied { denial, .. } => {
                self.trace(|| format!("p{at} is not activated: {denial}"));
                self.on_activation_refused(at, denial.reason);
            }
            voters::Action::Event(event) => {
                self.trace(|| format!("p{at} voters: {event:?}"));
                match event {
                    voters::Event::Preempted { .. } => self.counts.count_row(44),
                    voters::Event::TakeoverStarted { .. } => {
                        self.counts.count("takeovers without an operator");
                    }
                    voters::Event::Deposed { .. } => {
                        self.counts.count("coordinators that learn that they are deposed");
                    }
                    _ => {}
                }
            }
        }
    }

    /// Records a configuration of the catalog itself.
    fn on_catalog_config(&mut self, config: &ShardConfig) {
        let name = |config: &ShardConfig| (config.epoch.number, config.version);
        let group = &mut self.groups[0];
        if group.config.as_ref().is_none_or(|known| name(known) < name(config)) {
            group.config = Some(config.clone());
            group.history.push((config.epoch.number, config.clone()));
            self.mix_into_hash(5, 0, config.version.0);
            self.counts.count("configurations of the catalog");
        }
    }

    fn perform_coordinator_action(
        &mut self,
        at: usize,
        action: coordinator::Action,
        waiting: &mut VecDeque<CoordinatorInput>,
    ) {
        match action {
            coordinator::Action::Append { ticket, record } => {
                let other = *self.epoch_owners.entry(ticket.epoch).or_insert(at);
                if other != at {
                    let epoch = ticket.epoch;
                    self.record_violation(format!(
                        "p{at} and p{other} both append records in epoch {epoch}"
                    ));
                }
                let Some(process) = &self.nodes[at].replica.process else { return };
                match process.core.appender().append_batch(&[&record[..]]) {
                    Ok(_) => self.step(at, Input::Tick),
                    Err(error) => {
                        let text = error.to_string();
                        let not = coordinator::Input::AppendFailed { ticket, text };
                        waiting.push_back(CoordinatorInput::Coordinator(not));
                    }
                }
            }
            coordinator::Action::Send { link, envelope, message } => {
                if is_coordinator_link(link) {
                    self.send_packet(at, link, envelope, message);
                } else {
                    self.on_admin_response(message);
                }
            }
            coordinator::Action::CloseLink(link) => {
                if !is_coordinator_link(link) {
                    return self.on_admin_link_closed(link);
                }
                let life = self.nodes[at].replica.life;
                if let Some((conn, side)) = self.network.find(at, life, link) {
                    self.network.close(self.now, conn, side, &mut self.queue);
                }
            }
            coordinator::Action::ConnectAgents { agents } => {
                if let Some(runtime) = &mut self.nodes[at].runtime {
                    runtime.agent_hosts = agents.into_iter().map(|(host, _)| host).collect();
                    let CoordinatorRuntime { agent_hosts: reach, agents, .. } = runtime;
                    agents.retain(|host, _| reach.contains(host));
                }
            }
            // No rows move in this simulator. The tests of `outrigger-kv` simulate that.
            coordinator::Action::PartitionMapDecided { .. } => {}
            coordinator::Action::SwapCatalogConfig { seen, new } => {
                let by = Initiator::Operator;
                let swap = voters::Input::Swap { seen, new, by };
                waiting.push_back(CoordinatorInput::Quorum(swap));
            }
            coordinator::Action::ChangeVoters(change) => {
                waiting.push_back(CoordinatorInput::Quorum(voters::Input::ChangeVoters(change)));
            }
            coordinator::Action::AskAgent { host, request: ask } => {
                self.send_agent_command(at, &host, ask)
            }
            coordinator::Action::Ping { address, ping } => {
                self.send_heartbeat_request(at, &address, ping)
            }
            coordinator::Action::Event(event) => self.on_coordinator_event(at, event),
        }
    }

    fn send_agent_command(&mut self, at: usize, host: &str, ask: AgentRequest) {
        // No request outlives a start of its agent in reality. This one would revive a lost voter.
        let may_be_late = !matches!(ask, AgentRequest::CreateVoter { .. });
        if may_be_late && self.faults.chance(self.plan.late_command_per_mille) && !self.healed {
            self.counts.count("late orders to agents");
            if let Some(host) = self.hosts.iter().position(|known| known.name == host) {
                let micros = self.faults.range(1_000..5_000_000);
                let ask = Box::new(ask.clone());
                let agent = u64::MAX;
                self.schedule_in(
                    micros,
                    Event::AgentRequest {
                        host,
                        agent,
                        from: super::event::AgentClient::Administrator,
                        request: ask,
                    },
                );
            }
        }
        self.send_to_agent(at, host, ask);
    }

    fn on_coordinator_event(&mut self, at: usize, event: coordinator::Event) {
        self.trace(|| format!("p{at} coordinator: {event:?}"));
        match event {
            coordinator::Event::ServingStarted { .. } => {
                self.counts.count("coordinators that began to serve")
            }
            coordinator::Event::FailoverStarted { to, .. } => {
                self.counts.count("failovers");
                if self.faults.chance(self.plan.kill_promotion_per_mille) && !self.healed {
                    let victim = if self.faults.chance(400) { Some(at) } else { self.node_of(to) };
                    let Some(at) = victim else { return };
                    let life = self.nodes[at].replica.life;
                    let micros = self.faults.range(0..30_000);
                    self.schedule_in(micros, Event::Kill { at, life, row: Some(47) });
                }
            }
            coordinator::Event::Alarm { kind, .. } => {
                self.counts.count("alarms");
                if kind == AlarmKind::Superseded {
                    self.counts.count_row(54);
                }
                if kind == AlarmKind::DuplicateIdentity {
                    self.counts.count_row(56);
                }
            }
            _ => {}
        }
    }

    /// Examines new records of the catalog for configurations of shards.
    pub(super) fn on_catalog_applied(&mut self, at: usize) {
        let applied = self.nodes[at].replica.store.applied();
        if applied <= self.catalog_end {
            return;
        }
        self.catalog_end = applied;
        let Some(store) = self.nodes[at].replica.store.as_catalog() else { return };
        let found: Vec<_> = store.catalog.read(|state| {
            let shards = state.shards.iter();
            shards
                .filter_map(|(id, row)| Some((*id, row.log, row.register.config()?.clone())))
                .collect()
        });
        // The last records of a forced coordinator may be older than this check. They must not
        // count as recorded again.
        let is_tail = std::mem::take(&mut self.is_log_tail_unread);
        let epoch = self.groups[0].config.as_ref().map_or(0, |config| config.epoch.number);
        let mut losses = Vec::new();
        for (shard, _, config) in found {
            let Some(number) = self.groups.iter().position(|group| group.shard == shard) else {
                continue;
            };
            let group = &mut self.groups[number];
            // A coordinator that was forced without all records may know older configurations. It
            // may also record new ones under the same numbers, once all replicas have proved that
            // they know nothing of the missing ones.
            let name = |config: &ShardConfig| (config.epoch.number, config.version);
            let newer = group.config.as_ref().is_none_or(|known| name(known) < name(&config));
            if is_tail && !newer {
                group.history.push((epoch, config));
                continue;
            }
            let instead = !newer
                && self.has_lost_catalog_records
                && group.history.iter().all(|(_, at)| *at != config);
            let known = group.config.as_ref().filter(|_| instead);
            let knows = |at: &usize| {
                let process = self.nodes[*at].replica.process.as_ref();
                let config = process.and_then(|process| process.core.config());
                config.is_some_and(|config| known.is_some_and(|known| *known == **config))
            };
            if let Some(knows) = group.members.iter().find(|at| known.is_some() && knows(at)) {
                let text = format!(
                    "shard {}: p{knows} knows a configuration whose number was assigned again",
                    group.shard
                );
                self.record_violation(text);
                return;
            }
            if newer || instead {
                let version = config.version.0;
                let before = group.config.as_ref().and_then(|known| known.accepted_loss);
                losses.extend(
                    config
                        .accepted_loss
                        .filter(|_| config.accepted_loss != before)
                        .map(|at| (number, at)),
                );
                group.config = Some(config.clone());
                group.history.push((epoch, config));
                self.mix_into_hash(6, at, version);
                self.counts.count("configurations");
            }
        }
        for (group, loss) in losses {
            self.on_loss_recorded(group, loss);
        }
    }
}
