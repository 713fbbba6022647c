//! Cluster simulator: hosts with voting agents, a coordinator and its standby, shards with a
//! primary and a mirror each, clients, an operator, and faults.
//!
//! A run is single-threaded and deterministic, as in [`crate::shard_sim`], whose disk, network,
//! event queue, nodes and checker it uses. All state machines are the production code, driven as
//! the server drives them.

mod actions;
mod agents;
mod coordinator_links;
mod coordinator_runtime;
mod event;
mod fault_table;
mod faults;
mod heartbeats;
mod images;
mod initial_state;
mod operator;
mod outage;
mod plan;
mod replica_node;
mod replica_store;
mod run;
mod votes;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::core::{Action, Event as CoreEvent, Input, Role};
use outrigger_wal::{InstanceId, Lsn, Micros, ShardId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::agents::Host;
use self::event::{Event, NodeInput};
use self::operator::Operator;
use self::replica_node::ReplicaNode;
use self::writes::ShardClient;
use crate::checker::{Checker, Shadow, Verdict};
use crate::rng::Rng;
use crate::shard_sim::network::Network;
use crate::shard_sim::queue::{ConnectionEvent, Life, Queue};
use crate::shard_sim::trace_format::{format_action, format_input};

pub use fault_table::{Counts, FAULT_TABLE};
pub use plan::{Bug, ClusterFaults, ClusterPlan};
pub use run::{ClusterOutcome, run_cluster};

/// The replicas of one shard and their checker.
#[derive(Debug)]
struct ReplicaGroup {
    shard: ShardId,
    /// The numbers of its nodes. The catalog has its own.
    members: Vec<usize>,
    checker: Checker,
    /// The recorded configuration, once there is one.
    config: Option<ShardConfig>,
    /// All recorded configurations with the coordinator epoch of their time, oldest first.
    history: Vec<(u64, ShardConfig)>,
    /// The number of acknowledged writes.
    commits: u64,
}

/// The simulated cluster. Group 0 is the catalog.
pub struct ClusterSim {
    plan: ClusterPlan,
    now: Micros,
    queue: Queue<Event>,
    network: Network,
    hosts: Vec<Host>,
    nodes: Vec<ReplicaNode>,
    groups: Vec<ReplicaGroup>,
    clients: Vec<ShardClient>,
    operator: Operator,
    /// Blocked directions between hosts, and how many faults block each.
    blocked_directions: BTreeMap<(usize, usize), u32>,
    /// The highest applied LSN of any catalog replica.
    catalog_end: Lsn,
    /// By coordinator epoch: the node that appended records in it.
    epoch_owners: BTreeMap<u64, usize>,
    /// By instance and run: the start of the agent that executed the order.
    executed_rebuilds: BTreeMap<(u16, u64), Life>,
    /// A coordinator was activated by force without all records of the catalog. The cluster need
    /// not converge then.
    has_lost_catalog_records: bool,
    /// The last records of that coordinator's log have not been examined yet.
    is_log_tail_unread: bool,
    /// Until when no datagram reaches a host.
    datagrams_closed: BTreeMap<usize, Micros>,
    /// Until when datagrams reach a host that is cut off otherwise.
    only_datagrams: BTreeMap<usize, Micros>,
    /// Until when no coordinator reaches the agent of a host.
    agent_ports_closed: BTreeMap<usize, Micros>,
    images: images::Images,
    outage: outage::Outage,
    last_id: u64,
    rng: Rng,
    faults: Rng,
    counts: Counts,
    hash: u64,
    tracing: bool,
    violation: Option<String>,
    healed: bool,
    /// The progress of the scenario of a forced activation, and the group that it concerns.
    forced_story: (u32, usize),
    /// Clients send no more writes.
    clients_stopped: bool,
}

impl ClusterSim {
    /// Prints every event to standard error.
    #[must_use]
    pub const fn with_trace(mut self) -> Self {
        self.tracing = true;
        self
    }

    /// Returns a hash of all events, including those of the disks.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        let disks = self.nodes.iter().map(|node| node.replica.disk.trace_hash());
        disks.fold(self.hash, |hash, disk| xxh3_64_with_seed(&disk.to_le_bytes(), hash))
    }

    /// Returns the counters of this run.
    #[must_use]
    pub const fn counts(&self) -> &Counts {
        &self.counts
    }

    fn record_violation(&mut self, text: String) {
        if self.violation.is_none() {
            self.trace(|| format!("VIOLATION: {text}"));
            self.violation = Some(text);
        }
    }

    /// Records a verdict of the checker of one shard.
    fn record_verdict(&mut self, group: usize, verdict: Verdict) {
        if let Err(text) = verdict {
            let shard = self.groups[group].shard;
            self.record_violation(format!("shard {shard}: {text}"));
        }
    }

    fn trace(&mut self, line: impl FnOnce() -> String) {
        if self.tracing && writeln!(std::io::stderr(), "{:>10} {}", self.now.0, line()).is_err() {
            self.tracing = false;
        }
    }

    fn mix_into_hash(&mut self, kind: u64, at: usize, value: u64) {
        let mut bytes = [0; 32];
        for (at, word) in [self.now.0, kind, at as u64, value].into_iter().enumerate() {
            bytes[at * 8..at * 8 + 8].copy_from_slice(&word.to_le_bytes());
        }
        self.hash = xxh3_64_with_seed(&bytes, self.hash);
    }

    fn schedule_in(&mut self, micros: u64, event: Event) {
        self.queue.push(self.now.plus(micros), event);
    }

    /// Returns a new unique number.
    const fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Connection(wire) => self.handle_connection_event(wire),
            Event::Deadline { at, life } => self.on_deadline(at, life),
            Event::Disk { at, life } => self.complete_disk_ops(at, life),
            Event::OpenLog { at, life } => self.open_log(at, life),
            Event::Rebuilt { at, life } => self.complete_rebuild(at, life),
            Event::Resume { at } => self.resume(at),
            Event::Applied { at, life, to } => {
                if self.is_alive(at, life) {
                    self.on_applied(at, to);
                }
            }
            Event::Checkpoint { at, life } => {
                if self.is_alive(at, life) {
                    let micros = self.rng.range(1_000..20_000);
                    self.schedule_in(micros, Event::Checkpointed { at, life });
                }
            }
            Event::Checkpointed { at, life } => self.complete_checkpoint(at, life),
            Event::LogTruncated { at, life, result } => {
                if self.is_alive(at, life) {
                    self.deliver(at, NodeInput::Core(Input::LogTruncated(result)));
                }
            }
            Event::Dialled { from, life, link, to } => self.complete_dial(from, life, link, to),
            Event::CoordinatorLinkCheck { at, life } => self.update_coordinator_link(at, life),
            Event::CoordinatorDeadline { at, life } => self.on_coordinator_deadline(at, life),
            Event::AgentConnectionCheck { at, life } => self.update_agent_connections(at, life),
            Event::VoterRequest { host, from, life, request: ask } => {
                self.deliver_voter_request(host, from, life, &ask)
            }
            Event::VoterReply { host, to, life, reply } => {
                self.deliver_voter_reply(host, to, life, *reply)
            }
            Event::VoterCatchUp { host, life } => self.catch_up_voter(host, life),
            Event::VoterUnreachable { to, life, voter } => {
                self.on_voter_unreachable(to, life, voter)
            }
            Event::AgentRequest { host, agent, from, request: ask } => {
                self.deliver_agent_request(host, agent, from, *ask)
            }
            Event::AgentResponse { host, agent, to, response: reply } => {
                self.deliver_agent_response(host, agent, to, *reply)
            }
            Event::AgentTick { host, life } => self.on_agent_tick(host, life),
            Event::AgentStart { host } => self.start_agent(host),
            Event::AgentResume { host, life } => self.resume_agent(host, life),
            Event::StartAgain { host, life, dbid } => self.on_start_again(host, life, dbid),
            Event::ProcessExited { host, dbid, cause, text: how } => {
                self.on_process_exit(host, dbid, cause, how)
            }
            Event::HostUp { host } => self.start_host(host),
            Event::HeartbeatRequest { from, life, request: ping } => {
                self.deliver_heartbeat_request(from, life, ping)
            }
            Event::Heartbeat { to, life, from, heartbeat: beat } => {
                self.deliver_heartbeat(to, life, from, *beat)
            }
            Event::ConnectionRefused { to, life, instance } => {
                self.deliver_connection_refused(to, life, instance)
            }
            Event::Client { client } => self.run_client(client),
            Event::Fault => self.inject_faults(),
            Event::OperatorCheck => self.run_operator(),
            Event::Kill { at, life, row } => {
                if self.nodes[at].replica.life == life && !self.healed {
                    if let Some(row) = row {
                        self.counts.count_row(row);
                    }
                    self.kill(at);
                }
            }
            Event::Unblock { from, to } => self.unblock_direction(from, to),
            Event::Flap { a, b, left } => self.flap_network(a, b, left),
            Event::Switchover { at, request: asked } => {
                self.deliver(at, NodeInput::Core(Input::Switchover(asked)))
            }
            Event::StepDown { at, request: asked } => {
                self.deliver(at, NodeInput::Core(Input::StepDown(asked)))
            }
            Event::RestoreDisk { at } => self.restore_disk(at),
        }
    }

    fn handle_connection_event(&mut self, wire: ConnectionEvent) {
        match wire {
            ConnectionEvent::Arrive { conn, side } => {
                let arrived = self.network.next_arrival(self.now, conn, side, &mut self.queue);
                if let Some((end, packet)) = arrived {
                    if self.is_alive(end.node, end.life) {
                        self.deliver_packet(end.node, end.link, packet);
                    } else {
                        self.network.keep_stale(self.now, conn, side, packet, &mut self.queue);
                    }
                }
            }
            ConnectionEvent::Stale { conn, side } => {
                let own = self.network.conns[conn].ends[1 - side].link;
                let late = self.network.next_stale(self.now, conn, side, &mut self.queue);
                if let Some((end, packet)) = late
                    && self.is_alive(end.node, end.life)
                    && coordinator_links::is_coordinator_link(own)
                        == coordinator_links::is_coordinator_link(end.link)
                {
                    self.counts.count("frames of old connections");
                    self.deliver_packet(end.node, end.link, packet);
                }
            }
            ConnectionEvent::Closed { conn, side } => {
                let end = &mut self.network.conns[conn].ends[side];
                if !std::mem::replace(&mut end.closed, true) {
                    let end = *end;
                    if self.is_alive(end.node, end.life) {
                        let closed = if coordinator_links::is_coordinator_link(end.link) {
                            NodeInput::CoordinatorLinkClosed(end.link)
                        } else {
                            NodeInput::Core(Input::Closed(end.link))
                        };
                        self.deliver(end.node, closed);
                    }
                }
            }
        }
    }

    fn is_alive(&self, at: usize, life: Life) -> bool {
        self.nodes[at].replica.life == life && self.nodes[at].replica.process.is_some()
    }

    /// Passes an input to a process, or queues it while the process is paused.
    fn deliver(&mut self, at: usize, input: NodeInput) {
        let node = &mut self.nodes[at];
        if node.replica.process.is_none() {
            return;
        }
        if node.replica.clock.is_paused() {
            node.inbox.push_back(input);
            return;
        }
        match input {
            NodeInput::Core(event) => self.step(at, event),
            NodeInput::CoordinatorMessage(link, packet) => {
                self.on_coordinator_message(at, link, packet)
            }
            NodeInput::CoordinatorLinkClosed(link) => self.on_coordinator_link_closed(at, link),
            NodeInput::Coordinator(event) => self.step_coordinator(at, event),
            NodeInput::HeartbeatRequest { from, life, request: ping } => {
                self.answer_heartbeat_request(at, from, life, &ping)
            }
        }
    }

    fn on_deadline(&mut self, at: usize, life: Life) {
        if !self.is_alive(at, life) || self.nodes[at].replica.clock.is_paused() {
            return;
        }
        let now = self.now;
        let Some(process) = self.nodes[at].replica.process.as_mut() else { return };
        if process.deadline_at.is_some_and(|at| at <= now) {
            process.deadline_at = None;
            self.step(at, Input::Tick);
        }
    }

    /// Steps a replica core, checks its claims, and executes its actions.
    fn step(&mut self, at: usize, event: Input) {
        let mut actions = Vec::new();
        self.trace(|| format!("p{at} <- {}", format_input(&event)));
        let now = self.nodes[at].replica.clock.node_now(self.now);
        let Some(process) = self.nodes[at].replica.process.as_mut() else { return };
        let control = process.core.control();
        let known = (control.coordinator_epoch, control.version);
        let sender_epoch = match &event {
            Input::Config { coordinator_epoch, .. } => Some(*coordinator_epoch),
            _ => None,
        };
        process.core.step(now, event, &mut actions);
        let version = process.core.control().version;
        let deposed =
            sender_epoch.filter(|sender_epoch| *sender_epoch < known.0 && version != known.1);
        let (commit, durable) = (process.core.commit(), process.core.log().durable());
        let outs = (actions.len() as u64).rotate_left(50);
        self.mix_into_hash(1, at, commit.0 ^ durable.0.rotate_left(20) ^ outs);
        if let Some(sender_epoch) = deposed {
            self.record_violation(format!(
                "p{at} knows coordinator epoch {}, but accepts configuration {} of epoch {sender_epoch}",
                known.0, version.0
            ));
        }
        for said in &actions {
            if let Action::Event(CoreEvent::BecamePrimary { epoch, from }) = said {
                self.on_became_primary(at, *epoch, *from);
            }
        }
        self.check_core(at);
        let life = self.nodes[at].replica.life;
        for actions in actions {
            if !self.is_alive(at, life) {
                return;
            }
            self.trace(|| format!("p{at} -> {}", format_action(&actions)));
            self.perform(at, life, actions);
        }
        self.acknowledge_committed(at);
        self.schedule_wakeups(at);
    }

    fn on_became_primary(&mut self, at: usize, epoch: outrigger_wal::Epoch, from: Lsn) {
        let node = &mut self.nodes[at];
        let Some(process) = node.replica.process.as_ref() else { return };
        let log = process.core.log();
        let (durable, hash) = (log.durable(), log.durable_hash());
        node.replica.shadow.add_boundary(durable, hash);
        // A primary that was promoted after the loss holds only retained commits.
        let config = self.groups[node.group].config.as_ref();
        let loss = config.and_then(|config| config.accepted_loss);
        if loss.is_none_or(|loss| epoch.number >= loss.epoch) {
            node.replica.shadow.holds_lost_commits = false;
        }
        let (group, slot) = (node.group, node.slot);
        let others = self.groups[group].members.clone();
        let ahead =
            |other: &usize| *other != at && self.nodes[*other].replica.shadow.durable > from;
        if others.iter().any(ahead) {
            self.counts.count_row(53);
        }
        self.counts.count("new primaries");
        let verdict = self.groups[group].checker.check_new_primary(
            slot,
            epoch,
            from,
            &self.nodes[at].replica.shadow,
        );
        self.record_verdict(group, verdict);
    }

    /// Passes the state of a replica core to the checker after a step.
    fn check_core(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let (group, slot) = (node.group, node.slot);
        let Some(process) = node.replica.process.as_ref() else { return };
        let core = &process.core;
        let (durable, hash) = (core.log().durable(), core.log().durable_hash());
        let (commit, epoch) = (core.commit(), core.epoch());
        let primary_epoch = (core.role() == Role::Primary).then_some(epoch);
        let serving = core.serving_epoch();
        let shadow = &mut node.replica.shadow;
        shadow.add_boundary(durable, hash);
        shadow.durable = durable;
        shadow.epoch = epoch.number;
        let holds_lost_commits = shadow.holds_lost_commits;
        let before = std::mem::replace(&mut shadow.commit, commit);
        let served = self.groups[group].checker.check_serving_epoch(slot, serving);
        self.record_verdict(group, served);
        if commit < before {
            self.record_violation(format!(
                "p{at} moves its commit LSN from {before} back to {commit}"
            ));
        } else if commit > before && (primary_epoch.is_some() || !holds_lost_commits) {
            let set = &self.groups[group];
            let in_sync: Vec<usize> = (0..set.members.len())
                .filter(|slot| {
                    let instance = self.nodes[set.members[*slot]].replica.instance;
                    set.config.as_ref().is_some_and(|config| config.is_in_sync(instance))
                })
                .collect();
            let shadows: Vec<&Shadow> =
                set.members.iter().map(|at| &self.nodes[*at].replica.shadow).collect();
            let verdict = self.groups[group].checker.check_commit(
                slot,
                commit,
                primary_epoch,
                &shadows,
                &in_sync,
            );
            self.record_verdict(group, verdict);
        }
    }

    /// Schedules the next deadline of a replica core and of its disk.
    fn schedule_wakeups(&mut self, at: usize) {
        let now = self.now;
        let node = &mut self.nodes[at].replica;
        let life = node.life;
        let due = node.disk.next_due();
        let clock = node.clock.clone();
        let Some(process) = node.process.as_mut() else { return };
        let deadline = process.core.deadline().and_then(|at| clock.global_at(at, now));
        if let Some(when) = deadline.map(|at| at.max(now.plus(200)))
            && process.deadline_at.is_none_or(|known| when < known || known < now)
        {
            process.deadline_at = Some(when);
            self.queue.push(when, Event::Deadline { at, life });
        }
        if let Some(when) = due.map(|at| at.max(now))
            && process.disk_at.is_none_or(|known| when < known)
        {
            process.disk_at = Some(when);
            self.queue.push(when, Event::Disk { at, life });
        }
    }

    fn complete_disk_ops(&mut self, at: usize, life: Life) {
        if !self.is_alive(at, life) {
            return;
        }
        let now = self.now;
        self.nodes[at].replica.disk.advance(now);
        if let Some(process) = self.nodes[at].replica.process.as_mut() {
            process.disk_at = None;
        }
        let mut done = Vec::new();
        outrigger_wal::disk::Disk::reap(&mut self.nodes[at].replica.disk, None, &mut done);
        for (op, result) in done {
            if self.is_alive(at, life) {
                self.nodes[at].disk_activity.remove(&op);
                self.deliver(at, NodeInput::Core(Input::Io(op, result)));
            }
        }
        if self.is_alive(at, life) {
            self.schedule_wakeups(at);
        }
    }

    /// Returns whether messages pass from one host to another.
    fn can_reach(&self, from: usize, to: usize) -> bool {
        !self.blocked_directions.contains_key(&(from, to))
            && self.hosts[from].is_up
            && self.hosts[to].is_up
    }

    /// Returns whether messages pass from a host to the agent of another.
    fn can_reach_agent(&self, from: usize, to: usize) -> bool {
        self.can_reach(from, to) && self.agent_ports_closed.get(&to).is_none_or(|at| *at < self.now)
    }

    /// Returns the delay of each arriving instance of a datagram: none if it is lost, two if it is
    /// duplicated.
    fn message_delays(&mut self) -> Vec<u64> {
        let mut delays = vec![self.network.delay()];
        if self.healed {
            return delays;
        }
        if self.network.rng.chance(self.plan.datagram_loss_per_mille) {
            delays.clear();
        }
        if self.network.rng.chance(self.plan.datagram_duplicate_per_mille) {
            let late = self.network.rng.range(1_000..3_000_000);
            delays.push(late);
        }
        delays
    }

    fn node_of(&self, instance: InstanceId) -> Option<usize> {
        self.nodes.iter().position(|node| node.replica.instance == instance)
    }

    /// Returns the nodes on a host.
    fn nodes_on(&self, host: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].host == host).collect()
    }

    /// Returns the coordinator that serves in the highest epoch, ignoring paused ones.
    fn serving_coordinator(&self) -> Option<usize> {
        let serving = |at: &usize| {
            let node = &self.nodes[*at];
            let runtime = node.runtime.as_ref().filter(|_| !node.replica.clock.is_paused())?;
            runtime.coordinator.serving().map(|epoch| (epoch.number, *at))
        };
        self.groups[0].members.iter().filter_map(serving).max().map(|(_, at)| at)
    }

    /// Passes the partitions between hosts to the network.
    fn update_blocked(&mut self) {
        let mut blocked = BTreeSet::new();
        for (from, to) in self.blocked_directions.keys() {
            for a in self.nodes_on(*from) {
                for b in self.nodes_on(*to) {
                    blocked.insert((a, b));
                }
            }
        }
        self.network.blocked = blocked;
    }
}
