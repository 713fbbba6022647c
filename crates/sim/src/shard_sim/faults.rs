//! Fault injection: crashes, pauses, the network, disks and clocks; and the operator who promotes a
//! replica.
//!
//! Corrupt bytes are in `corruption`.

use outrigger_replica::rules::Rule;

use super::ShardSim;
use super::node::{NodeState, instance};
use super::queue::Event;
use crate::clock::Pause;
use crate::disk::{FaultRates, Latency};

/// The interval between two draws of faults.
const TICK_MICROS: std::ops::Range<u64> = 20_000..80_000;

impl ShardSim {
    pub(super) fn inject_faults(&mut self) {
        if self.healed {
            return;
        }
        let micros = self.faults.range(TICK_MICROS);
        self.schedule_in(micros, Event::Fault);
        let faults = self.plan.faults;
        let node = self.random_node();
        if self.faults.chance(faults.kill) {
            self.kill(node);
        }
        if self.faults.chance(faults.power) {
            // Usually the node with disk operations in flight, because only that one can lose or
            // tear a write.
            let busy = |at: &usize| self.nodes[*at].disk.next_due().is_some();
            let writing = (0..self.nodes.len()).find(busy).filter(|_| !busy(&node));
            let careful = self.faults.chance(200);
            self.cut_power(writing.filter(|_| !careful).unwrap_or(node));
        }
        if self.faults.chance(faults.power_all) {
            (0..self.nodes.len()).for_each(|node| self.cut_power(node));
        }
        if self.faults.chance(faults.pause) {
            self.pause_randomly(node);
        }
        if self.faults.chance(faults.partition) {
            self.partition();
        }
        if self.faults.chance(faults.cut) {
            self.cut_random_connection();
        }
        if self.faults.chance(faults.stall) {
            self.stall_random_connections();
        }
        if self.faults.chance(faults.disk_error) {
            let rate = u32::try_from(self.faults.range(1..40)).unwrap_or(1);
            let read_per_mille = if self.faults.chance(500) { 0 } else { rate };
            let rates = FaultRates {
                read_per_mille,
                write_per_mille: rate,
                sync_per_mille: rate,
                name_per_mille: rate,
            };
            self.nodes[node].disk.set_faults(rates);
            self.nodes[node].shadow.had_disk_errors = true;
        } else if self.faults.chance(100) {
            self.nodes[node].disk.set_faults(FaultRates::default());
        }
        if self.faults.chance(faults.disk_full) {
            let used = self.nodes[node].disk.used_bytes();
            let room = self.faults.range(0..3 << 20);
            self.nodes[node].disk.set_capacity(Some(used + room));
        } else if self.faults.chance(50) {
            self.nodes[node].disk.set_capacity(None);
        }
        if self.faults.chance(faults.disk_slow) {
            let slow = self.faults.range(1_000..60_000);
            let latency =
                Latency { sync_micros: 100..slow, slow_per_mille: 50, ..Latency::default() };
            self.nodes[node].disk.set_latency(latency);
            // A vote takes four syncs, and one slow disk in four is far slower than the others.
            self.set_vote_latency(node, Some(slow * if slow.is_multiple_of(4) { 40 } else { 4 }));
        } else if self.faults.chance(100) {
            self.nodes[node].disk.set_latency(Latency::default());
            self.set_vote_latency(node, None);
        }
        if self.faults.chance(faults.clock) {
            let now = self.now;
            let drift = self.faults.range(0..400_000);
            let jump = self.faults.range(0..4_000_000);
            let clock = &mut self.nodes[node].clock;
            clock.set_drift(now, i32::try_from(drift).unwrap_or(0) - 200_000);
            if jump < 2_000_000 {
                clock.jump(now, i64::try_from(jump).unwrap_or(0) - 1_000_000);
            }
        }
        if self.faults.chance(faults.stale_config) {
            let past = self.config_store.history();
            let newest = past.len().saturating_sub(4);
            let recent = self.faults.chance(700);
            let from = if recent { &past[newest..] } else { past };
            if let Some(old) = self.faults.pick(from).cloned() {
                self.trace(|| {
                    format!("sending the old configuration {} to n{node}", old.1.version.0)
                });
                self.send_config(node, Some(old));
            }
        }
        if faults.switchover > 0 || faults.exclude > 0 || faults.forced_step_down > 0 {
            self.inject_operator_requests();
        }
        if self.faults.chance(faults.promote_alive) {
            self.promote_random();
        }
        if faults.coordinator > 0 {
            self.inject_coordinator_faults(node);
        }
        if self.faults.chance(faults.bit_flip) {
            self.corrupt_block(node);
        }
        if self.faults.chance(faults.rollback) {
            self.snapshot_disk(node);
        }
    }

