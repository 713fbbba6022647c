//! The faults that only a cluster has: those of its coordinators, agents and voter files, and those
//! that are meant to mislead its failure detector.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_wal::Micros;

use super::agents::Host;
use super::{CATALOG_NODES, ClusterSim, DATA_SHARDS};
use crate::clock::Pause;

/// The longest pause, which simulates a suspended process.
const LONG_PAUSE: Duration = Duration::from_secs(30);
const HANGING_SYNC_MICROS: u64 = 3_000_000;

/// How far the scenario of a stale standby has come, and the shard that it concerns.
#[derive(Clone, Copy)]
pub(super) enum StaleStandby {
    Waiting,
    StandbyIsolated(usize),
    MirrorKilled(usize),
    CoordinatorLost(usize),
}

impl ClusterSim {
    pub(super) fn hang_disk(&mut self, node: usize, duration: Duration) {
        self.stats.hanging_disks += 1;
        self.slow_down_disk(node, HANGING_SYNC_MICROS / 2..HANGING_SYNC_MICROS, duration);
        self.slow_down_voter(self.nodes[node].host, duration, duration);
        self.control.instances[node].disk_hangs_since = Some(self.now);
        self.after(duration, move |world| world.control.instances[node].disk_hangs_since = None);
    }

    pub(super) fn inject_instance_faults(&mut self) {
        let faults = self.control.plan.faults;
        if self.happens(faults.kill_catalog) {
            let node = if self.faults.chance_per_mille(400) { 1 } else { 0 };
            self.kill(node);
        }

        if self.happens(faults.both_replicas) {
            let node = self.random_data_node();
            for node in self.shard_of(node).nodes.clone() {
                self.kill(node);
            }
        }

        if self.happens(faults.long_pause) {
            let kind =
                if self.faults.chance_per_mille(700) { Pause::Process } else { Pause::Machine };
            let node = self.random_node();
            self.pause(node, kind, LONG_PAUSE);
        }

        if self.happens(faults.freeze) {
            let node = self.random_data_node();
            let duration = self.faults.micros(20_000..4_000_000);
            let duration = if self.faults.chance_per_mille(100) { LONG_PAUSE } else { duration };
            if self.pause(node, Pause::Process, duration) {
                self.stats.frozen_processes += 1;
                let frozen = &mut self.control.instances[node];
                frozen.frozen_liveness = Some(frozen.liveness_counter(self.now));
            }
        }

        if self.happens(faults.disk_hang) {
            let node = self.random_node();
            let duration = self.faults.micros(200_000..4_000_000);
            self.hang_disk(node, duration);
        }

        if self.happens(faults.duplicate_process) {
            let node = self.random_data_node();
            let incarnation = self.faults.next_u64();
            let original = &mut self.control.instances[node];
            original.duplicate_incarnation = match original.duplicate_incarnation {
                None => Some(incarnation),
                // A duplicate that is running exits instead.
                Some(_) => None,
            };
            original.had_duplicate = true;
        }
    }

    pub(super) fn inject_host_faults(&mut self) {
        let faults = self.control.plan.faults;
        if self.happens(faults.kill_agent) {
            let host = self.random_host();
            self.kill_agent(host);
        }

        if self.happens(faults.pause_agent) {
            let host = self.random_host();
            let duration = self.faults.micros(50_000..3_000_000);
            self.pause_agent(host, duration);
        }

        // Lose only one voter at a time, because two may be a majority.
        if self.happens(faults.lose_voter_file) && self.are_votes_settled() {
            let host = self.random_host();
            self.lose_voter_file(host);
        }

        if self.happens(faults.isolate) {
            self.stats.partitions += 1;
            let host = self.random_host();
            let duration = self.faults.micros(100_000..6_000_000);
            match self.faults.below(20) {
                0..4 => self.block_outgoing(host, duration),
                4..7 => self.block_incoming(host, duration),
                _ => self.isolate(host, duration),
            }
        }

        if self.happens(faults.close_channel) {
            self.stats.closed_channels += 1;
            let host = self.random_host();
            let duration = self.faults.micros(500_000..8_000_000);
            let closed = &mut self.control.hosts[host];
            let until = self.now.plus(duration);

            match self.faults.below(10) {
                0..4 => closed.datagrams_closed_until = until,
                4..7 => closed.agent_port_closed_until = until,
                _ => {
                    closed.only_datagrams_until = until;
                    self.block_incoming(host, duration);
                }
            }
        }

        if self.happens(faults.lose_hosts) {
            let lost = (0..self.host_count).filter(|_| self.faults.chance_per_mille(400)).collect();
            self.lose_hosts(&lost);
        }

        if self.happens(faults.flap) {
            self.stats.flaps += 1;
            let (host, other) = self.random_host_pair();
            let times = self.faults.range(5..30);
            self.flap(host, other, times);
        }
    }

