//! The votes of the agents: who has one, and the changes of the list.
//!
//! The voters record the configuration of the catalog, so a majority of them decides which
//! coordinator serves (S8). Every agent is given a voter with a random id, which has no influence
//! until the list of voters names it. This file polls the agents for their voters, and proposes the
//! changes of the list that [`super::vote_placement`] chooses.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterId, VoterList};
use outrigger_wal::Micros;

use super::Coordinator;
use super::event::Action;
use super::vote_placement::{Place, Vote, VotePlacement};
use crate::admin::{VoteState, VoteStatus};
use crate::agent::AgentRequest;
use crate::catalog::{CatalogState, Change};

/// The time between two checks, unless an agent has news.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two questions to an agent that has a voter.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a voter may be absent before its vote moves.
const MAX_ABSENCE: Duration = Duration::from_secs(1);
/// Prefix of the settings that say whether a host's vote was given or taken, and their values.
const SETTING_PREFIX: &str = "vote.";
const VOTE_UNSET: u64 = 0;
const VOTE_GIVEN: u64 = 1;
const VOTE_TAKEN: u64 = 2;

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

    /// Returns since when an absent voter has been absent.
    fn absence_began(&self, voter: VoterId, now: Micros) -> Micros {
        self.absent_since.get(&voter).copied().unwrap_or(now)
    }

    pub(super) fn deadline(&self, now: Micros) -> Option<Micros> {
        if self.next_check > now { Some(self.next_check) } else { None }
    }
}

