//! Replaces the nodes of a group that has grown by joins, one at a time, as an autoscaler does (S14).
//!
//! Nobody tells the group that a node has left. The autoscaler only waits until all running nodes
//! are ready, and starts the new node either before or after it stops the old one. Meanwhile nodes
//! are killed, and the old node sometimes turns out to have been only slow.

use std::time::Duration;

use outrigger_replica::internals::voters::MemberKind;

use super::{GroupSim, first_address};

/// Enough to replace every voter of a group of three.
pub(super) const REPLACEMENTS: usize = 3;
/// Longer than the silence after which a voter counts as gone.
const LONGEST_ABSENCE: Duration = Duration::from_secs(8);
const READY_TIMEOUT: Duration = Duration::from_secs(60);

impl GroupSim {
    pub(super) fn replace_nodes(&mut self) {
        for _ in 0..REPLACEMENTS {
            let Some(old) = self.oldest_dispensable_voter() else { return };
            let Some(voters) = self.recorded_value().map(|value| value.voters.len()) else {
                return;
            };
            self.trace(|| format!("n{old} is replaced"));
            self.control.growth.fewest_voters = voters;

            let starts_first = self.faults.chance_per_mille(500);
            if starts_first {
                self.start_replacement(old);
                self.expect_ready("the start of a replacement");
            }

            self.dead.insert(old);
            self.kill(old);
            self.control.growth.departed.insert(old);
            if !starts_first {
                self.start_replacement(old);
            }
            self.disturb_replacement(old);
            self.expect_ready("a replacement");
        }
    }

    /// Returns the oldest replica that votes, if every node is ready and the group can lose one.
    fn oldest_dispensable_voter(&self) -> Option<usize> {
        let can_lose = self.node_core(self.primary(0)?)?.status().can_lose?;
        let oldest = self.running_nodes().find(|node| self.is_member(*node));
        oldest.filter(|_| can_lose > 0 && self.violation.is_none())
    }

    fn start_replacement(&mut self, old: usize) {
        let seeds = self.running_nodes().filter(|node| *node != old && self.is_member(*node));
        let seeds = seeds.map(|node| self.control.nodes[node].address.clone()).collect();

        let node = self.start_empty_node(first_address(self.control.nodes.len()));
        self.control.nodes[node].join = Some(MemberKind::Replica);
        self.control.growth.later_seeds.insert(node, seeds);
        self.stats.replacements += 1;
    }

    /// Around the time at which the group replaces `old`, kills the primary or the new node, or
    /// brings `old` back.
    fn disturb_replacement(&mut self, old: usize) {
        let absence = self.faults.micros(0..LONGEST_ABSENCE.as_secs() * 1_000_000);
        let has_vote = |world: &Self| {
            let vote = world.latest_vote(old).map(|vote| vote.id());
            let value = world.newest_value(world.running_nodes());
            value.zip(vote).is_some_and(|(value, vote)| value.voters.addresses(vote).is_some())
        };
        if self.faults.chance_per_mille(500) {
            self.run_while(LONGEST_ABSENCE, has_vote);
        } else {
            self.run_for(absence);
        }

        let delay = self.faults.micros(0..20_000);
        match (self.faults.below(4), self.primary(0)) {
            (0, Some(primary)) => self.kill_later(primary, delay),
            (1, _) => self.kill_later(self.control.nodes.len() - 1, delay),
            (2, _) => {
                self.trace(|| format!("n{old} was only slow"));
                self.stats.returned_voters += 1;
                self.control.growth.departed.remove(&old);
                self.dead.remove(&old);
                self.restart(old);
            }
            _ => {}
        }
    }

    /// Runs until all running nodes are ready, and have stayed so until a new write has committed.
    fn expect_ready(&mut self, after: &str) {
        self.run_for(Duration::from_secs(1));

        let deadline = self.now.plus(READY_TIMEOUT);
        let mut commits = self.shards[0].commits;
        while self.violation.is_none() {
            self.run_for(Duration::from_millis(100));
            let reason = match self.unfinished_replacement() {
                Some(reason) => {
                    commits = self.shards[0].commits;
                    reason
                }
                None if self.shards[0].commits > commits => return,
                None => "no new write is committed".to_owned(),
            };
            if self.now >= deadline {
                self.record_violation(format!("the group is not ready after {after}: {reason}"));
            }
        }
    }

    fn unfinished_replacement(&self) -> Option<String> {
        let Some(value) = self.recorded_value() else { return Some("no value is known".into()) };
        let has_vote = |node: &usize| {
            self.latest_vote(*node).is_some_and(|vote| value.voters.addresses(vote.id()).is_some())
        };

        let departed = self.control.growth.departed.iter();
        let remaining = departed.filter(|node| has_vote(node) || self.is_member(**node)).count();
        let is_spare = |node: &usize| {
            self.control.nodes[*node].join == Some(MemberKind::Replica) && !has_vote(node)
        };
        if remaining > 0 && self.running_nodes().any(|node| is_spare(&node)) {
            return Some("a learner waits beside a voter that is gone".to_owned());
        }
        self.running_nodes().find_map(|node| self.problem(node))
    }

    fn running_nodes(&self) -> impl Iterator<Item = usize> {
        self.present_nodes().filter(|node| !self.control.growth.departed.contains(node))
    }
}
