//! Agents and replicas that are restored from disk snapshots.
//!
//! A snapshot is restored only if some evidence of the rollback survives: another voter, a control
//! file on the host, or a recorded durable floor. Without such evidence, no rule can prevent a
//! loss.

use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::internals::MemorySlots;
use outrigger_replica::internals::voters::{Acceptor, VoterFile};
use outrigger_wal::ClusterId;

use super::{CATALOG_NODES, ClusterSim};
use crate::world::{CLUSTER, DiskSnapshot, instance};

#[derive(Default)]
pub(super) struct Snapshots {
    agent: Option<AgentSnapshot>,
    replica: Option<DiskSnapshot>,
}

struct AgentSnapshot {
    host: usize,
    state: Bytes,
    vote: Acceptor,
}

impl Snapshots {
    /// Discards an agent's snapshot, because a voter that could reveal its rollback has been lost.
    pub(super) fn forget_agent(&mut self) {
        self.agent = None;
    }
}

impl ClusterSim {
    pub(super) fn inject_snapshots(&mut self) {
        if self.control.plan.has_restored_voter {
            return self.advance_restored_voter();
        }

        if self.happens(self.control.plan.faults.snapshot) {
            let host = self.random_host();
            let node = self.random_data_node();
            self.take_agent_snapshot(host);

            // Only one replica is rolled back in a run, so that the other one has the commits.
            if self.control.snapshots.replica.is_none() && self.stats.rollbacks == 0 {
                self.control.snapshots.replica = self.take_snapshot(node);
            }
            if self.can_agent_catch_up() {
                self.restore_agent();
            }
        }

        self.restore_replica();
    }

    /// Returns the highest epoch of a coordinator in the control files of a host's instances.
    pub(super) fn instances_epoch(&self, host: usize, generation: ClusterId) -> u64 {
        let nodes = self.nodes[CATALOG_NODES.end..].iter().filter(|node| node.host == host);
        let files = nodes.filter_map(|node| node.read_control());
        let own = files.filter(|control| control.identity.cluster == generation);
        own.map(|control| control.coordinator_epoch).max().unwrap_or(0)
    }

    /// Plays a fixed scenario. The coordinator's host fails, and the standby takes over. Then the
    /// standby is cut off, the third agent is restored, and the old coordinator returns.
    fn advance_restored_voter(&mut self) {
        let Some(snapshot) = &self.control.snapshots.agent else {
            if self.serving_coordinator() == Some(0) && self.shards[1].commits > 0 {
                self.take_agent_snapshot(2);
                self.cut_host_power(0, Duration::from_secs(4));
            }
            return;
        };

        let epoch = self.shards[0].config.epoch.number;
        let is_known =
            self.instances_epoch(2, CLUSTER) == epoch && epoch > snapshot.vote.promised().number;
        if is_known && self.serving_coordinator() == Some(1) && !self.control.hosts[0].is_up {
            self.isolate(1, Duration::from_secs(8));
            self.restore_agent();
            self.control.plan.has_restored_voter = false;
        }
    }

    fn take_agent_snapshot(&mut self, host: usize) {
        let source = &self.control.hosts[host];
        // Restoring an older snapshot would start its instances twice, which only the lock on a
        // real disk prevents.
        let orders = source.agent.as_ref().map_or(0, |agent| agent.state().specs.len());
        if self.control.snapshots.agent.is_none() && orders == self.nodes_on(host).len() {
            let state = source.agent_state.clone();
            let vote = self.vote_of(host).cloned();
            self.control.snapshots.agent = vote.map(|vote| AgentSnapshot { host, state, vote });
        }
    }

