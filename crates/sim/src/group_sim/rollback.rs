//! A node of a group that is restored from a disk snapshot, with its vote, while the other replicas
//! are down (S6).
//!
//! Commits that no voter has saved yet cannot be protected, so this is a scenario after a run and
//! not one of its random faults.

use std::time::Duration;

use outrigger_replica::internals::MemorySlots;
use outrigger_replica::internals::voters::{Acceptor, VoterFile};

use super::GroupSim;

/// The time limit for the voters to save the commit LSN. A voter whose disk was slow a moment ago
/// pauses for longer than a second.
const SAVE_TIMEOUT: Duration = Duration::from_secs(12);

impl GroupSim {
    /// Rolls back one replica of a group that has converged. It must not serve, and the group must
    /// converge again with all commits when the others return.
    pub(super) fn survive_rollback(&mut self) {
        let replicas: Vec<usize> = self.present_nodes().filter(|at| self.is_member(*at)).collect();
        let Some(node) = self.faults.pick(&replicas).copied().filter(|_| replicas.len() > 1) else {
            return;
        };
        let Some(snapshot) = self.take_snapshot(node) else { return };
        let committed_end = |sim: &Self| sim.shards[0].checker.committed_end();
        let Some(vote) = self.control.nodes[node].acceptor().cloned() else { return };
        let before = committed_end(self);
        self.start_clients();
        self.run_while(Duration::from_secs(5), |sim| committed_end(sim) == before);
        self.are_clients_stopped = true;
        let is_unsaved = |sim: &Self| {
            let voters = sim.newest_value(sim.present_nodes()).map(|value| &value.voters);
            let mut votes = sim.present_nodes().filter_map(|at| sim.control.nodes[at].acceptor());
            votes.any(|vote| {
                voters.is_some_and(|voters| voters.addresses(vote.id()).is_some())
                    && vote.commit().lsn < committed_end(sim)
            })
        };
        self.run_for(Duration::from_millis(200));
        if !self.run_while(SAVE_TIMEOUT, is_unsaved) {
            return self.record_violation("the voters do not save the commit LSN");
        }
        for other in self.present_nodes().collect::<Vec<_>>() {
            self.cut_power(other);
        }
        self.roll_back(snapshot);
        // A forgotten promise could break Paxos itself, which this scenario does not cover.
        if self.control.nodes[node].acceptor().is_some_and(|it| it.promised() == vote.promised()) {
            self.roll_back_vote(node, vote);
        }
        for other in replicas.into_iter().filter(|other| *other != node) {
            self.dead.insert(other);
            if !self.has_live_majority() {
                self.dead.remove(&other);
            }
        }
        self.run_for(Duration::from_millis(2_500));
        self.dead.clear();
        self.heal();
        self.start_clients();
        self.converge();
    }

    fn roll_back_vote(&mut self, node: usize, vote: Acceptor) {
        let slots = MemorySlots::default();
        if let Err(error) = VoterFile::create(Box::new(slots.clone()), vote, self.plan.rules) {
            self.record_violation(error);
        }
        self.control.nodes[node].slots = slots;
        self.reopen_vote(node);
    }
}
