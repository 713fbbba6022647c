//! The faults that do not depend on the control plane: crashes, pauses, the network, disks and
//! clocks. Corrupt bytes are in `corruption`.

use std::ops::Range;
use std::time::Duration;

use outrigger_wal::Micros;

use super::network::{NetworkConditions, reverse};
use super::node::{DiskSnapshot, NodeState};
use super::{ControlPlane, World};
use crate::clock::Pause;
use crate::disk::{FaultRates, Latency, SimDisk};

impl<C: ControlPlane> World<C> {
    /// Draws the faults of one tick, and schedules the next tick.
    pub(super) fn inject_faults(&mut self) {
        if self.healed {
            return;
        }

        let tick = self.plan.tick_micros;
        let delay = self.faults.micros(tick / 2..tick * 3 / 2);
        self.after(delay, Self::inject_faults);
        self.inject_process_faults();
        self.inject_network_faults();
        self.inject_disk_faults();
        C::inject_faults(self);
    }

    /// Draws how long a fault lasts. The limit is in ticks, so that faults last longer under a
    /// control plane that reacts more slowly.
    fn fault_duration(&mut self, shortest_micros: u64, max_ticks: u64) -> Duration {
        self.faults.micros(shortest_micros..max_ticks * self.plan.tick_micros)
    }

    pub(crate) fn pick_node(
        &mut self,
        is_eligible: impl Fn(&Self, usize) -> bool,
    ) -> Option<usize> {
        let nodes: Vec<usize> =
            (0..self.nodes.len()).filter(|node| is_eligible(self, *node)).collect();
        self.faults.pick(&nodes).copied()
    }

    pub(crate) fn random_node(&mut self) -> usize {
        self.pick_node(|world, node| world.nodes[node].state != NodeState::Absent).unwrap_or(0)
    }

    /// Returns a random node that is no replica of a cluster's catalog.
    pub(crate) fn random_data_node(&mut self) -> usize {
        loop {
            let node = self.random_node();
            if self.holds_rows(self.nodes[node].shard) {
                return node;
            }
        }
    }

    pub(crate) fn random_host(&mut self) -> usize {
        self.faults.index(self.host_count)
    }

    /// Returns two different hosts, of which at least one has a node.
    pub(crate) fn random_host_pair(&mut self) -> (usize, usize) {
        let node = self.random_node();
        let host = self.nodes[node].host;
        let other = (host + 1 + self.faults.index(self.host_count - 1)) % self.host_count;
        if self.faults.chance_per_mille(500) { (host, other) } else { (other, host) }
    }

    fn inject_process_faults(&mut self) {
        let faults = self.plan.faults;
        if self.happens(faults.kill) {
            let node = self.random_data_node();
            self.kill(node);
        }

        if self.happens(faults.power) {
            // Usually a host with disk operations in flight, because only those can be torn.
            let busy = self.pick_node(|world, node| world.nodes[node].disk.next_due().is_some());
            let node = busy.unwrap_or_else(|| self.random_node());
            let host = if self.faults.chance_per_mille(200) {
                self.random_host()
            } else {
                self.nodes[node].host
            };
            C::cut_power(self, host);
        }

        if self.happens(faults.power_all) {
            self.cut_all_power();
        }

        if self.happens(faults.pause) {
            let kind =
                if self.faults.chance_per_mille(600) { Pause::Process } else { Pause::Machine };
            let node = self.random_node();
            let duration = self.fault_duration(5_000, 50);
            self.pause(node, kind, duration);
        }

        if self.happens(faults.clock) {
            self.stats.clock_faults += 1;
            let node = self.random_node();
            let drift_ppm = i32::try_from(self.faults.range(0..400_000)).unwrap_or(0) - 200_000;
            self.nodes[node].clock.set_drift(self.now, drift_ppm);

            if self.faults.chance_per_mille(500) {
                let jump_micros = self.faults.range(0..2_000_000).cast_signed() - 1_000_000;
                self.nodes[node].clock.jump(self.now, jump_micros);
            }
        }
    }

    pub(crate) fn cut_all_power(&mut self) {
        self.stats.blackouts += 1;
        for host in 0..self.host_count {
            C::cut_power(self, host);
        }
    }