    /// Returns whether the snapshot lacks votes, and another voter that answers has all of them.
    fn can_agent_catch_up(&self) -> bool {
        let Some(AgentSnapshot { host, vote, .. }) = &self.control.snapshots.agent else {
            return false;
        };
        let Some(current) = self.vote_of(*host) else { return false };

        let is_current = |other: &Acceptor| {
            other.promised() == current.promised() && other.accepted() == current.accepted()
        };

        // An agent that forgets a fence is equivalent to a lost host, which is a different fault.
        let generation_state = self.generation_state_of(*host);
        let is_same_generation =
            generation_state.is_active() && generation_state.generation() == vote.cluster();
        is_same_generation
            && !is_current(vote)
            && self.answering_voters(*host, vote).iter().any(is_current)
    }

    fn restore_agent(&mut self) {
        let Some(AgentSnapshot { host, state, vote }) = self.control.snapshots.agent.take() else {
            return;
        };

        self.trace(|| format!("the agent of h{host} is restored from a snapshot"));
        self.stats.restored_agents += 1;
        self.kill_agent(host);

        let generation = vote.cluster();
        let slots = MemorySlots::default();
        if let Err(error) = VoterFile::create(Box::new(slots.clone()), vote, self.plan.rules) {
            return self.record_violation(error);
        }

        let known_epoch = self.instances_epoch(host, generation);
        let restored = &mut self.control.hosts[host];
        restored.agent_state = state;
        restored.voter_slots = slots;
        restored.highest_obeyed = (generation, known_epoch);

        // No fault may hide the other voters in between.
        let rate = std::mem::take(&mut self.control.plan.faults.kill_agent_saving);
        self.start_agent(host);
        self.catch_up_voter(host);
        self.control.plan.faults.kill_agent_saving = rate;
    }

    /// Plays a fixed scenario in a cluster that has converged. The coordinator dies, and its
    /// standby is restored from a disk snapshot and activated. The voters must refuse that, and the
    /// cluster must converge again when the coordinator returns.
    pub(super) fn survive_restored_standby(&mut self) {
        let Some(coordinator) = self.serving_coordinator() else { return };
        let standby = 1 - coordinator;
        let Some(snapshot) = self.take_snapshot(standby) else { return };

        // The catalog records the progress of the shards, and the voters learn its commit LSN.
        self.start_clients();
        self.run_for(Duration::from_secs(4));
        self.dead.insert(coordinator);
        self.kill(coordinator);
        self.roll_back(snapshot);
        self.stats.restored_standbys += 1;
        self.start_catalog_node(standby);
        self.run_for(Duration::from_secs(1));
        self.activate(standby);
        self.run_for(Duration::from_millis(1_500));
        self.dead.clear();
        self.start_catalog_node(coordinator);
        self.converge();
    }

    /// Rolls a replica back, if the catalog has recorded a later position for it. Often all hosts
    /// lose power first, so that this record is the only evidence.
    fn restore_replica(&mut self) {
        let Some(DiskSnapshot { node, shadow, .. }) = &self.control.snapshots.replica else {
            return;
        };

        let node = *node;
        let shard = self.shard_of(node);
        let faults = self.control.plan.faults;
        let catalogs = self.nodes[CATALOG_NODES].iter().filter_map(|node| node.store.catalog());
        let is_below_floor = catalogs
            .filter_map(|catalog| {
                catalog.read(|state| {
                    Some(state.shards.get(&shard.id)?.register.durable_floor(instance(node)))
                })
            })
            .any(|floor| floor.epoch == shadow.epoch && floor.lsn > shadow.durable);

        // An accepted loss or a forced recovery gives up the commits or the floors that this relies
        // on.
        let may_lose = faults.accept_loss > 0
            || faults.force_recovery > 0
            || faults.lose_hosts > 0
            || self.control.plan.hides_expansion;
        if may_lose || !is_below_floor || shard.config.members().count() < 2 {
            return;
        }
        let Some(snapshot) = self.control.snapshots.replica.take() else { return };

        if self.faults.chance_per_mille(500) {
            self.cut_all_power();
        }

        self.roll_back(snapshot);
        self.control.instances[node].disk_hangs_since = None;
        self.stats.restored_replicas += 1;
    }
}
