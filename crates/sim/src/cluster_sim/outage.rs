//! The phase between the faults and the return of all hosts: one host stays dead, the disk of a
//! voter may be slow, and the rest must commit.
//!
//! Once every host is back, a coordinator needs no change of the catalog's configuration. So only
//! this phase shows one that cannot record such a change.

use std::collections::BTreeSet;

use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::config::voters::{Acceptor, VoterFile};
use outrigger_wal::Lsn;

use super::ClusterSim;

/// The time limit for each step of the outage, in simulated microseconds.
const PROGRESS_MICROS: u64 = 60_000_000;

/// What stays dead although the faults have ended.
#[derive(Default)]
pub(super) struct Outage {
    pub(super) host: Option<usize>,
    /// The instances that cannot start, including those of the host.
    pub(super) nodes: BTreeSet<usize>,
}

impl ClusterSim {
    /// Ends the faults except for one dead host, and demands commits. Then kills one more mirror,
    /// or the standby, and demands commits again.
    pub(super) fn survive_outage(&mut self) {
        let Some(catalog) = self.groups[0].config.clone() else { return };
        let is_created = self.data_groups().all(|group| self.groups[group].commits > 0);
        // After a forced activation, a shard waits for the reports of all its replicas (S8).
        if !is_created || self.plan.is_unattended || catalog.accepted_loss.is_some() {
            return;
        }
        let coordinator = self.node_of(catalog.primary).filter(|_| self.faults.chance(600));
        let other = self.random_host();
        let host = coordinator.map_or(other, |at| self.nodes[at].host);
        self.outage = Outage { host: Some(host), nodes: self.nodes_on(host).into_iter().collect() };
        if self.can_have_coordinator() {
            self.counts.count_row(66);
            self.cut_power(host, 0);
            self.heal();
            if self.faults.chance(400) {
                let (slow, micros) = (self.random_host(), self.faults.range(100_000..2_500_000));
                self.slow_down_voter(slow, micros, 5_000_000);
            }
            self.demand_progress();
            if let Some(mirror) = self.random_in_sync_mirror() {
                self.outage.nodes.insert(mirror);
                self.kill(mirror);
                self.demand_progress();
            }
        }
        self.outage = Outage::default();
    }

    fn random_in_sync_mirror(&mut self) -> Option<usize> {
        let is_mirror = |at: &usize| {
            let (node, group) = (&self.nodes[*at].replica, &self.groups[self.nodes[*at].group]);
            group.config.as_ref().is_some_and(|config| {
                config.is_in_sync(node.instance) && config.primary != node.instance
            })
        };
        let mirrors: Vec<usize> = (0..self.nodes.len()).filter(is_mirror).collect();
        self.faults.pick(&mirrors).copied()
    }

    fn demand_progress(&mut self) {
        let deadline = self.now.plus(PROGRESS_MICROS);
        // By group: its commits when it was first seen without a dead replica in sync.
        let mut commits = vec![None; self.groups.len()];
        while self.violation.is_none() {
            self.run_until(self.now.plus(100_000));
            let mut stuck = None;
            for (number, group) in self.groups.iter().enumerate().rev() {
                let Some(config) = &group.config else { continue };
                if !self.has_live_replica(config) {
                    continue;
                }
                let is_dead = |at: &usize| config.is_in_sync(self.nodes[*at].replica.instance);
                let has_progress = !self.outage.nodes.iter().any(is_dead)
                    && match number {
                        0 => self.serving_coordinator().is_some(),
                        _ => *commits[number].get_or_insert(group.commits) < group.commits,
                    };
                if !has_progress {
                    stuck = Some(group.shard);
                }
            }
            let is_demanded = self.can_have_coordinator() && !self.is_start_impossible();
            let Some(shard) = stuck.filter(|_| is_demanded) else { return };
            if self.now >= deadline {
                let dead = &self.outage.nodes;
                self.record_violation(format!(
                    "shard {shard} makes no progress while the processes {dead:?} stay dead"
                ));
            }
        }
    }

    /// Returns whether the cluster is stopped and lacks a shard, without which it does not start.
    fn is_start_impossible(&self) -> bool {
        let store =
            self.serving_coordinator().and_then(|at| self.nodes[at].replica.store.as_catalog());
        let mut configs = self.groups.iter().filter_map(|group| group.config.as_ref());
        store.is_some_and(|store| store.catalog.read(|state| !state.run_state.is_running()))
            && configs.any(|config| !self.has_live_replica(config))
    }

    /// Returns whether an in-sync replica is left that has all commits.
    fn has_live_replica(&self, config: &ShardConfig) -> bool {
        let replicas = config.in_sync_set().filter_map(|instance| self.node_of(instance));
        replicas
            .filter(|at| !self.outage.nodes.contains(at))
            .any(|at| self.shadow(at).rolled_back_from == Lsn::ZERO)
    }

    /// Returns whether every value that may count has a majority of live voters, and a live replica
    /// of the catalog in sync.
    fn can_have_coordinator(&self) -> bool {
        let rules = self.plan.rules();
        let hosts = (0..self.hosts.len()).filter(|host| Some(*host) != self.outage.host);
        let files = hosts.filter_map(|host| {
            VoterFile::open(Box::new(self.hosts[host].voter_slots.clone()), rules).ok()
        });
        let votes: Vec<Acceptor> = files.map(|file| file.acceptor().clone()).collect();
        let order = |config: &ShardConfig| (config.epoch.number, config.version);
        let recorded = self.groups[0].config.as_ref().map(order);
        let values = votes.iter().map(Acceptor::accepted);
        let mut values = values.filter(|value| Some(order(&value.config)) >= recorded).peekable();
        !self.has_lost_catalog_records
            && values.peek().is_some()
            && values.all(|value| {
                value.config.accepted_loss.is_none()
                    && self.has_live_replica(&value.config)
                    && value.voters.is_quorum(|id| votes.iter().any(|vote| vote.id() == id), rules)
            })
    }
}
