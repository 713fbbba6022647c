//! The transitions of the model, and the bounds that limit them. `world` computes their effects.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use outrigger_replica::internals::{Input, Timer};
use outrigger_replica::{Initiator, Role, SwitchoverRequest};
use outrigger_wal::Lsn;

use super::connections::{Conn, Delivery, Endpoint, Item};
use super::node::{WriteKinds, instance, node_of};
use super::world::World;

/// The limits of an exploration.
#[derive(Clone, Copy, Default, Debug)]
pub struct Bounds {
    /// The highest version of the recorded configuration.
    pub versions: u64,
    /// Kills and power cuts.
    pub crashes: u8,
    /// Promotions by the coordinator, whatever it knows.
    pub failovers: u8,
    /// Switchover requests.
    pub switchovers: u8,
    /// Appended records.
    pub writes: u8,
    /// Cut connections.
    pub cuts: u8,
    /// Messages between replicas that arrive late or twice.
    pub stale_messages: u8,
    /// Configurations that arrive after newer ones.
    pub stale_configs: u8,
    /// Progress reports without another cause.
    pub reports: u8,
    /// Replaced coordinators.
    pub coordinators: u8,
    /// Disks that return to their state at the beginning of the exploration.
    pub rollbacks: u8,
    /// With a number, pending events happen in one fixed order, and this many times one channel is
    /// delayed for an arbitrary time. With `None`, they happen in every order.
    pub delays: Option<u8>,
    /// Writes of control files and truncations are separate steps, so that a crash can happen in
    /// between.
    pub separate_disk_steps: bool,
}

/// A transition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Delivers the first entry of a direction of a connection.
    Deliver(usize, usize),
    /// Delivers it, and keeps a duplicate that arrives again later.
    DeliverTwice(usize, usize),
    /// Delivers a stale message on the newest connection.
    DeliverStale,
    /// Cuts a connection. The flags tell from which sides the messages in flight are lost.
    Cut(usize, [bool; 2]),
    /// Completes a connection that a replica is dialling to another.
    Connect(usize, usize),
    /// Fails a connection that a replica is dialling to another.
    Unreachable(usize, usize),
    /// Completes the oldest operation of a disk.
    CompleteDiskOp(usize),
    /// Delivers a proposed configuration to the configuration store.
    Decide(usize),
    /// Delivers a progress report to the configuration store.
    Report(usize),
    /// Sends the recorded configuration to a replica.
    SendConfig(usize),
    /// Sends an earlier configuration to a replica, from the coordinator of that time.
    SendStaleConfig(usize, usize),
    /// Lets the coordinator promote a replica.
    Promote(usize),
    /// Lets the coordinator ask a replica for a switchover.
    RequestSwitchover(usize),
    /// Delivers a step-down report, after which the coordinator records the new primary.
    RecordSwitchover(usize),
    /// Crashes a process. Its writes in flight become durable if they are of these kinds.
    Crash(usize, WriteKinds),
    /// Starts a process.
    Start(usize),
    /// Lets a timer expire.
    Timer(usize, Timer),
    /// Appends a record.
    Write(usize),
    /// Replaces the coordinator.
    ReplaceCoordinator,
    /// Rolls a disk back.
    RollBack(usize),
    /// Delays a channel.
    Delay(u16),
    /// Ends the delay of a channel.
    EndDelay(u16),
}

/// The bit of a direction between the replicas and the coordinator, or of a disk if `from` is `to`.
/// The lowest six, between the first two replicas and the coordinator, are those of `links_down`.
const fn link_bit(from: usize, to: usize) -> u16 {
    const POSITIONS: [[u8; 4]; 4] = [[6, 0, 8, 2], [1, 7, 9, 4], [10, 11, 12, 13], [3, 5, 14, 15]];
    1 << POSITIONS[from][to]
}
const COORDINATOR: usize = 3;

