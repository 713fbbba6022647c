//! Decides which hosts vote, one change at a time.
//!
//! - An agent that has lost its vote votes again under a new id.
//! - A host that was removed, or whose vote was taken, hands its vote to a free host, or drops it.
//! - A host that is down hands its vote to a free host, unless an administrator gave it the vote.
//! - The list grows to three voters, and to five, as soon as there are enough hosts. New votes
//!   go to the racks with the fewest.
//! - With fewer than three hosts, only the coordinator's host votes. A majority of two votes would
//!   need both hosts, whereas with one vote the other host may fail.
//!
//! A change needs a majority of both lists, and all other changes wait for it. So none is proposed
//! that would lack one. Safety does not depend on this: [`outrigger_replica::internals::voters`]
//! has the protocol.

use outrigger_replica::internals::voters::{MAX_VOTERS, VoterChange, VoterId};

use crate::admin::{VoteCount, VoteStatus};
use crate::catalog::tables::Host;

/// The lengths to which a list grows by itself.
const LIST_LENGTHS: [usize; 2] = [MAX_GROWN_LIST, MIN_MAJORITY_LIST];
const MAX_GROWN_LIST: usize = 5;
/// The shortest list that survives the loss of a vote.
const MIN_MAJORITY_LIST: usize = 3;

/// Returns the hosts that vote in a new cluster: at most five, from as many racks as possible.
#[must_use]
pub fn first_voters<'a>(hosts: &'a [Host], coordinator_host: &str) -> Vec<&'a Host> {
    let count = if hosts.len() < MIN_MAJORITY_LIST { 1 } else { hosts.len().min(MAX_GROWN_LIST) };

    let mut chosen: Vec<usize> = Vec::new();
    while chosen.len() < count {
        // The coordinator's host comes first, and then a host of the rack with the fewest votes.
        let free = (0..hosts.len()).filter(|index| !chosen.contains(index));
        let next = free.min_by_key(|index| {
            let host = &hosts[*index];
            let votes_in_rack =
                chosen.iter().filter(|voter| hosts[**voter].rack == host.rack).count();
            (host.name != coordinator_host, votes_in_rack)
        });
        let Some(next) = next else { break };
        chosen.push(next);
    }

    chosen.sort_unstable();
    chosen.into_iter().map(|index| &hosts[index]).collect()
}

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
    /// The host of the acting coordinator.
    pub(super) coordinator_host: Option<&'a str>,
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

    /// Returns whether its agent has shown this voter since it connected.
    fn is_confirmed(&self) -> bool {
        self.status == VoteStatus::Voting
            && self.place.is_some_and(|place| place.voter == Some(self.id))
    }

    /// Returns whether an administrator has given the vote to its host.
    fn is_given(&self) -> bool {
        self.place.is_some_and(|place| place.should_vote == Some(true))
    }
}

impl VotePlacement<'_> {
    /// Returns the next change of the list. Existing votes are put right before any is added.
    pub(super) fn next_change(&self) -> Option<VoterChange> {
        let free = self.free_places();
        let first_free = free.first().copied();
        if let Some(change) = self.votes.iter().find_map(|vote| self.move_of(vote, first_free)) {
            return Some(change);
        }

        let voters = self.votes.len();
        let available = self.count(None).voting + free.len();
        let can_grow = LIST_LENGTHS.iter().any(|&length| voters < length && length <= available);
        if voters < MIN_MAJORITY_LIST
            && !can_grow
            && let Some(change) = self.change_towards_coordinator(&free)
        {
            return Some(change);
        }

        let newcomer = first_free?;
        let should_join = voters < MAX_VOTERS && (can_grow || newcomer.should_vote.is_some());
        if should_join { self.change(None, Some(newcomer)) } else { None }
    }

    /// Returns the change that moves, renews or drops a vote, if it cannot stay as it is.
    fn move_of(&self, vote: &Vote<'_>, free: Option<Place<'_>>) -> Option<VoterChange> {
        let destination = match vote.place {
            // The host was removed, or an administrator has taken its vote.
            None | Some(Place { should_vote: Some(false), .. }) => free,
            // Its agent has lost the voter, and has been given a new one.
            Some(place) if self.has_new_voter(&place) => Some(place),
            // The voter is in its place, so only new addresses have to be recorded.
            Some(place) if place.voter == Some(vote.id) => {
                if place.host.agent_addresses == vote.addresses {
                    return None;
                }
                Some(place)
            }
            // The host is down.
            Some(Place { should_vote: None, .. }) if vote.is_overdue && free.is_some() => free,
            Some(_) => return None,
        };
        self.change(Some(vote.id), destination)
    }

    /// Returns a change of the list, unless the old or the new list would lack a majority.
    fn change(&self, remove: Option<VoterId>, add: Option<Place<'_>>) -> Option<VoterChange> {
        if !self.can_change(remove, add) {
            return None;
        }
        Some(VoterChange { remove, add: Vec::from_iter(add.and_then(Place::list_entry)) })
    }

    /// Returns the next step to a list with nothing but the coordinator's host. A vote that an
    /// administrator has given stays where it is.
    fn change_towards_coordinator(&self, free: &[Place<'_>]) -> Option<VoterChange> {
        let host = self.coordinator_host?;
        let other = self.votes.iter().find(|vote| !vote.is_on(host) && !vote.is_given())?;

        let destination = if self.votes.iter().any(|vote| vote.is_on(host)) {
            None
        } else {
            Some(*free.iter().find(|place| place.host.name == host)?)
        };
        self.change(Some(other.id), destination)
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

    /// Like [`Self::count`], but counts an agent only after it has shown its voter, because it may
    /// have lost it. A list that needed such a vote could be neither recorded nor taken back.
    fn count_confirmed(&self, without: Option<VoterId>) -> VoteCount {
        let others = self.votes.iter().filter(|vote| Some(vote.id) != without);
        let mut count = self.count(without);
        count.voting = others.filter(|vote| vote.is_confirmed()).count();
        count
    }

    fn can_change(&self, remove: Option<VoterId>, add: Option<Place<'_>>) -> bool {
        let before = self.count_confirmed(None);
        let mut after = self.count_confirmed(remove);
        if add.is_some() {
            after.voting += 1;
            after.voters += 1;
        }

        before.spare().is_some() && after.spare().is_some()
    }

    /// Returns the hosts that can vote and do not, first those that were given a vote.
    fn free_places(&self) -> Vec<Place<'_>> {
        let mut free = self.places.clone();
        free.retain(|place| {
            place.should_vote != Some(false)
                && self.has_new_voter(place)
                && !self.votes.iter().any(|vote| vote.is_on(&place.host.name))
        });

        free.sort_by_key(|place| (place.should_vote.is_none(), self.votes_in_rack_of(place.host)));
        free
    }

    fn votes_in_rack_of(&self, host: &Host) -> usize {
        let places = self.votes.iter().filter_map(|vote| vote.place);
        places.filter(|place| place.host.rack == host.rack).count()
    }

    /// Returns whether the agent of a host has a voter that the list does not name.
    fn has_new_voter(&self, place: &Place<'_>) -> bool {
        place.voter.is_some_and(|id| self.votes.iter().all(|vote| vote.id != id))
    }
}