    /// Sets the disk latency of a node.
    pub fn set_disk_latency(&mut self, node: usize, latency: Latency) {
        self.nodes[node].disk.set_latency(latency);
    }

    pub(super) fn random_node(&mut self) -> usize {
        loop {
            let node = usize::try_from(self.faults.below(self.nodes.len() as u64)).unwrap_or(0);
            if self.nodes[node].state != NodeState::Absent {
                return node;
            }
        }
    }

    /// Kills a process. The page cache survives.
    pub fn kill(&mut self, node: usize) {
        if self.nodes[node].process.is_none() {
            return;
        }
        self.trace(|| format!("n{node} is killed"));
        self.stats.kills += 1;
        self.disconnect_voters(node);
        let report = self.nodes[node].disk.kill();
        self.mix_into_hash(4, node, report.in_flight);
        self.on_crash(node, 500..3_000);
    }

    /// Cuts the power of a machine.
    pub fn cut_power(&mut self, node: usize) {
        self.trace(|| format!("n{node} loses power"));
        self.stats.power_cuts += 1;
        let report = self.nodes[node].disk.power_cut();
        self.mix_into_hash(5, node, report.pages_lost);
        let notice = if self.faults.chance(500) { 1_000..5_000 } else { 10_000..3_000_000 };
        self.on_crash(node, notice);
    }

    /// Handles a process that exits by itself or whose disk has failed.
    pub(super) fn end_process(&mut self, node: usize) {
        if self.faults.chance(500) {
            self.nodes[node].disk.kill();
        } else {
            self.nodes[node].disk.power_cut();
            self.stats.power_cuts += 1;
        }
        self.on_crash(node, 500..3_000);
    }

    fn on_crash(&mut self, node: usize, notice: std::ops::Range<u64>) {
        self.fail_all_writes(node);
        if let Some(process) = self.nodes[node].process.take() {
            let counters = process.core.counters();
            self.stats.promotions += counters.promotions;
            self.stats.restart_epochs += counters.restarts;
            self.stats.truncations += counters.truncations;
            self.stats.refused_frames += counters.refusals;
        }
        let now = self.now;
        let slot = &mut self.nodes[node];
        slot.life += 1;
        slot.store = slot.store.after_crash();
        if slot.clock.is_paused() {
            slot.clock.resume(now);
        }
        if slot.state == NodeState::Up {
            slot.state = NodeState::Down;
        }
        for conn in self.network.connections_of(node) {
            let read = self.network.cut(now, conn, notice.clone(), &mut self.queue);
            self.record_verdict(read);
        }
        self.maybe_roll_back(node);
        if self.faults.chance(self.plan.faults.control_bit_flip) && !self.healed {
            let slot = u8::try_from(self.faults.below(2)).unwrap_or(0);
            self.flip_control_bit(node, slot);
        }
        if !self.is_scripted() {
            self.schedule_restart(node);
        }
    }

    pub(super) const fn is_scripted(&self) -> bool {
        self.plan.fault_micros == 0
    }

    /// Pauses a node until `resume_node`.
    pub fn pause_node(&mut self, node: usize) {
        self.nodes[node].clock.pause(self.now, Pause::Process);
    }

    /// Resumes a node.
    pub fn resume_node(&mut self, node: usize) {
        self.resume(node);
    }

    /// Pauses a node for a random time.
    fn pause_randomly(&mut self, node: usize) {
        if self.nodes[node].clock.is_paused() || self.nodes[node].process.is_none() {
            return;
        }
        let now = self.now;
        let kind = if self.faults.chance(500) { Pause::Process } else { Pause::Machine };
        self.stats.pauses += 1;
        self.trace(|| format!("n{node} is paused"));
        self.nodes[node].clock.pause(now, kind);
        let micros = self.faults.range(5_000..2_500_000);
        self.schedule_in(micros, Event::Resume { node });
    }

