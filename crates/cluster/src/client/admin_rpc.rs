//! The client for administrative requests to the coordinator. Every wait is bounded.
//!
//! A command knows the addresses of the coordinator and of its standby, but not which of them
//! serves now. So [`ask_coordinator`] tries them all, and reports the most informative failure
//! first.

use std::fs::read_to_string;
use std::time::Duration;

use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcError, RpcTarget};
use outrigger_net::{RefusalReason, Role};
use outrigger_node::{Error, ErrorKind};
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
        .map_err(|failure| failure.error)
}

/// What to do about a process whose messages this program cannot read, or that cannot read ours.
pub(super) const INCOMPATIBLE_ADVICE: &str =
    "upgrade the incompatible release, or use the program of that release";

/// What to do about a process that accepts no connection without a certificate.
pub(super) const TLS_ADVICE: &str =
    "the cluster uses TLS, so give the directory of your certificate with --tls";

/// A request to one address that has failed.
struct Failure {
    kind: FailureKind,
    error: RpcError,
}

impl Failure {
    fn cause(&self) -> String {
        match self.kind {
            FailureKind::Agent => "it is an agent".to_owned(),
            FailureKind::Incompatible => {
                format!("it runs an incompatible release ({})", self.error)
            }
            _ => self.error.to_string(),
        }
    }
}

/// How a request has failed. The variants are ordered from the most to the least informative.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum FailureKind {
    /// The process took the request, and did not answer it.
    Unanswered,
    /// The caller has no right to the request.
    Denied,
    /// The process is an agent.
    Agent,
    /// The process cannot read the request, or its answer cannot be read.
    Incompatible,
    /// The process accepts only TLS.
    LacksTls,
    /// The process refused the request.
    Refused,
    /// There was no handshake.
    Unreachable,
}

impl FailureKind {
    fn of_connect(error: &RpcError) -> Self {
        if error.lacks_tls() { Self::LacksTls } else { Self::Unreachable }
    }

