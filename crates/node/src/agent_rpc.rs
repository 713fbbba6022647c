//! Client for agents: connects to one and sends a single request.

use std::time::Duration;

use outrigger_cluster::admin::Answer;
use outrigger_cluster::agent::{AgentRequest, AgentResponse};
use outrigger_net::message::Role;
use outrigger_net::peer_identity::agent_id;
use outrigger_replica::config::voters::Acceptor;
use outrigger_wal::{ClusterId, InstanceId, ShardId};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::Error;
use crate::known_cluster::KnownCluster;
use crate::rpc::{RpcConnection, RpcError, RpcTarget};

/// The agent that a request is meant for.
#[derive(Clone, Debug)]
pub struct AgentTarget {
    cluster: KnownCluster,
    /// Nil if the name of its host is not known.
    id: InstanceId,
    pub(crate) addresses: Vec<String>,
}

impl AgentTarget {
    /// The agent of this host, at the first of its addresses that answers.
    #[must_use]
    pub fn of_host(cluster: &KnownCluster, host: &str, addresses: &[String]) -> Self {
        Self { id: agent_id(host), ..Self::at(cluster, addresses) }
    }

    /// Whichever agent of the cluster answers first at these addresses.
    #[must_use]
    pub fn at(cluster: &KnownCluster, addresses: &[String]) -> Self {
        Self { cluster: cluster.clone(), id: InstanceId::default(), addresses: addresses.to_vec() }
    }

    pub(crate) async fn connect(&self) -> Result<RpcConnection, RpcError> {
        self.cluster.connect(&self.rpc_target()).await
    }

    /// Connects for a single order. An agent is silent while it syncs its files, which must not be
    /// taken for a dead network path, because nobody would repeat the order.
    pub(crate) async fn connect_for_order(&self) -> Result<RpcConnection, RpcError> {
        let mut connection = self.connect().await?;
        connection.set_alternatives(Vec::new());
        Ok(connection)
    }

    /// Connects for requests that only tell who the agent is and what it has.
    pub(crate) async fn discover(&self) -> Result<RpcConnection, RpcError> {
        self.cluster.discover(&self.rpc_target()).await
    }

    fn rpc_target(&self) -> RpcTarget {
        RpcTarget {
            addresses: self.addresses.clone(),
            cluster: self.cluster.id(),
            shard: ShardId(-1),
            instance: self.id,
            role: Role::Operator,
        }
    }
}

/// Returns the voters of those of these agents that have one and answer within `max_wait`, each
/// with the addresses of its agent.
pub async fn read_voters(
    cluster: ClusterId,
    agents: Vec<Vec<String>>,
    max_wait: Duration,
) -> Vec<(Acceptor, Vec<String>)> {
    let read = |addresses: Vec<String>| async move {
        let agent = AgentTarget::at(&cluster.into(), &addresses);
        match ask_agent(&agent, &AgentRequest::ReadVoter, max_wait).await {
            Ok(AgentResponse::Voted { body }) => Some((Acceptor::decode(&body).ok()?, addresses)),
            _ => None,
        }
    };
    let asked: JoinSet<_> = agents.into_iter().map(read).collect();
    asked.join_all().await.into_iter().flatten().collect()
}

/// Sends one request to an agent and waits at most `max_wait` for the response.
pub async fn ask_agent(
    agent: &AgentTarget,
    ask: &AgentRequest,
    max_wait: Duration,
) -> Result<AgentResponse, Error> {
    let exchange = async {
        let body = ask.encode().map_err(|error| RpcError(error.to_string()))?;
        let connection = if ask.is_discovery() {
            agent.discover().await?
        } else {
            agent.connect_for_order().await?
        };
        let answer = connection.request(body)?.wait().await?;
        AgentResponse::decode(&answer).map_err(|error| match Answer::decode(&answer) {
            Ok(_) => RpcError("it is a coordinator".to_owned()),
            Err(_) => RpcError(error.to_string()),
        })
    };
    let result = match timeout(max_wait, exchange).await {
        Ok(result) => result,
        Err(_) => Err(RpcError(format!("no answer within {} ms", max_wait.as_millis()))),
    };
    result.map_err(|RpcError(cause)| Error::Peer {
        address: agent.addresses.join(", "),
        what: "the request to the agent failed",
        cause,
        advice: "start it with `outrigger agent`, and check its address",
    })
}
