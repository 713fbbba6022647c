//! Simulated hosts and their agents, and the connections over which coordinators give them orders.
//!
//! An agent's state is durable when the agent says so, and nothing else survives a crash. This
//! module checks that an agent that has accepted a coordinator obeys none of a lower epoch.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::{
    Agent, AgentAction, AgentInput, AgentRequest, AgentResponse, AgentState, Dbid, Input,
};
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::voters::{Voter, VoterFile};
use outrigger_replica::internals::{Denial, DenialReason, MemorySlots};
use outrigger_wal::{ClusterId, Micros};

use super::generations::{Question, was_left_out};
use super::instances::dbid;
use super::{Bug, ClusterSim};
use crate::world::ProcessId;

#[derive(Default)]
pub(super) struct Host {
    pub(super) is_up: bool,
    pub(super) agent: Option<Agent>,
    /// Counts the starts and exits of its agent.
    pub(super) process_number: u64,
    pub(super) is_paused: bool,
    /// The requests that arrived while the agent was paused.
    inbox: VecDeque<(Option<Client>, AgentRequest)>,
    /// The state that the agent has saved.
    pub(super) agent_state: Bytes,
    pub(super) voter_slots: MemorySlots,
    pub(super) voter: Option<Voter>,
    /// Whether its voter still asks the others, after a start.
    pub(super) is_catching_up: bool,
    /// Whether this host booted after the other one of a two-host cluster took over, and has
    /// received no order since.
    pub(super) has_booted_too_late: bool,
    /// The latest generation and the highest coordinator epoch in it that the agent has obeyed.
    pub(super) highest_obeyed: (ClusterId, u64),
    /// The latest generation for which its replicas were fenced.
    pub(super) latest_fence: ClusterId,
    pending_requests: BTreeMap<u64, PendingRequest>,
    pub(super) agent_port_closed_until: Micros,
    pub(super) datagrams_closed_until: Micros,
    /// Until when datagrams reach this host although it is cut off otherwise.
    pub(super) only_datagrams_until: Micros,
}

impl Host {
    pub(super) fn new() -> Self {
        Self { is_up: true, ..Self::default() }
    }
}

pub(super) fn host_name(host: usize) -> String {
    format!("h{host}")
}

pub(super) fn agent_address(host: usize) -> String {
    format!("h{host}:1")
}

struct PendingRequest {
    /// `None` if nobody reads the response.
    client: Option<Client>,
    /// The generation and the epoch of the coordinator, if the request is one of its orders.
    order: Option<(ClusterId, u64)>,
    /// Whether the order is of a generation that was started without this host.
    is_to_lost_host: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Client {
    Coordinator(AgentClient),
    ForcedRecovery(Question),
}

/// One connection of one coordinator to one start of an agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct AgentClient {
    coordinator: ProcessId,
    id: u64,
    agent_process_number: u64,
}

pub(super) struct AgentConnection {
    client: AgentClient,
    blocked_checks: u32,
    /// When the last request arrives. A connection keeps the order of its requests.
    last_arrival: Micros,
}

impl ClusterSim {
    pub(super) fn start_agent(&mut self, host: usize) {
        if self.control.hosts[host].agent.is_some() || !self.control.hosts[host].is_up {
            return;
        }

        self.trace(|| format!("the agent of h{host} starts"));
        let mut state = match AgentState::decode(&self.control.hosts[host].agent_state) {
            Ok(state) => state,
            Err(error) => return self.record_violation(format!("the state of h{host}: {error}")),
        };
        let followed = self.instances_epoch(host, state.cluster());
        state.coordinator_epoch = state.coordinator_epoch.max(followed);

        let running = self.nodes_on(host).into_iter().filter(|node| self.is_up(*node));
        let running: Vec<_> =
            running.map(|node| (dbid(node), self.control.instances[node].pid)).collect();
        let is_left_out = was_left_out(&state.generation_state, self.latest_generation());
        let serves_alone = self.control.has_bug(Bug::ServeAlone);
        let started = &mut self.control.hosts[host];
        let mut actions = Vec::new();

        started.process_number += 1;
        started.has_booted_too_late = self.host_count == 2 && running.is_empty() && is_left_out;

        // An agent whose voter file is lost does not vote.
        let file = VoterFile::open(Box::new(started.voter_slots.clone()), self.plan.rules);
        started.voter = file.ok().map(|file| Voter::new(file, self.now));
        started.is_catching_up = true;
        let mut agent = Agent::new(state).with_rules(self.plan.rules);
        if let Some(voter) = &started.voter
            && !serves_alone
        {
            agent.require_generation_check(voter.acceptor(), |dbid| {
                running.iter().any(|(it, _)| *it == dbid)
            });
        }
        started.agent.insert(agent).start(&running, &mut actions);

        let delay = self.network.delay();
        self.after_if_agent_runs(delay, host, move |world| world.catch_up_voter(host));
        self.after_if_agent_runs(Duration::from_secs(1), host, move |world| world.tick_agent(host));
        self.perform_agent_actions(host, actions);
    }

