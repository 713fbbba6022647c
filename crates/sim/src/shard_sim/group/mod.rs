//! A shard that governs itself: its nodes vote on their configuration, and there is no coordinator.
//!
//! Each node has the production acceptor and quorum client, driven as `Node` drives them. The run
//! starts with a formed group. A vote is durable as soon as it is given.
//!
//! # Layout
//! - `voting`: quorum clients, acceptors, and their messages
//! - `members`: nodes that are added, removed, replaced and moved

mod members;
mod voting;

use std::collections::VecDeque;

use outrigger_cluster::voters::{
    self, Acceptor, QuorumClient, RegisterValue, VoterId, VoterRequest,
};
use outrigger_net::shard_config::ShardConfig;
use outrigger_wal::Micros;

use self::members::MemberChange;
use super::ShardSim;
use super::node::{CLUSTER, NodeState};
use super::plan::GroupPlan;
use super::queue::Life;

/// A scheduled event of a group.
#[derive(Debug)]
pub(crate) enum GroupEvent {
    /// A node measures the silence of its primary, and steps its quorum client.
    Watch { node: usize, life: Life },
    /// An input reaches a quorum client.
    Input { node: usize, life: Life, input: Box<voters::Input> },
    /// A request reaches a voter.
    Request { from: usize, life: Life, to: usize, request: Box<VoterRequest> },
    /// The administrator begins a change of the members, or the primary continues one.
    Members,
}

/// The votes of all nodes. Empty if the shard has a coordinator.
#[derive(Default)]
pub(super) struct Group {
    nodes: Vec<GroupNode>,
    change: Option<MemberChange>,
}

struct GroupNode {
    address: String,
    acceptor: Acceptor,
    quorum: Option<QuorumClient>,
    /// Inputs of the quorum client that arrived while the node was paused.
    inbox: VecDeque<voters::Input>,
    /// When the vote last heard the primary; `None` after the primary's connection has ended.
    heard: Option<Micros>,
}

impl GroupNode {
    const fn new(address: String, acceptor: Acceptor) -> Self {
        Self { address, acceptor, quorum: None, inbox: VecDeque::new(), heard: None }
    }
}

fn first_address(node: usize) -> String {
    format!("node-{node}.0:1")
}

/// Reduces a configuration of all nodes to the first one of a group.
pub(super) fn reduce_to_group(config: &mut ShardConfig, plan: GroupPlan) {
    config.replicas.truncate(plan.replicas);
    config.replicas.iter_mut().skip(1).for_each(|replica| replica.in_sync = false);
}

impl ShardSim {
    /// Creates the first votes. The other nodes are absent until they are added.
    pub(super) fn form_group(&mut self, plan: GroupPlan) {
        let voters = voters::VoterList::new((0..plan.nodes).map(|node| vec![first_address(node)]));
        let first = RegisterValue { config: self.config().clone(), voters };
        self.config_store.record_voted(first.config.clone());
        for node in 0..plan.nodes {
            match Acceptor::create(CLUSTER, VoterId(node as u64), first.clone()) {
                Ok(vote) => self.group.nodes.push(GroupNode::new(first_address(node), vote)),
                Err(error) => self.record_violation(error.to_string()),
            }
        }
        self.nodes[plan.nodes..].iter_mut().for_each(|node| node.state = NodeState::Absent);
    }

    pub(super) fn handle_group_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::Watch { node, life } => self.watch_primary(node, life),
            GroupEvent::Input { node, life, input } => {
                if self.is_alive(node, life) {
                    self.step_quorum(node, *input);
                }
            }
            GroupEvent::Request { from, life, to, request } => self.vote(from, life, to, request),
            GroupEvent::Members => self.change_members(),
        }
    }

    /// Returns the nodes that have files.
    fn present_nodes(&self) -> impl Iterator<Item = usize> {
        (0..self.group.nodes.len()).filter(|node| self.nodes[*node].state != NodeState::Absent)
    }

    /// Returns the newest value that one of these nodes has accepted.
    fn newest_value(&self, nodes: impl Iterator<Item = usize>) -> Option<&RegisterValue> {
        let values = nodes.map(|node| self.group.nodes[node].acceptor.accepted());
        values.max_by_key(|value| (value.config.epoch.number, value.config.version))
    }

    /// Returns the configuration that the next primary has to start from.
    pub(super) fn newest_config(&self) -> &ShardConfig {
        self.newest_value(self.present_nodes()).map_or(self.config(), |value| &value.config)
    }

    pub(super) const fn is_changing_members(&self) -> bool {
        self.group.change.is_some()
    }
}