    fn inject_network_faults(&mut self) {
        let faults = self.plan.faults;
        if self.happens(faults.partition) {
            self.stats.partitions += 1;
            let (from, to) = self.random_host_pair();
            let duration = self.fault_duration(20_000, 60);
            self.block_for(from, to, duration);
            if self.faults.chance_per_mille(500) {
                self.block_for(to, from, duration);
            }
        }

        if self.happens(faults.split) {
            self.stats.partitions += 1;
            let sides = self.faults.next_u64();
            let duration = self.fault_duration(20_000, 60);
            let side_of = |host: usize| (sides >> host) & 1;

            for from in 0..self.host_count {
                for to in (0..self.host_count).filter(|to| side_of(*to) != side_of(from)) {
                    self.block_for(from, to, duration);
                }
            }
        }

        if self.happens(faults.cut)
            && let Some(&connection) = self.faults.pick(&self.network.open_connections())
        {
            self.stats.connections_cut += 1;
            self.trace(|| format!("the connection {:?} is cut", self.network.nodes(connection)));
            let notice_micros =
                if self.faults.chance_per_mille(700) { 0..3_000 } else { 0..1_500_000 };
            self.cut(connection, notice_micros);
        }

        if self.happens(faults.stall) {
            let connections = self.network.open_connections();
            for direction in connections.into_iter().flat_map(|forward| [forward, reverse(forward)])
            {
                if self.faults.chance_per_mille(500) {
                    self.stats.stalls += 1;
                    let nodes = self.network.nodes(direction);
                    let duration = self.fault_duration(5_000, 18);
                    self.trace(|| format!("the direction {nodes:?} stalls for {duration:?}"));
                    self.network.stall(direction, self.now.plus(duration));
                }
            }
        }
    }

    /// Blocks all traffic from one host to another for at least this time.
    pub(crate) fn block_for(&mut self, from: usize, to: usize, duration: Duration) {
        self.trace(|| format!("partition from h{from} to h{to} for {duration:?}"));
        let until = self.network.blocked.entry((from, to)).or_default();
        *until = self.now.plus(duration).max(*until);
    }

    fn inject_disk_faults(&mut self) {
        let faults = self.plan.faults;
        if self.happens(faults.disk_error) {
            let rate = self.faults.rate(1_000, 1..40);
            let duration = self.fault_duration(50_000, 50);
            let rates = FaultRates {
                read_per_mille: if self.faults.chance_per_mille(500) { 0 } else { rate },
                write_per_mille: rate,
                sync_per_mille: rate,
                name_per_mille: rate,
            };
            self.fail_random_disk(rates, duration);
        }

        if self.happens(faults.write_error) {
            let rate = self.faults.rate(1_000, 1..20);
            let rates =
                FaultRates { write_per_mille: rate, sync_per_mille: rate, ..FaultRates::default() };
            self.fail_random_disk(rates, Duration::from_millis(500));
        }

        if self.happens(faults.disk_full) {
            let node = self.random_node();
            let duration = self.fault_duration(50_000, 100);
            let disk = &self.nodes[node].disk;
            disk.set_capacity(Some(disk.used_bytes() + self.faults.range(0..3 << 20)));
            self.end_disk_fault(node, duration, |disk| disk.set_capacity(None));
        }

        if faults.no_descriptors > 0 && self.happens(faults.no_descriptors) {
            let node = self.random_node();
            let duration = self.fault_duration(20_000, 60);

            // At a lower rate, work that takes several operations is refused halfway.
            let per_mille = [1_000, 1_000, 300, 30][self.faults.index(4)];
            self.trace(|| format!("n{node} lacks descriptors for {duration:?}"));
            self.nodes[node].disk.set_refusals(per_mille);
            self.end_disk_fault(node, duration, |disk| disk.set_refusals(0));
        }

        if self.happens(faults.disk_slow) {
            let node = self.random_node();
            let duration = self.fault_duration(200_000, 60);
            let longest = self.faults.range(1_000..60_000);
            self.slow_down_disk(node, 100..longest, duration);
            // A vote takes four syncs, and one slow disk in four is far slower than the others.
            let factor = if self.faults.chance_per_mille(250) { 40 } else { 4 };
            let save_time = Duration::from_micros(longest * factor);
            self.slow_down_voter(self.nodes[node].host, save_time, duration);
        }

        if faults.abandon_epoch > 0 && self.happens(faults.abandon_epoch) {
            self.abandon_random_epoch();
        }

        if faults.store_slow > 0 && self.happens(faults.store_slow) {
            let duration = self.fault_duration(50_000, 80);
            self.slow_down_random_store(duration);
        }

        if self.happens(faults.bit_flip) {
            let node = self.random_node();
            self.corrupt_block(node);
        }

        if faults.forget > 0 && self.happens(faults.forget) {
            self.forget_soon();
        }
    }

