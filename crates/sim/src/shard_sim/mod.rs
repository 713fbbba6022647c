//! Shard simulator: the replicas of one shard with their disks and stores, the configuration store,
//! clients, and faults.
//!
//! A run is single-threaded and deterministic. One plan gives one trace hash, in debug and release
//! builds. The replica cores are the production code, driven as the server drives them. The checker
//! examines every step.

mod actions;
pub(crate) mod clients;
mod config_store;
mod coordinator;
mod corruption;
mod faults;
mod group;
pub(crate) mod network;
pub(crate) mod node;
mod operator;
mod outage;
mod plan;
pub(crate) mod queue;
mod repair;
mod run;
mod stale_frames;
mod start;
mod stats;
pub(crate) mod store;
pub(crate) mod trace_format;
mod writes;

use std::fmt::Write as _;
use std::io::Write as _;

use clients::Client;
use config_store::ConfigStore;
use outrigger_net::shard_config::{CommitRule, ConfigVersion, ReplicaInfo, ShardConfig};
use outrigger_replica::core::{Action, Event as CoreEvent, Input};
use outrigger_wal::format::{Block, COMPRESSION_NONE};
use outrigger_wal::recover::DurableMark;
use outrigger_wal::{Epoch, Lsn, Micros};

pub(crate) use config_store::ConfigStoreRequest;
use network::Network;
use node::{Node, instance};
use queue::{ConnectionEvent, Event, Life, Queue};
use trace_format::{format_action, format_config, format_input};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use node::NodeState;
pub use plan::{Faults, GroupPlan, Plan};
pub use run::Outcome;
pub use stats::Stats;
#[cfg(feature = "state-machine")]
pub(crate) use store::UserState;

use crate::checker::{Checker, Shadow, Verdict};
use crate::disk::{SimDisk, SimDiskOptions};
use crate::rng::Rng;

/// An acknowledgement to deliver again later.
#[derive(Clone, Debug)]
pub struct StaleAck(network::Packet);

/// The simulated shard and its environment.
pub struct ShardSim {
    plan: Plan,
    now: Micros,
    queue: Queue,
    nodes: Vec<Node>,
    network: Network,
    config_store: ConfigStore,
    group: group::Group,
    /// No coordinator is running.
    coordinator_down: bool,
    /// A record of the configuration store is being written.
    is_deciding: bool,
    /// The switchover that the coordinator is waiting for.
    pending_switchover: Option<operator::PendingSwitchover>,
    /// The step-down that the coordinator is waiting for. Its target may lack commits.
    pending_step_down: Option<operator::PendingSwitchover>,
    clients: Vec<Client>,
    checker: Checker,
    stats: Stats,
    rng: Rng,
    faults: Rng,
    hash: u64,
    /// Print the trace to standard error.
    tracing: bool,
    violation: Option<String>,
    /// No more faults are injected.
    healed: bool,
    /// The nodes that do not start, although the faults have ended.
    dead: std::collections::BTreeSet<usize>,
    /// When the recorded primary was last seen serving.
    last_served: Micros,
    has_corrupted_block: bool,
    has_rolled_back_disk: bool,
    /// In scripted runs: the last acknowledgement between two nodes.
    acks: std::collections::BTreeMap<(usize, usize), network::Packet>,
}

