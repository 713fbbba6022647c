//! Simulated hosts and their agents: processes that start and end, votes, and the orders of
//! coordinators.
//!
//! An agent's state is durable when the agent says so, and nothing else survives a crash. Its voter
//! is the production file format over slots in memory. This module checks two properties. An agent
//! that has accepted a coordinator obeys no coordinator of a lower epoch. An order to rebuild is
//! executed once, unless the agent crashed meanwhile. The production coordinator decides on the
//! orders.

use std::collections::VecDeque;

use bytes::Bytes;
use outrigger_cluster::agent::{
    Action, Agent, AgentRequest, AgentResponse, AgentState, ExitCause, Input, InstanceSpec,
};
use outrigger_cluster::catalog::tables::{Dbid, DesiredState, Rebuild};
use outrigger_cluster::coordinator;
use outrigger_net::rpc::Encoding;
use outrigger_replica::config::dual_slot_file::MemorySlots;
use outrigger_replica::config::voters::{Voter, VoterFile};
use outrigger_replica::config::{Denial, DenialReason};

use super::ClusterSim;
use super::event::{AgentClient, CoordinatorInput, Event, NodeInput};
use super::plan::Bug;
use super::replica_store::ReplicaStore;
use super::votes::VoterDisk;
use crate::checker::Shadow;
use crate::disk::{SimDisk, SimDiskOptions};
use crate::shard_sim::queue::Life;

/// The interval at which a coordinator checks its connections to agents, in microseconds.
const CONNECT_INTERVAL_MICROS: std::ops::Range<u64> = 50_000..120_000;

/// A machine.
pub(super) struct Host {
    pub(super) name: String,
    pub(super) is_up: bool,
    pub(super) agent: Option<Agent>,
    /// Counts the starts of its agent.
    pub(super) life: Life,
    pub(super) is_paused: bool,
    inbox: VecDeque<(AgentClient, AgentRequest)>,
    /// The state that the agent has saved.
    pub(super) agent_state: Bytes,
    pub(super) voter_slots: MemorySlots,
    pub(super) voter: Option<Voter>,
    /// Whether its voter still asks the others, after a start.
    pub(super) is_catching_up: bool,
    pub(super) voter_disk: VoterDisk,
    /// The highest coordinator epoch that the agent has obeyed.
    pub(super) highest_obeyed_epoch: u64,
    /// Unanswered requests: id, client and coordinator epoch.
    pending_requests: Vec<(u64, AgentClient, u64)>,
    last_op: u64,
}

/// A coordinator's connection to an agent.
#[derive(Clone, Copy, Debug)]
pub(super) struct AgentConnection {
    pub(super) conn: u64,
    host: usize,
    /// The start of the agent at the other end.
    agent: Life,
    op: u64,
    blocked_checks: u32,
    /// When the last request arrives. A connection keeps the order of its requests.
    last_arrival: u64,
}

impl Host {
    pub(super) fn new(number: usize, memory: Bytes, voter_slots: MemorySlots) -> Self {
        Self {
            name: format!("h{number}"),
            is_up: true,
            agent: None,
            life: 0,
            is_paused: false,
            inbox: VecDeque::new(),
            agent_state: memory,
            voter_slots,
            voter: None,
            is_catching_up: false,
            voter_disk: VoterDisk::default(),
            highest_obeyed_epoch: 0,
            pending_requests: Vec::new(),
            last_op: 0,
        }
    }

    pub(super) fn agent_address(&self) -> String {
        format!("{}:1", self.name)
    }
}

