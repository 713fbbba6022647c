//! The state of the model: the replicas, the configuration store, and the events so far.
//!
//! `steps` decides what can happen next, `node` simulates the disk, `connections` the network.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, SessionId, ShardConfig};
use outrigger_replica::internals::{Action, Event, Input, ReplicaCore, Rules};
use outrigger_replica::{DurableReport, Initiator, Register, Role};
use outrigger_wal::internals::disk::{DiskOp, DiskOutput, OpId};
use outrigger_wal::{DurableMark, Epoch, FileId, Lsn, RunningHash};

use super::connections::{Conn, Item, StaleMessage};
use super::node::{NOW, Node, Pending, instance, node_of};

/// The seed of session ids and epoch nonces.
const SESSIONS: u64 = 0x5E55;

/// The configuration store.
#[derive(Clone, Debug)]
pub(super) struct ConfigStore {
    pub(super) register: Register,
    /// Earlier configurations with the coordinator's epoch of their time.
    pub(super) history: Vec<(u64, ShardConfig)>,
    pub(super) coordinator_epoch: u64,
}

/// How much of each bound is used.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct UsedBounds {
    pub(super) crashes: u8,
    pub(super) failovers: u8,
    pub(super) switchovers: u8,
    pub(super) writes: u8,
    pub(super) cuts: u8,
    pub(super) stale_messages: u8,
    pub(super) stale_configs: u8,
    pub(super) reports: u8,
    pub(super) coordinators: u8,
    pub(super) rollbacks: u8,
    pub(super) delays: u8,
}

/// The events of the whole exploration. They are not part of a state.
#[derive(Default, Debug)]
pub struct Coverage {
    pub(super) promotions: AtomicU64,
    pub(super) restart_epochs: AtomicU64,
    pub(super) truncations: AtomicU64,
    pub(super) in_sync_rejoins: AtomicU64,
    pub(super) switchovers: AtomicU64,
    pub(super) commits: AtomicU64,
    pub(super) adopted_tails: AtomicU64,
    pub(super) base_backups_needed: AtomicU64,
    pub(super) below_durable_floor: AtomicU64,
    pub(super) stale_messages: AtomicU64,
}

impl Coverage {
    /// Returns the name and the number of each event.
    #[must_use]
    pub fn counts(&self) -> [(&'static str, u64); 10] {
        [
            ("commits", &self.commits),
            ("failovers served", &self.promotions),
            ("epochs after a restart", &self.restart_epochs),
            ("rejoins by truncation", &self.truncations),
            ("tails adopted", &self.adopted_tails),
            ("in-sync rejoins", &self.in_sync_rejoins),
            ("switchovers", &self.switchovers),
            ("stale messages", &self.stale_messages),
            ("refusals below the durable floor", &self.below_durable_floor),
            ("replicas that need a base backup", &self.base_backups_needed),
        ]
        .map(|(event, count)| (event, count.load(Ordering::Relaxed)))
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// A state of the model.
#[derive(Clone)]
pub(super) struct World {
    pub(super) rules: Rules,
    pub(super) separate_disk_steps: bool,
    pub(super) coverage: Arc<Coverage>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) conns: Vec<Conn>,
    pub(super) config_store: Arc<ConfigStore>,
    /// Proposed configurations that the store has not received yet.
    pub(super) config_requests: Vec<(usize, Arc<(ConfigVersion, ShardConfig)>)>,
    pub(super) reports: Vec<DurableReport>,
    /// Reported step-downs, each with its replica and epoch, that the store has not received yet.
    pub(super) step_downs: Vec<(usize, Epoch)>,
    pub(super) stale_message: Option<StaleMessage>,
    pub(super) used: UsedBounds,
    /// Blocked directions, one bit each; see `steps`.
    pub(super) links_down: u8,
    /// Delayed channels and disks, one bit each.
    pub(super) delayed: u16,
    /// The disks to which a rollback returns.
    pub(super) snapshot: Option<Arc<[super::node::DurableState]>>,
    /// The boundaries of all committed blocks, with their running hashes.
    pub(super) committed: Arc<Vec<(Lsn, RunningHash)>>,
    /// Epochs that ended with a step-down. Nothing may be served in them.
    pub(super) ended_epochs: Vec<Epoch>,
    pub(super) violation: Option<String>,
    pub(super) fingerprint: u64,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, node) in self.nodes.iter().enumerate() {
            match &node.core {
                Some(core) => write!(
                    f,
                    "n{at} {:?} epoch {} v{} end {} durable {} commit {}{}; ",
                    core.role(),
                    core.epoch().number,
                    core.control().version.0,
                    core.log().end(),
                    core.log().durable(),
                    core.commit(),
                    if core.serving_epoch().is_some() { " serving" } else { "" },
                )?,
                None => write!(f, "n{at} down at {}; ", node.durable_end())?,
            }
        }

        let config = self.config();
        let in_sync: Vec<_> =
            (0..self.nodes.len()).filter(|at| config.is_member(instance(*at))).collect();
        write!(
            f,
            "recorded v{} e{} primary {:?} in sync {in_sync:?}; {} connections, {:?}",
            config.version.0,
            config.epoch.number,
            node_of(config.primary),
            self.conns.len(),
            self.used
        )?;

        if let Some(text) = &self.violation {
            write!(f, " VIOLATED: {text}")?;
        }
        Ok(())
    }
}