    const fn of_call(error: &RpcError) -> Self {
        match error {
            RpcError::Refused { reason: RefusalReason::Denied, .. } => Self::Denied,
            RpcError::Refused { reason: RefusalReason::NoSuchService, .. } => Self::Agent,
            _ if error.is_incompatible() => Self::Incompatible,
            _ => Self::Refused,
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Unanswered => {
                "the coordinator can make a change only if its disk works and a majority of the \
                 agents answers; see `outrigger state -e`"
            }
            Self::Denied => "use the certificate of an administrator",
            Self::Agent => "name the coordinator's port, which is 7000 by default",
            Self::Incompatible => INCOMPATIBLE_ADVICE,
            Self::LacksTls => TLS_ADVICE,
            Self::Refused | Self::Unreachable => {
                "if the cluster is down, run `outrigger start`; otherwise check --cluster or \
                 `outrigger context`"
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
    let users = read_to_string("/etc/passwd").unwrap_or_default();
    let host = read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();

    // An entry has the form `name:password:id:...`.
    let id = rustix::process::getuid().as_raw().to_string();
    let entry = users.lines().find(|line| line.split(':').nth(2) == Some(&id));
    let user = entry.and_then(|line| line.split(':').next()).unwrap_or(&id);
    format!("{user}@{}", host.trim())
}

/// Sends the request over the result of [`connect`].
async fn exchange(
    cluster: &RpcClient,
    connection: Result<RpcConnection, RpcError>,
    request: &Request,
    max_wait: Duration,
) -> Result<Answer, Failure> {
    let connection =
        connection.map_err(|error| Failure { kind: FailureKind::of_connect(&error), error })?;
    let call = async {
        // The history records who has asked for a change. Without TLS, no certificate tells that.
        if cluster.tls().is_none() && request.change().is_some() {
            connection.call(&Request::Introduce { administrator: local_user() }).await?;
        }
        connection.call(request).await
    };

    match timeout(max_wait, call).await {
        Ok(answer) => answer.map_err(|error| Failure { kind: FailureKind::of_call(&error), error }),
        Err(_elapsed) => {
            let error = RpcError::Timeout { limit: max_wait };
            Err(Failure { kind: FailureKind::Unanswered, error })
        }
    }
}

/// One of the addresses at which the coordinator may be.
struct Candidate {
    /// Its position in the list.
    index: usize,
    address: String,
}

/// Sends a request to the first coordinator that serves; `address` is a comma-separated list.
///
/// A standby refuses, so the next address is tried. If every address refuses, the first refusal is
/// returned. A silent address hardly delays the next one, but only one has the request at a time.
///
/// # Errors
/// No coordinator answers. The error has the cause for each address, the most informative first.
pub async fn ask_coordinator(
    cluster: &RpcClient,
    address: &str,
    request: &Request,
    max_wait: Duration,
) -> Result<Answer, Error> {
    let mut failures = Vec::new();
    let mut first_refusal = None;
    let mut candidates = address
        .split(',')
        .map(str::trim)
        .filter(|address| !address.is_empty())
        .enumerate()
        .map(|(index, address)| Candidate { index, address: address.to_owned() });
    let mut dials = JoinSet::new();

    // `first_success` of the network crate does not fit here, because a connection is not yet a
    // success. If a standby accepts it and then refuses the request, the other attempts must still
    // be running.
    loop {
        if let Some(candidate) = candidates.next() {
            let cluster = cluster.clone();
            dials.spawn(async move {
                let connection = connect(&cluster, candidate.address.clone(), max_wait).await;
                (candidate, connection)
            });
        }

        let Ok(dialled) = timeout(DIAL_DELAY, dials.join_next()).await else { continue };
        let Some(Ok((candidate, connection))) = dialled else { break };
        match exchange(cluster, connection, request, max_wait).await {
            Ok(refusal @ Answer::Denied(_)) => {
                first_refusal.get_or_insert(refusal);
            }
            Ok(answer) => return Ok(answer),
            Err(failure) => failures.push((candidate, failure)),
        }
    }

    first_refusal.ok_or_else(|| no_answer_error(address, failures))
}

/// Combines the failures at all `addresses`. The most informative one comes first, and chooses the
/// advice.
fn no_answer_error(addresses: &str, mut failures: Vec<(Candidate, Failure)>) -> Error {
    const WHAT: &str = "the request to the coordinator failed";

    failures.sort_by_key(|(candidate, failure)| (failure.kind, candidate.index));
    let Some((_, first)) = failures.first() else {
        return Error::peer(addresses, WHAT, "no address given", FailureKind::Unreachable.advice());
    };

    // A cluster that is down fails in the same way at every address, which is said only once.
    let (alike, others): (Vec<_>, Vec<_>) =
        failures.iter().partition(|(_, failure)| failure.cause() == first.cause());
    let alike: Vec<_> = alike.iter().map(|(candidate, _)| candidate.address.as_str()).collect();

    let mut causes = first.cause();
    for (candidate, failure) in others {
        causes.push_str(&format!("; {}: {}", candidate.address, failure.cause()));
    }

    let error = Error::peer(alike.join(", "), WHAT, causes, first.kind.advice());
    if first.kind == FailureKind::Incompatible {
        error.with_kind(ErrorKind::NewerFormat)
    } else {
        error
    }
}

/// Asks the coordinator where the replicas of a shard are.
pub async fn locate_shard(
    cluster: &RpcClient,
    address: &str,
    shard: ShardId,
    max_wait: Duration,
) -> Result<ShardLocation, RpcError> {
    match ask_coordinator_once(cluster, address, &Request::LookUp { shard }, max_wait).await? {
        Answer::Location(location) => Ok(location),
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

    #[tokio::test]
    async fn a_failure_that_all_addresses_share_is_reported_once() {
        let cluster = RpcClient::new(None);
        let nobody = "127.0.0.1:1,127.0.0.2:1";
        let asked = ask_coordinator(&cluster, nobody, &Request::State, Duration::from_secs(1));

        let error = asked.await.unwrap_err().to_string();
        assert!(error.starts_with("127.0.0.1:1, 127.0.0.2:1: "), "{error}");
        assert_eq!(error.matches("refused").count(), 1, "{error}");
    }
}
