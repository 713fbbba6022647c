//! The administrator of a group, who bootstraps it and then changes its members, one at a time.
//!
//! The administrator only starts nodes and makes requests. A node that replaces a member or has
//! moved asks the primary by itself.

use std::time::Duration;

use outrigger_net::ReplicaKind;
use outrigger_node::internals::node_core::{self, BootstrapTerms, Request};
use outrigger_replica::Role;
use outrigger_replica::internals::voters::{MemberKind, MemberStep, NodeIdentity, admit_member};

use super::process::GroupNode;
use super::questions::Caller;
use super::{GroupSim, first_address};
use crate::world::{NodeState, instance};

#[derive(Clone, Copy, Debug)]
pub(super) enum MemberChange {
    Add {
        node: usize,
        kind: MemberKind,
    },
    /// This empty node has the address of one that lost its files.
    Replace {
        node: usize,
    },
    /// This node has another address.
    Move {
        node: usize,
    },
    /// This node is gone, or still runs.
    Remove {
        node: usize,
    },
}

impl GroupSim {
    pub(super) fn administer(&mut self) {
        self.after(Duration::from_millis(50), Self::administer);
        if !self.is_bootstrapped() {
            let node = self.random_node();
            return self.ask_as_administrator(node, Request::Init);
        }

        if self.continue_generation() {
            return;
        }

        if self.control.change.is_none() {
            self.control.change = self.next_return();
            if let Some(MemberChange::Add { node, kind }) = &mut self.control.change
                && self.faults.chance_per_mille(200)
                && self.control.recovery_admin.returned_witnesses.insert(*node)
            {
                *kind = MemberKind::Witness;
            }
        }
        if self.control.change.is_none() && self.happens(self.control.plan.change_per_mille) {
            let change = self.begin_member_change();
            self.trace(|| format!("the members change: {change:?}"));
            self.control.change = change;
        }
        if let Some(change) = self.control.change {
            self.continue_member_change(change);
        }
    }

    fn begin_member_change(&mut self) -> Option<MemberChange> {
        let present: Vec<_> = self.present_nodes().collect();
        let node = *self.faults.pick(&present)?;
        let has_spare = self.control.nodes.len() < self.nodes.len();
        let voters = self.newest_value(self.present_nodes())?.voters.len();
        let is_redundant = self.is_redundant(node);
        match self.faults.below(4) {
            0 if has_spare => {
                let node = self.start_empty_node(first_address(self.control.nodes.len()));
                let other = [MemberKind::Witness, MemberKind::ReadReplica][self.faults.index(2)];
                let kind =
                    if self.faults.chance_per_mille(500) { MemberKind::Replica } else { other };
                Some(MemberChange::Add { node, kind })
            }
            1 if has_spare && is_redundant => {
                self.lose_node(node);
                let node = self.start_empty_node(self.control.nodes[node].address.clone());
                Some(MemberChange::Replace { node })
            }
            2 if voters > 3 && is_redundant => {
                if self.faults.chance_per_mille(500) {
                    self.lose_node(node);
                }
                Some(MemberChange::Remove { node })
            }
            3 => {
                self.kill(node);
                let moved = &mut self.control.nodes[node];
                let address = format!("moved-{}:1", self.now.0);
                moved.previous_address = Some(std::mem::replace(&mut moved.address, address));
                Some(MemberChange::Move { node })
            }
            _ => None,
        }
    }

    pub(super) fn lose_node(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].state = NodeState::Absent;
    }

    pub(super) fn start_empty_node(&mut self, address: String) -> usize {
        let node = self.control.nodes.len();
        self.control.nodes.push(GroupNode::empty(address));
        self.nodes[node].state = NodeState::Down;
        self.schedule_restart(node);
        node
    }

    fn continue_member_change(&mut self, change: MemberChange) {
        if self.is_recorded(change) == Some(true) {
            return self.finish_member_change(change);
        }

        let address = |node: usize| self.control.nodes[node].address.clone();
        let request = match change {
            MemberChange::Add { node, kind } => {
                node_core::MemberChange::Add { address: address(node), kind }
            }
            MemberChange::Remove { node } => {
                node_core::MemberChange::Remove { address: address(node) }
            }
            MemberChange::Replace { .. } | MemberChange::Move { .. } => return,
        };

        // A primary that has been deposed without knowing it gets the request too.
        for node in 0..self.control.nodes.len() {
            let is_primary = self.core(node).is_some_and(|core| core.role() == Role::Primary);
            if is_primary && self.is_of_latest_generation(node) {
                self.ask_as_administrator(node, Request::Change(request.clone()));
            }
        }
    }

    fn finish_member_change(&mut self, change: MemberChange) {
        self.control.change = None;
        match change {
            MemberChange::Add { .. } => self.stats.added_nodes += 1,
            MemberChange::Replace { .. } => self.stats.replaced_nodes += 1,
            MemberChange::Move { .. } => self.stats.moved_nodes += 1,
            MemberChange::Remove { node } => {
                self.stats.removed_nodes += 1;
                if !self.keep_removed_node(node) {
                    self.lose_node(node);
                }
            }
        }
    }

    /// Sends a request to a node, unless it is still working on the previous one.
    fn ask_as_administrator(&mut self, node: usize, request: Request) {
        let Some(process) = &self.control.nodes[node].process else { return };
        let is_busy = process.callers.values().any(|caller| *caller == Caller::Administrator);
        if !is_busy && !self.is_paused(node) {
            self.request(node, request, Caller::Administrator);
        }
    }

    /// Returns whether a change is complete; `None` if no primary can tell.
    fn is_recorded(&self, change: MemberChange) -> Option<bool> {
        let config = &self.shards[0].config;
        let value = self.node_core(self.primary(0)?)?.routing_state().newest_value?;
        // A request that is still under way could undo the next change.
        let mut callers = self.control.nodes.iter().flat_map(|node| &node.process);
        let is_asked = callers.any(|it| it.callers.values().any(|it| *it == Caller::Administrator));
        if value.config != *config || value.voters.is_changing() || is_asked {
            return None;
        }

        let (node, added) = match change {
            MemberChange::Add { node, kind } => (node, Some(kind)),
            MemberChange::Replace { node } | MemberChange::Move { node } => (node, None),
            MemberChange::Remove { node } => {
                return Some(!value.members().contains(&self.control.nodes[node].address));
            }
        };
        let identity = NodeIdentity {
            address: self.control.nodes[node].address.clone(),
            instance: instance(node),
            voter: self.latest_vote(node)?.id(),
            command_version: self.control.nodes[node].command_version,
        };

        let is_learning =
            matches!(config.kind(identity.instance), Some(ReplicaKind::Learner { .. }));
        let terms = BootstrapTerms {
            min_in_sync: self.control.plan.min_in_sync,
            ..BootstrapTerms::default()
        };
        Some(
            admit_member(&value, &identity, added, terms.pair_setting()) == MemberStep::Done
                && !is_learning,
        )
    }
}
