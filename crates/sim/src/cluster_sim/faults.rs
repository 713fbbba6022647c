//! Fault injection: processes, hosts, the network between hosts, disks, clocks and voter files.
//!
//! `operator` injects faulty requests, `agents` and `coordinator_runtime` kill processes during
//! critical operations.

use outrigger_cluster::agent::ExitCause;

use super::ClusterSim;
use super::event::Event;
use crate::clock::Pause;
use crate::disk::{FaultRates, Latency};

/// The interval between two draws of faults, in microseconds.
const TICK_MICROS: std::ops::Range<u64> = 50_000..150_000;
/// The longest pause: 30 s, as of a suspended process.
const LONG_PAUSE_MICROS: u64 = 30_000_000;

impl ClusterSim {
    pub(super) fn inject_faults(&mut self) {
        if self.healed {
            return;
        }
        let micros = self.faults.range(TICK_MICROS);
        self.schedule_in(micros, Event::Fault);
        self.advance_forced_story();
        self.inject_process_faults();
        self.inject_network_faults();
        self.inject_disk_faults();
        self.inject_images();
        let faults = self.plan.faults;
        // Two lost voters at a time may be a majority.
        if self.faults.chance(faults.lose_voter_file) && self.are_votes_settled() {
            let host = self.random_host();
            self.lose_voter_file(host);
        }
        if self.faults.chance(faults.duplicate_process) {
            let at = self.random_data_node();
            let other = self.faults.next_u64();
            let cloned = &mut self.nodes[at].duplicate_incarnation;
            *cloned = if cloned.is_some() { None } else { Some(other) };
            self.nodes[at].had_duplicate = true;
        }
        if self.faults.chance(faults.clock) {
            let (now, at) = (self.now, self.random_node());
            let drift = self.faults.range(0..400_000);
            let jump = self.faults.range(0..4_000_000);
            let clock = &mut self.nodes[at].replica.clock;
            clock.set_drift(now, i32::try_from(drift).unwrap_or(0) - 200_000);
            if jump < 2_000_000 {
                clock.jump(now, i64::try_from(jump).unwrap_or(0) - 1_000_000);
            }
            self.counts.count("clocks that drift or jump");
        }
    }

    fn inject_process_faults(&mut self) {
        let faults = self.plan.faults;
        if self.faults.chance(faults.kill) {
            let at = self.random_data_node();
            self.kill(at);
        }
        if self.faults.chance(faults.kill_catalog) {
            let at = usize::from(self.faults.chance(400));
            self.kill(at);
        }
        if self.faults.chance(faults.kill_agent) {
            let host = self.random_host();
            self.counts.count("agents killed");
            self.kill_agent(host);
        }
        if self.faults.chance(faults.power) {
            let host = self.random_host();
            let micros = self.faults.range(100_000..5_000_000);
            self.cut_power(host, micros);
        }
        if self.faults.chance(faults.reboot_all) {
            self.reboot_all();
        }
        if self.faults.chance(faults.both_replicas) {
            let groups: Vec<usize> = self.data_groups().collect();
            if let Some(group) = self.faults.pick(&groups).copied() {
                for at in self.groups[group].members.clone() {
                    self.kill(at);
                }
            }
        }
        if self.faults.chance(faults.pause) {
            let at = self.random_node();
            self.pause_randomly(at);
        }
        if self.faults.chance(faults.pause_agent) {
            let host = self.random_host();
            if self.hosts[host].agent.is_some() && !self.hosts[host].is_paused {
                self.hosts[host].is_paused = true;
                let life = self.hosts[host].life;
                let micros = self.faults.range(50_000..3_000_000);
                self.counts.count("paused agents");
                self.schedule_in(micros, Event::AgentResume { host, life });
            }
        }
    }

