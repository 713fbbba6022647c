//! The phase in which one host of a cluster stays dead, the disk of a voter may be slow, and the
//! rest must commit.

use std::time::Duration;

use outrigger_replica::voters::{Acceptor, VoterFile};

use super::{ClusterSim, DATA_SHARDS};
use crate::world::config_order;

impl ClusterSim {
    /// Ends the faults except for one dead host, and demands commits. Then kills one more mirror,
    /// or the standby, and demands commits again.
    pub(super) fn survive_dead_host(&mut self) {
        let is_created = self.shards[DATA_SHARDS].iter().all(|shard| shard.commits > 0);

        // After a forced activation, a shard waits for the reports of all its replicas (S8).
        let was_forced = self.shards[0].config.accepted_loss.is_some();
        if !is_created || was_forced || self.control.plan.is_unattended {
            return;
        }

        let coordinator = match self.primary(0) {
            Some(coordinator) if self.faults.chance_per_mille(600) => Some(coordinator),
            _ => None,
        };
        let other = self.random_host();
        let host = coordinator.map_or(other, |node| self.nodes[node].host);
        self.control.dead_host = Some(host);
        self.dead.extend(self.nodes_on(host));

        if self.can_have_coordinator() {
            self.stats.dead_hosts += 1;
            self.cut_host_power(host, Duration::ZERO);
            self.heal();

            // A slow vote matters most when no operator repeats a takeover that it delays.
            let has_takeover = self.control.plan.takeover_millis.is_some();
            if self.faults.chance_per_mille(if has_takeover { 800 } else { 400 }) {
                let slow = (host + 1 + self.faults.index(self.host_count - 1)) % self.host_count;
                let save_time = self.faults.micros(100_000..2_500_000);
                self.slow_down_voter(slow, save_time, Duration::from_secs(5));
            }

            self.demand_progress();
            if let Some(mirror) = self.pick_node(Self::is_member_mirror) {
                self.dead.insert(mirror);
                self.kill(mirror);
                self.demand_progress();
            }
        }

        self.control.dead_host = None;
        self.dead.clear();
    }

    /// Returns whether the cluster is stopped and lacks a shard, without which it does not start.
    pub(super) fn is_start_impossible(&self) -> bool {
        let catalog = self.serving_coordinator().and_then(|node| self.nodes[node].store.catalog());
        catalog.is_some_and(|catalog| catalog.read(|state| !state.run_state.is_running()))
            && self.shards.iter().any(|shard| !self.has_live_replicas(&shard.config))
    }

    /// Returns whether every value that may count has a majority of live voters, and a live replica
    /// of the catalog in sync.
    pub(super) fn can_have_coordinator(&self) -> bool {
        let rules = self.plan.rules;
        let recorded = config_order(&self.shards[0].config);
        let hosts = (0..self.host_count).filter(|host| Some(*host) != self.control.dead_host);
        let files = hosts.filter_map(|host| {
            VoterFile::open(Box::new(self.control.hosts[host].voter_slots.clone()), rules).ok()
        });
        let votes: Vec<Acceptor> = files.map(|file| file.acceptor().clone()).collect();
        let values = votes.iter().map(Acceptor::accepted);
        let mut values = values.filter(|value| config_order(&value.config) >= recorded).peekable();
        !self.control.has_lost_catalog_records
            && values.peek().is_some()
            && values.all(|value| {
                value.config.accepted_loss.is_none()
                    && self.has_live_replicas(&value.config)
                    && value.voters.is_quorum(|id| votes.iter().any(|vote| vote.id() == id), rules)
            })
    }
}
