//! The voters of the simulated agents, in the production file format over slots in memory. The
//! production coordinator creates and moves them.

use std::time::Duration;

use outrigger_cluster::internals::{Agent, AgentInput, AgentRequest, AgentResponse};
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::voters::{Acceptor, Input, Voter, VoterFile, VoterReply};

use super::agents::{Host, agent_address};
use super::{Bug, Cluster, ClusterSim};
use crate::world::{Availability, Voters};

impl Voters for Cluster {
    const HAS_OWN_VOTER: bool = false;

    fn step_quorum(world: &mut ClusterSim, node: usize, input: Input) {
        world.step_coordinator(node, input);
    }

    fn availability(world: &ClusterSim, from: usize, host: usize) -> Availability {
        match world.control.hosts[host] {
            _ if !world.can_reach_agent(from, host) => Availability::Unreachable,
            Host { voter: None, .. } => Availability::Down,
            Host { is_catching_up: false, .. } if !world.may_vote(host) => Availability::Down,
            Host { is_paused: false, is_catching_up: false, .. } => Availability::Ready,
            _ => Availability::Busy,
        }
    }

    fn voter(&mut self, host: usize) -> Option<&mut Voter> {
        self.hosts[host].voter.as_mut()
    }

    fn complete_reply(&self, host: usize, reply: &mut VoterReply) {
        if let Host { agent: Some(agent), voter: Some(voter), .. } = &self.hosts[host]
            && !self.has_bug(Bug::TrustImage)
        {
            reply.missed_epoch = voter.acceptor().missed_epoch(agent.state().coordinator_epoch);
        }
    }
}

impl ClusterSim {
    /// Answers a request that reads or creates the voter of an agent.
    pub(super) fn answer_for_voter(
        &mut self,
        host: usize,
        request: &AgentRequest,
    ) -> Option<AgentResponse> {
        let Host { agent, voter, voter_slots, .. } = &mut self.control.hosts[host];
        let state = agent.as_ref()?.state();
        match request {
            AgentRequest::ReadVoter => {
                let body = voter.as_ref().and_then(|voter| voter.acceptor().encode().ok());
                let generation_state = state.generation_state.clone();
                Some(AgentResponse::Voted { body, generation_state })
            }
            AgentRequest::CreateVoter { body } => {
                let vote = Acceptor::decode(body).ok()?;
                if !state.may_vote(&vote) {
                    return Some(AgentResponse::Denied("it is of another generation".into()));
                }

                if voter.as_ref().is_none_or(|voter| !state.owns_vote(voter.acceptor())) {
                    let slots = Box::new(voter_slots.clone());
                    let file = VoterFile::create(slots, vote, self.plan.rules);
                    *voter = file.ok().map(|file| Voter::new(file, self.now));
                    self.stats.new_voters += 1;
                }
                Some(AgentResponse::Accepted { number: None })
            }
            _ => None,
        }
    }

    /// Lets the voter of a started agent adopt what the others hold, as far as it reaches them.
    pub(super) fn catch_up_voter(&mut self, host: usize) {
        if !std::mem::take(&mut self.control.hosts[host].is_catching_up) {
            return;
        }

        self.ask_peer_generations(host);
        if !self.control.has_bug(Bug::TrustImage)
            && let Some(others) = self.vote_of(host).map(|own| self.answering_voters(host, own))
            && let Some(voter) = &mut self.control.hosts[host].voter
            && voter.catch_up(&others) == Ok(true)
        {
            self.stats.caught_up_voters += 1;
        }
    }

    /// Lets a started agent with a vote find out whether a generation was started without it.
    fn ask_peer_generations(&mut self, host: usize) {
        let Host { agent: Some(agent), voter: Some(voter), .. } = &self.control.hosts[host] else {
            return;
        };

        let peers_to_ask = agent.state().peers_to_ask(voter.acceptor());
        let peers_to_ask = peers_to_ask.iter().filter_map(|addresses| self.host_at(addresses));
        let answering = peers_to_ask.filter(|other| self.does_agent_answer(host, *other));
        let generation_states = answering.map(|other| self.generation_state_of(other)).collect();
        if !self.control.hosts[host].is_paused || !agent.awaits_generation_check() {
            self.step_agent(host, AgentInput::PeerGenerations(generation_states));
        }

        if self.control.hosts[host].agent.as_ref().is_some_and(Agent::awaits_generation_check) {
            let pause = Duration::from_millis(200);
            self.after_if_agent_runs(pause, host, move |world| world.ask_peer_generations(host));
        }
    }

    fn does_agent_answer(&self, from: usize, host: usize) -> bool {
        let Host { agent, is_paused, .. } = &self.control.hosts[host];
        self.can_reach_agent(from, host)
            && self.can_reach(host, from)
            && agent.is_some()
            && !is_paused
    }

    fn may_vote(&self, host: usize) -> bool {
        let agent = self.control.hosts[host].agent.as_ref();
        agent.zip(self.vote_of(host)).is_some_and(|(agent, vote)| agent.state().may_vote(vote))
    }

    pub(super) fn vote_of(&self, host: usize) -> Option<&Acceptor> {
        self.control.hosts[host].voter.as_ref().map(Voter::acceptor)
    }

    /// Returns the voters that would answer this one now.
    pub(super) fn answering_voters(&self, host: usize, own: &Acceptor) -> Vec<Acceptor> {
        let answers = |other: &usize| self.does_agent_answer(host, *other);
        let others =
            own.other_voters().filter_map(|addresses| self.host_at(addresses)).filter(answers);
        let votes = others.filter_map(|other| self.vote_of(other).cloned());
        votes.filter(|vote| vote.cluster() == own.cluster()).collect()
    }

    /// Returns whether at least three voters run, and all of them hold the same settled list. The
    /// cluster then survives the loss of any vote.
    pub(super) fn are_votes_settled(&self) -> bool {
        let voting = || (0..self.host_count).filter(|host| self.may_vote(*host));
        let votes = || voting().filter_map(|host| self.vote_of(host));
        let coordinator = self.serving_coordinator().map(|node| &self.control.instances[node]);
        let Some(runtime) = coordinator.and_then(|instance| instance.runtime.as_ref()) else {
            return false;
        };

        let list = runtime.quorum.voters();
        let holds_list =
            |id| votes().any(|vote| vote.id() == id && vote.accepted().voters == *list);
        list.len() >= 3 && !list.is_changing() && list.voter_ids().all(holds_list)
    }

    pub(super) fn host_at(&self, addresses: &[String]) -> Option<usize> {
        (0..self.host_count).find(|host| addresses.contains(&agent_address(*host)))
    }
}