impl World {
    fn passes(&self, from: usize, to: usize) -> bool {
        u16::from(self.links_down) & link_bit(from, to) == 0
    }

    const fn next_node(&self, node: usize) -> usize {
        (node + 1) % self.nodes.len()
    }

    /// Returns the channel on which a step depends. A delayed channel blocks the step.
    fn channel_of(&self, step: &Step) -> Option<u16> {
        let from_replica = |node: usize| link_bit(node, COORDINATOR);
        match *step {
            Step::Deliver(index, side) => {
                let conn = self.conns.get(index)?;
                Some(link_bit(conn.ends[side].node, conn.ends[1 - side].node))
            }
            Step::Decide(index) => {
                self.config_requests.get(index).map(|(from, _)| from_replica(*from))
            }
            Step::Report(index) => {
                let report = self.reports.get(index)?;
                node_of(report.instance).map(from_replica)
            }
            Step::RecordSwitchover(index) => {
                self.step_downs.get(index).map(|(sender, _)| from_replica(*sender))
            }
            Step::SendConfig(node) => Some(link_bit(COORDINATOR, node)),
            Step::Connect(node, to) => Some(link_bit(node, to)),
            Step::CompleteDiskOp(node) => Some(link_bit(node, node)),
            _ => None,
        }
    }

    /// Collects the possible transitions.
    pub(super) fn steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        if self.violation.is_some() {
            return;
        }

        self.all_steps(bounds, steps);
        let Some(max_delays) = bounds.delays else { return };
        let mut has_progress = false;
        let mut channels = 0;
        let mut selected = Vec::with_capacity(steps.len());

        for step in steps.drain(..) {
            let Some(channel) = self.channel_of(&step) else {
                selected.push(step);
                continue;
            };

            if self.delayed & channel == 0 {
                channels |= channel;
                if !has_progress {
                    has_progress = true;
                    selected.push(step);
                }
            }
        }

