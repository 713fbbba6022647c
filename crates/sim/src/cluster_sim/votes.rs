//! The voters of the simulated agents. The production coordinator creates and moves them.

use outrigger_cluster::agent::{AgentRequest, AgentResponse};
use outrigger_net::rpc::Encoding;
use outrigger_replica::config::voters::{self, Acceptor, PaxosRequest, Voter, VoterFile, VoterId};
use outrigger_wal::Micros;

use super::ClusterSim;
use super::event::{CoordinatorInput, Event, NodeInput};
use super::plan::Bug;
use crate::shard_sim::queue::Life;

/// Time after which a coordinator no longer waits for a reply, in microseconds.
const VOTE_TIMEOUT_MICROS: u64 = 1_500_000;

/// The speed of the disk below a voter. A healthy one takes no time.
#[derive(Default)]
pub(super) struct VoterDisk {
    slow_save_micros: u64,
    slow_until: Micros,
    /// The voter answers nobody before this time.
    saving_until: Micros,
}

impl ClusterSim {
    /// Lets each save of a host's voter take `save_micros`, for the next `duration_micros`.
    pub(super) fn slow_down_voter(&mut self, host: usize, save_micros: u64, duration_micros: u64) {
        let disk = &mut self.hosts[host].voter_disk;
        (disk.slow_save_micros, disk.slow_until) = (save_micros, self.now.plus(duration_micros));
    }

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
        let is_busy = this.is_catching_up || self.now < this.voter_disk.saving_until;
        if this.is_paused || (is_busy && this.agent.is_some()) {
            return self.schedule_in(
                50_000,
                Event::VoterRequest { host, from, life, request: Box::new(request.clone()) },
            );
        }
        let (now, this) = (self.now, &mut self.hosts[host]);
        let Some(voter) = this.voter.as_mut() else {
            let delay = self.network.delay();
            return self.schedule_in(
                delay,
                Event::VoterUnreachable { to: from, life, voter: request.voter },
            );
        };
        let disk = &mut this.voter_disk;
        let handled = voter.handle(now, request, || {
            let micros = if now < disk.slow_until { disk.slow_save_micros } else { 0 };
            disk.saving_until = now.plus(micros);
            disk.saving_until
        });
        let saving_micros = disk.saving_until.since(now);
        match handled {
            Ok(_) if saving_micros > VOTE_TIMEOUT_MICROS => self.schedule_in(
                VOTE_TIMEOUT_MICROS,
                Event::VoterUnreachable { to: from, life, voter: request.voter },
            ),
            Ok(mut response) => {
                if self.plan.bug != Some(Bug::TrustImage) {
                    response.missed_epoch = voter.acceptor().missed_epoch(followed);
                }
                if !matches!(request.request, PaxosRequest::Read | PaxosRequest::Watch { .. }) {
                    self.trace(|| {
                        format!("h{host} votes: {:?} -> {:?}", request.request, response.reply)
                    });
                }
                for micros in self.message_delays() {
                    self.schedule_in(
                        saving_micros + micros,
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
                    let file = VoterFile::create(slots, Acceptor::decode(body).ok()?, rules);
                    this.voter = file.ok().map(|file| Voter::new(file, self.now));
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