impl Hash for World {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.fingerprint);
    }
}

impl PartialEq for World {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl World {
    /// Creates a new shard: empty logs, all replicas members, no process running.
    #[must_use]
    pub(super) fn cold(
        rules: Rules,
        nodes: usize,
        min_in_sync: MinInSync,
        coverage: Arc<Coverage>,
    ) -> Self {
        let replicas = (0..nodes).map(|node| ReplicaInfo {
            instance: instance(node),
            addresses: Vec::new(),
            is_member: true,
            excluded: false,
            kind: ReplicaKind::Full,
            durable: DurableMark::NONE,
            command_version: 0,
        });

        let config = ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch::NONE,
            primary: instance(0),
            replicas: replicas.collect(),
            min_in_sync,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        };

        let mut register = Register::default();
        let created = register.create(config.clone());
        let config_store =
            ConfigStore { register, history: vec![(1, config)], coordinator_epoch: 1 };
        let mut world = Self {
            rules,
            separate_disk_steps: false,
            coverage,
            nodes: (0..nodes).map(|node| Arc::new(Node::new(node))).collect(),
            conns: Vec::new(),
            config_store: Arc::new(config_store),
            config_requests: Vec::new(),
            reports: Vec::new(),
            step_downs: Vec::new(),
            stale_message: None,
            used: UsedBounds::default(),
            links_down: 0,
            delayed: 0,
            snapshot: None,
            committed: Arc::new(Vec::new()),
            ended_epochs: Vec::new(),
            violation: created.err().map(|conflict| conflict.to_string()),
            fingerprint: 0,
        };
        world.update_fingerprint();
        world
    }

    /// Starts the exploration in this state, with blocked directions and disks that can roll back
    /// to it.
    pub(super) fn begin_exploration(&mut self, down: u8, bounds: &super::Bounds) {
        self.links_down = down;
        self.separate_disk_steps = bounds.separate_disk_steps;
        let stored = self.nodes.iter().map(|node| node.durable.clone());
        self.snapshot = (bounds.rollbacks > 0).then(|| stored.collect());
        self.stale_message = None;
        self.update_fingerprint();
    }

    #[expect(clippy::expect_used, reason = "the register was created with a configuration")]
    pub(super) fn config(&self) -> &ShardConfig {
        self.config_store.register.config().expect("a configuration")
    }

