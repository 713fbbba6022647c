//! The phase in which one host of a cluster stays dead, the disk of a voter may be slow, and the
//! rest must commit. If that takes a new generation, the operator starts one.

use std::time::Duration;

use outrigger_cluster::internals::AgentState;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::voters::{Acceptor, VoterFile};

use super::instances::dbid;
use super::{CATALOG_NODES, ClusterSim, DATA_SHARDS, LAST_SHARD};
use crate::world::config_order;

impl ClusterSim {
    /// Ends all faults except for one dead host, and expects commits. Then kills one more mirror,
    /// or the standby, and expects commits again.
    pub(super) fn survive_dead_host(&mut self) {
        let is_created = self.shards[DATA_SHARDS.start].commits > 0;
        if !is_created || self.control.plan.is_unattended {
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

        self.stats.dead_hosts += 1;
        self.cut_host_power(host, Duration::ZERO);
        self.heal();

        // A forced recovery that is under way may leave the cluster without the dead host, or
        // depend on it.
        let mut can_go_on = self.finish_generations();
        if can_go_on && !self.can_have_coordinator() {
            self.control.recovery_admin.is_wanted = true;
            can_go_on = self.finish_generations();
        }

        if can_go_on {
            // A slow voter matters most when there is no operator to retry the takeover that it
            // delays.
            let has_takeover = self.control.plan.takeover_millis.is_some();
            if self.faults.chance_per_mille(if has_takeover { 800 } else { 400 }) {
                let slow = (host + 1 + self.faults.index(self.host_count - 1)) % self.host_count;
                let save_time = self.faults.micros(100_000..2_500_000);
                self.slow_down_voter(slow, save_time, Duration::from_secs(5));
            }

            self.expect_progress();
            if let Some(mirror) = self.pick_node(Self::is_member_mirror) {
                self.dead.insert(mirror);
                self.kill(mirror);
                self.expect_progress();
            }
        }

        self.control.dead_host = None;
        self.dead.clear();
    }

    /// Returns whether this is the shard that the operator keeps trying to add.
    pub(super) fn awaits_expansion(&self, shard: usize) -> bool {
        self.control.plan.expands
            && shard == LAST_SHARD
            && !self.has_shard(self.shards[0].generation, shard)
    }

    /// Returns whether all replicas of the first shard can be in sync, as an expansion requires.
    pub(super) fn can_expand(&self) -> bool {
        let first = &self.shards[DATA_SHARDS.start];
        self.has_live_replicas(&first.config)
            && first.nodes.clone().all(|node| !self.dead.contains(&node))
    }

    /// Returns whether the cluster is stopped and lacks a shard, without which it does not start.
    pub(super) fn is_start_impossible(&self) -> bool {
        let catalog = self.serving_coordinator().and_then(|node| self.nodes[node].store.catalog());
        let mut shards = (0..self.shards.len()).filter(|shard| !self.awaits_expansion(*shard));
        catalog.is_some_and(|catalog| catalog.read(|state| !state.run_state.is_running()))
            && shards.any(|shard| !self.has_live_replicas(&self.shards[shard].config))
    }

    /// Returns whether a live replica of the catalog can learn who votes. A standby hears of a new
    /// list with a delay, and until then may know only the voter on the dead host.
    fn knows_live_voter(&self) -> bool {
        let is_alive = |addresses: &[String]| self.host_at(addresses) != self.control.dead_host;
        CATALOG_NODES.filter(|node| !self.dead.contains(node)).any(|node| {
            if let Some(runtime) = &self.control.instances[node].runtime {
                return runtime.quorum.voters().iter().any(|(_, addresses)| is_alive(addresses));
            }

            let state = AgentState::decode(&self.control.hosts[self.nodes[node].host].agent_state);
            let spec = state.unwrap_or_default().specs.remove(&dbid(node));
            spec.is_none_or(|spec| spec.voters.iter().any(|addresses| is_alive(addresses)))
        })
    }

    /// Returns whether every register value that could be current has a majority of live voters,
    /// and a live catalog replica that is in sync.
    pub(super) fn can_have_coordinator(&self) -> bool {
        let rules = self.plan.rules;
        let recorded = config_order(&self.shards[0].config);
        let hosts = (0..self.host_count).filter(|host| {
            Some(*host) != self.control.dead_host && self.generation_state_of(*host).is_active()
        });
        let files = hosts.filter_map(|host| {
            VoterFile::open(Box::new(self.control.hosts[host].voter_slots.clone()), rules).ok()
        });
        let mut votes: Vec<Acceptor> = files.map(|file| file.acceptor().clone()).collect();
        votes.retain(|vote| vote.cluster() == self.shards[0].generation);
        let values = votes.iter().map(Acceptor::accepted);
        let mut values = values.filter(|value| config_order(&value.config) >= recorded).peekable();
        values.peek().is_some()
            && values.all(|value| {
                self.has_live_replicas(&value.config)
                    && self.knows_live_voter()
                    && value.voters.is_quorum(|id| votes.iter().any(|vote| vote.id() == id), rules)
            })
    }
}