    fn partition(&mut self) {
        let from = self.random_node();
        if self.plan.group.is_some() && self.faults.chance(500) {
            return self.split_network();
        }
        let others = self.nodes.len() as u64;
        let to = (from + 1 + usize::try_from(self.faults.below(others)).unwrap_or(0))
            % (self.nodes.len() + 1);
        let (from, to) = if self.faults.chance(500) { (from, to) } else { (to, from) };
        self.stats.partitions += 1;
        let both = self.faults.chance(500);
        let micros = self.faults.range(20_000..3_000_000);
        self.trace(|| {
            format!("partition from n{from} to n{to} (both directions: {both}) for {micros} us")
        });
        self.block(from, to);
        self.schedule_in(micros, Event::Unblock { from, to });
        if both {
            self.block(to, from);
            self.schedule_in(micros, Event::Unblock { from: to, to: from });
        }
    }

    /// Divides all nodes into two sides that cannot reach each other.
    fn split_network(&mut self) {
        let (sides, micros) = (self.faults.next_u64(), self.faults.range(20_000..3_000_000));
        self.stats.partitions += 1;
        self.trace(|| format!("the network splits by the bits {sides:b} for {micros} us"));
        for from in 0..self.nodes.len() {
            for to in (0..self.nodes.len()).filter(|to| (sides >> from ^ sides >> to) & 1 == 1) {
                self.block(from, to);
                self.schedule_in(micros, Event::Unblock { from, to });
            }
        }
    }

    /// Blocks all traffic from one node to another. The configuration store has the number after
    /// the last node.
    pub fn block(&mut self, from: usize, to: usize) {
        self.network.blocked.insert((from, to));
    }

    /// Unblocks the traffic.
    pub fn unblock(&mut self, from: usize, to: usize) {
        self.network.blocked.remove(&(from, to));
    }

    fn cut_random_connection(&mut self) {
        let open = self.network.open_connections();
        if let Some(conn) = self.faults.pick(&open).copied() {
            self.stats.connections_cut += 1;
            let notice = if self.faults.chance(700) { 0..3_000 } else { 0..1_500_000 };
            self.trace(|| format!("connection {conn} is cut"));
            let read = self.network.cut(self.now, conn, notice, &mut self.queue);
            self.record_verdict(read);
        }
    }

    /// Cuts every connection. Both ends learn of it within `micros` microseconds.
    pub fn cut_all_connections(&mut self, micros: u64) {
        for conn in self.network.open_connections() {
            self.stats.connections_cut += 1;
            let read = self.network.cut(self.now, conn, 0..micros.max(1), &mut self.queue);
            self.record_verdict(read);
        }
    }

    /// Stops the delivery in some directions of connections for a while.
    fn stall_random_connections(&mut self) {
        for conn in self.network.open_connections() {
            for side in 0..2 {
                if self.faults.chance(500) {
                    self.stats.stalls += 1;
                    let micros = self.faults.range(5_000..900_000);
                    self.trace(|| {
                        format!("connection {conn} stalls from side {side} for {micros} us")
                    });
                    self.network.stall(conn, side, self.now.plus(micros));
                }
            }
        }
    }

    /// Takes a snapshot of a disk, which can be rolled back to it once per run.
    pub fn snapshot_disk(&mut self, node: usize) {
        if self.has_rolled_back_disk || self.nodes[node].process.is_none() {
            return;
        }
        let seed = self.faults.next_u64();
        let slot = &mut self.nodes[node];
        if slot.snapshot.is_none() {
            let disk = slot.disk.duplicate(seed);
            let report = disk.power_cut();
            self.mix_into_hash(6, node, report.in_flight);
            let slot = &mut self.nodes[node];
            slot.snapshot = Some((disk, slot.store.after_crash(), slot.shadow.clone()));
        }
    }

