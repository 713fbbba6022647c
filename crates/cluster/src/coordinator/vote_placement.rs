//! Decides which hosts vote, one change at a time.
//!
//! - An agent that has lost its vote votes again under a new id.
//! - A host that was removed, or whose vote was taken, hands its vote to a free host, or drops it.
//! - A host that is down hands its vote to a free host, unless an administrator gave it the vote.
//! - The list grows to three voters, and to five, as soon as there are enough hosts.
//!
//! A change needs a majority of both lists, and all other changes wait for it. So none is proposed
//! that would lack one. Safety does not depend on this: [`outrigger_replica::voters`] has
//! the protocol.

use outrigger_replica::voters::{MAX_VOTERS, VoterChange, VoterId};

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

impl Place<'_> {
    fn list_entry(self) -> Option<(VoterId, Vec<String>)> {
        Some((self.voter?, self.host.agent_addresses.clone()))
    }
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
        let first_free = free.first().copied();

        for vote in &self.votes {
            let destination = match vote.place {
                // The host was removed, or an administrator has taken its vote.
                None | Some(Place { should_vote: Some(false), .. }) => first_free,
                Some(place) if self.has_new_voter(&place) => Some(place),
                Some(place) if place.voter == Some(vote.id) => {
                    if place.host.agent_addresses == vote.addresses {
                        continue;
                    }
                    Some(place)
                }
                Some(Place { should_vote: None, .. }) if vote.is_overdue && !free.is_empty() => {
                    first_free
                }
                Some(_) => continue,
            };

            if self.can_change(Some(vote.id), destination) {
                let add = destination.and_then(Place::list_entry);
                return Some(VoterChange { remove: Some(vote.id), add });
            }
        }

        let newcomer = first_free?;
        let voters = self.votes.len();
        let available = self.count(None).voting + free.len();
        let can_grow = LIST_LENGTHS.iter().any(|&length| voters < length && length <= available);
        let should_join = voters < MAX_VOTERS && (can_grow || newcomer.should_vote.is_some());
        if !should_join || !self.can_change(None, Some(newcomer)) {
            return None;
        }

        Some(VoterChange { remove: None, add: newcomer.list_entry() })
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
        let mut after = self.count(remove);
        if add.is_some() {
            after.voting += 1;
            after.voters += 1;
        }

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
