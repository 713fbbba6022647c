//! Changes of a group's members. The administrator begins one at a time, and every node that serves
//! as primary continues it with the production decisions.

use std::time::Duration;

use outrigger_net::ReplicaKind;
use outrigger_replica::voters::{
    Acceptor, Input, MemberKind, MemberStep, NodeIdentity, RegisterValue, VoterId, admit_member,
    remove_member,
};
use outrigger_replica::{Initiator, Role};

use super::{GroupSim, first_address};
use crate::world::{CLUSTER, NodeState, instance};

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
    pub(super) fn change_members(&mut self) {
        self.after(Duration::from_millis(50), Self::change_members);
        if self.control.change.is_none() && self.happens(self.control.change_per_mille) {
            let change = self.begin_member_change();
            self.trace(|| format!("the members change: {change:?}"));
            self.control.change = change;
        }
        for node in 0..self.control.nodes.len() {
            if self.core(node).is_some_and(|core| core.role() == Role::Primary) {
                self.continue_member_change(node);
            }
        }
    }

    fn begin_member_change(&mut self) -> Option<MemberChange> {
        let present: Vec<_> = self.present_nodes().collect();
        let node = *self.faults.pick(&present)?;
        let has_spare = self.control.nodes.len() < self.nodes.len();
        let voters = self.newest_value(self.present_nodes())?.voters.len();
        let is_redundant = self.shards[0].config.in_sync_set().any(|other| other != instance(node));
        match self.faults.below(4) {
            0 if has_spare => {
                let node = self.start_empty_node(first_address(self.control.nodes.len()))?;
                let other = [MemberKind::Witness, MemberKind::ReadReplica][self.faults.index(2)];
                let kind =
                    if self.faults.chance_per_mille(500) { MemberKind::Replica } else { other };
                Some(MemberChange::Add { node, kind })
            }
            1 if has_spare && is_redundant => {
                self.lose_node(node);
                let node = self.start_empty_node(self.control.nodes[node].address.clone())?;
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
                self.control.nodes[node].address = format!("moved-{}:1", self.now.0);
                Some(MemberChange::Move { node })
            }
            _ => None,
        }
    }

    fn lose_node(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].state = NodeState::Absent;
    }

    /// Starts a node whose vote begins with the value of any other node, however old that is.
    fn start_empty_node(&mut self, address: String) -> Option<usize> {
        let node = self.control.nodes.len();
        let present = self.present_nodes().collect::<Vec<_>>();
        let accepted =
            self.control.nodes[*self.faults.pick(&present)?].acceptor().accepted().clone();
        let acceptor = Acceptor::join(CLUSTER, VoterId(node as u64), accepted).ok()?;
        self.add_node(address, acceptor);
        self.nodes[node].state = NodeState::Down;
        self.schedule_restart(node);
        Some(node)
    }

    fn continue_member_change(&mut self, primary: usize) -> Option<()> {
        let change = self.control.change?;
        let quorum = self.control.nodes[primary].quorum.as_ref()?;
        let config = quorum.recorded()?.clone();
        let voters = quorum.recorded_voters()?.clone();
        let value = RegisterValue { config, voters };
        let nodes = &self.control.nodes;
        let dead = &self.dead;
        let stats = &mut self.stats;
        let admit = |node: usize, added| {
            // A primary admits only a node that answers. A dead voter more could cost the majority.
            if dead.contains(&node) {
                return MemberStep::Wait("the node does not answer");
            }
            let address = nodes[node].address.clone();
            let voter = nodes[node].acceptor().id();
            let identity = NodeIdentity { address, instance: instance(node), voter };
            let is_learner = value.config.kind(identity.instance) == Some(ReplicaKind::Learner);
            match admit_member(&value, &identity, added) {
                MemberStep::Done if is_learner => MemberStep::Wait("it asks until it has a vote"),
                step => step,
            }
        };
        let (step, count) = match change {
            MemberChange::Add { node, kind } => (admit(node, Some(kind)), &mut stats.added_nodes),
            MemberChange::Replace { node } => (admit(node, None), &mut stats.replaced_nodes),
            MemberChange::Move { node } => (admit(node, None), &mut stats.moved_nodes),
            MemberChange::Remove { node } => {
                let answers =
                    |voter: VoterId| !dead.iter().any(|at| nodes[*at].acceptor().id() == voter);
                (remove_member(&value, &nodes[node].address, answers), &mut stats.removed_nodes)
            }
        };
        match step {
            // A deposed primary may never have known the node that is to be removed.
            MemberStep::Done if value.config == self.shards[0].config => {
                *count += 1;
                self.control.change = None;
                if let MemberChange::Remove { node } = change {
                    self.lose_node(node);
                }
            }
            MemberStep::SwitchOver => {
                self.request_random_switchover(value.config.epoch.number);
            }
            MemberStep::Voters(change) => self.step_quorum(primary, Input::ChangeVoters(change)),
            MemberStep::Replicas(new) => {
                let seen = value.config.version;
                let by = Initiator::Operator;
                self.step_quorum(primary, Input::Swap { seen, new, by });
            }
            MemberStep::Done | MemberStep::Wait(_) | MemberStep::Refuse(_) => {}
        }
        Some(())
    }
}