impl ShardSim {
    /// Creates a new shard: empty logs, all replicas in sync, no process running.
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        let rng = Rng::new(plan.seed);
        let replicas = (0..plan.replicas).map(|node| ReplicaInfo {
            instance: instance(node),
            addresses: (0..plan.networks).map(|at| format!("node-{node}.{at}:1")).collect(),
            in_sync: true,
            excluded: false,
            durable: DurableMark::NONE,
        });
        let mut config = ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch::NONE,
            primary: instance(0),
            replicas: replicas.collect(),
            commit_rule: CommitRule::AllInSync,
            accepted_loss: None,
        };
        if let Some(group) = plan.group {
            group::reduce_to_group(&mut config, group);
        }
        let nodes: Vec<Node> = (0..plan.replicas)
            .map(|node| {
                let seed = rng.fork("disk").next_u64() ^ (node as u64 + 1);
                Node::new(node, SimDisk::new(SimDiskOptions::new(seed)), &plan)
            })
            .collect();
        let clients = (0..plan.clients)
            .map(|client| {
                let mut seeds = rng.fork("clients");
                let seed = seeds.next_u64() ^ (client as u64);
                Client::new(client as u64 + 1, Rng::new(seed))
            })
            .collect();
        let (config_store, created) = ConfigStore::new(config, plan.rules);
        let mut cluster = Self {
            now: Micros(1_000_000),
            queue: Queue::default(),
            nodes,
            network: Network::new(plan.conditions.clone(), rng.fork("network")),
            config_store,
            group: group::Group::default(),
            coordinator_down: false,
            is_deciding: false,
            pending_switchover: None,
            pending_step_down: None,
            clients,
            checker: Checker::default(),
            stats: Stats::default(),
            faults: rng.fork("faults"),
            rng,
            hash: plan.seed,
            tracing: false,
            violation: None,
            healed: false,
            dead: std::collections::BTreeSet::new(),
            last_served: Micros(0),
            has_corrupted_block: false,
            has_rolled_back_disk: false,
            acks: std::collections::BTreeMap::new(),
            plan,
        };
        cluster.record_verdict(created);
        for node in 0..cluster.nodes.len() {
            let in_sync = cluster.is_in_sync(node);
            if let Err(text) = cluster.nodes[node].create_files(in_sync) {
                cluster.record_violation(text);
            }
        }
        if let Some(group) = cluster.plan.group {
            cluster.form_group(group);
        }
        cluster
    }

    /// Lets a copy of this state follow the writes on each replica.
    #[cfg(feature = "state-machine")]
    pub(crate) fn set_user_state(&mut self, state: &dyn UserState) {
        for node in &mut self.nodes {
            node.store.set_user_state(state);
        }
    }

    /// Prints every event to standard error.
    #[must_use]
    pub const fn with_trace(mut self) -> Self {
        self.tracing = true;
        self
    }

    /// Returns the simulated time.
    #[must_use]
    pub const fn now(&self) -> Micros {
        self.now
    }

    /// Returns the counters of this run.
    #[must_use]
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the first violation of a safety or convergence property.
    #[must_use]
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Returns a hash of all events, including those of the disks.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        let disks = self.nodes.iter().map(|node| node.disk.trace_hash());
        disks.fold(self.hash, |hash, disk| xxh3_64_with_seed(&disk.to_le_bytes(), hash))
    }

    /// Returns the recorded configuration.
    #[must_use]
    pub const fn config(&self) -> &ShardConfig {
        self.config_store.config()
    }

    /// Returns all configurations that were ever recorded, oldest first.
    pub fn config_history(&self) -> impl Iterator<Item = &ShardConfig> {
        self.config_store.history().iter().map(|(_, config)| config)
    }

    /// Returns the end of the committed log.
    #[must_use]
    pub const fn committed_end(&self) -> Lsn {
        self.checker.committed_end()
    }

    /// Returns the replica core of a node while its process runs.
    #[must_use]
    pub fn core(&self, node: usize) -> Option<&outrigger_replica::core::ReplicaCore> {
        self.nodes[node].process.as_ref().map(|process| &process.core)
    }

    /// Returns whether a node serves as primary.
    #[must_use]
    pub fn is_serving(&self, node: usize) -> bool {
        self.nodes[node].is_serving()
    }

    /// Returns the disk of a node.
    #[must_use]
    pub fn disk(&self, node: usize) -> &SimDisk {
        &self.nodes[node].disk
    }

    /// Returns whether a node is in the recorded in-sync set.
    #[must_use]
    pub fn is_in_sync(&self, node: usize) -> bool {
        self.config().is_in_sync(instance(node))
    }

    /// Returns the number of the last epoch that the node reported to the configuration store.
    #[must_use]
    pub fn reported_epoch(&self, node: usize) -> u64 {
        self.config_store.durable_floor(instance(node), true).epoch
    }

    /// Starts the process of a node now.
    pub fn restart(&mut self, node: usize) {
        self.start_process(node);
    }

    /// Delivers a configuration to a node, however old it is.
    pub fn deliver_config(&mut self, node: usize, config: ShardConfig) {
        self.deliver_recorded_config(node, (self.config_store.epoch(), config));
    }

    /// Delivers a configuration to a node as a message of the coordinator with this epoch.
    pub fn deliver_config_from(
        &mut self,
        node: usize,
        coordinator_epoch: u64,
        config: ShardConfig,
    ) {
        self.deliver_recorded_config(node, (coordinator_epoch, config));
    }

    /// Returns the last acknowledgement from one node to another, to deliver it again later.
    #[must_use]
    pub fn last_ack(&self, from: usize, to: usize) -> Option<StaleAck> {
        self.acks.get(&(from, to)).cloned().map(StaleAck)
    }

    /// Delivers such an acknowledgement on the newest connection of the two nodes. Returns `false`
    /// if there is none.
    pub fn deliver_stale_ack(&mut self, from: usize, to: usize, late: StaleAck) -> bool {
        let Some(end) = self.network.newest_connection(from, to) else { return false };
        self.deliver_packet(end.node, end.link, late.0);
        true
    }

    /// Tells a primary that the disk of the mirror with this id has failed.
    pub fn deliver_disk_verdict(&mut self, primary: usize, mirror: outrigger_wal::InstanceId) {
        self.deliver(primary, Input::MirrorDiskFailed(mirror));
    }

    /// Appends a record of `bytes` bytes at a node on behalf of client 0. Returns `false` if the
    /// node refuses it.
    pub fn append(&mut self, node: usize, bytes: usize) -> bool {
        let Some(client) = self.clients.first_mut() else { return false };
        let request = client.request_of_size(bytes);
        self.append_request(0, node, request).is_ok()
    }

    /// Returns the number of compressed blocks on a node's disk.
    #[must_use]
    pub fn compressed_blocks(&self, node: usize) -> usize {
        let mut disk = self.nodes[node].disk.duplicate(0).reopen();
        let start = self.nodes[node].process.as_ref().map_or(Lsn::ZERO, |p| p.core.log().start());
        let blocks = outrigger_wal::verify::blocks(&mut disk, start);
        let is_compressed = |block: &Block| block.header().compression != COMPRESSION_NONE;
        blocks.map_or(0, |blocks| blocks.flatten().filter(is_compressed).count())
    }

    fn record_violation(&mut self, text: String) {
        if self.violation.is_none() {
            self.trace(|| format!("VIOLATION: {text}"));
            self.violation = Some(text);
        }
    }

    fn record_verdict(&mut self, verdict: Verdict) {
        if let Err(text) = verdict {
            self.record_violation(text);
        }
    }

    /// Writes a line to the trace if it is enabled. The trace hash depends only on `mix_into_hash`.
    fn trace(&mut self, line: impl FnOnce() -> String) {
        if self.tracing {
            let mut text = String::new();
            if write!(text, "{:>10} ", self.now.0).is_ok() {
                text.push_str(&line());
                if writeln!(std::io::stderr(), "{text}").is_err() {
                    self.tracing = false;
                }
            }
        }
    }

    fn mix_into_hash(&mut self, kind: u64, node: usize, value: u64) {
        let mut bytes = [0; 32];
        for (at, word) in [self.now.0, kind, node as u64, value].into_iter().enumerate() {
            bytes[at * 8..at * 8 + 8].copy_from_slice(&word.to_le_bytes());
        }
        self.hash = xxh3_64_with_seed(&bytes, self.hash);
    }

    fn schedule_in(&mut self, micros: u64, event: Event) {
        self.queue.push(self.now.plus(micros), event);
    }

    /// Runs the next event. Returns `false` if there is none.
    fn run_next_event(&mut self) -> bool {
        let Some((at, event)) = self.queue.pop() else { return false };
        self.now = self.now.max(at);
        self.stats.events += 1;
        self.handle_event(event);
        true
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Deadline { node, life } => self.on_deadline(node, life),
            Event::Disk { node, life } => self.complete_disk_ops(node, life),
            Event::Start { node } => self.start_process(node),
            Event::Resume { node } => self.resume(node),
            Event::Applied { node, life, to } => {
                if self.is_alive(node, life) {
                    self.on_applied(node, to);
                }
            }
            Event::Checkpoint { node, life } => self.begin_checkpoint(node, life),
            Event::Checkpointed { node, life } => self.complete_checkpoint(node, life),
            Event::LogTruncated { node, life, result } => {
                if self.is_alive(node, life) {
                    self.deliver(node, Input::LogTruncated(result));
                }
            }
            Event::Dialled { from, life, link, to } => self.complete_dial(from, life, link, to),
            Event::Connection(wire) => self.handle_connection_event(wire),
            Event::ConfigStoreRequest { from, request: ask } => {
                self.handle_config_store_request(from, *ask)
            }
            Event::RecordedConfig { node, config } => self.deliver_recorded_config(node, *config),
            Event::DeposedConfig { node, config } => self.deliver_deposed_config(node, *config),
            Event::Group(event) => self.handle_group_event(event),
            Event::Decide { epoch } => self.on_record_durable(epoch),
            Event::CoordinatorStart => self.start_coordinator(),
            Event::BroadcastConfig => {
                self.broadcast_config();
                self.schedule_in(300_000, Event::BroadcastConfig);
            }
            Event::Client { client } => self.run_client(client),
            Event::Fault => self.inject_faults(),
            Event::OperatorCheck => self.check_primary(),
            Event::Switchover { node, request: asked } => self.deliver_switchover(node, *asked),
            Event::StepDown { node, request: asked } => self.deliver_step_down(node, *asked),
            Event::Unblock { from, to } => {
                self.network.blocked.remove(&(from, to));
            }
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
                let late = self.network.next_stale(self.now, conn, side, &mut self.queue);
                if let Some((end, packet)) = late
                    && self.is_alive(end.node, end.life)
                {
                    self.stats.stale_frames += 1;
                    self.trace(|| format!("n{} receives a stale {:?}", end.node, packet.message));
                    self.deliver_packet(end.node, end.link, packet);
                }
            }
            ConnectionEvent::Closed { conn, side } => {
                let end = &mut self.network.conns[conn].ends[side];
                if !std::mem::replace(&mut end.closed, true) {
                    let end = *end;
                    if self.is_alive(end.node, end.life) {
                        self.deliver(end.node, Input::Closed(end.link));
                    }
                }
            }
        }
    }

    fn is_alive(&self, node: usize, life: Life) -> bool {
        self.nodes[node].life == life && self.nodes[node].process.is_some()
    }

    /// Passes a recorded configuration to a replica core.
    fn deliver_recorded_config(
        &mut self,
        node: usize,
        (coordinator_epoch, config): config_store::EpochConfig,
    ) {
        self.deliver(node, Input::Config { config, coordinator_epoch });
    }

    fn deliver_packet(
        &mut self,
        node: usize,
        link: outrigger_replica::core::LinkId,
        packet: network::Packet,
    ) {
        let network::Packet { envelope, message, body } = packet;
        self.deliver(node, Input::Frame { link, envelope, message, body });
    }

    /// Passes an input to a replica core, or queues it while the node is paused.
    fn deliver(&mut self, node: usize, event: Input) {
        let paused = self.nodes[node].clock.is_paused();
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        if paused {
            process.inbox.push_back(event);
        } else {
            self.step(node, event);
        }
    }

    fn on_deadline(&mut self, node: usize, life: Life) {
        if !self.is_alive(node, life) || self.nodes[node].clock.is_paused() {
            return;
        }
        let now = self.now;
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        if process.deadline_at.is_some_and(|at| at <= now) {
            process.deadline_at = None;
            self.step(node, Input::Tick);
        }
    }

    /// Steps a replica core, checks its claims, and executes its actions.
    fn step(&mut self, node: usize, event: Input) {
        let mut actions = Vec::new();
        self.trace(|| format!("n{node} <- {}", format_input(&event)));
        let now = self.nodes[node].clock.node_now(self.now);
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        let known = (process.core.control().coordinator_epoch, process.core.control().version);
        let sender_epoch = match &event {
            Input::Config { coordinator_epoch, .. } => Some(*coordinator_epoch),
            _ => None,
        };
        process.core.step(now, event, &mut actions);
        let version = process.core.control().version;
        let deposed =
            sender_epoch.filter(|sender_epoch| *sender_epoch < known.0 && version != known.1);
        let (commit, durable) = (process.core.commit(), process.core.log().durable());
        self.mix_into_hash(
            1,
            node,
            commit.0 ^ durable.0.rotate_left(20) ^ (actions.len() as u64).rotate_left(50),
        );
        if let Some(sender_epoch) = deposed {
            self.record_violation(format!(
                "node {node} knows coordinator epoch {}, but accepts configuration {} of epoch \
                 {sender_epoch}",
                known.0, version.0
            ));
        }
        // The checker must know a new primary before it examines the commits of the same step.
        for said in &actions {
            if let Action::Event(CoreEvent::BecamePrimary { epoch, from }) = said {
                self.on_became_primary(node, *epoch, *from);
            }
        }
        self.check_core(node);
        let life = self.nodes[node].life;
        for actions in actions {
            if !self.is_alive(node, life) {
                return;
            }
            self.perform(node, life, actions);
        }
        self.acknowledge_committed(node);
        self.schedule_wakeups(node);
    }

    fn on_became_primary(&mut self, node: usize, epoch: Epoch, from: Lsn) {
        let Some(process) = self.nodes[node].process.as_ref() else { return };
        // The adopted part of the log is durable by now.
        let log = process.core.log();
        let (durable, hash) = (log.durable(), log.durable_hash());
        self.nodes[node].shadow.add_boundary(durable, hash);
        if self.config_store.config().accepted_loss.is_none_or(|loss| epoch.number >= loss.epoch) {
            // A primary that was promoted after the loss holds only retained commits.
            self.nodes[node].shadow.holds_lost_commits = false;
        }
        let shadow = &self.nodes[node].shadow;
        let verdict = self.checker.check_new_primary(node, epoch, from, shadow);
        self.record_verdict(verdict);
    }

    /// Passes the state of a replica core to the checker after a step.
    fn check_core(&mut self, node: usize) {
        let Some(process) = self.nodes[node].process.as_ref() else { return };
        let core = &process.core;
        let (durable, hash) = (core.log().durable(), core.log().durable_hash());
        let (commit, epoch) = (core.commit(), core.epoch());
        let primary_epoch =
            (core.role() == outrigger_replica::core::Role::Primary).then_some(epoch);
        let served = self.checker.check_serving_epoch(node, core.serving_epoch());
        self.record_verdict(served);
        let shadow = &mut self.nodes[node].shadow;
        shadow.add_boundary(durable, hash);
        shadow.durable = durable;
        shadow.epoch = epoch.number;
        let before = std::mem::replace(&mut shadow.commit, commit);
        if commit < before {
            self.record_violation(format!(
                "node {node} moves its commit LSN from {before} back to {commit}"
            ));
        } else if commit > before
            && (primary_epoch.is_some() || !self.nodes[node].shadow.holds_lost_commits)
        {
            let config = self.config_store.config();
            let in_sync: Vec<usize> =
                (0..self.nodes.len()).filter(|n| config.is_in_sync(instance(*n))).collect();
            let shadows: Vec<&Shadow> = self.nodes.iter().map(|node| &node.shadow).collect();
            let verdict =
                self.checker.check_commit(node, commit, primary_epoch, &shadows, &in_sync);
            self.trace(|| format!("n{node} commits {commit}"));
            self.record_verdict(verdict);
        }
    }

    /// Schedules the next deadline of a replica core and of its disk.
    fn schedule_wakeups(&mut self, node: usize) {
        let now = self.now;
        let life = self.nodes[node].life;
        let due = self.nodes[node].disk.next_due();
        let clock = self.nodes[node].clock.clone();
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        let deadline = process.core.deadline().and_then(|at| clock.global_at(at, now));
        if let Some(at) = deadline.map(|at| at.max(now.plus(200)))
            && process.deadline_at.is_none_or(|known| at < known || known < now)
        {
            process.deadline_at = Some(at);
            self.queue.push(at, Event::Deadline { node, life });
        }
        if let Some(at) = due.map(|at| at.max(now))
            && process.disk_at.is_none_or(|known| at < known)
        {
            process.disk_at = Some(at);
            self.queue.push(at, Event::Disk { node, life });
        }
    }

    fn complete_disk_ops(&mut self, node: usize, life: Life) {
        if !self.is_alive(node, life) {
            return;
        }
        let now = self.now;
        self.nodes[node].disk.advance(now);
        if let Some(process) = self.nodes[node].process.as_mut() {
            process.disk_at = None;
        }
        let mut done = Vec::new();
        outrigger_wal::disk::Disk::reap(&mut self.nodes[node].disk, None, &mut done);
        for (op, result) in done {
            if self.is_alive(node, life) {
                self.deliver(node, Input::Io(op, result));
            }
        }
        if self.is_alive(node, life) {
            self.schedule_wakeups(node);
        }
    }
}