    fn fail_random_disk(&mut self, rates: FaultRates, duration: Duration) {
        let node = self.random_data_node();
        self.nodes[node].disk.set_faults(rates);
        self.nodes[node].shadow.had_disk_errors = true;
        self.end_disk_fault(node, duration, |disk| disk.set_faults(FaultRates::default()));
    }

    pub(crate) fn slow_down_disk(
        &mut self,
        node: usize,
        sync_micros: Range<u64>,
        duration: Duration,
    ) {
        self.stats.slow_disks += 1;
        let latency = Latency { sync_micros, slow_per_mille: 50, ..Latency::default() };
        self.nodes[node].disk.set_latency(latency);

        let usual = self.plan.topology.disk_latency(self.nodes[node].host);
        self.end_disk_fault(node, duration, move |disk| disk.set_latency(usual));
    }

    /// Schedules the end of a fault. Once the faults are healed, a slow disk is meant to stay slow.
    fn end_disk_fault(
        &mut self,
        node: usize,
        duration: Duration,
        end: impl FnOnce(&SimDisk) + 'static,
    ) {
        self.after(duration, move |world| {
            if !world.healed {
                end(&world.nodes[node].disk);
            }
        });
    }

    /// Takes a snapshot of the disk of a running node, as a power cut would leave it.
    pub(crate) fn take_snapshot(&mut self, node: usize) -> Option<DiskSnapshot> {
        let source = &self.nodes[node];
        let store = match source.process {
            Some(_) => source.store.after_crash().ok()?,
            None => return None,
        };
        let disk = source.disk.duplicate(self.faults.next_u64());
        let shadow = source.shadow.clone();
        let report = disk.power_cut();
        self.heal_disk(&disk, self.nodes[node].host);
        self.mix_into_hash(node, report.in_flight);
        Some(DiskSnapshot { node, disk, store, shadow })
    }

    /// Restores a node from a snapshot, after killing its process if it has one.
    pub(crate) fn roll_back(&mut self, snapshot: DiskSnapshot) {
        let DiskSnapshot { node, disk, store, mut shadow } = snapshot;
        self.kill(node);
        self.trace(|| format!("n{node} is restored from a disk snapshot"));
        self.stats.rollbacks += 1;

        let node = &mut self.nodes[node];
        shadow.rolled_back_from = node.shadow.durable;
        shadow.is_damaged = true;

        // The old disk also contains what was accepted as lost since the snapshot.
        shadow.holds_lost_commits |= node.shadow.holds_lost_commits;
        node.was_rolled_back = true;
        node.disk = disk;
        node.store = store;
        node.shadow = shadow;
    }

    /// Ends all faults, and brings back the nodes that are not to stay dead. The topology stays.
    pub(crate) fn heal(&mut self) {
        self.healed = true;
        self.trace(|| "all faults end".to_owned());
        self.network.blocked.clear();

        let conditions = &mut self.network.conditions;
        *conditions = NetworkConditions {
            slow_per_mille: 0,
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            datagram_micros: 200..conditions.datagram_micros.end.min(2_000),
            ..conditions.clone()
        };

        for disk in &mut self.vote_disks {
            disk.slow_until = Micros(0);
        }

        for node in 0..self.nodes.len() {
            self.heal_disk(&self.nodes[node].disk, self.nodes[node].host);
            self.nodes[node].clock.set_drift(self.now, 0);
            self.resume(node);
        }

        // By the end of the run, most corrupt blocks have been recycled.
        for node in 0..self.nodes.len() {
            if self.nodes[node].shadow.corrupt_block.is_some() {
                self.scrub_and_restart(node);
            }
        }
        C::heal(self);
    }

    pub(super) fn heal_disk(&self, disk: &SimDisk, host: usize) {
        disk.set_faults(FaultRates::default());
        disk.set_latency(self.plan.topology.disk_latency(host));
        disk.set_capacity(None);
        disk.set_refusals(0);
    }
}
