//! Client for agents: connects to one and sends a single request.

use std::time::Duration;

use outrigger_cluster::admin::Answer;
use outrigger_cluster::agent::{AgentRequest, AgentResponse};
use outrigger_cluster::voters::Acceptor;
use outrigger_net::message::Role;
use outrigger_wal::{ClusterId, InstanceId, ShardId};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::Error;
use crate::rpc::{RpcConnection, RpcError, RpcTarget};

/// Connects to the first of these addresses that answers. A nil `cluster` accepts an agent of any
/// cluster.
pub async fn connect(addresses: &[String], cluster: ClusterId) -> Result<RpcConnection, RpcError> {
    let target = RpcTarget {
        addresses: addresses.to_vec(),
        cluster,
        shard: ShardId(-1),
        instance: InstanceId::default(),
        role: Role::Operator,
    };
    RpcConnection::connect(&target).await
}

/// Returns the voters of those of these agents that have one, and answer within `max_wait`.
pub async fn read_voters(agents: Vec<Vec<String>>, max_wait: Duration) -> Vec<Acceptor> {
    let read = |addresses: Vec<String>| async move {
        match ask_agent(&addresses, &AgentRequest::ReadVoter, max_wait).await {
            Ok(AgentResponse::Voted { body }) => Acceptor::decode(&body).ok(),
            _ => None,
        }
    };
    let asked: JoinSet<_> = agents.into_iter().map(read).collect();
    asked.join_all().await.into_iter().flatten().collect()
}

/// Sends one request to an agent and waits at most `max_wait` for the response.
pub async fn ask_agent(
    addresses: &[String],
    ask: &AgentRequest,
    max_wait: Duration,
) -> Result<AgentResponse, Error> {
    let exchange = async {
        let body = ask.encode().map_err(|error| RpcError(error.to_string()))?;
        let connection = connect(addresses, ClusterId::default()).await?;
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
        address: addresses.join(", "),
        what: "the request to the agent failed",
        cause,
        advice: "start it with `outrigger agent`, and check its address",
    })
}