    /// Schedules an event that is dropped if the agent of a host has exited by then.
    pub(super) fn after_if_agent_runs(
        &mut self,
        delay: Duration,
        host: usize,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        let process_number = self.control.hosts[host].process_number;
        self.after(delay, move |world| {
            if world.control.hosts[host].process_number == process_number {
                event(world);
            }
        });
    }

    pub(super) fn kill_agent(&mut self, host: usize) {
        let killed = &mut self.control.hosts[host];
        if killed.agent.take().is_none() {
            return;
        }

        killed.voter = None;
        killed.is_paused = false;
        killed.inbox.clear();
        killed.pending_requests.clear();
        killed.process_number += 1;

        if killed.is_up {
            self.stats.killed_agents += 1;
            let delay = self.faults.micros(10_000..1_500_000);
            self.after(delay, move |world| world.start_agent(host));
        }
        self.trace(|| format!("the agent of h{host} crashes"));
    }

    pub(super) fn resume_agent(&mut self, host: usize) {
        self.control.hosts[host].is_paused = false;
        while let Some((client, request)) = self.control.hosts[host].inbox.pop_front() {
            self.handle_agent_request(host, client, request);
        }
    }

    pub(super) fn start_host(&mut self, host: usize) {
        if self.control.dead_host != Some(host) && !self.control.hosts[host].is_up {
            self.trace(|| format!("h{host} is up"));
            self.control.hosts[host].is_up = true;
            let delay = self.faults.micros(5_000..200_000);
            self.after(delay, move |world| world.start_agent(host));
        }
    }

    fn tick_agent(&mut self, host: usize) {
        self.after_if_agent_runs(Duration::from_secs(1), host, move |world| world.tick_agent(host));
        if let Host { agent: Some(agent), is_paused: false, .. } = &mut self.control.hosts[host] {
            let mut actions = Vec::new();
            agent.notify_all_watchers(&mut actions);
            self.perform_agent_actions(host, actions);
        }
    }

    fn start_again_after(&mut self, delay: Duration, host: usize, dbid: Dbid) {
        self.after_if_agent_runs(delay, host, move |world| {
            if world.control.hosts[host].is_paused {
                return world.start_again_after(Duration::from_millis(100), host, dbid);
            }
            world.step_agent(host, AgentInput::StartAgain { dbid });
        });
    }

    pub(super) fn step_agent(&mut self, host: usize, input: AgentInput) {
        let Some(agent) = &mut self.control.hosts[host].agent else { return };
        let mut actions = Vec::new();
        agent.step(input, &mut actions);
        self.perform_agent_actions(host, actions);
    }

    /// Executes the actions of an agent as its process does: it saves the state before it answers.
    fn perform_agent_actions(&mut self, host: usize, mut actions: Vec<AgentAction>) {
        while !actions.is_empty() {
            let input = self.perform_agent_action(host, actions.remove(0));
            let Some(agent) = &mut self.control.hosts[host].agent else { return };
            let mut more = Vec::new();
            if let Some(input) = input {
                agent.step(input, &mut more);
            }
            actions.append(&mut more);
        }
    }

