//! The voters of the simulated agents. The production coordinator creates and moves them.

use outrigger_cluster::agent::{AgentRequest, AgentResponse};
use outrigger_cluster::voters::{self, Acceptor, VoterFile, VoterId};

use super::ClusterSim;
use super::event::{CoordinatorInput, Event, NodeInput};
use super::plan::Bug;
use crate::shard_sim::queue::Life;

impl ClusterSim {
    pub(super) fn send_voter_request(&mut self, from: usize, request: voters::VoterRequest) {
        let life = self.nodes[from].replica.life;
        let Some(runtime) = &self.nodes[from].runtime else { return };
        let Some(host) = self.host_at(runtime.quorum.addresses(request.voter)) else { return };
        for micros in self.message_delays() {
            self.schedule_in(
                micros,
                Event::VoterRequest { host, from, life, request: Box::new(request.clone()) },
            );
        }
    }

    pub(super) fn deliver_voter_request(
        &mut self,
        host: usize,
        from: usize,
        life: Life,
        request: &voters::VoterRequest,
    ) {
        let here = self.nodes[from].host;
        if !self.can_reach_agent(here, host) {
            // Without an answer, the coordinator learns after a timeout that the voter is
            // unreachable.
            let micros = self.network.rng.range(300_000..1_200_000);
            return self.schedule_in(
                micros,
                Event::VoterUnreachable { to: from, life, voter: request.voter },
            );
        }
        let this = &self.hosts[host];
        let followed = this.agent.as_ref().map_or(0, |agent| agent.state().coordinator_epoch);
        if this.is_paused || (this.is_catching_up && this.agent.is_some()) {
            return self.schedule_in(
                50_000,
                Event::VoterRequest { host, from, life, request: Box::new(request.clone()) },
            );
        }
        let Some(voter) = self.hosts[host].voter.as_mut() else {
            let delay = self.network.delay();
            return self.schedule_in(
                delay,
                Event::VoterUnreachable { to: from, life, voter: request.voter },
            );
        };
        match voter.handle(request) {
            Ok(mut response) => {
                if self.plan.bug != Some(Bug::TrustImage) {
                    response.missed_epoch = voter.acceptor().missed_epoch(followed);
                }
                let is_candidate = matches!(request.request, voters::PaxosRequest::Prepare { .. });
                if is_candidate || request.from == voter.acceptor().accepted().config.primary {
                    self.hosts[host].coordinator_heard = self.now;
                }
                let silence = self.now.since(self.hosts[host].coordinator_heard) / 1_000;
                response.primary_silence_millis = u32::try_from(silence).unwrap_or(u32::MAX);
                if request.request != voters::PaxosRequest::Read {
                    self.trace(|| {
                        format!("h{host} votes: {:?} -> {:?}", request.request, response.reply)
                    });
                }
                for micros in self.message_delays() {
                    self.schedule_in(
                        micros,
                        Event::VoterReply {
                            host,
                            to: from,
                            life,
                            reply: Box::new(response.clone()),
                        },
                    );
                }
            }
            Err(error) => self.record_violation(format!("the voter of h{host}: {error}")),
        }
    }

    pub(super) fn deliver_voter_reply(
        &mut self,
        host: usize,
        to: usize,
        life: Life,
        response: voters::VoterReply,
    ) {
        if self.is_alive(to, life) && self.can_reach(host, self.nodes[to].host) {
            self.deliver(
                to,
                NodeInput::Coordinator(CoordinatorInput::Quorum(voters::Input::Reply(response))),
            );
        }
    }

    pub(super) fn on_voter_unreachable(&mut self, to: usize, life: Life, runtime: VoterId) {
        if self.is_alive(to, life) {
            self.deliver(
                to,
                NodeInput::Coordinator(CoordinatorInput::Quorum(voters::Input::Unreachable(
                    runtime,
                ))),
            );
        }
    }

    /// Answers a request that reads or creates the voter of an agent.
    pub(super) fn answer_for_voter(
        &mut self,
        host: usize,
        request: &AgentRequest,
    ) -> Option<AgentResponse> {
        let this = &mut self.hosts[host];
        match request {
            AgentRequest::ReadVoter => {
                let body = this.voter.as_ref().and_then(|voter| voter.acceptor().encode().ok());
                Some(AgentResponse::Voted { body: body.unwrap_or_default() })
            }
            AgentRequest::CreateVoter { body } => {
                if this.voter.is_none() {
                    let (slots, rules) = (Box::new(this.voter_slots.clone()), self.plan.rules());
                    this.voter = VoterFile::create(slots, Acceptor::decode(body).ok()?, rules).ok();
                    self.counts.count("new voters");
                }
                Some(AgentResponse::Accepted { number: 0 })
            }
            _ => None,
        }
    }

    /// Lets the voter of a started agent adopt what the others hold, as far as it reaches them.
    pub(super) fn catch_up_voter(&mut self, host: usize, life: Life) {
        if self.hosts[host].life != life || !self.hosts[host].is_catching_up {
            return;
        }
        self.hosts[host].is_catching_up = false;
        let Some(own) = &self.hosts[host].voter else { return };
        let others = self.answering_voters(host, own.acceptor());
        if self.plan.bug != Some(Bug::TrustImage)
            && let Some(own) = &mut self.hosts[host].voter
            && own.catch_up(&others) == Ok(true)
        {
            self.counts.count("voters that catch up at their start");
        }
    }

    /// Returns the voters that would answer this one now.
    pub(super) fn answering_voters(&self, host: usize, own: &Acceptor) -> Vec<Acceptor> {
        let answers = |other: &usize| {
            self.can_reach_agent(host, *other)
                && self.can_reach(*other, host)
                && !self.hosts[*other].is_paused
        };
        let others = own.other_voters().filter_map(|at| self.host_at(at)).filter(answers);
        others.filter_map(|at| Some(self.hosts[at].voter.as_ref()?.acceptor().clone())).collect()
    }

    /// Returns whether at least three voters run, and all of them hold the same settled list. The
    /// cluster then survives the loss of any vote.
    pub(super) fn are_votes_settled(&self) -> bool {
        let voters = || self.hosts.iter().filter_map(|host| Some(host.voter.as_ref()?.acceptor()));
        let runtime = self.serving_coordinator().and_then(|at| self.nodes[at].runtime.as_ref());
        runtime.map(|runtime| runtime.quorum.voters()).is_some_and(|list| {
            let holds = |id| voters().any(|it| it.id() == id && it.accepted().voters == *list);
            list.len() >= 3 && !list.is_changing() && list.voter_ids().all(holds)
        })
    }

    fn host_at(&self, addresses: &[String]) -> Option<usize> {
        self.hosts.iter().position(|host| addresses.contains(&host.agent_address()))
    }
}