    fn inject_network_faults(&mut self) {
        let faults = self.plan.faults;
        if self.faults.chance(faults.partition) {
            let (a, b) = self.random_host_pair();
            let micros = self.faults.range(50_000..4_000_000);
            let both = self.faults.chance(500);
            self.counts.count(if both { "partitions" } else { "one-way partitions" });
            self.block_direction(a, b, micros);
            if both {
                self.block_direction(b, a, micros);
            }
        }
        if self.faults.chance(faults.isolate) {
            let host = self.random_host();
            let (to, from) = (self.faults.chance(800), self.faults.chance(800));
            let micros = self.faults.range(100_000..6_000_000);
            self.counts.count("isolated hosts");
            for other in (0..self.hosts.len()).filter(|other| *other != host) {
                if to || !from {
                    self.block_direction(host, other, micros);
                }
                if from {
                    self.block_direction(other, host, micros);
                }
            }
        }
        if self.faults.chance(faults.close_channel) {
            let host = self.random_host();
            let micros = self.faults.range(500_000..8_000_000);
            let until = self.now.plus(micros);
            let closed = match self.faults.range(0..10) {
                0..4 => &mut self.datagrams_closed,
                4..7 => &mut self.agent_ports_closed,
                _ => {
                    for other in (0..self.hosts.len()).filter(|other| *other != host) {
                        self.block_direction(other, host, micros);
                    }
                    &mut self.only_datagrams
                }
            };
            closed.insert(host, until);
            self.counts.count_row(64);
        }
        if self.faults.chance(faults.flap) {
            let (a, b) = self.random_host_pair();
            let left = u32::try_from(self.faults.range(5..30)).unwrap_or(5);
            self.counts.count_row(57);
            self.flap_network(a, b, left);
        }
        if self.faults.chance(faults.cut) {
            let open = self.network.open_connections();
            if let Some(conn) = self.faults.pick(&open).copied() {
                self.counts.count("connections cut");
                let notice = if self.faults.chance(700) { 0..3_000 } else { 0..1_500_000 };
                if let Err(text) = self.network.cut(self.now, conn, notice, &mut self.queue) {
                    self.record_violation(text);
                }
            }
        }
        if self.faults.chance(faults.stall) {
            for conn in self.network.open_connections() {
                for side in 0..2 {
                    if self.faults.chance(300) {
                        let micros = self.faults.range(5_000..1_800_000);
                        self.network.stall(conn, side, self.now.plus(micros));
                    }
                }
            }
            self.counts.count("stalls of connections");
        }
    }

    fn inject_disk_faults(&mut self) {
        let faults = self.plan.faults;
        if self.faults.chance(faults.disk_slow) {
            let at = self.random_node();
            let hangs = self.faults.chance(300);
            let slow = if hangs { 3_000_000 } else { self.faults.range(1_000..60_000) };
            let latency =
                Latency { sync_micros: slow / 2..slow, slow_per_mille: 50, ..Latency::default() };
            self.nodes[at].replica.disk.set_latency(latency);
            if hangs {
                self.nodes[at].disk_hangs_since = Some(self.now);
            }
            self.counts.count(if hangs { "hanging disks" } else { "slow disks" });
            let micros = self.faults.range(200_000..4_000_000);
            self.schedule_in(micros, Event::RestoreDisk { at });
            // A vote takes four syncs.
            self.slow_down_voter(self.nodes[at].host, (slow * 4).min(micros), micros);
        }
        if self.faults.chance(faults.disk_error) {
            let at = self.random_data_node();
            let rate = u32::try_from(self.faults.range(1..20)).unwrap_or(1);
            let rates =
                FaultRates { write_per_mille: rate, sync_per_mille: rate, ..FaultRates::default() };
            self.nodes[at].replica.disk.set_faults(rates);
            self.nodes[at].replica.shadow.had_disk_errors = true;
            self.schedule_in(500_000, Event::RestoreDisk { at });
        }
    }

    pub(super) fn restore_disk(&mut self, at: usize) {
        self.nodes[at].replica.disk.set_latency(Latency::default());
        self.nodes[at].replica.disk.set_faults(FaultRates::default());
        self.nodes[at].disk_hangs_since = None;
    }