    /// Returns the result of the action, if the agent learns it at once.
    fn perform_agent_action(&mut self, host: usize, action: AgentAction) -> Option<AgentInput> {
        let nodes = self.nodes_on(host);
        let node_of = |wanted: Dbid| nodes.iter().copied().find(|node| dbid(*node) == wanted);
        match action {
            AgentAction::Save { number, state } => {
                match state.encode() {
                    Ok(bytes) => self.control.hosts[host].agent_state = bytes,
                    Err(error) => self.record_violation(error),
                }

                if self.happens(self.control.plan.faults.kill_agent_saving) {
                    self.kill_agent(host);
                }
                Some(AgentInput::Saved { number })
            }
            AgentAction::Start { dbid, spec } => Some(self.start_process(node_of(dbid)?, &spec)),
            AgentAction::StartAgain { dbid } => {
                let delay = self.faults.micros(1_000_000..3_000_000);
                self.start_again_after(delay, host, dbid);
                None
            }
            AgentAction::Stop { dbid } => {
                self.stop_process(node_of(dbid)?);
                None
            }
            AgentAction::Remove { dbid, .. } => {
                self.on_data_removed(node_of(dbid)?);
                Some(AgentInput::Removed { dbid })
            }
            AgentAction::CheckDataDirs { op, specs } => {
                let unusable = specs.iter().filter_map(|(dbid, _)| {
                    let is_partial = self.control.instances[node_of(*dbid)?].is_partly_rebuilt;
                    is_partial.then(|| (*dbid, "it is only partly rebuilt".to_owned()))
                });
                Some(AgentInput::DataDirsChecked { op, unusable: unusable.collect() })
            }
            AgentAction::InspectDataDirs { op, specs, fenced } => {
                if let Some(fence) =
                    fenced.as_ref().and_then(|generation_state| generation_state.last_fence())
                {
                    self.check_fence(host, fence.generation);
                }

                let delay = self.faults.micros(0..if fenced.is_some() { 200_000 } else { 1_000 });
                self.after_if_agent_runs(delay, host, move |world| {
                    let data = world.inspect_data_dirs(host, &specs, fenced.as_ref());
                    world.step_agent(host, AgentInput::DataDirsInspected { op, data });
                });
                None
            }
            AgentAction::Respond { op, response } => {
                self.send_agent_response(host, op, response);
                None
            }
        }
    }

    /// Sends a request over a coordinator's connection to an agent, if there is one.
    pub(super) fn send_to_agent(&mut self, node: usize, host: usize, request: AgentRequest) {
        let arrival = self.now.plus(self.network.delay());
        let Some(runtime) = &mut self.control.instances[node].runtime else { return };
        let Some(connection) = runtime.agents.get_mut(&host) else { return };
        connection.last_arrival = connection.last_arrival.max(arrival);
        let AgentConnection { client, last_arrival, .. } = *connection;
        self.at(last_arrival, move |world| world.deliver_agent_request(host, client, request));
    }

    /// Sends a request that reaches whichever agent runs then, and whose response nobody reads.
    pub(super) fn post_to_agent(&mut self, delay: Duration, host: usize, request: AgentRequest) {
        self.after(delay, move |world| world.handle_agent_request(host, None, request));
    }

    fn deliver_agent_request(&mut self, host: usize, client: AgentClient, request: AgentRequest) {
        if self.control.hosts[host].process_number != client.agent_process_number {
            return;
        }
        if self.can_reach_agent(self.nodes[client.coordinator.node].host, host) {
            return self.handle_agent_request(host, Some(Client::Coordinator(client)), request);
        }

        let delay = self.network.rng.micros(10_000..40_000);
        self.after(delay, move |world| world.deliver_agent_request(host, client, request));
    }

    pub(super) fn handle_agent_request(
        &mut self,
        host: usize,
        client: Option<Client>,
        mut request: AgentRequest,
    ) {
        let op = self.control.new_id();
        let obeys_lower = self.control.has_bug(Bug::ObeyLower);
        let receiver = &mut self.control.hosts[host];
        let Some(agent) = &receiver.agent else { return };
        if receiver.is_paused {
            return receiver.inbox.push_back((client, request));
        }

        if matches!(
            request,
            AgentRequest::SetRunning { .. } | AgentRequest::SetDesiredStates { .. }
        ) {
            receiver.has_booted_too_late = false;
        }

        let mut pending = PendingRequest { client, order: None, is_to_lost_host: false };
        if let AgentRequest::SetDesiredStates { cluster, coordinator_epoch, .. } = &mut request {
            pending.order = Some((*cluster, *coordinator_epoch));
            pending.is_to_lost_host = was_left_out(&agent.state().generation_state, *cluster);
            if obeys_lower {
                *coordinator_epoch = agent.state().coordinator_epoch.max(*coordinator_epoch);
            }
        }

        receiver.pending_requests.insert(op, pending);
        if matches!(request, AgentRequest::CheckNewDirs { .. }) {
            // Each simulated instance has a disk of its own.
            return self.send_agent_response(host, op, AgentResponse::Accepted { number: None });
        }

        match self.answer_for_voter(host, &request) {
            Some(response) => self.send_agent_response(host, op, response),
            None => self.step_agent(host, AgentInput::Request { op, request }),
        }
    }

