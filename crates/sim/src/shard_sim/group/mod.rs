//! A shard that governs itself: its nodes vote on their configuration, and there is no coordinator.
//!
//! Each node has the production voter and quorum client, driven as `Node` drives them. The run
//! starts with a formed group. A vote is durable as soon as it is given, but its voter answers
//! nobody for as long as the save would take.

mod members;
mod rollback;
mod voting;

use std::collections::VecDeque;

use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::config::dual_slot_file::MemorySlots;
use outrigger_replica::config::voters::{
    self, Acceptor, QuorumClient, RegisterValue, Voter, VoterFile, VoterId, VoterRequest,
};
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
    Request(Box<SentRequest>),
    /// The administrator begins a change of the members, or the primary continues one.
    Members,
}

/// A request on its way to a voter.
#[derive(Debug)]
pub(crate) struct SentRequest {
    from: usize,
    life: Life,
    to: usize,
    sent_at: Micros,
    request: VoterRequest,
}

/// The votes of all nodes. Empty if the shard has a coordinator.
#[derive(Default)]
pub(super) struct Group {
    nodes: Vec<GroupNode>,
    change: Option<MemberChange>,
}

struct GroupNode {
    address: String,
    voter: Voter,
    quorum: Option<QuorumClient>,
    /// Inputs of the quorum client that arrived while the node was paused.
    inbox: VecDeque<voters::Input>,
    /// How long a save of the vote takes while the disk is slow.
    slow_save_micros: Option<u64>,
    saving_until: Micros,
}

impl GroupNode {
    const fn acceptor(&self) -> &Acceptor {
        self.voter.acceptor()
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
                Ok(vote) => self.add_node(first_address(node), vote),
                Err(error) => self.record_violation(error.to_string()),
            }
        }
        self.nodes[plan.nodes..].iter_mut().for_each(|node| node.state = NodeState::Absent);
    }

    fn add_node(&mut self, address: String, vote: Acceptor) {
        let Some(voter) = self.new_voter(vote) else { return };
        self.group.nodes.push(GroupNode {
            address,
            voter,
            quorum: None,
            inbox: VecDeque::new(),
            slow_save_micros: None,
            saving_until: self.now,
        });
    }

    /// Starts the voter of a node from this durable state. It remembers nothing else.
    fn open_voter(&mut self, node: usize, vote: Acceptor) {
        if let Some(voter) = self.new_voter(vote) {
            self.group.nodes[node].voter = voter;
        }
    }

    fn new_voter(&mut self, vote: Acceptor) -> Option<Voter> {
        let file = VoterFile::create(Box::new(MemorySlots::default()), vote, self.plan.rules);
        let file = file.map_err(|error| self.record_violation(error.to_string())).ok()?;
        Some(Voter::new(file, self.now))
    }

    /// Sets how long a save of a node's vote takes; `None`: as on a healthy disk.
    pub(super) fn set_vote_latency(&mut self, node: usize, micros: Option<u64>) {
        if let Some(node) = self.group.nodes.get_mut(node) {
            node.slow_save_micros = micros;
        }
    }

    pub(super) fn handle_group_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::Watch { node, life } => self.watch_primary(node, life),
            GroupEvent::Input { node, life, input } => {
                if self.is_alive(node, life) {
                    self.step_quorum(node, *input);
                }
            }
            GroupEvent::Request(sent) => self.vote(sent),
            GroupEvent::Members => self.change_members(),
        }
    }

    /// Returns the nodes that have files.
    fn present_nodes(&self) -> impl Iterator<Item = usize> {
        (0..self.group.nodes.len()).filter(|node| self.nodes[*node].state != NodeState::Absent)
    }

    /// Returns the newest value that one of these nodes has accepted.
    fn newest_value(&self, nodes: impl Iterator<Item = usize>) -> Option<&RegisterValue> {
        let values = nodes.map(|node| self.group.nodes[node].acceptor().accepted());
        values.max_by_key(|value| (value.config.epoch.number, value.config.version))
    }

    /// Returns the configuration that the next primary has to start from.
    pub(super) fn newest_config(&self) -> &ShardConfig {
        self.newest_value(self.present_nodes()).map_or(self.config(), |value| &value.config)
    }

    /// Returns whether the nodes that are not dead are a majority in every value that may count.
    pub(super) fn has_live_majority(&self) -> bool {
        let order = |config: &ShardConfig| (config.epoch.number, config.version);
        let values = self.present_nodes().map(|node| self.group.nodes[node].acceptor().accepted());
        values.filter(|value| order(&value.config) >= order(self.config())).all(|value| {
            let is_live = |voter: VoterId| {
                let mut live = self.present_nodes().filter(|node| !self.dead.contains(node));
                live.any(|node| {
                    let node = &self.group.nodes[node];
                    node.acceptor().id() == voter
                        && value.voters.addresses(voter).is_some_and(|at| at == [&*node.address])
                })
            };
            value.voters.is_quorum(is_live, self.plan.rules)
        })
    }

    /// Returns whether a primary can record changes: it has a coordinator, or its own quorum client
    /// holds the epoch in which it serves.
    pub(super) fn holds_its_epoch(&self, primary: usize) -> bool {
        let Some(node) = self.group.nodes.get(primary) else { return true };
        let held = node.quorum.as_ref().and_then(QuorumClient::recorded).map(|config| config.epoch);
        held == self.core(primary).and_then(|core| core.serving_epoch())
    }

    pub(super) const fn is_changing_members(&self) -> bool {
        self.group.change.is_some()
    }
}