    /// Rolls a disk back to its snapshot, if the configuration store knows everything that the
    /// replica has reported as durable since. Without that knowledge no rule can prevent a loss.
    fn maybe_roll_back(&mut self, node: usize) {
        // Reports that no record contains are lost when the coordinator restarts.
        let heard =
            self.config_store.durable_floor(instance(node), self.plan.faults.coordinator == 0);
        let slot = &mut self.nodes[node];
        let durable = slot.shadow.durable;
        let worth = slot.snapshot.as_ref().is_some_and(|(_, _, then)| then.durable < durable);
        let known = heard.epoch >= slot.shadow.epoch && heard.lsn >= durable;
        if worth && known && !self.has_rolled_back_disk && !self.healed {
            self.roll_back(node);
        }
    }

    /// Replaces the disk of a node that is down by its snapshot.
    pub(super) fn roll_back(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        if let Some((disk, store, mut shadow)) = slot.snapshot.take() {
            shadow.rolled_back_from = slot.shadow.durable;
            // The old disk also contains what was accepted as lost since the snapshot.
            shadow.holds_lost_commits |= slot.shadow.holds_lost_commits;
            slot.disk = disk;
            slot.store = store;
            slot.shadow = shadow;
            self.has_rolled_back_disk = true;
            self.stats.rollbacks += 1;
            self.trace(|| format!("n{node} starts with an old disk"));
        }
    }

    /// Promotes a random replica of the in-sync set.
    pub fn promote_random(&mut self) {
        let config = self.config_store.config().clone();
        let must_be_in_sync = self.plan.rules.enforces(Rule::S3Member);
        let candidates: Vec<usize> = (0..self.nodes.len())
            .filter(|node| instance(*node) != config.primary)
            .filter(|node| !must_be_in_sync || config.is_in_sync(instance(*node)))
            .filter(|node| !self.healed || self.nodes[*node].state == NodeState::Up)
            .collect();
        let Some(to) = self.faults.pick(&candidates).copied() else { return };
        self.promote_to(to);
    }

    /// Promotes this replica.
    pub fn promote_to(&mut self, to: usize) {
        let nonce = self.rng.u128();
        if self.coordinator_down {
            return;
        }
        self.trace(|| format!("promoting n{to}"));
        let asked = self.config_store.promote(instance(to), nonce);
        self.record_verdict(asked);
        self.last_served = self.now;
        self.schedule_decision();
    }

    /// Checks whether the primary serves, and promotes another replica if it does not.
    pub(super) fn check_primary(&mut self) {
        let micros = self.faults.range(150_000..400_000);
        self.schedule_in(micros, Event::OperatorCheck);
        if self.healed {
            self.include_all();
        }
        let config_store = self.nodes.len();
        let primary = self.config_store.config().primary;
        let Some(node) = self.nodes.iter().position(|node| node.instance == primary) else {
            return;
        };
        let reached = !self.network.is_blocked(node, config_store)
            && !self.network.is_blocked(config_store, node);
        let stalled = self.network.is_stalled(node, self.now);
        if stalled && !self.healed && self.faults.chance(self.plan.faults.promote_stalled) {
            self.promote_random();
        }
        if reached && self.nodes[node].is_serving() {
            self.last_served = self.now;
            return;
        }
        let timeout = if self.healed { 4_000_000 } else { 700_000 };
        if self.now.since(self.last_served) > timeout
            && (self.healed || self.faults.chance(self.plan.promote_per_mille))
        {
            self.promote_random();
        }
    }

    /// Ends all faults of disks, network and clocks, and starts the nodes that do not stay dead.
    pub(super) fn heal(&mut self) {
        self.healed = true;
        self.trace(|| "all faults end".to_owned());
        self.network.blocked.clear();
        self.plan.config_store_loss_per_mille = 0;
        self.plan.config_store_delay_micros = 200..2_000;
        self.network.conditions.slow_per_mille = 0;
        let now = self.now;
        for node in 0..self.nodes.len() {
            self.set_vote_latency(node, None);
            let slot = &mut self.nodes[node];
            slot.disk.set_faults(FaultRates::default());
            slot.disk.set_latency(Latency::default());
            slot.disk.set_capacity(None);
            slot.snapshot = None;
            slot.clock.set_drift(now, 0);
            if slot.clock.is_paused() {
                self.resume(node);
            }
            if self.nodes[node].process.is_none() {
                self.nodes[node].is_start_scheduled = false;
                self.schedule_restart(node);
            }
        }
    }
}