    pub(super) fn pause_agent(&mut self, host: usize, duration: Duration) {
        if let Host { agent: Some(_), is_paused, .. } = &mut self.control.hosts[host] {
            *is_paused = true;
            self.stats.paused_agents += 1;
            self.after_if_agent_runs(duration, host, move |world| world.resume_agent(host));
        }
    }

    /// Isolates some hosts for a while, and lets the operator declare them lost.
    fn lose_hosts(&mut self, lost: &BTreeSet<usize>) {
        let survivors: Vec<_> = (0..self.host_count).filter(|host| !lost.contains(host)).collect();
        let duration = self.faults.micros(3_000_000..15_000_000);

        for &host in lost {
            for &other in &survivors {
                self.block_for(host, other, duration);
                self.block_for(other, host, duration);
            }
            if self.faults.chance_per_mille(400) {
                // It may boot before its network is back.
                let is_early = self.faults.chance_per_mille(500);
                self.cut_host_power(host, if is_early { duration * 2 / 3 } else { duration });
            }
        }

        let delay = self.faults.micros(0..3_000_000);
        self.after(delay, Self::want_generation);
    }

    /// Hides an expansion from the agent and the standby on one host, whose other instances keep
    /// working, and then leaves that host as the only survivor.
    pub(super) fn hide_expansion(&mut self) {
        let first = &self.shards[DATA_SHARDS.start];
        let survivor = self.nodes[first.nodes.start].host;
        let is_accepted = first.config.members().count() == 2;
        let is_hiding = self.now < self.control.hosts[survivor].agent_port_closed_until;
        if !self.control.plan.hides_expansion || !is_accepted || is_hiding || self.healed {
            return;
        }

        let duration = self.faults.micros(1_500_000..4_000_000);
        self.control.hosts[survivor].agent_port_closed_until = self.now.plus(duration);
        if let Some(standby) = CATALOG_NODES.into_iter().find(|it| self.nodes[*it].host == survivor)
        {
            self.pause(standby, Pause::Process, duration);
        }

        self.after(duration, move |world| {
            if !world.healed {
                let lost = (0..world.host_count).filter(|host| *host != survivor).collect();
                world.lose_hosts(&lost);
            }
        });
    }

    /// Lets the operator force a recovery, if faults are still active and the cluster exists.
    pub(super) fn want_generation(&mut self) {
        let is_created = self.shards[DATA_SHARDS.start].commits > 0;
        self.control.recovery_admin.is_wanted |= is_created && !self.healed;
    }

    fn block_outgoing(&mut self, host: usize, duration: Duration) {
        let others = (0..self.host_count).filter(|other| *other != host);
        for other in others {
            self.block_for(host, other, duration);
        }
    }

    pub(super) fn block_incoming(&mut self, host: usize, duration: Duration) {
        let others = (0..self.host_count).filter(|other| *other != host);
        for other in others {
            self.block_for(other, host, duration);
        }
    }

    pub(super) fn isolate(&mut self, host: usize, duration: Duration) {
        self.block_outgoing(host, duration);
        self.block_incoming(host, duration);
    }

    /// Interrupts the traffic between two hosts for 100 ms, several times.
    fn flap(&mut self, host: usize, other: usize, times: u64) {
        if times > 0 && !self.healed {
            self.block_for(host, other, Duration::from_millis(100));
            self.block_for(other, host, Duration::from_millis(100));
            self.after(Duration::from_millis(200), move |world| world.flap(host, other, times - 1));
        }
    }