impl ClusterSim {
    pub(super) fn start_agent(&mut self, host: usize) {
        if self.hosts[host].agent.is_some() || !self.hosts[host].is_up {
            return;
        }
        let mut memory = match AgentState::decode(&self.hosts[host].agent_state) {
            Ok(memory) => memory,
            Err(error) => {
                return self.record_violation(format!(
                    "the agent of h{host} cannot read its state: {error}"
                ));
            }
        };
        memory.coordinator_epoch = memory.coordinator_epoch.max(self.instances_epoch(host));
        let found: Vec<_> = self
            .nodes_on(host)
            .into_iter()
            .filter(|at| self.nodes[*at].has_process())
            .map(|at| (self.nodes[at].dbid, self.nodes[at].pid))
            .collect();
        let rules = self.plan.rules();
        let slots = self.hosts[host].voter_slots.clone();
        let (now, this) = (self.now, &mut self.hosts[host]);
        this.life += 1;
        this.is_paused = false;
        this.inbox.clear();
        this.pending_requests.clear();
        // An agent whose voter file is lost does not vote.
        this.voter = VoterFile::open(Box::new(slots), rules).ok().map(|file| Voter::new(file, now));
        this.is_catching_up = true;
        let mut agent = Agent::new(memory);
        let mut out = Vec::new();
        agent.start(&found, &mut out);
        this.agent = Some(agent);
        let life = this.life;
        self.trace(|| format!("the agent of h{host} starts"));
        self.mix_into_hash(7, host, life);
        let micros = self.network.delay();
        self.schedule_in(micros, Event::VoterCatchUp { host, life });
        self.perform_agent_actions(host, out);
        self.schedule_in(1_000_000, Event::AgentTick { host, life });
    }

    pub(super) fn kill_agent(&mut self, host: usize) {
        if self.hosts[host].agent.take().is_none() {
            return;
        }
        self.trace(|| format!("the agent of h{host} crashes"));
        self.hosts[host].voter = None;
        self.hosts[host].inbox.clear();
        self.hosts[host].life += 1;
        if self.hosts[host].is_up {
            let micros = self.faults.range(10_000..1_500_000);
            self.schedule_in(micros, Event::AgentStart { host });
        }
    }

    pub(super) fn start_host(&mut self, host: usize) {
        if self.outage.host == Some(host) {
            return;
        }
        self.hosts[host].is_up = true;
        self.trace(|| format!("h{host} is up"));
        let micros = self.faults.range(5_000..200_000);
        self.schedule_in(micros, Event::AgentStart { host });
    }

    pub(super) fn on_agent_tick(&mut self, host: usize, life: Life) {
        if self.hosts[host].life != life {
            return;
        }
        self.schedule_in(1_000_000, Event::AgentTick { host, life });
        let mut out = Vec::new();
        let this = &mut self.hosts[host];
        if let Some(agent) = this.agent.as_mut().filter(|_| !this.is_paused) {
            agent.notify_all_watchers(&mut out);
            self.perform_agent_actions(host, out);
        }
    }

    pub(super) fn on_start_again(&mut self, host: usize, life: Life, dbid: Dbid) {
        if self.hosts[host].life != life {
            return;
        }
        if self.hosts[host].is_paused {
            return self.schedule_in(100_000, Event::StartAgain { host, life, dbid });
        }
        self.step_agent(host, Input::StartAgain { dbid });
    }

    fn step_agent(&mut self, host: usize, event: Input) {
        let Some(agent) = &mut self.hosts[host].agent else { return };
        let mut out = Vec::new();
        agent.step(event, &mut out);
        self.perform_agent_actions(host, out);
    }

