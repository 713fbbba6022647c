//! Faults of a node's own files: a vote that cannot be saved, a snapshot or a log that does not
//! open, and a state that differs from the others'.
//!
//! The last two only set a flag on the node. The simulation covers how the node detects the fault,
//! and how it gets a new state while its group keeps running.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_node::ErrorKind;
use outrigger_node::internals::node_core::{Input, StateHash};
use outrigger_wal::Lsn;

use super::GroupSim;
use super::process::GroupNode;
use crate::world::{NodeState, instance};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Damage {
    /// The replica does not open, with an error of this kind.
    Unreadable(ErrorKind),
    /// The replica works, but the hash of its state is unlike any other.
    WrongState,
}

/// The time between two comparisons of the states.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(1_500);

impl GroupSim {
    pub(super) fn inject_damage(&mut self) {
        if self.happens(self.control.plan.vote_error_per_mille) {
            let node = self.random_node();
            // A save writes two slots, and either write may be the one that fails.
            let writes_left = u32::from(self.faults.chance_per_mille(500));
            if self.control.nodes[node].voter.is_some() {
                self.trace(|| format!("the next save of the vote of n{node} fails"));
                self.control.nodes[node].slots.fail_after(Some(writes_left));
            }
        }

        if self.happens(self.control.plan.damage_per_mille) {
            let node = self.random_node();
            let has_replica = self.shards[0].config.replica(instance(node)).is_some();
            if has_replica && self.is_redundant(node) && !self.has_damaged_node() {
                self.damage(node);
            }
        }
    }

    /// Lets all replicas hash their states, now and at intervals.
    pub(super) fn compare_states(&mut self) {
        self.after(COMPARISON_INTERVAL, Self::compare_states);
        self.control.compared_at = self.control.compared_at.saturating_add(1);
        for node in 0..self.control.nodes.len() {
            self.tell(node, Input::ReplicaChanged);
        }
    }

    /// Returns the hash of a node's state, and where it differs from the primary's.
    pub(super) fn comparison_of(&self, node: usize) -> (Option<StateHash>, Option<Lsn>) {
        if self.control.plan.has_clones {
            return self.ordered_comparison_of(node);
        }

        let at = self.control.compared_at;
        if at == Lsn::ZERO || self.shards[0].config.replica(instance(node)).is_none() {
            return (None, None);
        }

        let hash = self.hash_of(node);
        let build = self.build_of(node);
        let comparable = self.primary(0).filter(|primary| self.build_of(*primary) == build);
        let differs = comparable.is_some_and(|primary| self.hash_of(primary) != hash);
        (Some(StateHash { at, hash, build }), differs.then_some(at))
    }

    pub(super) fn hash_of(&self, node: usize) -> u64 {
        let GroupNode { damage, has_faulty_apply, .. } = self.control.nodes[node];
        let is_odd = has_faulty_apply || damage == Some(Damage::WrongState);
        let state = if is_odd { node as u64 + 1 } else { 0 };
        (self.build_of(node) << 32) + state
    }

    pub(super) fn on_outvoted(&mut self, node: usize) {
        let outvoted = &mut self.control.nodes[node];
        let Some(process) = &mut outvoted.process else { return };
        if std::mem::replace(&mut process.was_outvoted, true) {
            self.record_violation(format!(
                "n{node} is rebuilt again, although that has not helped"
            ));
        } else if outvoted.damage.is_none() && !outvoted.has_faulty_apply {
            self.record_violation(format!("n{node} is outvoted, although its state is right"));
        }
        self.stats.outvoted_nodes += 1;
        self.control.nodes[node].damage = Some(Damage::Unreadable(ErrorKind::CorruptState));
    }

    /// Notes that errors of its disk have left a node with a log that it cannot use.
    pub(super) fn on_unusable_log(&mut self, node: usize) {
        if !self.nodes[node].shadow.had_disk_errors && !self.nodes[node].lacks_acknowledged_log() {
            self.record_violation(format!("n{node} cannot use its log, although its disk works"));
        }
        self.stats.refused_logs += 1;
        self.control.nodes[node].damage = Some(Damage::Unreadable(ErrorKind::CorruptLog));
    }

    /// Returns whether a damaged node must recover. A wrong state is replaced only if the other
    /// nodes with the same build form a majority. A faulty `apply` looks like a wrong state until a
    /// rebuild has failed to fix it.
    pub(super) fn must_heal(&self, node: usize) -> bool {
        let config = &self.shards[0].config;
        let members = config.members().filter_map(|member| self.node_of(member));
        let judges =
            members.filter(|other| *other != node && self.build_of(*other) == self.build_of(node));
        let replicas = config.members().count();
        let can_be_outvoted = replicas >= 3 && judges.count() > replicas / 2;
        let GroupNode { damage, has_faulty_apply, process, .. } = &self.control.nodes[node];

        match damage {
            Some(Damage::Unreadable(_)) => true,
            Some(Damage::WrongState) => can_be_outvoted,
            None => {
                let was_outvoted = process.as_ref().is_some_and(|process| process.was_outvoted);
                *has_faulty_apply && can_be_outvoted && !was_outvoted
            }
        }
    }

    /// Returns whether the other members can elect a primary, so that a node may lose its files.
    pub(super) fn is_redundant(&self, node: usize) -> bool {
        let can_elect = |config: &ShardConfig| {
            let members = config.members().filter_map(|member| self.node_of(member));
            let others = members.filter(|other| *other != node && self.is_intact(*other));
            let sound = others.filter(|other| self.control.nodes[*other].damage.is_none());
            sound.count() >= config.election_quorum()
        };
        can_elect(&self.shards[0].config) && can_elect(self.newest_config())
    }

    /// Returns whether a node can open a log with all that it has acknowledged.
    pub(super) fn is_intact(&self, node: usize) -> bool {
        self.nodes[node].state != NodeState::Absent
            && !self.nodes[node].shadow.is_damaged
            && !self.is_unreadable(node)
    }

    pub(super) fn is_unreadable(&self, node: usize) -> bool {
        matches!(self.control.nodes[node].damage, Some(Damage::Unreadable(_)))
    }

    pub(super) fn has_damaged_node(&self) -> bool {
        let mut nodes = self.present_nodes().map(|node| &self.control.nodes[node]);
        nodes.any(|node| node.damage.is_some() || node.has_faulty_apply)
    }

    /// Each release hashes the same state differently.
    pub(super) fn build_of(&self, node: usize) -> u64 {
        self.control.nodes[node].command_version.into()
    }

    fn damage(&mut self, node: usize) {
        // A process that is outvoted twice in a row only reports it.
        let process = self.control.nodes[node].process.as_ref();
        let was_outvoted = process.is_some_and(|process| process.was_outvoted);
        let damage = match self.faults.below(8) {
            0 | 1 => Damage::Unreadable(ErrorKind::CorruptState),
            2 | 3 => Damage::Unreadable(ErrorKind::CorruptLog),
            _ if was_outvoted => return,
            4 => {
                self.trace(|| format!("n{node} gets a faulty `apply`"));
                self.control.nodes[node].has_faulty_apply = true;
                return;
            }
            _ => Damage::WrongState,
        };

        self.trace(|| format!("n{node} is damaged: {damage:?}"));
        self.control.nodes[node].damage = Some(damage);
        if damage != Damage::WrongState {
            self.kill(node);
        }
    }
}