    pub(super) fn random_host(&mut self) -> usize {
        usize::try_from(self.faults.below(self.hosts.len() as u64)).unwrap_or(0)
    }

    fn random_node(&mut self) -> usize {
        usize::try_from(self.faults.below(self.nodes.len() as u64)).unwrap_or(0)
    }

    pub(super) fn random_data_node(&mut self) -> usize {
        let data = self.nodes.len() as u64 - 2;
        2 + usize::try_from(self.faults.below(data)).unwrap_or(0)
    }

    fn random_host_pair(&mut self) -> (usize, usize) {
        let a = self.random_host();
        let others = self.hosts.len() as u64 - 1;
        let b = a + 1 + usize::try_from(self.faults.below(others)).unwrap_or(0);
        (a, b % self.hosts.len())
    }

    /// Kills a process. The page cache survives.
    pub(super) fn kill(&mut self, at: usize) {
        if !self.nodes[at].has_process() {
            return;
        }
        self.trace(|| format!("p{at} is killed"));
        self.counts.count(if self.nodes[at].group == 0 {
            "coordinators and standbys killed"
        } else {
            "kills"
        });
        let report = self.nodes[at].replica.disk.kill();
        self.mix_into_hash(8, at, report.in_flight);
        self.end_process(at, ExitCause::Interrupted, "signal 9");
    }

    pub(super) fn reboot_all(&mut self) {
        self.counts.count_row(60);
        for host in 0..self.hosts.len() {
            let micros = self.faults.range(100_000..3_000_000);
            self.cut_power(host, micros);
        }
    }

    /// Cuts the power of a host and everything on it.
    pub(super) fn cut_power(&mut self, host: usize, micros: u64) {
        if !self.hosts[host].is_up {
            return;
        }
        self.trace(|| format!("h{host} loses power"));
        self.counts.count("power cuts");
        self.hosts[host].is_up = false;
        self.kill_agent(host);
        for at in self.nodes_on(host) {
            let report = self.nodes[at].replica.disk.power_cut();
            self.mix_into_hash(9, at, report.pages_lost);
            self.end_process(at, ExitCause::Failed, "power");
        }
        self.schedule_in(micros, Event::HostUp { host });
    }

    fn pause_randomly(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if node.replica.clock.is_paused() || node.replica.process.is_none() {
            return;
        }
        let long = self.faults.chance(100);
        let kind = if self.faults.chance(700) { Pause::Process } else { Pause::Machine };
        let micros = if long { LONG_PAUSE_MICROS } else { self.faults.range(20_000..4_000_000) };
        self.trace(|| format!("p{at} is paused for {micros} us"));
        self.counts.count(if self.nodes[at].group == 0 {
            "paused coordinators and standbys"
        } else {
            "pauses"
        });
        let now = self.now;
        if kind == Pause::Process && self.nodes[at].group > 0 && self.faults.chance(300) {
            self.nodes[at].frozen_liveness = Some(self.nodes[at].liveness_counter(now));
            self.counts.count("frozen processes that still answer heartbeats");
        }
        self.nodes[at].replica.clock.pause(now, kind);
        self.schedule_in(micros, Event::Resume { at });
    }

    pub(super) fn block_direction(&mut self, from: usize, to: usize, micros: u64) {
        *self.blocked_directions.entry((from, to)).or_insert(0) += 1;
        self.trace(|| format!("partition from h{from} to h{to} for {micros} us"));
        self.update_blocked();
        self.schedule_in(micros, Event::Unblock { from, to });
    }

    pub(super) fn unblock_direction(&mut self, from: usize, to: usize) {
        if let Some(times) = self.blocked_directions.get_mut(&(from, to)) {
            *times -= 1;
            if *times == 0 {
                self.blocked_directions.remove(&(from, to));
            }
        }
        self.update_blocked();
    }