    pub(super) fn core(&self, node: usize) -> Option<&ReplicaCore> {
        self.nodes.get(node).and_then(|node| node.core.as_ref())
    }

    pub(super) fn node(&mut self, node: usize) -> &mut Node {
        Arc::make_mut(&mut self.nodes[node])
    }

    pub(super) fn record_violation(&mut self, text: impl Into<String>) {
        self.violation.get_or_insert_with(|| text.into());
    }

    /// Passes an input to a replica, and then all inputs that follow at once.
    pub(super) fn step(&mut self, node: usize, event: Input) {
        let mut events = VecDeque::from([event]);
        let mut actions = Vec::new();
        while let Some(event) = events.pop_front() {
            let before = self.commit_of(node);
            let free = matches!(event, Input::Connected(_)).then(|| self.free_session());
            let starts = self.nodes[node].starts;
            let Some(core) = self.node(node).core.as_mut() else { return };

            match free {
                Some(free) => core.set_random_state(SESSIONS, free),
                None => {
                    let seed = (node as u64 + 1) << 32 | starts;
                    core.set_random_state(seed, core.control().version.0 * 64);
                }
            }

            core.step(NOW, event, &mut actions);
            core.check_invariants();
            core.forget_closed_links();
            self.check_core(node, before);

            for action in actions.drain(..) {
                self.perform(node, action, &mut events);
            }

            // A replica dials again at once, because the network decides what happens first.
            if events.is_empty()
                && let Some(core) = self.node(node).core.as_mut()
                && core.expire_timer(outrigger_replica::internals::Timer::Redial)
            {
                events.push_back(Input::Tick);
            }
        }
    }

    fn commit_of(&self, node: usize) -> Lsn {
        self.core(node).map_or(Lsn::ZERO, ReplicaCore::commit)
    }

    /// Returns the lowest number that draws an unused session id.
    fn free_session(&self) -> u64 {
        let mut known = Vec::new();
        for node in &self.nodes {
            if let Some(core) = &node.core {
                core.sessions(&mut known);
            }
        }

        for item in self.conns.iter().flat_map(|conn| conn.in_flight.iter().flatten()) {
            if let Item::Frame(packet) = item {
                known.push(packet.envelope.session);
            }
        }

        known.extend(self.stale_message.iter().map(|stale| stale.packet.envelope.session));
        let session = |drawn| {
            SessionId(u64::try_from(ReplicaCore::random_after(SESSIONS, drawn) >> 64).unwrap_or(1))
        };
        (0..).find(|drawn| !known.contains(&session(*drawn))).unwrap_or(0)
    }

    fn perform(&mut self, node: usize, action: Action, events: &mut VecDeque<Input>) {
        match action {
            Action::Io(op, io) => self.submit_disk_op(node, op, io, events),
            Action::Dial { link, peer, .. } => {
                if let Some(peer) = node_of(peer) {
                    self.node(node).dialling[peer] = Some(link);
                }
            }
            Action::Hangup(link) => self.close_link(node, link),
            Action::Send { link, envelope, message, body } => {
                self.send(node, link, envelope, message, &body);
            }
            Action::ReadConfig | Action::SwitchoverFailed { .. } => {}
            Action::SwapConfig { expected, new } => {
                if expected == self.config().version
                    && !self
                        .config_requests
                        .iter()
                        .any(|(from, swap)| *from == node && swap.1 == new)
                {
                    self.config_requests.push((node, Arc::new((expected, new))));
                }
            }
            Action::Report { epoch, durable, .. } => {
                let report =
                    DurableReport { instance: instance(node), epoch: epoch.number, durable };
                let mut register = self.config_store.register.clone();
                let is_news =
                    register.report(&report).is_ok() && register != self.config_store.register;
                if is_news && !self.reports.contains(&report) {
                    self.reports.push(report);
                }
            }
            Action::SteppedDown { epoch, .. } => {
                if epoch == self.config().epoch && !self.step_downs.contains(&(node, epoch)) {
                    self.step_downs.push((node, epoch));
                }
                if !self.ended_epochs.contains(&epoch) {
                    self.ended_epochs.push(epoch);
                }
            }
            Action::Apply(blocks) => {
                if let Some(last) = blocks.last() {
                    events.push_back(Input::Applied(last.end()));
                }
            }
            Action::TruncateLog { at, hash } => {
                let pending = Pending::TruncateLog(at, hash);
                self.node(node).pending.push_back(pending);
                if !self.separate_disk_steps {
                    self.finish_oldest_disk_op(node, events);
                }
            }
            Action::Event(event) => self.on_core_event(node, event),
            // No store of the model runs ahead.
            Action::ReopenStore | Action::Closed => {}
        }
    }

