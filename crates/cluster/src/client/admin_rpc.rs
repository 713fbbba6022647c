//! Client for administrative requests to the coordinator. Every wait is bounded.

use std::time::Duration;

use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcError, RpcTarget};
use outrigger_net::{RefusalReason, Role};
use outrigger_node::Error;
use outrigger_replica::internals::Denial;
use outrigger_wal::{InstanceId, ShardId};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::admin::{Answer, Request, ShardLocation};
use crate::placement::CATALOG;

/// Time after which the next address is dialled, if the earlier ones are still silent.
const DIAL_DELAY: Duration = Duration::from_millis(200);

/// Sends one request to the coordinator at `address`.
pub(crate) async fn ask_coordinator_once(
    cluster: &RpcClient,
    address: &str,
    request: &Request,
    max_wait: Duration,
) -> Result<Answer, RpcError> {
    let began = Instant::now();
    let connection = connect(cluster, address.to_owned(), max_wait).await;
    exchange(cluster, connection, request, max_wait.saturating_sub(began.elapsed()))
        .await
        .map_err(|(_, error)| error)
}

/// How a request has failed. An earlier variant tells more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Failure {
    /// The process took the request, and did not answer it.
    Unanswered,
    /// The caller has no right to the request.
    Denied,
    /// The process is an agent.
    Agent,
    /// The process refused the request, or its answer cannot be read.
    Refused,
    /// There was no handshake.
    Unreachable,
}

impl Failure {
    const fn of_call(error: &RpcError) -> Self {
        match error {
            RpcError::Refused { reason: RefusalReason::Denied, .. } => Self::Denied,
            RpcError::Refused { reason: RefusalReason::NoSuchService, .. } => Self::Agent,
            _ => Self::Refused,
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Unanswered => {
                "a change needs the coordinator's disk and a majority of the agents: see \
                 `outrigger state -e`"
            }
            Self::Denied => "use the certificate of an administrator",
            Self::Agent => "name the coordinator's port, which is 7000 by default",
            Self::Refused | Self::Unreachable => {
                "check that --cluster FILE or `outrigger context` names your cluster; if it is \
                 down, `outrigger start` starts it or says why it cannot"
            }
        }
    }
}

async fn connect(
    cluster: &RpcClient,
    address: String,
    max_wait: Duration,
) -> Result<RpcConnection, RpcError> {
    let target = RpcTarget {
        addresses: vec![address],
        cluster: cluster.id(),
        shard: CATALOG,
        instance: InstanceId::default(),
        role: Role::Operator,
    };
    timeout(max_wait, cluster.connect(&target))
        .await
        .map_err(|_| RpcError::Timeout { limit: max_wait })?
}

/// Returns `user@host` for this process. It does not rely on the environment, which may be empty.
fn local_user() -> String {
    // The name only labels entries of the history, so a part that cannot be read is left out.
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let users = read("/etc/passwd");
    let id = rustix::process::getuid().as_raw().to_string();

    let entry = users.lines().find(|line| line.split(':').nth(2) == Some(&id));
    let user = entry.and_then(|line| line.split(':').next()).unwrap_or(&id);
    format!("{user}@{}", read("/proc/sys/kernel/hostname").trim())
}

async fn exchange(
    cluster: &RpcClient,
    connection: Result<RpcConnection, RpcError>,
    request: &Request,
    max_wait: Duration,
) -> Result<Answer, (Failure, RpcError)> {
    let connection = connection.map_err(|error| (Failure::Unreachable, error))?;
    let call = async {
        if cluster.tls().is_none() && request.change().is_some() {
            connection.call(&Request::Introduce { administrator: local_user() }).await?;
        }
        connection.call(request).await
    };

    let answer = timeout(max_wait, call).await;
    answer
        .map_err(|_| (Failure::Unanswered, RpcError::Timeout { limit: max_wait }))?
        .map_err(|error| (Failure::of_call(&error), error))
}

/// Sends a request to the first coordinator that serves; `address` is a comma-separated list.
///
/// A standby refuses, so the next address is tried. If every address refuses, the first refusal is
/// returned. A silent address hardly delays the next one, but only one has the request at a time.
///
/// # Errors
/// No coordinator answers. The error has the cause for each address, the most telling
/// one first.
pub async fn ask_coordinator(
    cluster: &RpcClient,
    address: &str,
    request: &Request,
    max_wait: Duration,
) -> Result<Answer, Error> {
    let mut failures = Vec::new();
    let mut first_refusal = None;
    let candidates = address.split(',').map(str::trim).filter(|candidate| !candidate.is_empty());
    let mut waiting = candidates.map(str::to_owned).enumerate();
    let mut dials = JoinSet::new();

    // `outrigger_net::internals::first_success` does not fit here, because a connection is no success yet. If
    // a standby accepts it and then refuses the request, the other attempts must still be running.
    loop {
        if let Some((place, candidate)) = waiting.next() {
            let cluster = cluster.clone();
            dials.spawn(async move {
                (connect(&cluster, candidate.clone(), max_wait).await, place, candidate)
            });
        }

        let Ok(dialled) = timeout(DIAL_DELAY, dials.join_next()).await else { continue };
        let Some(Ok((connection, place, candidate))) = dialled else { break };
        match exchange(cluster, connection, request, max_wait).await {
            Ok(answer @ Answer::Denied(_)) => {
                first_refusal.get_or_insert(answer);
            }
            Ok(answer) => return Ok(answer),
            Err((Failure::Agent, _)) => {
                failures.push((Failure::Agent, place, candidate, "it is an agent".to_owned()));
            }
            Err((failure, error)) => failures.push((failure, place, candidate, error.to_string())),
        }
    }

    if let Some(answer) = first_refusal {
        return Ok(answer);
    }

    failures.sort();
    let mut failures = failures.into_iter();
    let none = || (Failure::Unreachable, 0, address.to_owned(), "no address given".to_owned());
    let (failure, _, address, cause) = failures.next().unwrap_or_else(none);
    let cause = failures.fold(cause, |all, (.., other, cause)| format!("{all}; {other}: {cause}"));
    Err(Error::peer(address, "the request to the coordinator failed", cause, failure.advice()))
}

/// Asks the coordinator where the replicas of a shard are.
pub async fn locate_shard(
    cluster: &RpcClient,
    address: &str,
    shard: ShardId,
    max_wait: Duration,
) -> Result<ShardLocation, RpcError> {
    match ask_coordinator_once(cluster, address, &Request::LookUp { shard }, max_wait).await? {
        Answer::Location(place) => Ok(place),
        Answer::Denied(Denial { text, .. }) => {
            Err(RpcError::Refused { reason: RefusalReason::Denied, text })
        }
        _ => Err(RpcError::UnexpectedAnswer),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_next_address_is_dialled_while_the_first_one_is_silent() {
        let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let both = format!("{},{}", first.local_addr().unwrap(), second.local_addr().unwrap());
        let accepted = async { (first.accept().await.unwrap().0, second.accept().await.unwrap()) };
        let cluster = RpcClient::new(None);
        let mut asked = std::pin::pin!(ask_coordinator(
            &cluster,
            &both,
            &Request::State,
            Duration::from_secs(60)
        ));
        let (silent, _) = tokio::select! {
            accepted = accepted => accepted,
            answer = &mut asked => panic!("{answer:?}"),
        };

        // The first connection has sent its hello, and has not been given up.
        let mut silent = silent.into_std().unwrap();
        let end = std::io::copy(&mut silent, &mut std::io::sink()).unwrap_err();
        assert_eq!(end.kind(), std::io::ErrorKind::WouldBlock);
    }
}