    /// Executes the actions of an agent as its process does: it saves the state before it answers.
    fn perform_agent_actions(&mut self, host: usize, out: Vec<Action>) {
        let life = self.hosts[host].life;
        let mut waiting = VecDeque::from(out);
        while let Some(out) = waiting.pop_front() {
            if self.hosts[host].life != life {
                return;
            }
            let event = match out {
                Action::Save { number, state: memory } => {
                    match memory.encode() {
                        Ok(bytes) => self.hosts[host].agent_state = bytes,
                        Err(error) => return self.record_violation(error.to_string()),
                    }
                    if self.faults.chance(self.plan.kill_agent_saving_per_mille) && !self.healed {
                        self.counts.count("agents killed after saving");
                        return self.kill_agent(host);
                    }
                    Some(Input::Saved { number })
                }
                Action::Start { dbid, spec: order } => self.start_process(host, dbid, &order),
                Action::StartAgain { dbid } => {
                    let micros = self.faults.range(1_000_000..3_000_000);
                    self.schedule_in(micros, Event::StartAgain { host, life, dbid });
                    None
                }
                Action::Stop { dbid } => {
                    self.stop_process(host, dbid);
                    None
                }
                Action::Remove { dbid, .. } => Some(Input::Removed { dbid }),
                Action::CheckDataDirs { op, specs: orders } => {
                    let half = |dbid: Dbid| {
                        let places = self.nodes_on(host);
                        places.iter().any(|at| {
                            self.nodes[*at].dbid == dbid && self.nodes[*at].is_partly_rebuilt
                        })
                    };
                    let bad = orders.iter().filter(|(dbid, _)| half(*dbid));
                    let bad = bad
                        .map(|(dbid, _)| (*dbid, "it is only partly rebuilt".to_owned()))
                        .collect();
                    Some(Input::DataDirsChecked { op, unusable: bad })
                }
                // This simulator never recovers a lost catalog.
                Action::InspectDataDirs { op, .. } => {
                    Some(Input::DataDirsInspected { op, data: Vec::new() })
                }
                Action::Respond { op, response } => {
                    self.send_agent_response(host, op, response);
                    None
                }
            };
            if let (Some(event), Some(agent)) = (event, &mut self.hosts[host].agent) {
                let mut more = Vec::new();
                agent.step(event, &mut more);
                waiting.extend(more);
            }
        }
    }

    fn node_on_host(&self, host: usize, dbid: Dbid) -> Option<usize> {
        self.nodes_on(host).into_iter().find(|at| self.nodes[*at].dbid == dbid)
    }

    fn start_process(&mut self, host: usize, dbid: Dbid, order: &InstanceSpec) -> Option<Input> {
        let at = self.node_on_host(host, dbid)?;
        if self.outage.nodes.contains(&at) {
            let text = "exit status 2: it stays dead".to_owned();
            return Some(Input::Exited { dbid, cause: ExitCause::Failed, text });
        }
        let agent = self.hosts[host].life;
        let is_rebuild = matches!(order.desired_state, DesiredState::Rebuild(_));
        if is_rebuild && self.executed_rebuilds.insert((dbid.0, order.run), agent) == Some(agent) {
            self.record_violation(format!("h{host} executes order {} for {dbid} twice", order.run));
        }
        if self.nodes[at].has_process() {
            self.record_violation(format!("h{host} starts a second process of {dbid}"));
        }
        let now = self.now;
        self.trace(|| format!("h{host} starts p{at}: {:?} run {}", order.desired_state, order.run));
        let (incarnation, pid) = (self.rng.next_u64(), self.new_id());
        if is_rebuild {
            if !self.can_be_rebuilt(at) {
                // The instance is unchanged.
                self.counts.count("rebuilds refused by the primary");
                self.schedule_in(2_000, Event::OpenLog { at, life: u64::MAX });
                let text = "exit status 2: no primary grants a base backup".to_owned();
                return Some(Input::Exited { dbid, cause: ExitCause::Failed, text });
            }
            self.check_rebuild(at);
        }
        let node = &mut self.nodes[at];
        node.incarnation = incarnation;
        node.pid = u32::try_from(pid).unwrap_or(u32::MAX);
        node.duplicate_incarnation = None;
        node.had_duplicate = false;
        node.replica.life += 1;
        let (life, pid) = (node.replica.life, node.pid);
        if is_rebuild {
            node.is_rebuilding = true;
            node.is_partly_rebuilt = true;
            node.last_rebuild_run = order.run;
            let micros = self.rng.range(20_000..600_000);
            self.counts.count(match order.desired_state {
                DesiredState::Rebuild(Rebuild::Full) => "full rebuilds",
                _ => "incremental rebuilds",
            });
            if self.faults.chance(self.plan.kill_rebuild_per_mille) {
                self.schedule_in(micros / 2, Event::Kill { at, life, row: None });
            }
            self.schedule_in(micros, Event::Rebuilt { at, life });
            return Some(Input::RebuildProgress { dbid, done_bytes: 0, total_bytes: 0 });
        }
        node.opening_since = Some(now);
        if !node.is_created {
            // Removes the files of an earlier attempt.
            node.replica.disk = SimDisk::new(SimDiskOptions::new(node.incarnation));
            node.replica.identity.log = order.log;
            node.replica.identity.segment_bytes = order.segment_bytes;
            let first = self.groups[node.group].config.as_ref();
            let in_sync = first.is_some_and(|config| config.is_in_sync(node.replica.instance));
            if let Err(text) = node.replica.create_files(in_sync) {
                self.record_violation(format!("p{at}: {text}"));
                return None;
            }
            node.is_created = true;
        }
        let slow = self.faults.chance(100) && !self.healed;
        let micros = if slow { 200_000..1_500_000 } else { 3_000..80_000 };
        let micros = self.rng.range(micros);
        if self.nodes[at].is_partly_rebuilt {
            // A partly rebuilt instance does not start.
            self.schedule_in(2_000, Event::OpenLog { at, life: u64::MAX });
            self.nodes[at].opening_since = None;
            let text = "exit status 2: it is only partly rebuilt".to_owned();
            return Some(Input::Exited { dbid, cause: ExitCause::Failed, text });
        }
        self.schedule_in(micros, Event::OpenLog { at, life });
        Some(Input::Started { dbid, pid })
    }