    fn on_core_event(&mut self, node: usize, event: Event) {
        match event {
            Event::Serving { epoch } => {
                let core = self.core(node);
                let promoted = core.is_some_and(|core| core.counters().promotions > 0);
                count(if promoted {
                    &self.coverage.promotions
                } else {
                    &self.coverage.restart_epochs
                });

                if self.ended_epochs.contains(&epoch) {
                    self.record_violation(format!(
                        "n{node} serves in epoch {epoch} after a step-down"
                    ));
                }
            }
            // A candidate that has been superseded may still begin its epoch, but commits nothing
            // in it.
            Event::BecamePrimary { epoch, .. } if epoch == self.config().epoch => {
                let (end, hash) = self.committed.last().copied().unwrap_or_default();
                if end > Lsn::ZERO && self.nodes[node].hash_at(end) != Some(hash) {
                    self.record_violation(format!("n{node} begins an epoch without commit {end}"));
                }
            }
            Event::JoinedInSync { .. } => count(&self.coverage.in_sync_rejoins),
            Event::LogTruncated(_) => count(&self.coverage.truncations),
            Event::NeedsBaseBackup { .. } => count(&self.coverage.base_backups_needed),
            Event::BelowDurableFloor { .. } => count(&self.coverage.below_durable_floor),
            Event::ForeignNonce { ours, theirs } => {
                self.record_violation(format!(
                    "n{node}: one epoch number with two nonces, {ours} and {theirs}"
                ));
            }
            Event::Failed { text, .. } => self.record_violation(format!("n{node} failed: {text}")),
            _ => {}
        }
    }

    fn submit_disk_op(&mut self, node: usize, op: OpId, io: DiskOp, events: &mut VecDeque<Input>) {
        match io {
            // Only a bulk load defers its syncs, and this disk makes every write durable.
            DiskOp::Write { file: FileId::Segment(_), dsync: false, .. } => {
                self.record_violation(format!("n{node} defers a sync, which is not modelled"));
            }
            DiskOp::Write { file: FileId::Segment(segment), at, parts, .. } => {
                match Node::blocks_of(segment, at, &parts) {
                    Ok(blocks) => {
                        self.node(node).pending.push_back(Pending::Blocks(op, blocks));
                    }
                    Err(text) => self.record_violation(text),
                }
            }
            DiskOp::Write { file: FileId::Control(_), parts, .. } => {
                let bytes = parts.into_iter().next().unwrap_or_default();
                if self.separate_disk_steps {
                    self.node(node).pending.push_back(Pending::ControlSlot(op, bytes));
                } else {
                    self.node(node).durable.write_control(bytes);
                    events.push_back(Input::Io(op, Ok(DiskOutput::Done)));
                }
            }
            DiskOp::Read { at, len, .. } => {
                let bytes = self.nodes[node].bytes(at, len);
                events.push_back(Input::Io(op, Ok(DiskOutput::Bytes(bytes))));
            }
            // The next segment is created at once.
            _ => events.push_back(Input::Io(op, Ok(DiskOutput::Done))),
        }
    }

