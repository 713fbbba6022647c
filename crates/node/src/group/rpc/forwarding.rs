//! Forwards requests from a node to its primary.
//!
//! The handshake names the group and the primary's instance id, so any other node at the primary's
//! address refuses the connection. All requests share one connection and one attempt to open it,
//! because a failover under load would otherwise open a connection for each pending write.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::internals::rpc::{
    Call, Encoding, PendingResponse, RpcConnection, RpcError, RpcTarget,
};
use outrigger_net::{Capabilities, RefusalReason, Tls};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{MutexGuard, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::command_parts::split;
use super::protocol::{NodeRequest, NodeResponse};
use crate::group::local_node::LocalNode;
use crate::node_core::NodeStatus;
use crate::overload::{Outlasting, Permit};
use crate::process::in_task;

/// The shortest wait for an answer from a deposed primary. The wait pays off after a switchover,
/// where the old primary still answers every write.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause after an attempt to connect has failed, before the next one can begin.
const RECONNECT_PAUSE: Duration = Duration::from_millis(5);
/// How many parts of a command may be unanswered. Other requests queue behind no more than these.
const UNANSWERED_PARTS: usize = 16;

pub(super) const LATE_ANSWER: &str = "the primary did not answer in time";
pub(super) const UNEXPECTED_ANSWER: &str = "the primary sent an unexpected answer";

type ConnectOutcome = Result<Arc<RpcConnection>, RpcError>;

pub(crate) struct Forwarder {
    /// Runs the connection, which has to outlive the request that opened it.
    pub(super) tasks: Handle,
    tls: Option<Tls>,
    latest: Mutex<Option<ConnectAttempt>>,
    /// Held from the first part of a command until its answer, so that the parts of two commands do
    /// not interleave, and such commands wait here instead of in the primary's memory.
    large_command: tokio::sync::Mutex<()>,
}

struct ConnectAttempt {
    target: RpcTarget,
    /// `None` while it is in progress.
    outcome: watch::Receiver<Option<ConnectOutcome>>,
}

/// A connection on which a request is under way. It is kept until the answer arrives, even if a newer
/// one replaces it.
pub(super) struct Underway {
    pub(super) connection: Arc<RpcConnection>,
    local: Arc<LocalNode>,
    primary: RpcTarget,
    status: watch::Receiver<NodeStatus>,
}

impl Underway {
    /// Waits for the answer. Any failure leaves the request in doubt.
    pub(super) async fn answer(
        mut self,
        is_unrepeatable: bool,
        deadline: Instant,
        answer: impl Future<Output = Result<NodeResponse, RpcError>>,
    ) -> NodeResponse {
        // A frozen primary would hold the request until the deadline, so it is abandoned soon after
        // a failover.
        let sent_at = Instant::now();
        let abandoned = async {
            wait_until_replaced(&self.local, &self.primary, &mut self.status).await;
            let takeover = self.local.config.takeover;
            Box::pin(grace_period(&self.connection, is_unrepeatable, sent_at, takeover)).await;
        };

        let reason = tokio::select! {
            biased;
            answered = timeout_at(deadline, answer) => match answered {
                Ok(Ok(response)) => return response,
                Ok(Err(error)) => error.to_string(),
                Err(_) => LATE_ANSWER.to_owned(),
            },
            () = abandoned => "another node has become the primary".to_owned(),
        };
        NodeResponse::InDoubt(reason)
    }
}

/// Why a request, or its last part, was not sent.
pub(super) enum Unsent {
    TooLarge { bytes: usize, limit: usize },
    Failed(String),
}

impl From<RpcError> for Unsent {
    fn from(error: RpcError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl ConnectAttempt {
    /// Returns whether the attempt is still in progress, or its connection is still open.
    fn is_usable(&self) -> bool {
        match &*self.outcome.borrow() {
            None => true,
            Some(Ok(connection)) => !connection.is_closed(),
            Some(Err(_)) => false,
        }
    }
}

impl Forwarder {
    pub(crate) fn new(tasks: Handle, tls: Option<Tls>) -> Self {
        Self { tasks, tls, latest: Mutex::default(), large_command: tokio::sync::Mutex::default() }
    }

    /// Sends a request to the primary that `local` knows, and waits for the answer. Once the request
    /// is sent, `permit` is held until then, even if the future is dropped.
    pub(crate) async fn forward(
        self: &Arc<Self>,
        local: &Arc<LocalNode>,
        request: &NodeRequest,
        deadline: Instant,
        permit: Option<Arc<Permit>>,
    ) -> NodeResponse {
        if split(request).is_none() {
            return self.exchange(local, request, deadline, permit).await;
        }

        // Other large commands wait for this one, so it must go on while its caller does not poll.
        let forwarder = Arc::clone(self);
        let local = Arc::clone(local);
        let request = request.clone();
        in_task(
            &self.tasks,
            async move { forwarder.exchange(&local, &request, deadline, permit).await },
        )
        .await
    }

    async fn exchange(
        &self,
        local: &Arc<LocalNode>,
        request: &NodeRequest,
        deadline: Instant,
        permit: Option<Arc<Permit>>,
    ) -> NodeResponse {
        let mut status = local.status.subscribe();
        let Some(primary) = local.primary() else {
            let waiting = status.borrow().waiting.as_ref().map(ToString::to_string);
            return NodeResponse::NotWritten(waiting.unwrap_or("no primary is known yet".into()));
        };
        if primary.instance == local.instance {
            // Both ends of the request would wait for the same reply of one store.
            let reason = "this node was the latest primary, but does not serve; it may be starting \
                          or stopping, or a majority may be unreachable";
            return NodeResponse::NotWritten(reason.to_owned());
        }

        // Until the request is sent, any failure means that nothing was written.
        let connected = tokio::select! {
            biased;
            connected = timeout_at(deadline, self.connect(&primary)) => connected,
            () = wait_until_replaced(local, &primary, &mut status) => {
                return NodeResponse::NotWritten("another node has become the primary".to_owned());
            }
        };
        let connection = match connected {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => return NodeResponse::NotWritten(error.to_string()),
            Err(_) => return NodeResponse::NotWritten("the primary does not answer".to_owned()),
        };

        let sent = match split(request) {
            None => send(&connection, request).map(|pending| (pending, None)),
            Some(parts) => tokio::select! {
                biased;
                sent = Box::pin(timeout_at(deadline, self.send_parts(&connection, parts))) => {
                    let late = "the primary has not received the command in time";
                    sent.unwrap_or_else(|_| Err(Unsent::Failed(late.to_owned())))
                }
                () = wait_until_replaced(local, &primary, &mut status) => {
                    Err(Unsent::Failed("another node has become the primary".to_owned()))
                }
            },
        };
        let (pending, _turn) = match sent {
            Ok(sent) => sent,
            Err(Unsent::TooLarge { bytes, limit }) => {
                return NodeResponse::TooLarge { bytes, limit };
            }
            Err(Unsent::Failed(reason)) => return NodeResponse::NotWritten(reason),
        };

        let is_unrepeatable = matches!(request, NodeRequest::Write { name: None, .. });
        let underway = Underway { connection, local: Arc::clone(local), primary, status };
        let answer = async move { Ok(NodeResponse::decode(&pending.wait().await?)?) };
        Outlasting::new(permit, underway.answer(is_unrepeatable, deadline, answer)).await
    }

    /// Returns the connection to the primary, if it is open and the primary accepts batches.
    pub(super) fn connection_for_batches(&self, local: &Arc<LocalNode>) -> Option<Underway> {
        let status = local.status.subscribe();
        let primary = local.primary()?;

        let latest = self.latest.lock();
        let attempt = latest.as_ref().filter(|attempt| attempt.target == primary)?;
        let connection = attempt.outcome.borrow().clone()?.ok()?;
        connection.has_feature(Capabilities::WRITE_BATCHES).then(|| Underway {
            connection,
            local: Arc::clone(local),
            primary,
            status,
        })
    }

    /// Sends the parts of a command, and returns the response to the last one. It does not wait
    /// after that part, so nothing was written if the future is dropped.
    async fn send_parts(
        &self,
        to: &RpcConnection,
        parts: impl Iterator<Item = NodeRequest>,
    ) -> Result<(PendingResponse, Option<MutexGuard<'_, ()>>), Unsent> {
        let turn = self.large_command.lock().await;
        let mut unanswered = VecDeque::<PendingResponse>::new();
        for part in parts {
            if unanswered.len() == UNANSWERED_PARTS
                && let Some(oldest) = unanswered.pop_front()
            {
                match NodeResponse::decode(&oldest.wait().await?) {
                    Ok(NodeResponse::PartReceived) => {}
                    Ok(NodeResponse::TooLarge { bytes, limit }) => {
                        return Err(Unsent::TooLarge { bytes, limit });
                    }
                    _ => return Err(Unsent::Failed("the primary refused a part".to_owned())),
                }
            }
            unanswered.push_back(send(to, &part)?);
        }

        let last =
            unanswered.pop_back().ok_or(RpcError::Cancelled { reason: "it has no parts" })?;
        Ok((last, Some(turn)))
    }

    async fn connect(&self, target: &RpcTarget) -> ConnectOutcome {
        let mut attempt = self.attempt(target);
        let outcome = attempt.wait_for(Option::is_some).await.ok().and_then(|done| done.clone());
        outcome.unwrap_or(Err(RpcError::Cancelled { reason: "this node is closing" }))
    }

    /// Returns the current attempt to connect to `target`, or starts one if none is usable.
    fn attempt(&self, target: &RpcTarget) -> watch::Receiver<Option<ConnectOutcome>> {
        let mut latest = self.latest.lock();
        if let Some(attempt) = &*latest
            && attempt.target == *target
            && attempt.is_usable()
        {
            return attempt.outcome.clone();
        }

        let (publish, outcome) = watch::channel(None);
        *latest = Some(ConnectAttempt { target: target.clone(), outcome: outcome.clone() });

        let target = target.clone();
        let tls = self.tls.clone();
        self.tasks.spawn(async move {
            let connected = connect_to_replica(&target, tls.as_ref()).await;
            if connected.is_err() {
                sleep(RECONNECT_PAUSE).await;
            }
            publish.send_replace(Some(connected.map(Arc::new)));
        });
        outcome
    }
}

/// Connects to a node whose replica is open. An earlier connection would close when the replica
/// opens, and a write that was under way then would be in doubt although nothing has failed.
async fn connect_to_replica(
    target: &RpcTarget,
    tls: Option<&Tls>,
) -> Result<RpcConnection, RpcError> {
    let connection = RpcConnection::connect(target, tls).await?;
    if connection.has_feature(Capabilities::STAND_IN) {
        let text = "the primary has not opened its replica yet".to_owned();
        return Err(RpcError::Refused { reason: RefusalReason::NotReady, text });
    }
    Ok(connection)
}

pub(super) fn send(to: &RpcConnection, request: &NodeRequest) -> Result<PendingResponse, Unsent> {
    Ok(to.request(request.service(), request.encode().map_err(RpcError::from)?)?)
}

/// Waits until this node no longer regards `primary` as its primary.
async fn wait_until_replaced(
    local: &LocalNode,
    primary: &RpcTarget,
    status: &mut watch::Receiver<NodeStatus>,
) {
    while local.primary().as_ref() == Some(primary) {
        if status.changed().await.is_err() {
            return;
        }
    }
}

/// Returns when it is no longer worth waiting for a deposed primary to answer a request.
async fn grace_period(
    connection: &RpcConnection,
    is_unrepeatable: bool,
    sent_at: Instant,
    takeover: Duration,
) {
    // An unnamed write is not safe to retry. A live primary eventually learns its outcome, so the
    // wait is extended for as long as that primary responds.
    let mut patience = takeover.saturating_sub(sent_at.elapsed()).max(LAST_ANSWER_TIMEOUT);

    loop {
        let probe = async { is_unrepeatable && answers(connection, patience).await };
        let (should_extend, ()) = tokio::join!(probe, sleep(patience));
        if !should_extend {
            return;
        }
        patience = takeover.max(LAST_ANSWER_TIMEOUT);
    }
}

async fn answers(node: &RpcConnection, limit: Duration) -> bool {
    matches!(timeout(limit, node.call(&NodeRequest::Describe)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use outrigger_net::TcpOptions;
    use outrigger_net::internals::rpc::Services;
    use outrigger_net::internals::{Port, TransportConfig};
    use outrigger_replica::Identity;
    use outrigger_replica::internals::RequestPort;
    use outrigger_wal::{ClusterId, InstanceId, LogId};
    use tokio::net::TcpListener;

    use super::*;
    use crate::node_core::{SHARD, target};

    #[tokio::test]
    async fn nothing_is_forwarded_on_a_connection_that_closes_when_the_primary_opens_its_replica() {
        let port = Port::bind("127.0.0.1:0", &TcpOptions::default()).unwrap();
        let identity = Identity {
            cluster: ClusterId(1),
            shard: SHARD,
            instance: InstanceId(1),
            log: LogId::default(),
            segment_bytes: 1 << 20,
        };
        let settings = TransportConfig::default();
        let _stand_in =
            RequestPort::open(&port, settings, move || Some(identity), Services::default());
        let primary = target(vec![port.local_addr().to_string()], ClusterId(1), InstanceId(1));
        assert!(RpcConnection::connect(&primary, None).await.is_ok());

        let connected = Forwarder::new(Handle::current(), None).connect(&primary).await;
        assert!(matches!(
            connected,
            Err(RpcError::Refused { reason: RefusalReason::NotReady, .. })
        ));
    }

    #[tokio::test]
    async fn requests_that_wait_at_the_same_time_share_one_attempt_to_connect() {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let primary =
            target(vec![port.local_addr().unwrap().to_string()], ClusterId(1), InstanceId(1));
        let forwarder = Arc::new(Forwarder::new(Handle::current(), None));
        let connect = |_| {
            let forwarder = Arc::clone(&forwarder);
            let primary = primary.clone();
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