    /// Interrupts the traffic between two hosts for 100 ms, `left` times.
    pub(super) fn flap_network(&mut self, a: usize, b: usize, left: u32) {
        if left == 0 || self.healed {
            return;
        }
        self.block_direction(a, b, 100_000);
        self.block_direction(b, a, 100_000);
        self.schedule_in(200_000, Event::Flap { a, b, left: left - 1 });
    }

    /// Plays a fixed scenario. The standby is isolated, a mirror dies and leaves the in-sync set,
    /// and the coordinator's host fails. The operator must then force the activation of the
    /// standby, whose catalog still lists that mirror as in sync. Finally the primary dies.
    ///
    /// In half of the runs the replicas on other hosts fall silent instead. Then none of them can
    /// tell the standby that its catalog is old.
    fn advance_forced_story(&mut self) {
        let Some(at) = self.plan.forced_at else { return };
        let (step, group) = self.forced_story;
        let since = self.now.0.saturating_sub(at);
        let replica_of = |cluster: &Self, primary: bool| {
            let group = &cluster.groups[group];
            let config = group.config.as_ref()?;
            let mut members = group.members.iter().copied();
            members.find(|at| (cluster.nodes[*at].replica.instance == config.primary) == primary)
        };
        let has_witnesses = self.plan.seed % 2 == 1;
        match step {
            0 if since > 0 && self.now.0 > at => {
                for other in (0..self.hosts.len()).filter(|other| *other != 1) {
                    self.block_direction(1, other, 5_000_000);
                    self.block_direction(other, 1, 5_000_000);
                }
                // A shard that does not depend on the standby's host.
                let away = |group: &usize| {
                    self.groups[*group].members.iter().all(|at| self.nodes[*at].host != 1)
                };
                let group = self.data_groups().find(away).unwrap_or(1);
                self.forced_story = (1, group);
            }
            1 if since > 1_500_000 => {
                self.forced_story.0 = 2;
                if let Some(at) = replica_of(self, false).filter(|_| has_witnesses) {
                    self.kill(at);
                }
            }
            2 if since > 4_500_000 => {
                self.forced_story.0 = 3;
                self.cut_power(0, 14_000_000);
                for at in (2..self.nodes.len()).filter(|_| !has_witnesses) {
                    let node = &mut self.nodes[at];
                    if node.host != 1 && node.replica.process.is_some() {
                        node.replica.clock.pause(self.now, Pause::Process);
                        self.schedule_in(14_000_000, Event::Resume { at });
                    }
                }
            }
            3 if has_witnesses && self.has_lost_catalog_records && self.faults.chance(100) => {
                if let Some(at) = replica_of(self, true) {
                    self.kill(at);
                }
            }
            _ => {}
        }
    }

    /// Deletes the voter file of an agent. It votes again when its voter is replaced.
    fn lose_voter_file(&mut self, host: usize) {
        self.counts.count("lost voter files");
        self.trace(|| format!("h{host} loses its voter file"));
        for slot in 0..2 {
            self.hosts[host].voter_slots.set(slot, None);
        }
        self.images.forget_agent();
        self.kill_agent(host);
    }

    /// Ends all faults, except for what is to stay dead.
    pub(super) fn heal(&mut self) {
        self.healed = true;
        self.trace(|| "all faults end".to_owned());
        self.blocked_directions.clear();
        self.datagrams_closed.clear();
        self.only_datagrams.clear();
        self.agent_ports_closed.clear();
        self.update_blocked();
        self.network.conditions.slow_per_mille = 0;
        let now = self.now;
        for at in 0..self.nodes.len() {
            self.restore_disk(at);
            // An administrator would stop both processes and restart the right one.
            if std::mem::take(&mut self.nodes[at].had_duplicate) {
                self.nodes[at].duplicate_incarnation = None;
                self.kill(at);
            }
            self.nodes[at].replica.clock.set_drift(now, 0);
            self.resume(at);
        }
        for host in 0..self.hosts.len() {
            if !self.hosts[host].is_up {
                self.start_host(host);
            }
            let life = self.hosts[host].life;
            self.resume_agent(host, life);
        }
    }
}