    fn send_agent_response(&mut self, host: usize, op: u64, response: AgentResponse) {
        let sender = &mut self.control.hosts[host];
        let Some(pending) = sender.pending_requests.remove(&op) else { return };
        let obeyed = sender.highest_obeyed;
        let order = pending.order.unwrap_or(obeyed);

        match &response {
            AgentResponse::Accepted { .. } if pending.is_to_lost_host => {
                self.record_violation(format!("h{host} was lost, and obeys before its recovery"));
            }
            AgentResponse::Accepted { .. } if order < obeyed => {
                self.record_violation(format!(
                    "the agent of h{host} has obeyed the coordinator {obeyed:?}, and now obeys {order:?}"
                ));
            }
            AgentResponse::Accepted { .. } => sender.highest_obeyed = order,
            AgentResponse::Denied(Denial { reason, text }) => {
                self.trace(|| format!("the agent of h{host} refuses: {text}"));
                if *reason == DenialReason::StaleEpoch {
                    self.stats.refused_orders += 1;
                }
            }
            _ => {}
        }

        let delay = self.network.delay();
        match pending.client {
            Some(Client::Coordinator(client)) => {
                self.deliver_agent_response(delay, host, client, response, pending.is_to_lost_host);
            }
            Some(Client::ForcedRecovery(question)) => {
                self.after(delay, move |world| {
                    world.answer_forced_recovery(question, Ok(response))
                });
            }
            None => {}
        }
    }

    fn deliver_agent_response(
        &mut self,
        delay: Duration,
        host: usize,
        client: AgentClient,
        response: AgentResponse,
        is_from_lost_host: bool,
    ) {
        let node = client.coordinator.node;
        self.after_if_alive(delay, client.coordinator, move |world| {
            if !world.can_reach(host, world.nodes[node].host) {
                let delay = world.network.rng.micros(10_000..40_000);
                return world.deliver_agent_response(
                    delay,
                    host,
                    client,
                    response,
                    is_from_lost_host,
                );
            }
            let Some(runtime) = &world.control.instances[node].runtime else { return };
            if runtime.agents.get(&host).is_none_or(|connection| connection.client != client) {
                return;
            }

            if let AgentResponse::Status { revision, .. } = response {
                world.send_to_agent(
                    node,
                    host,
                    AgentRequest::Watch { known_revision: Some(revision) },
                );
            }

            let input = Input::AgentResponse { host: host_name(host), response };
            world.run_in(node, move |world| {
                world.step_coordinator(node, input);
                if is_from_lost_host {
                    world.check_return_is_reported(node, host);
                }
            });
        });
    }

    /// Connects a coordinator to an agent, or reports to it that the connection is lost.
    pub(super) fn update_agent_connection(&mut self, node: usize, host: usize) {
        let own_host = self.nodes[node].host;
        let passes = self.can_reach_agent(own_host, host) && self.can_reach(host, own_host);
        let Host { ref agent, process_number: agent_process_number, .. } = self.control.hosts[host];
        let agent_runs = agent.is_some();
        let coordinator = self.process_id(node);
        let client = AgentClient { coordinator, id: self.control.new_id(), agent_process_number };

        let Some(runtime) = &mut self.control.instances[node].runtime else { return };
        let connected = match runtime.agents.get_mut(&host) {
            Some(connection) => {
                connection.blocked_checks = if passes { 0 } else { connection.blocked_checks + 1 };
                if connection.client.agent_process_number == agent_process_number
                    && connection.blocked_checks <= 15
                {
                    return;
                }
                runtime.agents.remove(&host);
                false
            }
            None if passes && agent_runs && runtime.agent_hosts.contains(&host_name(host)) => {
                let connection =
                    AgentConnection { client, blocked_checks: 0, last_arrival: self.now };
                runtime.agents.insert(host, connection);
                true
            }
            None => return,
        };

        let input = Input::AgentConnection { host: host_name(host), connected };
        self.step_coordinator(node, input);
        if connected {
            self.send_to_agent(node, host, AgentRequest::Watch { known_revision: None });
        }
    }
}
