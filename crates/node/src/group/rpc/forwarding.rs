//! Requests that a node passes on to its primary.
//!
//! The connection names the group and the primary's instance, so a node that has inherited the
//! primary's address refuses it. All requests share one connection, and one attempt to open it,
//! because a failover under load would otherwise open one for each waiting write.

use std::sync::Arc;
use std::time::Duration;

use outrigger_net::Tls;
use outrigger_net::rpc::{Call, Encoding, PendingResponse, RpcConnection, RpcError, RpcTarget};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::command_parts::split;
use super::protocol::{NodeRequest, NodeResponse};
use crate::group::local_node::LocalNode;

/// Time that a replaced primary still has for an answer at least, because after a switchover it
/// answers every write. In all it has the takeover time.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause after an attempt to connect has failed, before the next one can begin.
const RECONNECT_PAUSE: Duration = Duration::from_millis(5);

type ConnectOutcome = Result<Arc<RpcConnection>, RpcError>;

pub(crate) struct Forwarder {
    /// Runs the connection, which has to outlive the request that opened it.
    tasks: Handle,
    tls: Option<Tls>,
    latest: Mutex<Option<ConnectAttempt>>,
    /// Keeps the parts of two commands from mixing.
    sending_parts: Mutex<()>,
}

struct ConnectAttempt {
    target: RpcTarget,
    /// `None` while it is in progress.
    outcome: watch::Receiver<Option<ConnectOutcome>>,
}

impl Forwarder {
    pub(crate) fn new(tasks: Handle, tls: Option<Tls>) -> Self {
        Self { tasks, tls, latest: Mutex::default(), sending_parts: Mutex::default() }
    }

    /// Sends a request to the primary that `local` knows, and waits for the answer.
    pub(crate) async fn forward(
        &self,
        local: &LocalNode,
        request: &NodeRequest,
        deadline: Instant,
    ) -> NodeResponse {
        let mut status = local.status.subscribe();
        let Some(primary) = local.primary() else {
            let waiting = status.borrow().waiting.as_ref().map(ToString::to_string);
            return NodeResponse::NotWritten(waiting.unwrap_or("no primary is known yet".into()));
        };
        if primary.instance == local.instance {
            // Both ends of the request would wait for the same reply of one store.
            return NodeResponse::NotWritten("this node does not serve yet".to_owned());
        }

        let is_replaced = || local.primary().as_ref() != Some(&primary);
        let mut replaced = async || while !is_replaced() && status.changed().await.is_ok() {};
        let connected = tokio::select! {
            biased;
            connected = timeout_at(deadline, self.connect(&primary)) => connected,
            () = replaced() => {
                return NodeResponse::NotWritten("another node has become the primary".to_owned());
            }
        };
        let Ok(connection) = connected else {
            return NodeResponse::NotWritten("the primary does not answer".to_owned());
        };
        // The connection is kept until the answer has come, even if a newer one replaces it.
        let sent = connection.and_then(|it| Ok((self.send(&it, request)?, it)));
        let (pending, connection) = match sent {
            Ok(sent) => sent,
            Err(RpcError(reason)) => return NodeResponse::NotWritten(reason),
        };
        let sent_at = Instant::now();
        let is_unrepeatable = matches!(request, NodeRequest::Write { name: None, .. });
        // A primary that stands still would keep the request until the deadline. One that is alive
        // learns the outcome of a write, which is worth the wait if the write cannot be repeated.
        let abandoned = async {
            replaced().await;
            let takeover = local.config.takeover;
            let mut patience = takeover.saturating_sub(sent_at.elapsed()).max(LAST_ANSWER_TIMEOUT);
            loop {
                let is_alive = async { is_unrepeatable && answers(&connection, patience).await };
                if let (false, ()) = tokio::join!(is_alive, sleep(patience)) {
                    return;
                }
                patience = takeover.max(LAST_ANSWER_TIMEOUT);
            }
        };

        let answered = tokio::select! {
            biased;
            answered = timeout_at(deadline, pending.wait()) => answered,
            () = abandoned => {
                return NodeResponse::InDoubt("another node has become the primary".to_owned());
            }
        };
        match answered {
            Ok(Ok(body)) => NodeResponse::decode(&body).unwrap_or_else(|_| {
                NodeResponse::InDoubt("the primary sent an unexpected answer".to_owned())
            }),
            Ok(Err(RpcError(reason))) => NodeResponse::InDoubt(reason),
            Err(_) => NodeResponse::InDoubt("the primary did not answer in time".to_owned()),
        }
    }

    fn send(&self, to: &RpcConnection, request: &NodeRequest) -> Result<PendingResponse, RpcError> {
        let send = |request: &NodeRequest| to.request(request.service(), request.encode()?);
        let Some(mut parts) = split(request) else { return send(request) };
        let _one_at_a_time = self.sending_parts.lock();
        let last = parts.try_fold(None, |_, part| send(&part).map(Some))?;
        last.ok_or_else(|| RpcError("the command has no parts".to_owned()))
    }

    async fn connect(&self, target: &RpcTarget) -> ConnectOutcome {
        let mut attempt = self.attempt(target);
        let outcome = attempt.wait_for(Option::is_some).await.ok().and_then(|done| done.clone());
        outcome.unwrap_or_else(|| Err(RpcError("this node is closing".to_owned())))
    }

    /// Returns the latest attempt to connect to `target`, or a new one if that is of no use.
    fn attempt(&self, target: &RpcTarget) -> watch::Receiver<Option<ConnectOutcome>> {
        let is_usable = |attempt: &&ConnectAttempt| {
            let is_open =
                |outcome: &ConnectOutcome| outcome.as_ref().is_ok_and(|it| !it.is_closed());
            attempt.target == *target && attempt.outcome.borrow().as_ref().is_none_or(is_open)
        };
        let mut latest = self.latest.lock();
        if let Some(attempt) = latest.as_ref().filter(is_usable) {
            return attempt.outcome.clone();
        }
        let (publish, outcome) = watch::channel(None);
        *latest = Some(ConnectAttempt { target: target.clone(), outcome: outcome.clone() });
        let (target, tls) = (target.clone(), self.tls.clone());
        self.tasks.spawn(async move {
            let connected = RpcConnection::connect(&target, tls.as_ref()).await;
            if connected.is_err() {
                sleep(RECONNECT_PAUSE).await;
            }
            publish.send_replace(Some(connected.map(Arc::new)));
        });
        outcome
    }
}

async fn answers(node: &RpcConnection, limit: Duration) -> bool {
    matches!(timeout(limit, node.call(&NodeRequest::Describe)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use outrigger_wal::{ClusterId, InstanceId};
    use tokio::net::TcpListener;

    use super::*;
    use crate::node_core::target;

    #[tokio::test]
    async fn requests_that_wait_at_the_same_time_share_one_attempt_to_connect() {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let primary =
            target(vec![port.local_addr().unwrap().to_string()], ClusterId(1), InstanceId(1));
        let forwarder = Arc::new(Forwarder::new(Handle::current(), None));
        let connect = |_| {
            let (forwarder, primary) = (Arc::clone(&forwarder), primary.clone());
            async move { forwarder.connect(&primary).await.is_err() }
        };
        let requests: tokio::task::JoinSet<_> = (0..200).map(connect).collect();
        let mut connections = 0;
        let hang_up = async {
            while port.accept().await.is_ok() {
                connections += 1;
            }
        };
        tokio::select! {
            failed = requests.join_all() => assert_eq!(failed, [true; 200]),
            () = hang_up => panic!("the port has failed"),
        }
        assert_eq!(connections, 1);
    }
}
