//! The phase between the faults and the return of all nodes: a minority stays dead, disks may be
//! slow, and the rest must commit.
//!
//! Once every node is back, a primary needs no change of its configuration. So only this phase
//! shows a primary that cannot record one.

use super::ShardSim;
use super::node::{NodeState, instance};
use crate::disk::Latency;

/// The time limit for each step of the outage, in simulated milliseconds.
const PROGRESS_MILLIS: u64 = 60_000;

impl ShardSim {
    /// Ends the faults except for some dead nodes, and demands commits. Then kills one more mirror,
    /// if the shard can spare it, and demands commits again.
    pub(super) fn survive_outage(&mut self) {
        self.healed = true;
        let primary = self.node_of(self.newest_config().primary);
        if let Some(primary) = primary.filter(|_| self.faults.chance(700)) {
            self.stats.primaries_lost += u64::from(self.kill_for_good(primary));
        }
        let other = self.random_node();
        if self.dead.is_empty() || self.faults.chance(300) {
            self.kill_for_good(other);
        }
        self.heal();
        if self.faults.chance(300) {
            let (node, micros) = (self.random_node(), self.faults.range(1_000..60_000));
            self.set_disk_latency(node, Latency { sync_micros: 100..micros, ..Latency::default() });
            let micros = self.faults.range(100_000..2_500_000);
            self.set_vote_latency(node, Some(micros));
        }
        self.demand_progress();
        let primary = self.config().primary;
        let is_mirror = |node: &usize| self.is_in_sync(*node) && instance(*node) != primary;
        let mirror = (0..self.nodes.len()).find(is_mirror);
        if mirror.is_some_and(|mirror| self.kill_for_good(mirror)) {
            self.demand_progress();
        }
        self.dead.clear();
    }

    /// Keeps a node down, unless no complete replica or no majority would be left. Returns whether
    /// it did.
    fn kill_for_good(&mut self, node: usize) -> bool {
        if self.nodes[node].state == NodeState::Absent || !self.dead.insert(node) {
            return false;
        }
        if self.may_stay_unavailable() || !self.has_live_majority() {
            self.dead.remove(&node);
            return false;
        }
        self.trace(|| format!("n{node} stays dead"));
        if self.faults.chance(700) {
            self.kill(node);
        } else {
            self.cut_power(node);
        }
        true
    }

    fn demand_progress(&mut self) {
        let mut commits = None;
        let has_committed = self.run_while(PROGRESS_MILLIS, |sim| {
            let has_failed_over = sim.unfinished_failover().is_none();
            commits = has_failed_over.then(|| commits.unwrap_or(sim.stats.commits));
            commits.is_none_or(|before| sim.stats.commits == before) && !sim.may_stay_unavailable()
        });
        if !has_committed {
            let reason = self.unfinished_failover().unwrap_or("no new write is committed");
            let dead = &self.dead;
            self.record_violation(format!("no progress while nodes {dead:?} stay dead: {reason}"));
        }
    }

    fn unfinished_failover(&self) -> Option<&'static str> {
        let primary = self.node_of(self.config().primary);
        let Some(primary) = primary.filter(|primary| self.is_serving(*primary)) else {
            return Some("the recorded primary does not serve");
        };
        if self.dead.iter().any(|node| self.is_in_sync(*node)) {
            return Some("a dead replica is still in sync");
        }
        (!self.holds_its_epoch(primary)).then_some("the primary cannot record changes in its epoch")
    }
}
