//! The votes of the agents: who has one, and the changes of the list.
//!
//! Every agent gets a voter with a random id. It has no influence until the list names it.
//! [`super::vote_placement`] decides about the list.

use std::collections::BTreeMap;

use outrigger_net::rpc::Encoding;
use outrigger_replica::config::voters::{Acceptor, RegisterValue, VoterId, VoterList};
use outrigger_wal::Micros;

use super::Coordinator;
use super::event::Action;
use super::vote_placement::{Place, Vote, VotePlacement};
use crate::admin::{VoteState, VoteStatus};
use crate::agent::AgentRequest;
use crate::catalog::tables::Dbid;
use crate::catalog::{CatalogState, Change};

/// The time between two checks, unless an agent has news.
const CHECK_MICROS: u64 = 500_000;
/// The time between two questions to an agent that has a voter.
const POLL_MICROS: u64 = 5_000_000;
/// How long a voter may be absent before its vote moves.
const ABSENCE_MICROS: u64 = 1_000_000;
/// Prefix of the settings that say whether a host's vote was given (1) or taken (2).
const SETTING_PREFIX: &str = "vote.";

/// What the coordinator knows of the votes.
#[derive(Debug, Default)]
pub(super) struct Votes {
    recorded: Option<RegisterValue>,
    /// The voter of each agent that has answered on its current connection.
    voters: BTreeMap<String, Option<VoterId>>,
    absent_since: BTreeMap<VoterId, Micros>,
    next_check: Micros,
    next_poll: Micros,
}

impl Votes {
    /// Forgets what the agents have said in an earlier epoch.
    pub(super) fn restart(&mut self) {
        *self = Self { recorded: self.recorded.take(), ..Self::default() };
    }

    /// Forgets what an agent has said on an earlier connection.
    pub(super) fn forget(&mut self, host: &str) {
        self.voters.remove(host);
        self.next_check = Micros(0);
    }

    pub(super) fn deadline(&self, now: Micros) -> Option<Micros> {
        Some(self.next_check).filter(|at| *at > now)
    }
}

impl Coordinator {
    /// Handles a value that the voters have recorded.
    pub(super) fn voters_recorded(&mut self, value: RegisterValue, out: &mut Vec<Action>) {
        let addresses: Vec<_> = value.voters.iter().map(|(_, at)| at.to_vec()).collect();
        if self.catalog.voters() != addresses {
            self.catalog.set_voters(addresses);
            self.agents.invalidate_specs();
        }

        let is_changing = value.voters.is_changing();
        let before = self.votes.recorded.replace(value);
        if !is_changing && before.is_some_and(|before| before.voters.is_changing()) {
            self.votes.next_check = self.now;
            let votes = self.catalog.read(|state| self.vote_states(state));
            let hosts: Vec<_> = votes.into_iter().map(|vote| vote.host).collect();
            self.add_history(Dbid(0), format!("the voters are now {}", hosts.join(", ")), out);
        }
    }

    /// Handles the answer to [`AgentRequest::ReadVoter`]. An agent without a voter gets one.
    pub(super) fn voter_read(&mut self, host: &str, body: &bytes::Bytes, out: &mut Vec<Action>) {
        let cluster = self.catalog.identity().cluster;
        let voter = Acceptor::decode(body).ok().filter(|voter| voter.cluster() == cluster);
        let id = voter.map(|voter| voter.id());
        if self.votes.voters.insert(host.to_owned(), id) != Some(id) {
            self.votes.next_check = self.now;
        }

        let needs_voter = id.is_none() && self.agents.has_accepted_specs(host);
        let Some(value) = self.votes.recorded.clone().filter(|_| needs_voter) else { return };

        // S8: the agent may have lost a voter, whose promises are unknown. So the id is a new one.
        let id = VoterId(u64::try_from(self.random.next() >> 64).unwrap_or_default());
        if let Ok(body) = Acceptor::join(cluster, id, value).and_then(|voter| voter.encode()) {
            let request = AgentRequest::CreateVoter { body };
            out.push(Action::AskAgent { host: host.to_owned(), request });
        }
    }