    /// Returns whether a serving primary grants a base backup. It refuses while commits wait for
    /// this replica.
    fn can_be_rebuilt(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        self.groups[node.group].members.iter().filter(|other| **other != at).any(|other| {
            let process = self.nodes[*other].replica.process.as_ref();
            process.is_some_and(|it| it.core.grant_backup(node.replica.instance).is_ok())
        })
    }

    /// Checks that neither a primary nor an in-sync replica is rebuilt.
    fn check_rebuild(&mut self, at: usize) {
        let node = &self.nodes[at];
        let config = self.groups[node.group].config.as_ref();
        if config.is_some_and(|config| config.is_in_sync(node.replica.instance))
            && !self.has_lost_catalog_records
        {
            self.record_violation(format!("p{at} is rebuilt although it is in sync"));
        }
    }

    /// Completes a rebuild: the replica starts with an empty log and streams everything.
    pub(super) fn complete_rebuild(&mut self, at: usize, life: Life) {
        let node = &mut self.nodes[at];
        if node.replica.life != life || !node.is_rebuilding {
            return;
        }
        let seed = self.rng.next_u64();
        let store = if node.group == 0 {
            ReplicaStore::catalog(self.plan.rules())
        } else {
            Ok(ReplicaStore::rows())
        };
        node.replica.disk = SimDisk::new(SimDiskOptions::new(seed));
        node.replica.shadow = Shadow::default();
        match store {
            Ok(store) => node.replica.store = store,
            Err(text) => return self.record_violation(text),
        }
        if let Err(text) = node.replica.create_files(false) {
            return self.record_violation(format!("p{at}: {text}"));
        }
        node.is_partly_rebuilt = false;
        node.is_rebuilding = false;
        node.replica.life += 1;
        let (host, dbid) = (node.host, node.dbid);
        let text = "it exited normally".to_owned();
        self.schedule_in(
            500,
            Event::ProcessExited { host, dbid, cause: ExitCause::Completed, text },
        );
    }

    fn stop_process(&mut self, host: usize, dbid: Dbid) {
        let Some(at) = self.node_on_host(host, dbid) else { return };
        self.trace(|| format!("h{host} stops p{at}"));
        if self.nodes[at].replica.process.is_some() {
            self.deliver(at, NodeInput::Core(outrigger_replica::core::Input::Close));
        } else if self.nodes[at].has_process() {
            self.nodes[at].replica.disk.kill();
            self.end_process(at, ExitCause::Interrupted, "signal 15");
        }
    }