    /// Completes the oldest operation of a disk.
    pub(super) fn complete_oldest_disk_op(&mut self, node: usize) {
        let mut events = VecDeque::new();
        self.finish_oldest_disk_op(node, &mut events);
        for event in events {
            self.step(node, event);
        }
    }

    fn finish_oldest_disk_op(&mut self, node: usize, events: &mut VecDeque<Input>) {
        match self.node(node).pending.pop_front() {
            Some(Pending::Blocks(op, blocks)) => {
                self.node(node).durable.blocks.extend(blocks);
                events.push_back(Input::Io(op, Ok(DiskOutput::Done)));
            }
            Some(Pending::ControlSlot(op, bytes)) => {
                self.node(node).durable.write_control(bytes);
                events.push_back(Input::Io(op, Ok(DiskOutput::Done)));
            }
            Some(Pending::TruncateLog(at, hash)) => {
                let lost = self.committed.last().filter(|(end, hash)| {
                    at < *end && self.nodes[node].hash_at(*end) == Some(*hash)
                });
                if lost.is_some() {
                    self.record_violation(format!("n{node} truncates committed log at {at}"));
                }

                match self.node(node).truncate_log(at, hash) {
                    Ok(result) => events.push_back(Input::LogTruncated(Box::new(result))),
                    Err(text) => self.record_violation(text),
                }
            }
            None => {}
        }
    }

    /// Checks a replica after its step.
    fn check_core(&mut self, node: usize, before: Lsn) {
        let Some(core) = self.core(node) else { return };
        let commit = core.commit();
        let serving = core.serving_epoch();
        let is_primary = core.role() == Role::Primary;
        let epoch = core.epoch();
        let commits_in = core.committing_epoch();

        if commit < before {
            self.record_violation(format!(
                "n{node} moves its commit LSN from {before} back to {commit}"
            ));
        }

        if let Some(epoch) = serving.filter(|epoch| self.ended_epochs.contains(epoch)) {
            self.record_violation(format!("n{node} serves in epoch {epoch} after a step-down"));
        }

        let committing =
            self.nodes.iter().filter_map(|other| other.core.as_ref()?.committing_epoch());
        if let Some(own) = commits_in
            && committing.filter(|other| other.number == own.number).count() > 1
        {
            self.record_violation("two replicas commit as primary in one epoch");
        }

        if commit > before {
            self.check_commit(node, commit, is_primary.then_some(epoch));
        }
    }

    /// Checks a commit LSN: all replicas must agree on the log before it.
    fn check_commit(&mut self, node: usize, commit: Lsn, primary_epoch: Option<Epoch>) {
        let (committed_end, committed_hash) = self.committed.last().copied().unwrap_or_default();
        if commit <= committed_end {
            let known = self.committed.iter().find(|(end, _)| *end == commit);
            let own_hash = self.nodes[node].hash_at(commit);
            if known.map(|(_, hash)| *hash) != own_hash {
                self.record_violation(format!("n{node} commits {commit} with a different history"));
            }
            return;
        }

        let Some(epoch) = primary_epoch else {
            self.record_violation(format!(
                "n{node} takes {commit} as committed, but no primary has committed it"
            ));
            return;
        };

        if self.nodes[node].hash_at(committed_end) != Some(committed_hash) {
            self.record_violation(format!(
                "n{node} commits {commit} in epoch {}, but lacks acknowledged records up to {}",
                epoch.number, committed_end
            ));
            return;
        }

        let hash = self.nodes[node].hash_at(commit);
        let holds =
            |other: &&Arc<Node>| other.durable_end() >= commit && other.hash_at(commit) == hash;
        let copies = self.nodes.iter().filter(holds).count();
        let promised = match self.config().min_in_sync {
            MinInSync::One => self.config().write_quorum(),
            MinInSync::Two => 2,
        };
        if copies + usize::from(self.used.rollbacks) < promised {
            self.record_violation(format!("n{node} commits {commit} on {copies} disks"));
        }

        count(&self.coverage.commits);
        let blocks = &self.nodes[node].durable.blocks;
        let new_commits =
            blocks.iter().filter(|block| block.end() > committed_end && block.end() <= commit);
        let new_commits: Vec<_> =
            new_commits.map(|block| (block.end(), block.hash_after())).collect();
        Arc::make_mut(&mut self.committed).extend(new_commits);
    }