    /// Asks the agents for their voters, and proposes the next change of the list.
    pub(super) fn settle_votes(&mut self, out: &mut Vec<Action>) {
        let now = self.now;
        let is_due = now >= self.votes.next_check && self.serving().is_some();
        let Some(recorded) = self.votes.recorded.as_ref().filter(|_| is_due) else { return };

        let polls_all = now >= self.votes.next_poll;
        self.votes.absent_since = self.catalog.read(|state| {
            let placement = self.vote_placement(state);
            for Place { host, voter, .. } in &placement.places {
                if self.agents.is_connected(&host.name) && (polls_all || voter.is_none()) {
                    let host = host.name.clone();
                    let request = AgentRequest::ReadVoter;
                    out.push(Action::AskAgent { host, request });
                }
            }

            if state.run_state.is_running() && !recorded.voters.is_changing() {
                out.extend(placement.next_change().map(Action::ChangeVoters));
            }

            let since = |id| self.votes.absent_since.get(&id).copied().unwrap_or(now);
            let absent = placement.votes.iter().filter(|vote| vote.status != VoteStatus::Voting);
            absent.map(|vote| (vote.id, since(vote.id))).collect()
        });

        self.votes.next_check = now.plus(CHECK_MICROS);
        if polls_all {
            self.votes.next_poll = now.plus(POLL_MICROS);
        }
    }

    /// Returns why the list of voters is about to change, if it is.
    pub(super) fn pending_vote_change(&self) -> Option<String> {
        let list = &self.votes.recorded.as_ref()?.voters;
        self.catalog.read(|state| {
            let mut placement = self.vote_placement(state);
            let lacks_voter = |place: &&Place<'_>| {
                place.voter.is_none() && self.agents.has_accepted_specs(&place.host.name)
            };
            if let Some(place) = placement.places.iter().find(lacks_voter) {
                return Some(format!("the agent of {} cannot vote yet", place.host.name));
            }

            for vote in &mut placement.votes {
                vote.is_overdue = vote.status != VoteStatus::Voting;
            }

            let is_due = state.run_state.is_running() && placement.next_change().is_some();
            (is_due || list.is_changing()).then(|| "a vote is still moving".to_owned())
        })
    }

    /// Returns the voters. During a change, those that leave still count.
    pub(super) fn vote_states(&self, state: &CatalogState) -> Vec<VoteState> {
        let vote = |vote: &Vote<'_>| VoteState {
            host: vote.place.map_or_else(|| vote.addresses.join(" "), |at| at.host.name.clone()),
            status: vote.status,
        };
        let mut votes: Vec<_> = self.vote_placement(state).votes.iter().map(vote).collect();
        votes.sort_by(|one, other| one.host.cmp(&other.host));
        votes
    }

    pub(super) fn vote_placement<'a>(&'a self, state: &'a CatalogState) -> VotePlacement<'a> {
        let places = state.hosts.values().map(|host| Place {
            host,
            should_vote: should_vote(state, &host.name),
            voter: self.votes.voters.get(&host.name).copied().flatten(),
        });

        let places: Vec<_> = places.collect();
        let recorded = self.votes.recorded.as_ref();
        let lists = recorded.into_iter().map(|value| &value.voters);
        let voters = lists.flat_map(|list| list.voter_ids().map(move |id| (list, id)));
        let votes = voters.map(|(list, id)| self.vote(list, id, &places)).collect();
        let loss = recorded.and_then(|value| value.config.accepted_loss);
        let is_forced = loss.is_some_and(|loss| loss.epoch == self.catalog.epoch_number());
        VotePlacement { votes, places, is_forced }
    }

    fn vote<'a>(&self, list: &'a VoterList, id: VoterId, places: &[Place<'a>]) -> Vote<'a> {
        let addresses = list.addresses(id).unwrap_or_default();
        let is_at =
            |place: &&Place<'_>| place.host.agent_addresses.iter().any(|at| addresses.contains(at));
        let moved = || places.iter().find(|place| place.voter == Some(id));
        let place = places.iter().find(is_at).or_else(moved).copied();
        let host = place.map(|place| &place.host.name).filter(|at| self.agents.is_connected(at));
        let status = match host.map(|host| self.votes.voters.get(host)) {
            None => VoteStatus::Unreachable,
            Some(Some(found)) if *found != Some(id) => VoteStatus::Lost,
            Some(_) => VoteStatus::Voting,
        };

        let since = self.votes.absent_since.get(&id).filter(|_| status != VoteStatus::Voting);
        let is_overdue = since.is_some_and(|since| self.now.since(*since) >= ABSENCE_MICROS);
        Vote { id, addresses, place, status, is_overdue }
    }
}

/// Returns whether an administrator has given a host a vote, or taken it.
pub(super) fn should_vote(state: &CatalogState, host: &str) -> Option<bool> {
    let value = *state.settings.get(&format!("{SETTING_PREFIX}{host}"))?;
    (value > 0).then_some(value == 1)
}

/// Returns the change that sets [`should_vote`].
pub(super) fn set_should_vote(host: &str, votes: Option<bool>) -> Change {
    let value = votes.map_or(0, |votes| if votes { 1 } else { 2 });
    Change::Set { key: format!("{SETTING_PREFIX}{host}"), value }
}
