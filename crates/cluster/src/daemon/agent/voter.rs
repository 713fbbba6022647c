//! The host's vote in the election of a coordinator.
//!
//! An agent cannot tell whether it was rolled back to a disk snapshot, and has forgotten promises.
//! So at each start it asks the other voters, and adopts what they hold. Requests for its vote wait
//! until then. The same answers tell a host that returns whether a generation was started without
//! it (S11).

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::{Encoding, Reply, RpcClient};
use outrigger_node::Error;
use outrigger_node::internals::{VoterHost, vote_slots};
use outrigger_replica::internals::voters::{
    Acceptor, PaxosRequest, VoterFile, VoterReply, VoterRequest,
};
use outrigger_replica::internals::{ConfigError, Rules};
use outrigger_wal::ClusterId;

use super::{AgentEvent, EventSender};
use crate::agent::{AgentResponse, AgentState, is_plausible_epoch};
use crate::client::agent_rpc::read_voters;

/// How long the other voters are waited for. A host that is down must not stop the rest.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// A candidate's request that has not been answered yet.
pub(super) struct PendingVote {
    pub(super) request: VoterRequest,
    pub(super) reply: Reply<VoterRequest>,
}

/// Why an agent refuses a request to its voter.
#[derive(Debug, thiserror::Error)]
pub(super) enum VoterError {
    #[error("this agent has no vote")]
    NoVote,
    #[error(
        "this agent cannot become a voter of a cluster or generation in which it is not active"
    )]
    OtherGeneration,
    #[error(
        "epoch {claimed} is implausibly far ahead of epoch {promised}, which this voter has \
         promised"
    )]
    ImplausibleEpoch { promised: u64, claimed: u64 },
    #[error(transparent)]
    File(#[from] ConfigError),
    #[error(transparent)]
    Encoding(#[from] CodecError),
}

pub(super) struct AgentVoter {
    dir: PathBuf,
    /// `None` if the host has no vote, or cannot read it.
    voter: Option<VoterHost>,
    /// The requests that wait for the voter to catch up; `None` once it has.
    waiting: Option<Vec<PendingVote>>,
}

impl AgentVoter {
    /// Opens the voter, if there is one. It votes only after [`Self::catch_up`].
    ///
    /// # Errors
    /// Another release wrote the vote. It is intact, so it must not be replaced like a corrupt one.
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        let file = VoterFile::open(vote_slots(dir), Rules::all());
        match &file {
            Ok(_) => {}
            Err(error @ (ConfigError::UnknownVersion { .. } | ConfigError::Unreadable { .. })) => {
                return Err(Error::at(dir, error.clone()));
            }
            Err(ConfigError::VoterLost { .. }) => tracing::info!("this agent has no vote yet"),
            Err(error) => tracing::error!(
                %error,
                "this agent cannot read its vote; remove these files, and it will be given a new \
                 one"
            ),
        }

        let waiting = file.is_ok().then(Vec::new);
        Ok(Self { dir: dir.to_owned(), voter: file.ok().map(VoterHost::new), waiting })
    }

    pub(super) fn acceptor(&self) -> Option<&Acceptor> {
        self.voter.as_ref().map(VoterHost::acceptor)
    }

    /// Asks other hosts for their votes and generations, after `delay`. If this host has a vote,
    /// [`AgentEvent::PeerAnswers`] follows.
    pub(super) fn ask_peers(
        &self,
        agent: &AgentState,
        client: &RpcClient,
        events: EventSender,
        delay: Duration,
    ) {
        let Some(own) = self.acceptor() else { return };

        // The peers that matter most are those that have entered a later generation.
        let client = client.for_cluster(own.cluster().any_generation());
        let peers = agent.peers_to_ask(own);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let answers = read_voters(&client, peers, CATCH_UP_TIMEOUT).await;
            events.send(AgentEvent::PeerAnswers(answers));
        });
    }

    /// Adopts what the other voters hold. Returns the requests that have waited for this.
    pub(super) fn catch_up(&mut self, others: &[Acceptor]) -> Vec<PendingVote> {
        match self.voter.as_mut().map(|voter| voter.catch_up(others)) {
            Some(Ok(true)) => tracing::warn!(
                "this agent was away or was restored from a disk snapshot; its vote has adopted \
                 the newer state of the other voters"
            ),
            // The voter has logged the error itself.
            Some(Err(_)) => {}
            _ if others.is_empty() => {}
            _ => tracing::info!(answered = others.len(), "this agent's vote is up to date"),
        }
        self.waiting.take().unwrap_or_default()
    }

    /// Answers a candidate, unless the voter has yet to catch up. The voter's state is durable
    /// before the answer is sent.
    pub(super) fn answer(&mut self, vote: PendingVote, agent: &AgentState) {
        if let Some(waiting) = &mut self.waiting {
            return waiting.push(vote);
        }

        let answer = self.vote(&vote.request, agent);
        vote.reply.send(&answer.map_err(|error| error.to_string().into()));
    }

    fn vote(
        &mut self,
        request: &VoterRequest,
        agent: &AgentState,
    ) -> Result<VoterReply, VoterError> {
        let voter = self.voter.as_mut().filter(|voter| agent.may_vote(voter.acceptor()));
        let voter = voter.ok_or(VoterError::NoVote)?;

        let promised = voter.acceptor().promised().number;
        if let Some(claimed) = claimed_epoch(&request.request)
            && !is_plausible_epoch(promised, claimed)
        {
            return Err(VoterError::ImplausibleEpoch { promised, claimed });
        }

        let mut reply = voter.handle(request)?;
        reply.missed_epoch = voter.acceptor().missed_epoch(agent.coordinator_epoch);
        Ok(reply)
    }

    /// Creates the voter from its encoded first state. It is durable when this returns.
    pub(super) fn create(
        &mut self,
        body: &Bytes,
        agent: &AgentState,
    ) -> Result<AgentResponse, VoterError> {
        let acceptor = Acceptor::decode(body)?;
        if !agent.may_vote(&acceptor) {
            return Err(VoterError::OtherGeneration);
        }

        // A vote of this generation is never replaced, because its promises would be lost.
        let has_vote = self.acceptor().is_some_and(|vote| agent.owns_vote(vote));
        if !has_vote {
            let file = VoterFile::create(vote_slots(&self.dir), acceptor, Rules::all())?;
            self.voter = Some(VoterHost::new(file));
        }
        Ok(AgentResponse::Accepted { number: None })
    }

    /// Reports the voter's state and the agent's generation.
    pub(super) fn read(&self, agent: &AgentState) -> Result<AgentResponse, VoterError> {
        let body = match &self.voter {
            Some(voter) if !voter.has_failed() => Some(voter.acceptor().encode()?),
            _ => None,
        };
        Ok(AgentResponse::Voted { body, generation_state: agent.generation_state.clone() })
    }

    /// Durably assigns the voter of a copied machine to another cluster.
    pub(super) fn set_cluster(&mut self, cluster: ClusterId) -> Result<(), ConfigError> {
        if self.voter.is_some() {
            let mut file = VoterFile::open(vote_slots(&self.dir), Rules::all())?;
            file.set_cluster(cluster)?;
            self.voter = Some(VoterHost::new(file));
        }
        Ok(())
    }
}

/// Returns the epoch that the voter would promise if it granted this request.
fn claimed_epoch(request: &PaxosRequest) -> Option<u64> {
    match request {
        PaxosRequest::Prepare { epoch } => Some(epoch.number),
        PaxosRequest::Accept { value } => Some(value.config.epoch.number),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use outrigger_replica::internals::{DualSlotFile, FileKind};

    use super::*;

    #[test]
    fn a_vote_of_another_release_is_not_taken_for_a_lost_one() {
        let dir = tempfile::tempdir().unwrap();
        assert!(AgentVoter::open(dir.path()).unwrap().acceptor().is_none());

        let (mut file, _) = DualSlotFile::open(vote_slots(dir.path()), FileKind::Voter).unwrap();
        file.save(&Bytes::from_static(&[1, 0xa0])).unwrap();
        let error = AgentVoter::open(dir.path()).err().unwrap();
        assert_eq!(error.kind(), outrigger_node::ErrorKind::NewerFormat, "{error}");
    }
}