    pub(super) fn on_process_exit(
        &mut self,
        host: usize,
        dbid: Dbid,
        cause: ExitCause,
        text: String,
    ) {
        // An agent that starts later finds the running processes itself.
        if self.hosts[host].agent.is_none() || !self.hosts[host].is_up {
            return;
        }
        if self.hosts[host].is_paused {
            return self.schedule_in(100_000, Event::ProcessExited { host, dbid, cause, text });
        }
        if self.node_on_host(host, dbid).is_some_and(|at| self.nodes[at].has_process()) {
            return;
        }
        if self.plan.bug == Some(Bug::RunAgain)
            && cause == ExitCause::Interrupted
            && let Some(order) = self.hosts[host].agent.as_ref().and_then(|agent| {
                agent
                    .state()
                    .specs
                    .get(&dbid)
                    .filter(|order| order.desired_state.should_run())
                    .cloned()
            })
        {
            self.start_process(host, dbid, &order);
            return;
        }
        self.step_agent(host, Input::Exited { dbid, cause, text });
    }

    // Requests and responses.

    pub(super) fn send_to_agent(&mut self, at: usize, host: &str, request: AgentRequest) {
        let now = self.now.0;
        let delay = self.network.delay();
        let life = self.nodes[at].replica.life;
        let Some(runtime) = &mut self.nodes[at].runtime else { return };
        let Some(connection) = runtime.agents.get_mut(host) else { return };
        connection.op += 1;
        connection.last_arrival = connection.last_arrival.max(now + delay);
        let (conn, op, agent, when) =
            (connection.conn, connection.op, connection.agent, connection.last_arrival - now);
        let host = connection.host;
        let from = AgentClient::Coordinator { at, life, conn, op };
        self.schedule_in(
            when,
            Event::AgentRequest { host, agent, from, request: Box::new(request) },
        );
    }

    /// Delivers a request to an agent. `agent` is the intended start of the agent; `u64::MAX` means
    /// any.
    pub(super) fn deliver_agent_request(
        &mut self,
        host: usize,
        agent: Life,
        from: AgentClient,
        request: AgentRequest,
    ) {
        if self.hosts[host].agent.is_none() || (agent != u64::MAX && self.hosts[host].life != agent)
        {
            return;
        }
        if let AgentClient::Coordinator { at, .. } = from
            && !self.can_reach_agent(self.nodes[at].host, host)
        {
            let micros = self.network.rng.range(10_000..40_000);
            return self.schedule_in(
                micros,
                Event::AgentRequest { host, agent, from, request: Box::new(request) },
            );
        }
        if self.hosts[host].is_paused {
            return self.hosts[host].inbox.push_back((from, request));
        }
        self.handle_agent_request(host, from, request);
    }

    pub(super) fn handle_agent_request(
        &mut self,
        host: usize,
        from: AgentClient,
        request: AgentRequest,
    ) {
        let this = &mut self.hosts[host];
        this.last_op += 1;
        let op = this.last_op;
        let (mut epoch, mut request) = (0, request);
        if let AgentRequest::SetDesiredStates { coordinator_epoch, .. } = &mut request {
            epoch = *coordinator_epoch;
            if self.plan.bug == Some(Bug::ObeyLower)
                && let Some(agent) = &this.agent
            {
                *coordinator_epoch = agent.state().coordinator_epoch.max(epoch);
            }
        }
        this.pending_requests.push((op, from, epoch));
        match self.answer_for_voter(host, &request) {
            Some(response) => self.send_agent_response(host, op, response),
            None => self.step_agent(host, Input::Request { op, request }),
        }
    }

    fn send_agent_response(&mut self, host: usize, op: u64, response: AgentResponse) {
        let this = &mut self.hosts[host];
        let Some(found) = this.pending_requests.iter().position(|(known, ..)| *known == op) else {
            return;
        };
        let (_, asker, epoch) = this.pending_requests.swap_remove(found);
        if matches!(response, AgentResponse::Accepted { .. }) && epoch > 0 {
            let obeyed = this.highest_obeyed_epoch;
            this.highest_obeyed_epoch = obeyed.max(epoch);
            if epoch < obeyed {
                self.record_violation(format!(
                    "the agent of h{host} has obeyed a coordinator of epoch {obeyed} and now obeys \
                     one of epoch {epoch}"
                ));
            }
        }
        if let AgentResponse::Denied(Denial { reason, text }) = &response {
            self.trace(|| format!("the agent of h{host} refuses: {text}"));
            if *reason == DenialReason::StaleEpoch {
                self.counts.count("orders refused by agents");
            }
        }
        let delay = self.network.delay();
        let agent = agent_life(&self.hosts[host]);
        self.schedule_in(
            delay,
            Event::AgentResponse { host, agent, to: asker, response: Box::new(response) },
        );
    }

