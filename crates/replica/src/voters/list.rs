//! The list of voters, and its quorum rule.
//!
//! Any two majorities of one list overlap. While the list is changing, a quorum needs majorities of
//! both the old and the new list (joint consensus). Such a quorum overlaps with that of any
//! candidate that knows only one of the lists.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::removals::{NO_REMOVALS, NodeId, Removals};
use crate::rules::{Rule, Rules};

/// Maximum number of voters in a list.
pub const MAX_VOTERS: usize = 64;

/// Id of a voter, for good. A voter that lost its file comes back with another id.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize,
)]
pub struct VoterId(pub u64);

impl std::fmt::Display for VoterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}

type Voters = BTreeMap<VoterId, Vec<String>>;

/// The voters, with the addresses (`host:port`) of each in order of preference.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct VoterList {
    voters: Voters,
    /// The voters before a pending change; empty if none is pending.
    previous: Voters,
    /// Only a group notes any. The box keeps the many messages that hold a list small.
    #[serde(skip_serializing_if = "Option::is_none")]
    removals: Option<Box<Removals>>,
}

/// Change of a list.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct VoterChange {
    /// The voter that leaves.
    pub remove: Option<VoterId>,
    /// The voters that join, with their addresses. With the id that leaves, only the addresses
    /// change.
    pub add: Vec<(VoterId, Vec<String>)>,
}

/// Reason why a list cannot change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VoterChangeError {
    /// The previous change is still pending.
    #[error("another change of the voters is pending; try again")]
    Pending,
    /// The voter to remove is not in the list.
    #[error("{0} is no voter")]
    Unknown(VoterId),
    /// The voter to add is in the list already.
    #[error("{0} is a voter already")]
    Known(VoterId),
    /// The list would be empty or too long.
    #[error("a group needs 1 to {MAX_VOTERS} voters")]
    Size,
}

impl FromIterator<(VoterId, Vec<String>)> for VoterList {
    fn from_iter<T: IntoIterator<Item = (VoterId, Vec<String>)>>(voters: T) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }
}

impl VoterList {
    /// Creates the first list of a cluster. The ids count up from 0.
    #[must_use]
    pub fn new(addresses: impl IntoIterator<Item = Vec<String>>) -> Self {
        (0..).map(VoterId).zip(addresses).collect()
    }

    /// Returns the number of voters, without those that leave.
    #[must_use]
    pub fn len(&self) -> usize {
        self.voters.len()
    }

    /// Returns whether the list has no voters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// Returns whether a change of the list is pending.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        !self.previous.is_empty()
    }

    /// Returns the voters with their addresses, without those that leave.
    pub fn iter(&self) -> impl Iterator<Item = (VoterId, &[String])> {
        self.voters.iter().map(|(voter, addresses)| (*voter, addresses.as_slice()))
    }

    /// Returns the ids of all voters, also of those that leave.
    pub fn voter_ids(&self) -> impl Iterator<Item = VoterId> + '_ {
        let leaving = self.previous.keys().filter(|voter| !self.voters.contains_key(voter));
        self.voters.keys().chain(leaving).copied()
    }

    /// Returns the addresses of a voter, if it is in the list.
    #[must_use]
    pub fn addresses(&self, voter: VoterId) -> Option<&[String]> {
        self.voters.get(&voter).or_else(|| self.previous.get(&voter)).map(Vec::as_slice)
    }

    /// S8: returns whether these voters can decide.
    #[must_use]
    pub fn is_quorum(&self, has_agreed: impl Fn(VoterId) -> bool, rules: Rules) -> bool {
        let is_majority = |voters: &Voters| {
            let half = voters.len() / 2;
            let majority = if rules.enforces(Rule::S8Majority) { half + 1 } else { half.max(1) };
            voters.keys().filter(|voter| has_agreed(**voter)).count() >= majority
        };
        let needs_previous = self.is_changing() && rules.enforces(Rule::S8BothLists);
        is_majority(&self.voters) && (!needs_previous || is_majority(&self.previous))
    }

    /// Returns the list while this change is pending.
    pub fn change(&self, change: VoterChange) -> Result<Self, VoterChangeError> {
        if self.is_changing() {
            return Err(VoterChangeError::Pending);
        }

        let mut voters = self.voters.clone();
        if let Some(voter) = change.remove
            && voters.remove(&voter).is_none()
        {
            return Err(VoterChangeError::Unknown(voter));
        }

        for (voter, addresses) in change.add {
            if voters.insert(voter, addresses).is_some() {
                return Err(VoterChangeError::Known(voter));
            }
        }
        if voters.is_empty() || voters.len() > MAX_VOTERS {
            return Err(VoterChangeError::Size);
        }
        Ok(Self { voters, previous: self.voters.clone(), removals: self.removals.clone() })
    }

    /// Returns the nodes that were removed from the group.
    #[must_use]
    pub fn removals(&self) -> &Removals {
        self.removals.as_deref().unwrap_or(&NO_REMOVALS)
    }

    /// Returns the same voters, with a note that the removal of the node with these ids has begun.
    #[must_use]
    pub fn with_removal(&self, ids: &[NodeId]) -> Self {
        let mut list = self.clone();
        list.removals.get_or_insert_default().note(ids);
        list
    }

    /// Returns the same voters, with the removals that the list of an earlier generation has noted.
    #[must_use]
    pub fn with_removals_of(self, earlier: &Self) -> Self {
        Self { removals: earlier.removals.clone(), ..self }
    }

    /// Returns the list after the pending change.
    pub(super) fn changed(&self) -> Self {
        Self { previous: Voters::new(), ..self.clone() }
    }
}
