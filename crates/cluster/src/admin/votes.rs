//! The voters in the state of a cluster.
//!
//! Some agents are voters. They own the catalog's own configuration, so a majority of them is
//! needed to start a coordinator or to activate the standby (S8).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::ClusterState;

/// The state of a voter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VoteState {
    /// Its host; the address of its agent if the catalog has no such host.
    pub host: String,
    pub status: VoteStatus,
}

/// Whether a voter votes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VoteStatus {
    Voting,
    /// Its agent is not connected.
    Unreachable,
    /// Its agent runs, but has lost the vote or cannot write it.
    Lost,
}

/// How many voters vote. It is displayed together with the consequence for failovers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteCount {
    /// The voters that vote.
    pub voting: usize,
    pub voters: usize,
}

impl VoteCount {
    /// Returns how many more votes may be lost; `None` if there is no majority.
    #[must_use]
    pub const fn spare(self) -> Option<usize> {
        self.voting.checked_sub(self.voters / 2 + 1)
    }
}

impl FromIterator<VoteStatus> for VoteCount {
    fn from_iter<T: IntoIterator<Item = VoteStatus>>(votes: T) -> Self {
        let mut count = Self { voting: 0, voters: 0 };
        for status in votes {
            count.voters += 1;
            if status == VoteStatus::Voting {
                count.voting += 1;
            }
        }
        count
    }
}

impl fmt::Display for VoteCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} agents vote; ", self.voting, self.voters)?;
        match self.spare() {
            None => f.write_str("without a majority, failovers may be blocked"),
            Some(0) => f.write_str("losing one more stops all failovers"),
            Some(spare) => write!(f, "{spare} more may be lost"),
        }
    }
}

impl ClusterState {
    /// Counts the voters, and those of them that vote.
    #[must_use]
    pub fn vote_count(&self) -> VoteCount {
        self.votes.iter().map(|vote| vote.status).collect()
    }
}
