//! The decision which hosts vote, one change at a time.
//!
//! - An agent that has lost its vote votes again under a new id.
//! - A host that was removed, or whose vote was taken, hands its vote to a free host, or drops it.
//! - A host that is down hands its vote to a free host, unless an administrator gave it the vote.
//! - The list grows to three voters, and to five, as soon as there are enough hosts.
//!
//! A change needs a majority of both lists, and all other changes wait for it. So none is proposed
//! that would lack one. Safety does not depend on this: [`outrigger_replica::config::voters`] has
//! the protocol.

use outrigger_replica::config::voters::{MAX_VOTERS, VoterChange, VoterId};

use crate::admin::{VoteCount, VoteStatus};
use crate::catalog::tables::Host;

/// The lengths to which a list grows by itself.
const LIST_LENGTHS: [usize; 2] = [5, 3];

/// A host as a place for a vote.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place<'a> {
    pub(super) host: &'a Host,
    /// Whether an administrator has given it a vote, or taken it.
    pub(super) should_vote: Option<bool>,
    /// The voter that its connected agent has, in the list or not.
    pub(super) voter: Option<VoterId>,
}

/// A voter of the recorded list.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vote<'a> {
    pub(super) id: VoterId,
    pub(super) addresses: &'a [String],
    /// `None` if the catalog has no such host.
    pub(super) place: Option<Place<'a>>,
    pub(super) status: VoteStatus,
    /// Whether it has not voted for so long that it may move.
    pub(super) is_overdue: bool,
}

/// The votes, and the places for them.
pub(super) struct VotePlacement<'a> {
    pub(super) votes: Vec<Vote<'a>>,
    pub(super) places: Vec<Place<'a>>,
    /// Whether this coordinator was forced, so that it may need no majority.
    pub(super) is_forced: bool,
}

impl Vote<'_> {
    pub(super) fn is_on(&self, host: &str) -> bool {
        self.place.is_some_and(|place| place.host.name == host)
    }
}

impl VotePlacement<'_> {
    /// Returns the next change of the list.
    pub(super) fn next_change(&self) -> Option<VoterChange> {
        let free = self.free_places();
        let first = free.first().copied();
        let moves = self.votes.iter().filter_map(|vote| {
            let to = match vote.place.filter(|place| place.should_vote != Some(false)) {
                None => first,
                Some(place) if self.has_new_voter(&place) => Some(place),
                Some(place) if place.voter == Some(vote.id) => {
                    Some((place.host.agent_addresses != vote.addresses).then_some(place)?)
                }
                Some(place) if vote.is_overdue && place.should_vote.is_none() => Some(first?),
                Some(_) => return None,
            };
            Some((Some(vote.id), to))
        });

        let voters = self.votes.len();
        let voting = self.count(None).voting;
        let grows = LIST_LENGTHS.iter().any(|to| voters < *to && *to <= voting + free.len());
        let joins = first.filter(|at| voters < MAX_VOTERS && (grows || at.should_vote.is_some()));
        let mut changes = moves.chain(joins.map(|place| (None, Some(place))));
        let (remove, add) = changes.find(|(remove, add)| self.can_change(*remove, *add))?;
        let add = add.and_then(|place| Some((place.voter?, place.host.agent_addresses.clone())));
        Some(VoterChange { remove, add })
    }

    /// Returns whether the list can do without the vote of this host.
    pub(super) fn can_spare(&self, host: &str) -> bool {
        let vote = self.votes.iter().find(|vote| vote.is_on(host));
        vote.is_none_or(|vote| self.can_change(Some(vote.id), self.free_places().first().copied()))
    }

    /// Counts the votes, without one of them.
    pub(super) fn count(&self, without: Option<VoterId>) -> VoteCount {
        self.votes.iter().filter(|vote| Some(vote.id) != without).map(|vote| vote.status).collect()
    }

    fn can_change(&self, remove: Option<VoterId>, add: Option<Place<'_>>) -> bool {
        let before = self.count(None);
        let rest = self.count(remove);
        let added = add.iter().len();
        let after = VoteCount { voting: rest.voting + added, voters: rest.voters + added };
        match before.spare() {
            Some(_) => after.spare().is_some(),
            None => self.is_forced && after.voting >= before.voting.max(1),
        }
    }

    /// Returns the hosts that can vote and do not, first those that were given a vote.
    fn free_places(&self) -> Vec<Place<'_>> {
        let mut free = self.places.clone();
        free.retain(|place| {
            place.should_vote != Some(false)
                && self.has_new_voter(place)
                && !self.votes.iter().any(|vote| vote.is_on(&place.host.name))
        });
        free.sort_by_key(|place| place.should_vote.is_none());
        free
    }

    fn has_new_voter(&self, place: &Place<'_>) -> bool {
        place.voter.is_some_and(|id| self.votes.iter().all(|vote| vote.id != id))
    }
}
