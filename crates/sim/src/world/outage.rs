//! The phase between the faults and the return of all nodes: a minority stays dead, disks may be
//! slow, and the rest must commit.
//!
//! Once every node is back, a primary needs no change of its configuration. Only this phase can
//! therefore expose a primary, or a coordinator, that cannot record one.

use std::time::Duration;

use outrigger_net::ShardConfig;

use super::node::{NodeState, instance};
use super::{ControlPlane, World};
use crate::disk::Latency;

/// The time limit for each step of the outage.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

impl<C: ControlPlane> World<C> {
    /// Ends the faults of a single shard except for some dead nodes, and expects commits. Then
    /// kills one more mirror and expects commits again. `has_quorum` tells whether the control
    /// plane works without the dead nodes.
    pub(crate) fn survive_dead_nodes(
        &mut self,
        primary: Option<usize>,
        has_quorum: fn(&Self) -> bool,
    ) {
        self.healed = true;
        if let Some(primary) = primary
            && self.faults.chance_per_mille(700)
            && self.kill_for_good(primary, has_quorum)
        {
            self.stats.primaries_lost += 1;
        }

        let other = self.random_node();
        if self.dead.is_empty() || self.faults.chance_per_mille(300) {
            self.kill_for_good(other, has_quorum);
        }

        self.heal();
        if self.faults.chance_per_mille(300) {
            let node = self.random_node();
            let sync_micros = 100..self.faults.range(1_000..60_000);
            self.nodes[node].disk.set_latency(Latency { sync_micros, ..Latency::default() });
            let save_time = self.faults.micros(100_000..2_500_000);
            self.slow_down_voter(node, save_time, 2 * PROGRESS_TIMEOUT);
        }

        self.expect_progress();
        if let Some(mirror) = self.pick_node(Self::is_member_mirror)
            && self.kill_for_good(mirror, has_quorum)
        {
            self.expect_progress();
        }
        self.dead.clear();
    }

    /// Keeps a node down, unless no complete replica or no quorum would be left. Returns whether it
    /// did.
    fn kill_for_good(&mut self, node: usize, has_quorum: fn(&Self) -> bool) -> bool {
        if self.nodes[node].state == NodeState::Absent || !self.dead.insert(node) {
            return false;
        }
        if !C::must_progress(self, 0) || !has_quorum(self) {
            self.dead.remove(&node);
            return false;
        }

        self.trace(|| format!("n{node} stays dead"));
        if self.faults.chance_per_mille(700) {
            self.kill(node);
        } else {
            self.cut_power(node);
        }
        true
    }

    /// Runs until every shard has failed over and then committed a write, as far as it must.
    pub(crate) fn expect_progress(&mut self) {
        let deadline = self.now.plus(PROGRESS_TIMEOUT);

        // By shard: the number of its commits when its failover was seen to be finished.
        let mut commits_before = vec![None; self.shards.len()];
        while self.violation.is_none() {
            self.run_for(Duration::from_micros(self.plan.tick_micros));
            let mut stuck = None;
            for (shard, before) in commits_before.iter_mut().enumerate().rev() {
                let reason = if let Some(reason) = self.unfinished_failover(shard) {
                    *before = None;
                    reason
                } else {
                    let commits = self.shards[shard].commits;
                    let has_committed = *before.get_or_insert(commits) != commits;
                    if has_committed || !self.holds_rows(shard) {
                        continue;
                    }
                    "no new write is committed"
                };
                if C::must_progress(self, shard) {
                    stuck = Some((self.shards[shard].id, reason));
                }
            }

            let Some((shard, reason)) = stuck else { return };
            if self.now >= deadline {
                let dead = &self.dead;
                self.record_violation(format!(
                    "shard {shard} makes no progress while nodes {dead:?} stay dead: {reason}"
                ));
            }
        }
    }

    fn unfinished_failover(&self, shard: usize) -> Option<&'static str> {
        let serves = |node: &usize| self.is_serving(*node) && self.is_of_latest_generation(*node);
        let Some(primary) = self.primary(shard).filter(serves) else {
            return Some("the recorded primary does not serve");
        };

        let config = &self.shards[shard].config;
        let is_member = |node: &usize| config.is_member(instance(*node));
        if config.shrinks_on_failure() && self.dead.iter().any(is_member) {
            return Some("a dead mirror has not left its pair");
        }
        if !C::can_record(self, primary) {
            return Some("the primary cannot record changes in its epoch");
        }
        None
    }

    /// Returns whether enough intact members are alive to elect a primary and to commit.
    pub(crate) fn has_live_replicas(&self, config: &ShardConfig) -> bool {
        self.live_members(config) >= config.required_copies()
    }

    /// Counts the members that have their whole log, and may run.
    pub(crate) fn live_members(&self, config: &ShardConfig) -> usize {
        let is_intact = |number: usize| {
            let node = &self.nodes[number];
            matches!(node.state, NodeState::Up | NodeState::Down)
                && !C::may_lag(self, number)
                && !node.shadow.is_damaged
                && !self.dead.contains(&number)
        };

        let members = config.members().filter_map(|member| self.node_of(member));
        members.filter(|node| is_intact(*node)).count()
    }
}