impl Coordinator {
    /// Handles a value that the voters have recorded.
    pub(super) fn voters_recorded(&mut self, value: RegisterValue, out: &mut Vec<Action>) {
        let addresses: Vec<_> =
            value.voters.iter().map(|(_, addresses)| addresses.to_vec()).collect();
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
            self.add_history(None, format!("the voters are now {}", hosts.join(", ")), out);
        }
    }

    /// Handles the answer to [`AgentRequest::ReadVoter`]. An agent without a voter gets one.
    pub(super) fn voter_read(
        &mut self,
        host: &str,
        body: Option<&bytes::Bytes>,
        out: &mut Vec<Action>,
    ) {
        let cluster = self.catalog.identity().cluster;
        let voter = body
            .and_then(|body| Acceptor::decode(body).ok())
            .filter(|voter| voter.cluster() == cluster);
        let id = voter.map(|voter| voter.id());
        if self.votes.voters.insert(host.to_owned(), id) != Some(id) {
            self.votes.next_check = self.now;
        }

        if id.is_some() || !self.agents.has_accepted_specs(host) {
            return;
        }
        let Some(value) = self.votes.recorded.clone() else { return };

        // S8: the agent may have lost a voter, whose promises are unknown. So the id is a new one.
        let id = VoterId(self.random.u64(..));
        match Acceptor::join(cluster, id, value).and_then(|voter| voter.encode()) {
            Ok(body) => {
                let request = AgentRequest::CreateVoter { body };
                out.push(Action::AskAgent { host: host.to_owned(), request });
            }
            Err(error) => tracing::warn!(%host, %error, "cannot create a voter for the host"),
        }
    }

    /// Asks the agents for their voters, and proposes the next change of the list.
    pub(super) fn settle_votes(&mut self, out: &mut Vec<Action>) {
        let now = self.now;
        if now < self.votes.next_check || self.serving().is_none() {
            return;
        }
        let Some(recorded) = &self.votes.recorded else { return };

        let polls_all = now >= self.votes.next_poll;
        self.votes.absent_since = self.catalog.read(|state| {
            let placement = self.vote_placement(state);
            for Place { host, voter, .. } in &placement.places {
                if self.agents.is_connected(&host.name) && (polls_all || voter.is_none()) {
                    out.push(Action::AskAgent {
                        host: host.name.clone(),
                        request: AgentRequest::ReadVoter,
                    });
                }
            }

            if state.run_state.is_running()
                && !recorded.voters.is_changing()
                && let Some(change) = placement.next_change()
            {
                out.push(Action::ChangeVoters(change));
            }

            let absent = placement.votes.iter().filter(|vote| vote.status != VoteStatus::Voting);
            absent.map(|vote| (vote.id, self.votes.absence_began(vote.id, now))).collect()
        });

        self.votes.next_check = now.plus(CHECK_INTERVAL);
        if polls_all {
            self.votes.next_poll = now.plus(POLL_INTERVAL);
        }
    }

    /// Returns why the list of voters is about to change, if it is.
    pub(super) fn pending_vote_change(&self) -> Option<String> {
        let list = &self.votes.recorded.as_ref()?.voters;
        self.catalog.read(|state| {
            let mut placement = self.vote_placement(state);
            let without_voter = placement.places.iter().find(|place| {
                place.voter.is_none() && self.agents.is_cooperating(&place.host.name)
            });
            if let Some(place) = without_voter {
                return Some(format!("the agent of {} cannot vote yet", place.host.name));
            }

            // The vote of an absent host is about to move too, although it is not overdue yet.
            for vote in &mut placement.votes {
                vote.is_overdue = vote.status != VoteStatus::Voting;
            }

            let is_due = state.run_state.is_running() && placement.next_change().is_some();
            if is_due || list.is_changing() {
                Some("a vote is still moving".to_owned())
            } else {
                None
            }
        })
    }

    /// Returns the voters. During a change, those that leave still count.
    pub(super) fn vote_states(&self, state: &CatalogState) -> Vec<VoteState> {
        let mut votes = Vec::new();
        for vote in self.vote_placement(state).votes {
            let host = match vote.place {
                Some(place) => place.host.name.clone(),
                None => vote.addresses.join(" "),
            };
            votes.push(VoteState { host, status: vote.status });
        }

        votes.sort_by(|left, right| left.host.cmp(&right.host));
        votes
    }

    /// Returns the recorded votes and the hosts, as the input of a decision about them.
    pub(super) fn vote_placement<'a>(&'a self, state: &'a CatalogState) -> VotePlacement<'a> {
        let places = state.hosts.values().map(|host| Place {
            host,
            should_vote: should_vote(state, &host.name),
            voter: self.votes.voters.get(&host.name).copied().flatten(),
        });
        let places: Vec<_> = places.collect();
        let own_row = state.row_of(self.catalog.identity().instance);
        let coordinator_host = own_row.map(|(_, row)| row.host.as_str());
        let Some(RegisterValue { voters, .. }) = &self.votes.recorded else {
            return VotePlacement { votes: Vec::new(), places, coordinator_host };
        };

        let votes = voters.voter_ids().map(|id| self.vote(voters, id, &places)).collect();
        VotePlacement { votes, places, coordinator_host }
    }

    /// Finds the host of a listed voter, and judges whether it can vote.
    fn vote<'a>(&self, list: &'a VoterList, id: VoterId, places: &[Place<'a>]) -> Vote<'a> {
        let addresses = list.addresses(id).unwrap_or_default();
        let by_address = places.iter().find(|place| {
            place.host.agent_addresses.iter().any(|address| addresses.contains(address))
        });
        // A host whose addresses have changed is still recognised by its voter.
        let place =
            by_address.or_else(|| places.iter().find(|place| place.voter == Some(id))).copied();

        let status = match place {
            Some(Place { host, .. }) if self.agents.is_connected(&host.name) => {
                match self.votes.voters.get(&host.name) {
                    Some(reported) if *reported != Some(id) => VoteStatus::Lost,
                    _ => VoteStatus::Voting,
                }
            }
            _ => VoteStatus::Unreachable,
        };

        let absent_since = self.votes.absent_since.get(&id);
        let is_overdue = status != VoteStatus::Voting
            && absent_since.is_some_and(|since| self.now.since(*since) >= MAX_ABSENCE);
        Vote { id, addresses, place, status, is_overdue }
    }
}

/// Returns whether an administrator has given a host a vote, or taken it.
pub(super) fn should_vote(state: &CatalogState, host: &str) -> Option<bool> {
    match *state.settings.get(&format!("{SETTING_PREFIX}{host}"))? {
        VOTE_UNSET => None,
        VOTE_GIVEN => Some(true),
        _ => Some(false),
    }
}

/// Returns the change that sets [`should_vote`].
pub(super) fn set_should_vote(host: &str, votes: Option<bool>) -> Change {
    let value = match votes {
        None => VOTE_UNSET,
        Some(true) => VOTE_GIVEN,
        Some(false) => VOTE_TAKEN,
    };
    Change::Set { key: format!("{SETTING_PREFIX}{host}"), value }
}
