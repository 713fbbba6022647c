//! Several stores of a group turn out to be corrupt at about the same time (S13).
//!
//! Each may be corrupt in another place, so none may be replaced by a copy of another. Corruption
//! is simulated by a flag on the node. The flag survives restarts, and a copy of the store inherits
//! it.

use std::time::Duration;

use outrigger_replica::internals::Input;
use outrigger_replica::{StoreCall, StoreError, StoreFault};

use super::GroupSim;
use crate::world::{NodeState, instance};

pub(super) const REASON: &str = "a simulated bad row";
/// The time for a refused fetch, two attempts to switch over, and the rebuilds that follow.
const HEALING_TIME: Duration = Duration::from_secs(45);

/// Returns the fault that a replica with a corrupt store reports.
pub(super) fn fault() -> StoreFault {
    let error = StoreError::Corrupt { place: "the store".to_owned(), what: REASON.to_owned() };
    StoreFault { call: StoreCall::Verify, error, is_repeated: false }
}

impl GroupSim {
    /// Corrupts some or all stores of a group that has converged, and runs until all are sound.
    pub(super) fn survive_corrupt_stores(&mut self) {
        self.start_clients();
        self.corrupt_several_stores();

        // Otherwise a replica may need a copy merely because it has fallen behind, and is refused.
        let can_catch_up = self.plan.core.slots.max_bytes > 0;
        if can_catch_up && self.has_sound_member() {
            if !self.run_while(HEALING_TIME, Self::has_corrupt_store) {
                self.record_violation("a member has a sound store, but the others do not heal");
            }
        } else if can_catch_up {
            self.work_with_corrupt_stores();
        }

        // An administrator repairs the store of the primary, from which the others are rebuilt.
        for _attempt in 0..2 * self.control.nodes.len() {
            let recorded = self.node_of(self.shards[0].config.primary);
            if let Some(primary) = recorded.filter(|it| self.control.nodes[*it].is_store_corrupt) {
                self.trace(|| format!("the store of n{primary} is repaired"));
                self.kill(primary);
                self.control.nodes[primary].is_store_corrupt = false;
            }
            self.run_while(HEALING_TIME / 3, Self::has_corrupt_store);
        }
        self.converge();
    }

    /// Checks the rebuild of `node` from `source`, and copies the corruption flag.
    pub(super) fn on_store_copied(&mut self, node: usize, source: usize) {
        let is_source_corrupt = self.control.nodes[source].is_store_corrupt;
        let rebuilt = &mut self.control.nodes[node];
        rebuilt.is_store_corrupt = is_source_corrupt;
        let was_empty = std::mem::take(&mut rebuilt.is_new_beside_corrupt_stores);

        if is_source_corrupt && !was_empty {
            self.record_violation(format!("the corrupt store of n{source} replaces n{node}'s"));
        }
        self.stats.inherited_corruptions += u64::from(is_source_corrupt);
    }

    pub(super) fn has_corrupt_store(&self) -> bool {
        self.present_nodes().any(|node| self.control.nodes[node].is_store_corrupt)
    }

    fn corrupt_several_stores(&mut self) {
        let mut replicas: Vec<_> = self.present_nodes().collect();
        replicas.retain(|node| self.shards[0].config.replica(instance(*node)).is_some());
        let spared = [0, 0, 1, 2][self.faults.index(4)];
        let longest_gap_micros = [1, 30_000, 1_000_000][self.faults.index(3)];

        while replicas.len() > spared {
            let node = replicas.swap_remove(self.faults.index(replicas.len()));
            self.trace(|| format!("the store of n{node} is corrupt"));
            self.stats.corrupt_stores += 1;
            self.control.nodes[node].is_store_corrupt = true;
            if self.core(node).is_some() {
                self.deliver(node, Input::StoreCorruption(Some(REASON.to_owned())));
            }
            if self.faults.chance_per_mille(150) {
                self.kill(node);
            }

            let gap = self.faults.micros(0..longest_gap_micros);
            self.run_for(gap);
        }
    }

    /// Checks that a group without a sound member goes on committing, and that no replica of it is
    /// ready, not even a new one.
    fn work_with_corrupt_stores(&mut self) {
        self.stats.corrupt_groups += 1;
        self.expect_commits_and_advice();

        let plan = self.control.plan;
        let has_spare = self.control.nodes.len() < plan.initial_members + plan.spares;

        // The lost disk also held a vote, and replacing that needs a majority.
        let newest = self.newest_value(self.present_nodes());
        let can_replace_vote = newest.is_some_and(|value| value.voters.len() >= 3);

        // A node that was given up is still a member in its own, earlier generation.
        let is_present_mirror = |sim: &Self, node: usize| {
            sim.nodes[node].state != NodeState::Absent && sim.is_member_mirror(node)
        };

        if let Some(mirror) = self.pick_node(is_present_mirror)
            && has_spare
            && can_replace_vote
            && self.is_redundant(mirror)
        {
            let node = self.replace_disk(mirror);
            self.control.nodes[node].is_new_beside_corrupt_stores = true;

            // If the primary has its whole log, the node replays that, and its store is sound.
            self.run_while(HEALING_TIME, |sim| !sim.is_intact_member(node));
            self.expect_commits_and_advice();
        }
    }

    fn expect_commits_and_advice(&mut self) {
        let commits = self.shards[0].commits;
        let gives_advice = |sim: &Self, node: usize| {
            let status = sim.node_core(node).map(|core| core.status());
            status.is_some_and(|it| !it.readiness.is_ready() && it.waiting.is_some())
        };
        let is_as_promised = |sim: &Self| {
            let mut corrupt =
                sim.present_nodes().filter(|node| sim.control.nodes[*node].is_store_corrupt);
            sim.shards[0].commits > commits + 2 && corrupt.all(|node| gives_advice(sim, node))
        };

        if !self.run_while(HEALING_TIME, |sim| !is_as_promised(sim)) {
            self.record_violation("a group of corrupt stores does not commit, or looks healthy");
        }
    }

    fn has_sound_member(&self) -> bool {
        let mut members = self.present_nodes().filter(|node| self.is_member(*node));
        members.any(|node| !self.control.nodes[node].is_store_corrupt)
    }

    fn is_intact_member(&self, node: usize) -> bool {
        self.is_member(node) && self.core(node).is_some_and(|core| !core.control().is_lost)
    }
}