    pub(super) fn deliver_agent_response(
        &mut self,
        host: usize,
        agent: Life,
        to: AgentClient,
        response: AgentResponse,
    ) {
        let AgentClient::Coordinator { at, life, conn, .. } = to else { return };
        if !self.is_alive(at, life) {
            return;
        }
        if !self.can_reach(host, self.nodes[at].host) {
            let micros = self.network.rng.range(10_000..40_000);
            return self.schedule_in(
                micros,
                Event::AgentResponse { host, agent, to, response: Box::new(response) },
            );
        }
        let name = self.hosts[host].name.clone();
        let Some(runtime) = &self.nodes[at].runtime else { return };
        if runtime.agents.get(&name).is_none_or(|connection| connection.conn != conn) {
            return;
        }
        if let AgentResponse::Status { generation, .. } = &response {
            let seen = *generation;
            self.send_to_agent(at, &name, AgentRequest::Watch { known_generation: seen });
        }
        let input = coordinator::Input::AgentResponse { host: name, response };
        self.deliver(at, NodeInput::Coordinator(CoordinatorInput::Coordinator(input)));
    }

    /// Connects a coordinator to its agents, and reports lost connections to it.
    pub(super) fn update_agent_connections(&mut self, at: usize, life: Life) {
        if !self.is_alive(at, life) {
            return;
        }
        let micros = self.rng.range(CONNECT_INTERVAL_MICROS);
        self.schedule_in(micros, Event::AgentConnectionCheck { at, life });
        if self.nodes[at].replica.clock.is_paused() {
            return;
        }
        self.report_primary_silence(at);
        for host in 0..self.hosts.len() {
            let name = self.hosts[host].name.clone();
            let here = self.nodes[at].host;
            let passes = self.can_reach_agent(here, host) && self.can_reach(host, here);
            let alive = self.hosts[host].agent.is_some();
            let agent = self.hosts[host].life;
            let conn = self.new_id();
            let Some(runtime) = &mut self.nodes[at].runtime else { return };
            let wanted = runtime.agent_hosts.contains(&name);
            let mut connection_change = None;
            match runtime.agents.get_mut(&name) {
                Some(connection) => {
                    connection.blocked_checks =
                        if passes { 0 } else { connection.blocked_checks + 1 };
                    if connection.agent != agent
                        || !alive
                        || connection.blocked_checks > 15
                        || !wanted
                    {
                        runtime.agents.remove(&name);
                        connection_change = Some(false);
                    }
                }
                None if wanted && passes && alive => {
                    let connection = AgentConnection {
                        conn,
                        host,
                        agent,
                        op: 0,
                        blocked_checks: 0,
                        last_arrival: 0,
                    };
                    runtime.agents.insert(name.clone(), connection);
                    connection_change = Some(true);
                }
                None => {}
            }
            if let Some(here) = connection_change {
                let event =
                    coordinator::Input::AgentConnection { host: name.clone(), connected: here };
                self.step_coordinator(at, CoordinatorInput::Coordinator(event));
                if here {
                    self.send_to_agent(at, &name, AgentRequest::Watch { known_generation: 0 });
                }
            }
        }
    }

    pub(super) fn resume_agent(&mut self, host: usize, life: Life) {
        if self.hosts[host].life != life {
            return;
        }
        self.hosts[host].is_paused = false;
        for (from, request) in std::mem::take(&mut self.hosts[host].inbox) {
            if self.hosts[host].life == life && !self.hosts[host].is_paused {
                self.handle_agent_request(host, from, request);
            }
        }
    }
}

const fn agent_life(host: &Host) -> Life {
    host.life
}
