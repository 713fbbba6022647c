//! Client for administrative requests to the coordinator. Every wait is bounded.

use std::time::Duration;

use outrigger_cluster::Denial;
use outrigger_cluster::admin::{Answer, Request, ShardLocation};
use outrigger_cluster::agent::AgentResponse;
use outrigger_net::message::Role;
use outrigger_wal::{ClusterId, InstanceId, ShardId};
use tokio::time::{Instant, timeout_at};

use crate::error::Error;
use crate::rpc::{RpcConnection, RpcError, RpcTarget};

/// Shard of the catalog.
const CATALOG: ShardId = ShardId(-1);

/// Sends one request to the coordinator at `address`.
pub async fn ask_once(
    address: &str,
    request: &Request,
    max_wait: Duration,
) -> Result<Answer, RpcError> {
    exchange(address, request, max_wait).await.map_err(|(_, error)| error)
}

/// How a request has failed. An earlier variant tells more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Failure {
    /// The process took the request, and did not answer it.
    Unanswered,
    /// The process is an agent.
    Agent,
    /// The process refused the request, or its answer cannot be read.
    Refused,
    /// There was no handshake.
    Unreachable,
}

impl Failure {
    const fn advice(self) -> &'static str {
        match self {
            Self::Unanswered => {
                "a change needs the coordinator's disk and a majority of the agents: see \
                 `outrigger state -e`"
            }
            Self::Agent => "name the coordinator's port, which is 7000 by default",
            Self::Refused | Self::Unreachable => {
                "`outrigger state --cluster FILE.toml` asks the agents why, and `outrigger start \
                 --cluster FILE.toml` starts it"
            }
        }
    }
}

async fn exchange(
    address: &str,
    request: &Request,
    max_wait: Duration,
) -> Result<Answer, (Failure, RpcError)> {
    let target = RpcTarget {
        addresses: vec![address.to_owned()],
        cluster: ClusterId::default(),
        shard: CATALOG,
        instance: InstanceId::default(),
        role: Role::Operator,
    };
    let refused = |error| (Failure::Refused, error);
    let late =
        |failure| (failure, RpcError(format!("no answer within {} ms", max_wait.as_millis())));
    let body = request.encode().map_err(|error| refused(RpcError(error.to_string())))?;
    let until = Instant::now() + max_wait;
    let connection = timeout_at(until, RpcConnection::connect(&target))
        .await
        .map_err(|_| late(Failure::Unreachable))?
        .map_err(|error| (Failure::Unreachable, error))?;
    let answer = timeout_at(until, connection.request(body).map_err(refused)?.wait()).await;
    let answer = answer.map_err(|_| late(Failure::Unanswered))?.map_err(refused)?;
    Answer::decode(&answer).map_err(|error| match AgentResponse::decode(&answer) {
        Ok(_) => (Failure::Agent, RpcError("it is an agent".to_owned())),
        Err(_) => refused(RpcError(error.to_string())),
    })
}

/// Sends a request to the first coordinator that serves; `address` is a comma-separated list.
///
/// A standby refuses, so the next address is tried. If every address refuses, the first refusal is
/// returned.
///
/// # Errors
/// [`Error::Peer`] if no coordinator answers. It has the cause for each address, the most telling
/// one first.
pub async fn ask(address: &str, request: &Request, max_wait: Duration) -> Result<Answer, Error> {
    let mut failures = Vec::new();
    let mut first_refusal = None;
    for candidate in address.split(',').map(str::trim).filter(|candidate| !candidate.is_empty()) {
        match exchange(candidate, request, max_wait).await {
            Ok(answer @ Answer::Denied(_)) => {
                first_refusal.get_or_insert(answer);
            }
            Ok(answer) => return Ok(answer),
            Err((failure, RpcError(cause))) => failures.push((failure, candidate, cause)),
        }
    }
    if let Some(answer) = first_refusal {
        return Ok(answer);
    }
    failures.sort_by_key(|(failure, ..)| *failure);
    let mut failures = failures.into_iter();
    let none = || (Failure::Unreachable, address, "no address given".to_owned());
    let (failure, address, cause) = failures.next().unwrap_or_else(none);
    let cause = failures.fold(cause, |all, (_, other, cause)| format!("{all}; {other}: {cause}"));
    Err(Error::Peer {
        address: address.to_owned(),
        what: "the request to the coordinator failed",
        cause,
        advice: failure.advice(),
    })
}

/// Asks the coordinator where the replicas of a shard are.
pub async fn locate_shard(
    address: &str,
    shard: ShardId,
    max_wait: Duration,
) -> Result<ShardLocation, RpcError> {
    match ask_once(address, &Request::LookUp { shard }, max_wait).await? {
        Answer::Location(place) => Ok(place),
        Answer::Denied(Denial { text, .. }) => Err(RpcError(text)),
        _ => Err(RpcError("unexpected answer from the coordinator".to_owned())),
    }
}
