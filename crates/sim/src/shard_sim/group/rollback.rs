//! A node of a group that is restored from a disk snapshot, with its vote, while the other replicas
//! are down (S6).
//!
//! Commits that no voter has saved yet cannot be protected, so this is a scenario after a run and
//! not one of its random faults.

use std::ops::Range;

use crate::shard_sim::ShardSim;

/// The time limit for the voters to save the commit LSN, in simulated milliseconds. A voter whose
/// disk was slow a moment ago pauses for longer than a second.
const SAVE_MILLIS: u64 = 12_000;

impl ShardSim {
    /// Rolls back one replica of a group that has converged. It must not serve, and the group must
    /// converge again with all commits when the others return.
    pub(in crate::shard_sim) fn survive_rollback(&mut self, think_micros: &Range<u64>) {
        let replicas: Vec<usize> = self.present_nodes().filter(|at| self.is_in_sync(*at)).collect();
        let Some(node) = self.faults.pick(&replicas).copied().filter(|_| replicas.len() > 1) else {
            return;
        };
        self.snapshot_disk(node);
        let (vote, before) = (self.group.nodes[node].acceptor().clone(), self.committed_end());
        self.resume_clients(think_micros);
        self.run_while(5_000, |sim| sim.committed_end() == before);
        self.stop_clients();
        let is_unsaved = |sim: &Self| {
            let voters = sim.newest_value(sim.present_nodes()).map(|value| &value.voters);
            let mut votes = sim.present_nodes().map(|at| sim.group.nodes[at].acceptor());
            votes.any(|vote| {
                voters.is_some_and(|voters| voters.addresses(vote.id()).is_some())
                    && vote.commit().lsn < sim.committed_end()
            })
        };
        self.run_millis(200);
        if !self.run_while(SAVE_MILLIS, is_unsaved) {
            return self.record_violation("the voters do not save the commit LSN".to_owned());
        }
        for other in self.present_nodes().collect::<Vec<_>>() {
            self.cut_power(other);
        }
        self.roll_back(node);
        // A forgotten promise could break Paxos itself, which is another matter.
        if vote.promised() == self.group.nodes[node].acceptor().promised() {
            self.open_voter(node, vote);
        }
        for other in replicas.into_iter().filter(|other| *other != node) {
            self.dead.insert(other);
            if !self.has_live_majority() {
                self.dead.remove(&other);
            }
        }
        self.run_millis(2_500);
        self.dead.clear();
        self.heal();
        self.resume_clients(think_micros);
        self.converge();
    }
}
