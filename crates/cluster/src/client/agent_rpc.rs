//! Client for agents: connects to one and sends a single request.

use std::fmt::Display;
use std::time::Duration;

use outrigger_net::Role;
use outrigger_net::internals::agent_id;
use outrigger_net::internals::rpc::{
    Call, Encoding, RpcClient, RpcConnection, RpcError, RpcTarget,
};
use outrigger_node::{Error, ErrorKind};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::voters::Acceptor;
use outrigger_wal::InstanceId;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::agent::{AgentRequest, AgentResponse};
use crate::placement::CATALOG;

/// Why an agent could not do what it was asked, in words for the administrator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub struct AgentFailure(String);

impl AgentFailure {
    pub(crate) fn new(cause: impl Display) -> Self {
        Self(cause.to_string())
    }
}

/// The agent that a request is meant for.
#[derive(Clone, Debug)]
pub struct AgentTarget {
    cluster: RpcClient,
    /// Nil if the name of its host is not known.
    id: InstanceId,
    pub(crate) addresses: Vec<String>,
}

impl AgentTarget {
    /// The agent of this host, at the first of its addresses that answers.
    #[must_use]
    pub fn of_host(cluster: &RpcClient, host: &str, addresses: &[String]) -> Self {
        Self { id: agent_id(host), ..Self::at(cluster, addresses) }
    }

    /// Whichever agent of the cluster answers first at these addresses.
    #[must_use]
    pub fn at(cluster: &RpcClient, addresses: &[String]) -> Self {
        Self { cluster: cluster.clone(), id: InstanceId::default(), addresses: addresses.to_vec() }
    }

    pub(crate) async fn connect(&self) -> Result<RpcConnection, RpcError> {
        self.cluster.connect(&self.rpc_target()).await
    }

    pub(crate) fn error(&self, cause: impl Display) -> Error {
        let advice = "check that `outrigger agent` runs at this address, then repeat the command";
        Error::peer(self.addresses.join(", "), "the request to the agent failed", cause, advice)
    }

    fn rpc_target(&self) -> RpcTarget {
        RpcTarget {
            addresses: self.addresses.clone(),
            cluster: self.cluster.id(),
            shard: CATALOG,
            instance: self.id,
            role: Role::Operator,
        }
    }
}

/// What an agent has said about its vote.
#[derive(Clone, Debug)]
pub struct VoterAnswer {
    /// `None` if it has no vote, or one that cannot be read.
    pub vote: Option<Acceptor>,
    /// Its generation, and what it knows of later ones.
    pub generation_state: GenerationState,
}

/// Asks these agents for their votes, and returns the answers that arrive within `max_wait`.
pub async fn read_voters(
    cluster: &RpcClient,
    agents: Vec<Vec<String>>,
    max_wait: Duration,
) -> Vec<VoterAnswer> {
    let requests: JoinSet<_> = agents
        .iter()
        .map(|addresses| read_voter(AgentTarget::at(cluster, addresses), max_wait))
        .collect();
    requests.join_all().await.into_iter().flatten().collect()
}

async fn read_voter(agent: AgentTarget, max_wait: Duration) -> Option<VoterAnswer> {
    let response = ask_agent(&agent, &AgentRequest::ReadVoter, max_wait).await.ok()?;
    let AgentResponse::Voted { body, generation_state } = response else { return None };

    let vote = body.and_then(|body| Acceptor::decode(&body).ok());
    Some(VoterAnswer { vote, generation_state })
}

/// Sends one request to an agent, and waits at most `max_wait` for the response.
///
/// # Errors
/// The agent does not answer, or the caller has no right to the request.
pub async fn ask_agent<C: Call>(
    agent: &AgentTarget,
    request: &C,
    max_wait: Duration,
) -> Result<C::Response, Error> {
    let response = agent.cluster.call(&agent.rpc_target(), request, max_wait).await;
    response.map_err(|cause| {
        let error = agent.error(&cause);
        if cause.lacks_tls() {
            return error.with_kind(ErrorKind::Config).with_advice(super::admin_rpc::TLS_ADVICE);
        }
        if !cause.is_incompatible() {
            return error;
        }
        error.with_kind(ErrorKind::NewerFormat).with_advice(super::admin_rpc::INCOMPATIBLE_ADVICE)
    })
}
