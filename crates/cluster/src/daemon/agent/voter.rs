//! The voter of an agent.
//!
//! An agent cannot tell whether it was rolled back to a disk snapshot. So at each start it asks the
//! other voters, and adopts what they hold. Requests for its vote wait until then. The same
//! answers tell a host that returns whether a generation was started without it (S11).

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{Encoding, Reply, RpcClient};
use outrigger_node::internals::{VoterHost, vote_slots};
use outrigger_replica::internals::voters::{
    Acceptor, PaxosRequest, VoterFile, VoterReply, VoterRequest,
};
use outrigger_replica::internals::{ConfigError, Rules};
use tokio::sync::mpsc::UnboundedSender;

use super::AgentEvent;
use crate::agent::{AgentRequest, AgentResponse, AgentState, is_plausible_epoch};
use crate::client::agent_rpc::read_voters;

/// How long the other voters are waited for. A host that is down must not stop the rest.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type PendingVote = (VoterRequest, Reply<VoterRequest>);

pub(super) struct AgentVoter {
    dir: PathBuf,
    voter: Option<VoterHost>,
    /// The requests for a vote, while the other voters are asked.
    waiting: Option<Vec<PendingVote>>,
}

impl AgentVoter {
    /// Opens the voter, if there is one. It votes only after [`Self::ask_others`].
    pub(super) fn open(dir: &Path) -> Self {
        let file = VoterFile::open(vote_slots(dir), Rules::all());
        match &file {
            Ok(_) => {}
            Err(ConfigError::VoterLost { .. }) => tracing::info!("this agent has no vote yet"),
            Err(error) => tracing::error!(%error, "this agent cannot vote; it gets a new vote \
                                                   once these files are removed"),
        }

        let waiting = file.is_ok().then(Vec::new);
        Self { dir: dir.to_owned(), voter: file.ok().map(VoterHost::new), waiting }
    }

    pub(super) fn acceptor(&self) -> Option<&Acceptor> {
        self.voter.as_ref().map(VoterHost::acceptor)
    }

    /// Asks the other voters what they hold, after `delay`. [`AgentEvent::OtherVoters`] follows.
    pub(super) fn ask_others(
        &self,
        agent: &AgentState,
        client: &RpcClient,
        events: UnboundedSender<AgentEvent>,
        delay: Duration,
    ) {
        let Some(own) = self.acceptor() else { return };
        let cluster = client.for_cluster(own.cluster().any_generation());
        let others = agent.peers_to_ask(own);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let others = read_voters(&cluster, others, CATCH_UP_TIMEOUT).await;
            // If the queue is closed, the process is exiting.
            drop(events.send(AgentEvent::OtherVoters(others)));
        });
    }

    /// Durably assigns the voter of a copied machine to another cluster.
    pub(super) fn set_cluster(
        &mut self,
        cluster: outrigger_wal::ClusterId,
    ) -> Result<(), ConfigError> {
        if self.voter.is_some() {
            let mut file = VoterFile::open(vote_slots(&self.dir), Rules::all())?;
            file.set_cluster(cluster)?;
            self.voter = Some(VoterHost::new(file));
        }
        Ok(())
    }

    /// Returns whether a request is for the voter.
    pub(super) const fn handles(request: &AgentRequest) -> bool {
        matches!(request, AgentRequest::CreateVoter { .. } | AgentRequest::ReadVoter)
    }

    /// Adopts what the other voters hold. Returns the requests that have waited.
    pub(super) fn catch_up(&mut self, others: &[Acceptor]) -> Vec<PendingVote> {
        match self.voter.as_mut().map(|voter| voter.catch_up(others)) {
            Some(Ok(true)) => tracing::warn!(
                "this agent was away or was restored from a disk snapshot; its vote has adopted \
                 what the other voters hold"
            ),
            Some(Err(_)) => {}
            _ if others.is_empty() => {}
            _ => tracing::info!(answered = others.len(), "asked the other voters; nothing is new"),
        }
        self.waiting.take().unwrap_or_default()
    }

    /// Creates or reads the voter. Its state is durable when this returns.
    pub(super) fn handle(&mut self, request: &AgentRequest, agent: &AgentState) -> AgentResponse {
        let response = match request {
            AgentRequest::CreateVoter { body } => self.create(body, agent),
            _ => self.read(agent),
        };
        response.unwrap_or_else(|error| AgentResponse::Denied(error.to_string().into()))
    }

    /// Answers a candidate, unless it must wait. The voter's state is durable before the answer.
    pub(super) fn answer(
        &mut self,
        request: VoterRequest,
        reply: Reply<VoterRequest>,
        agent: &AgentState,
    ) {
        match &mut self.waiting {
            Some(waiting) => waiting.push((request, reply)),
            None => {
                reply.send(&self.vote(&request, agent).map_err(|error| error.to_string().into()))
            }
        }
    }

    fn vote(
        &mut self,
        request: &VoterRequest,
        agent: &AgentState,
    ) -> Result<VoterReply, Box<dyn std::error::Error>> {
        let voter = self.voter.as_mut().filter(|voter| agent.may_vote(voter.acceptor()));
        let voter = voter.ok_or("this agent has no vote")?;
        let claimed = match &request.request {
            PaxosRequest::Prepare { epoch } => epoch.number,
            PaxosRequest::Accept { value } => value.config.epoch.number,
            _ => 0,
        };

        let promised = voter.acceptor().promised().number;
        if !is_plausible_epoch(promised, claimed) {
            let text = format!("no elections lead from epoch {promised} to epoch {claimed}");
            return Err(text.into());
        }

        let mut reply = voter.handle(request)?;
        reply.missed_epoch = voter.acceptor().missed_epoch(agent.coordinator_epoch);
        Ok(reply)
    }

    fn create(&mut self, body: &Bytes, agent: &AgentState) -> Response {
        let acceptor = Acceptor::decode(body)?;
        if !agent.may_vote(&acceptor) {
            return Err("this agent gets no vote of a cluster that has not claimed it".into());
        }

        if self.voter.as_ref().is_none_or(|voter| !agent.owns_vote(voter.acceptor())) {
            let slots = vote_slots(&self.dir);
            self.voter = Some(VoterHost::new(VoterFile::create(slots, acceptor, Rules::all())?));
        }
        Ok(AgentResponse::Accepted { number: None })
    }

    fn read(&self, agent: &AgentState) -> Response {
        let body = match &self.voter {
            Some(voter) if !voter.has_failed() => Some(voter.acceptor().encode()?),
            _ => None,
        };
        Ok(AgentResponse::Voted { body, generation_state: agent.generation_state.clone() })
    }
}

type Response = Result<AgentResponse, Box<dyn std::error::Error>>;