        for channel in (0..u16::BITS).map(|index| 1 << index) {
            if self.delayed & channel != 0 {
                selected.push(Step::EndDelay(channel));
            } else if channels & channel != 0 && self.used.delays < max_delays {
                selected.push(Step::Delay(channel));
            }
        }
        *steps = selected;
    }

    fn all_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        let used = self.used;
        for (index, conn) in self.conns.iter().enumerate() {
            for side in 0..2 {
                let from = conn.ends[side].node;
                let to = conn.ends[1 - side].node;
                match conn.in_flight[side].front() {
                    Some(Item::Closed) => steps.push(Step::Deliver(index, side)),
                    Some(Item::Frame(_)) if self.passes(from, to) => {
                        steps.push(Step::Deliver(index, side));
                        if used.stale_messages < bounds.stale_messages
                            && self.stale_message.is_none()
                        {
                            steps.push(Step::DeliverTwice(index, side));
                        }
                    }
                    _ => {}
                }
            }

            let stuck = !self.passes(0, 1) || !self.passes(1, 0);
            if !conn.is_cut
                && conn.ends.iter().all(|end| end.is_open)
                && (used.cuts < bounds.cuts || stuck)
            {
                let has_in_flight = [0, 1].map(|side| !conn.in_flight[side].is_empty());
                for lose in [[false, false], [true, false], [false, true], [true, true]] {
                    if (0..2).all(|side| has_in_flight[side] || !lose[side]) {
                        steps.push(Step::Cut(index, lose));
                    }
                }
            }
        }

        if self.stale_message.is_some() && used.stale_messages < bounds.stale_messages {
            steps.push(Step::DeliverStale);
        }

        for index in 0..self.config_requests.len() {
            if self.config().version.0 < bounds.versions
                && self.passes(self.config_requests[index].0, COORDINATOR)
            {
                steps.push(Step::Decide(index));
            }
        }

        for (index, report) in self.reports.iter().enumerate() {
            if node_of(report.instance).is_some_and(|node| self.passes(node, COORDINATOR)) {
                steps.push(Step::Report(index));
            }
        }

        for (index, (sender, _)) in self.step_downs.iter().enumerate() {
            if self.config().version.0 < bounds.versions && self.passes(*sender, COORDINATOR) {
                steps.push(Step::RecordSwitchover(index));
            }
        }

        if used.coordinators < bounds.coordinators {
            steps.push(Step::ReplaceCoordinator);
        }

        for node in 0..self.nodes.len() {
            self.node_steps(node, bounds, steps);
        }
    }

    fn node_steps(&self, node: usize, bounds: &Bounds, steps: &mut Vec<Step>) {
        let used = self.used;
        let config = self.config();
        let version = config.version.0;
        let primary = node_of(config.primary);
        if primary != Some(node) && used.failovers < bounds.failovers && version < bounds.versions {
            steps.push(Step::Promote(node));
        }

        let Some(core) = self.core(node) else {
            steps.push(Step::Start(node));
            if used.rollbacks < bounds.rollbacks && self.may_roll_back(node) {
                steps.push(Step::RollBack(node));
            }
            return;
        };

        if !self.nodes[node].pending.is_empty() {
            steps.push(Step::CompleteDiskOp(node));
        }

        for to in (0..self.nodes.len()).filter(|to| self.nodes[node].dialling[*to].is_some()) {
            if self.core(to).is_some() && self.passes(node, to) && self.passes(to, node) {
                steps.push(Step::Connect(node, to));
            }
            if core.is_dialling_deposed_replica() {
                steps.push(Step::Unreachable(node, to));
            }
        }

        if self.passes(COORDINATOR, node) {
            let control = core.control();
            if control.version < config.version
                || core.config().is_none()
                || control.coordinator_epoch < self.config_store.coordinator_epoch
            {
                steps.push(Step::SendConfig(node));
            }

            if used.stale_configs < bounds.stale_configs {
                let past = self.config_store.history.len() - 1;
                steps.extend(
                    (past.saturating_sub(3)..past).map(|index| Step::SendStaleConfig(node, index)),
                );
            }

            if used.switchovers < bounds.switchovers {
                steps.push(Step::RequestSwitchover(node));
            }
        }

        if used.crashes < bounds.crashes {
            let in_flight = self.nodes[node].unsynced();
            for blocks in [true, false] {
                for control in [true, false] {
                    // Only a write that is in flight can be lost.
                    if (blocks || in_flight.blocks) && (control || in_flight.control) {
                        steps.push(Step::Crash(node, WriteKinds { blocks, control }));
                    }
                }
            }
        }

        steps.push(Step::Timer(node, Timer::Grace));
        steps.push(Step::Timer(node, Timer::RetryConfig));
        if bounds.switchovers > 0 {
            steps.push(Step::Timer(node, Timer::Switchover));
        }

        if used.reports < bounds.reports
            && self.config_store.register.durable_floor(instance(node)).lsn != core.log().durable()
        {
            steps.push(Step::Timer(node, Timer::Report));
        }

        if used.writes < bounds.writes && core.role() == Role::Primary {
            steps.push(Step::Write(node));
        }
    }

    /// Returns whether a rollback is survivable: the store knows the log of the replica, and
    /// another replica holds it too.
    fn may_roll_back(&self, node: usize) -> bool {
        let end = self.nodes[node].durable_end();
        let other = &self.nodes[self.next_node(node)];
        let (committed_end, committed_hash) = self.committed.last().copied().unwrap_or_default();
        self.config_store.register.durable_floor(instance(node)).lsn >= end
            && self.config().is_member(instance(self.next_node(node)))
            && other.hash_at(committed_end) == Some(committed_hash)
            && self.snapshot.is_some()
    }

    /// Returns the state after a step, or `None` if the step changes nothing.
    #[must_use]
    pub(super) fn after(&self, step: Step) -> Option<Self> {
        let mut world = self.clone();
        let had_effect = world.apply_step(step);
        if !had_effect {
            return None;
        }
        world.update_fingerprint();
        (world.fingerprint != self.fingerprint).then_some(world)
    }

    /// Appends a record that differs from all others. Returns whether the replica has accepted it.
    pub(super) fn write(&mut self, node: usize) -> bool {
        let record = [self.used.writes, u8::try_from(node).unwrap_or(0)];
        let Some(core) = &self.node(node).core else { return false };
        if core.appender().append(&record).is_err() {
            return false;
        }

        self.step(node, Input::Tick);
        true
    }

    fn apply_step(&mut self, step: Step) -> bool {
        match step {
            Step::Deliver(index, side) => self.deliver(index, side, Delivery::Once),
            Step::DeliverTwice(index, side) => self.deliver(index, side, Delivery::AgainLater),
            Step::DeliverStale => return self.deliver_stale(),
            Step::Cut(index, lose) => {
                if self.links_down & 3 == 0 {
                    self.used.cuts += 1;
                }
                self.cut_connection(index, lose);
            }
            Step::Connect(node, to) => return self.connect(node, to),
            Step::Unreachable(node, other) => {
                let Some(link) = self.node(node).dialling[other].take() else { return false };
                self.step(node, Input::Closed(link));
            }
            Step::CompleteDiskOp(node) => self.complete_oldest_disk_op(node),
            Step::Decide(index) => self.decide(index),
            Step::Report(index) => {
                let report = self.reports.remove(index);
                let store = Arc::make_mut(&mut self.config_store);
                return store.register.report(&report).is_ok();
            }
            Step::SendConfig(node) => {
                let coordinator_epoch = self.config_store.coordinator_epoch;
                let config = self.config().clone();
                self.step(node, Input::Config { config, coordinator_epoch });
            }
            Step::SendStaleConfig(node, index) => {
                self.used.stale_configs += 1;
                let (coordinator_epoch, config) = self.config_store.history[index].clone();
                let before = self.nodes[node].fingerprint;
                self.step(node, Input::Config { config, coordinator_epoch });
                self.node(node).update_fingerprint();
                return self.nodes[node].fingerprint != before;
            }
            Step::Promote(node) => {
                self.used.failovers += 1;
                let nonce = 0xC0_0000 + u128::from(self.config().version.0);
                let seen = self.config().version;
                let Ok(new) = self.config_store.register.promotion(instance(node), nonce) else {
                    return false;
                };

                self.swap(seen, &new, Initiator::Coordinator);
                return self.config().version != seen;
            }
            Step::RequestSwitchover(node) => return self.request_switchover(node),
            Step::RecordSwitchover(index) => return self.record_switchover(index),
            Step::Crash(node, kept) => {
                self.used.crashes += 1;
                self.crash(node, kept);
            }
            Step::Start(node) => self.start(node),
            Step::Timer(node, timer) => {
                let Some(core) = self.node(node).core.as_mut() else { return false };
                if !core.expire_timer(timer) {
                    return false;
                }

                if timer == Timer::Report {
                    self.used.reports += 1;
                }
                self.step(node, Input::Tick);
            }
            Step::Write(node) => {
                self.used.writes += 1;
                return self.write(node);
            }
            Step::ReplaceCoordinator => {
                self.used.coordinators += 1;
                Arc::make_mut(&mut self.config_store).coordinator_epoch += 1;
                // Messages to the previous coordinator are lost.
                self.step_downs.clear();
            }
            Step::Delay(channel) => {
                self.used.delays += 1;
                self.delayed |= channel;
            }
            Step::EndDelay(channel) => self.delayed &= !channel,
            Step::RollBack(node) => {
                self.used.rollbacks += 1;
                let Some(snapshot) = self.snapshot.clone() else { return false };
                self.node(node).durable = snapshot[node].clone();
            }
        }

        true
    }

    fn deliver_stale(&mut self) -> bool {
        self.used.stale_messages += 1;
        let Some(stale) = self.stale_message.take() else { return false };
        if !self.passes(stale.from, stale.to) {
            return false;
        }

        let newest = self
            .conns
            .iter()
            .rev()
            .filter(|conn| !conn.is_cut && conn.ends.iter().any(|end| end.node == stale.from))
            .flat_map(|conn| conn.ends)
            .find(|end| end.node == stale.to && end.is_open);
        let Some(end) = newest else { return false };

        self.coverage.stale_messages.fetch_add(1, Ordering::Relaxed);
        self.deliver_packet(end, &stale.packet);
        true
    }

    fn connect(&mut self, node: usize, other: usize) -> bool {
        let Some(link) = self.node(node).dialling[other].take() else { return false };
        let incoming = self.node(other).incoming_link();
        let ends = [(node, link), (other, incoming)];
        self.conns.push(Conn {
            ends: ends.map(|(node, link)| Endpoint { node, link, is_open: true }),
            in_flight: Default::default(),
            is_cut: false,
        });
        self.step(node, Input::Connected(link));
        true
    }

    fn request_switchover(&mut self, node: usize) -> bool {
        self.used.switchovers += 1;
        let config = self.config();
        let Some(primary) = node_of(config.primary) else { return false };

        let request = SwitchoverRequest {
            to: instance(self.next_node(primary)),
            max_pause: Duration::from_secs(1),
            epoch: config.epoch,
            version: config.version,
            coordinator_epoch: self.config_store.coordinator_epoch,
        };
        self.step(node, Input::Switchover(request));
        true
    }

    fn record_switchover(&mut self, index: usize) -> bool {
        let (_, epoch) = self.step_downs.remove(index);
        let config = self.config();
        let seen = config.version;
        if config.epoch != epoch {
            return false;
        }
        let Some(primary) = node_of(config.primary) else {
            return false;
        };

        let nonce = 0xD0_0000 + u128::from(seen.0);
        let Ok(new) =
            self.config_store.register.switchover(instance(self.next_node(primary)), nonce)
        else {
            return false;
        };

        self.swap(seen, &new, Initiator::Coordinator);
        self.coverage.switchovers.fetch_add(1, Ordering::Relaxed);
        true
    }

    pub(super) fn crash(&mut self, node: usize, kept: WriteKinds) {
        self.node(node).crash(kept);
        while let Some((index, side)) = self.conns.iter().enumerate().find_map(|(index, conn)| {
            let side = conn.ends.iter().position(|end| end.node == node && end.is_open);
            side.map(|side| (index, side))
        }) {
            self.close_side(index, side);
        }
    }

    pub(super) fn start(&mut self, node: usize) {
        let rules = self.rules;
        if let Err(text) = self.node(node).start(rules) {
            self.record_violation(format!("n{node} cannot start: {text}"));
            return;
        }

        let commit =
            self.core(node).map_or(Lsn::ZERO, outrigger_replica::internals::ReplicaCore::commit);
        let committed_end = self.committed.last().map_or(Lsn::ZERO, |(end, _)| *end);
        if commit > committed_end {
            self.record_violation(format!(
                "n{node} starts with commit LSN {commit}, which was never committed"
            ));
        }
        self.step(node, Input::Tick);
    }

    /// Runs all pending events in a fixed order until none is left.
    pub(super) fn settle(&mut self) {
        let bounds = Bounds { versions: u64::MAX, ..Bounds::default() };
        for _ in 0..1_000 {
            let mut steps = Vec::new();
            self.steps(&bounds, &mut steps);
            let is_optional = |step: &Step| {
                matches!(step, Step::Timer(..) | Step::Unreachable(..) | Step::Start(_))
            };
            let next = steps
                .into_iter()
                .filter(|step| !is_optional(step))
                .find_map(|step| self.after(step));
            match next {
                Some(next) => *self = next,
                None => return,
            }
        }
    }
}