    /// Updates the fingerprint of everything that determines the future, and nothing else.
    pub(super) fn update_fingerprint(&mut self) {
        let mut hasher = DefaultHasher::new();
        for at in 0..self.nodes.len() {
            let Some(node) = self.nodes.get_mut(at) else { continue };
            // A shared node is unchanged, so its fingerprint is still valid.
            if let Some(node) = Arc::get_mut(node) {
                node.update_fingerprint();
            }
            self.nodes[at].fingerprint.hash(&mut hasher);
        }

        for conn in &self.conns {
            for end in &conn.ends {
                let knows = self.core(end.node).map(|core| core.link_kind(end.link));
                (end.node, end.is_open, knows.filter(|_| end.is_open)).hash(&mut hasher);
            }

            for direction in &conn.in_flight {
                for item in direction {
                    match item {
                        Item::Frame(packet) => packet.fingerprint.hash(&mut hasher),
                        Item::Closed => 1u64.hash(&mut hasher),
                    }
                }
                direction.len().hash(&mut hasher);
            }
            conn.is_cut.hash(&mut hasher);
        }

        self.conns.len().hash(&mut hasher);
        (self.config(), self.config_store.coordinator_epoch).hash(&mut hasher);
        self.config_store.register.durable_floors().hash(&mut hasher);

        // The order of the requests does not matter.
        let mut swaps = 0u64;
        for (from, swap) in &self.config_requests {
            let mut item_hasher = DefaultHasher::new();
            (from, &swap.1).hash(&mut item_hasher);
            swaps = swaps.wrapping_add(item_hasher.finish());
        }

        let mut reports = 0u64;
        for report in &self.reports {
            let mut item_hasher = DefaultHasher::new();
            report.hash(&mut item_hasher);
            reports = reports.wrapping_add(item_hasher.finish());
        }

        (swaps, reports, &self.step_downs).hash(&mut hasher);
        self.stale_message
            .as_ref()
            .map(|stale| (stale.from, stale.to, stale.packet.fingerprint))
            .hash(&mut hasher);
        (self.used, self.links_down, self.delayed, &self.ended_epochs).hash(&mut hasher);
        self.committed.last().map(|(end, hash)| (end, hash.0)).hash(&mut hasher);
        self.violation.is_some().hash(&mut hasher);
        self.fingerprint = hasher.finish();
    }

    /// Delivers a proposed configuration to the store.
    pub(super) fn decide(&mut self, at: usize) {
        let (from, swap) = self.config_requests.remove(at);
        self.swap(swap.0, &swap.1, Initiator::Instance(instance(from)));
    }

    pub(super) fn swap(&mut self, expected: ConfigVersion, new: &ShardConfig, proposer: Initiator) {
        let rules = self.rules;
        let config_store = Arc::make_mut(&mut self.config_store);
        if config_store.register.compare_and_swap(expected, new, proposer, rules).is_err() {
            return;
        }

        let config = config_store.register.config().cloned();
        if let Some(config) = config
            && config_store.history.last().is_some_and(|(_, last)| last.version < config.version)
        {
            let version = config.version;
            let epoch = config.epoch;
            config_store.history.push((config_store.coordinator_epoch, config));
            // Proposals for an older version can no longer win.
            self.config_requests.retain(|(_, swap)| swap.0 == version);
            self.step_downs.retain(|(_, reported)| *reported == epoch);
        }
    }
}
