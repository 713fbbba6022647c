//! The nodes that an administrator has removed from a group (S14).
//!
//! A node that has asked to join and then crashed has the same files whether the group has never
//! recorded it, or has recorded and removed it. Only the group can tell these cases apart, so it
//! records each removal before the first step of it.
//!
//! The register has to stay small, so it keeps only the latest ids, and counts the others. A joining
//! node saves that count with its vote, before anybody can record or remove it. The group can then
//! prove that it has not removed the node, unless it has forgotten an id that was noted later.

use std::collections::VecDeque;

use outrigger_wal::InstanceId;
use serde::{Deserialize, Serialize};

use super::list::VoterId;
use super::membership::NodeIdentity;

/// How many ids are kept. A removed node has one or two.
const KEPT_IDS: usize = 64;

pub(super) static NO_REMOVALS: Removals = Removals { forgotten: 0, latest: VecDeque::new() };

/// An id by which a value names a node. A witness has only a vote, and a read replica has none.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum NodeId {
    /// The id of its vote.
    Vote(VoterId),
    /// The id of its replica.
    Replica(InstanceId),
}

/// The ids of the nodes whose removal has begun.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Removals {
    /// The number of ids that no longer fit into `latest`.
    forgotten: u64,
    /// Oldest first.
    latest: VecDeque<NodeId>,
}

impl Removals {
    pub(super) fn note(&mut self, ids: &[NodeId]) {
        self.latest.extend(ids);

        // LIMIT: every reply of a voter carries the list.
        while self.latest.len() > KEPT_IDS {
            self.latest.pop_front();
            self.forgotten = self.forgotten.saturating_add(1);
        }
    }

    /// Returns how many ids were ever noted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.forgotten.saturating_add(self.latest.len() as u64)
    }

    /// Returns whether the removal of this node is known to have begun.
    #[must_use]
    pub fn includes(&self, node: &NodeIdentity) -> bool {
        self.contains(NodeId::Vote(node.voter)) || self.contains(NodeId::Replica(node.instance))
    }

    /// Returns whether every id that was noted after [`Self::count`] had this value is still known.
    #[must_use]
    pub const fn is_complete_since(&self, count: u64) -> bool {
        self.forgotten <= count
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.latest.contains(&id)
    }
}