    /// Cuts the power of a host and everything on it, for this time.
    pub(super) fn cut_host_power(&mut self, host: usize, duration: Duration) {
        if std::mem::take(&mut self.control.hosts[host].is_up) {
            self.trace(|| format!("h{host} loses power"));
            self.kill_agent(host);
            for node in self.nodes_on(host) {
                self.cut_power(node);
            }
            self.after(duration, move |world| world.start_host(host));
        }
    }

    /// Deletes the voter file of an agent. It votes again when its voter is replaced.
    fn lose_voter_file(&mut self, host: usize) {
        self.stats.lost_voters += 1;
        self.trace(|| format!("h{host} loses its voter file"));
        for slot in 0..2 {
            self.control.hosts[host].voter_slots.set(slot, None);
        }
        self.control.snapshots.forget_agent();
        self.kill_agent(host);
    }

    /// Plays a fixed scenario. The standby is isolated, a mirror dies and leaves the in-sync set,
    /// and the coordinator's host fails. The catalog of the standby still lists that mirror as in
    /// sync, so the operator has to force a recovery. Finally the primary dies.
    ///
    /// In half of the runs the replicas on other hosts fall silent instead. Then none of them can
    /// tell the standby that its catalog is old.
    pub(super) fn advance_stale_standby(&mut self) {
        let Some(began) = self.control.plan.stale_standby_at else { return };
        let elapsed = self.now.since(began);
        let has_informed_peers = self.plan.seed % 2 == 1;
        let coordinator_host = 0;
        let standby_host = 1;

        match self.control.stale_standby {
            StaleStandby::Waiting if !elapsed.is_zero() => {
                self.isolate(standby_host, Duration::from_secs(5));
                let avoids_standby = |shard: &usize| {
                    self.shards[*shard]
                        .nodes
                        .clone()
                        .all(|node| self.nodes[node].host != standby_host)
                };

                let shard =
                    DATA_SHARDS.into_iter().find(avoids_standby).unwrap_or(DATA_SHARDS.start);
                self.control.stale_standby = StaleStandby::StandbyIsolated(shard);
            }
            StaleStandby::StandbyIsolated(shard) if elapsed > Duration::from_millis(1_500) => {
                self.control.stale_standby = StaleStandby::MirrorKilled(shard);
                let primary = self.primary(shard);
                let mirror = self.shards[shard].nodes.clone().find(|node| Some(*node) != primary);
                if let Some(mirror) = mirror
                    && has_informed_peers
                {
                    self.kill(mirror);
                }
            }
            StaleStandby::MirrorKilled(shard) if elapsed > Duration::from_millis(4_500) => {
                self.control.stale_standby = StaleStandby::CoordinatorLost(shard);
                self.cut_host_power(coordinator_host, Duration::from_secs(14));
                for node in CATALOG_NODES.end..self.nodes.len() {
                    if !has_informed_peers && self.nodes[node].host != standby_host {
                        self.pause(node, Pause::Process, Duration::from_secs(14));
                    }
                }
            }
            StaleStandby::CoordinatorLost(shard) if self.stats.generations > 0 => {
                if let Some(primary) = self.primary(shard)
                    && has_informed_peers
                    && self.faults.chance_per_mille(100)
                {
                    self.kill(primary);
                }
            }
            _ => {}
        }
    }

    /// Ends the faults of hosts and instances, except for what is to stay dead.
    pub(super) fn heal_hosts(&mut self) {
        for node in 0..self.nodes.len() {
            let healed = &mut self.control.instances[node];
            healed.disk_hangs_since = None;
            healed.duplicate_incarnation = None;
            // An administrator would stop both processes and restart the right one.
            if std::mem::take(&mut healed.had_duplicate) {
                self.kill(node);
            }
        }

        for host in 0..self.host_count {
            let healed = &mut self.control.hosts[host];
            healed.datagrams_closed_until = Micros(0);
            healed.only_datagrams_until = Micros(0);
            healed.agent_port_closed_until = Micros(0);
            self.start_host(host);
            self.resume_agent(host);
        }
    }
}
