//! The client's side of an RPC connection, which multiplexes concurrent requests.
//!
//! Requests are sent in the order in which they were made, and responses may arrive in any order.
//! When the connection closes, every pending request fails. If the network path goes silent while a
//! response is outstanding, the connection closes as soon as an alternative address answers.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, ShardId};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::{Call, Encoding, RpcError, Service};
use crate::frame::{FrameLimits, encode_frame, encode_request};
use crate::message::{Capabilities, Envelope, History, Message, Role, SessionId};
use crate::path_monitor::PathOptions;
use crate::peer_identity::PeerIdentity;
use crate::shard_config::ConfigVersion;
use crate::transport::tls::Tls;
use crate::transport::{
    Connection, LastReceived, PathFailover, Reader, Writer, connect_to_any, first_success,
    wait_for_path_failover,
};

/// Time limit for connecting, handshake included.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection that receives nothing for this long is considered dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of keepalives on a connection without requests.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// No further requests are collected for a write that has this many.
const MAX_BATCH_REQUESTS: usize = 128;

/// A TCP socket, or TLS over one.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Server to connect to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RpcTarget {
    /// In order of preference; the first that answers is used.
    pub addresses: Vec<String>,
    /// Nil only for discovery: see [`RpcClient`](super::RpcClient).
    pub cluster: ClusterId,
    /// The shard, -1 for the catalog.
    pub shard: ShardId,
    /// Nil only for discovery.
    pub instance: InstanceId,
    /// Ordinary client or administrator.
    pub role: Role,
}

/// Connection that has completed its handshake.
#[derive(Debug)]
pub struct RpcConnection {
    instance: InstanceId,
    features: u64,
    target: RpcTarget,
    tls: Option<Tls>,
    shared: Arc<Shared>,
    reader_task: AbortHandle,
    writer_task: AbortHandle,
    path_task: Option<AbortHandle>,
}

#[derive(Debug)]
struct Shared {
    envelope: Envelope,
    pending: Mutex<PendingRequests>,
    outgoing: mpsc::UnboundedSender<OutgoingFrame>,
    /// Notified when a request is sent while no other is pending.
    request_sent: Notify,
    last_received: LastReceived,
    keepalive: Bytes,
}

#[derive(Debug, Default)]
struct PendingRequests {
    responses: BTreeMap<u64, oneshot::Sender<Bytes>>,
    last_op: u64,
    close_reason: Option<RpcError>,
}

/// Response that has not arrived yet.
#[derive(Debug)]
pub struct PendingResponse {
    shared: Arc<Shared>,
    receiver: oneshot::Receiver<Bytes>,
}

impl RpcConnection {
    /// Connects and performs the handshake; without `tls`, in plaintext.
    ///
    /// # Errors
    /// If no address answers, the handshake takes too long, or the server refuses.
    pub async fn connect(target: &RpcTarget, tls: Option<&Tls>) -> Result<Self, RpcError> {
        Self::connect_with_idle_timeout(target, tls, IDLE_TIMEOUT).await
    }

    /// Like [`RpcConnection::connect`], with another limit for silence.
    ///
    /// # Errors
    /// As [`RpcConnection::connect`].
    pub async fn connect_with_idle_timeout(
        target: &RpcTarget,
        tls: Option<&Tls>,
        idle_timeout: Duration,
    ) -> Result<Self, RpcError> {
        let Welcomed { mut connection, envelope, instance, features, address } =
            timeout(HANDSHAKE_TIMEOUT, handshake(target, tls, idle_timeout))
                .await
                .map_err(|_| RpcError::HandshakeTimeout { limit: HANDSHAKE_TIMEOUT })??;
        connection.reader.open(FrameLimits::REQUESTS);

        let (outgoing, queue) = mpsc::unbounded_channel();
        let keepalive = encode_frame(&envelope, &Message::Keepalive)?;
        let shared = Arc::new(Shared {
            envelope,
            pending: Mutex::default(),
            outgoing,
            request_sent: Notify::new(),
            last_received: connection.reader.last_received(),
            keepalive: keepalive.clone(),
        });

        let reader_task =
            tokio::spawn(read_responses(Arc::clone(&shared), connection.reader)).abort_handle();
        let writer_task =
            tokio::spawn(write_requests(Arc::clone(&shared), connection.writer, queue, keepalive))
                .abort_handle();
        let mut rpc = Self {
            instance,
            features,
            target: target.clone(),
            tls: tls.cloned(),
            shared,
            reader_task,
            writer_task,
            path_task: None,
        };
        let alternatives = target.addresses.iter().filter(|other| **other != address);
        rpc.set_alternatives(alternatives.cloned().collect());
        Ok(rpc)
    }

    /// Returns the cluster of the process that answered; nil if it belongs to none yet.
    pub fn cluster(&self) -> ClusterId {
        self.shared.envelope.cluster
    }

    /// Returns the instance that answered; nil if the process is none.
    pub const fn instance(&self) -> InstanceId {
        self.instance
    }

    /// Returns whether the server has an optional feature, such as [`Capabilities::STAND_IN`].
    pub const fn has_feature(&self, feature: u64) -> bool {
        self.features & feature != 0
    }

    /// Closes the connection if a response is due, the server is silent, and one of these addresses
    /// completes a handshake. They belong to the same server on another network, or to the one that
    /// may have replaced it. Without any, the connection waits for a silent server.
    pub fn set_alternatives(&mut self, alternatives: Vec<String>) {
        if let Some(previous) = self.path_task.take() {
            previous.abort();
        }
        if !alternatives.is_empty() {
            let alternatives = RpcTarget {
                addresses: alternatives,
                cluster: self.cluster().any_generation(),
                instance: InstanceId::default(),
                ..self.target
            };
            let monitor = monitor_path(Arc::clone(&self.shared), alternatives, self.tls.clone());
            self.path_task = Some(tokio::spawn(monitor).abort_handle());
        }
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// The connection has closed, or the response cannot be read. The server may have carried out
    /// the request all the same.
    ///
    /// # Cancel safety
    /// Once the future has been polled, dropping it only discards the response.
    pub async fn call<C: Call>(&self, request: &C) -> Result<C::Response, RpcError> {
        let response = self.request(request.service(), request.encode()?)?.wait().await?;
        Ok(C::Response::decode(&response)?)
    }

    /// Sends an encoded request after all earlier ones, and returns without waiting for the
    /// response.
    ///
    /// # Errors
    /// If the connection has closed. Nothing was sent then.
    pub fn request(&self, service: Service, body: Bytes) -> Result<PendingResponse, RpcError> {
        let mut pending = self.shared.pending.lock();
        if let Some(reason) = &pending.close_reason {
            return Err(reason.clone());
        }

        pending.last_op += 1;
        let op = pending.last_op;
        let (head, body) = encode_request(&self.shared.envelope, op, service, body)?;
        let (sender, receiver) = oneshot::channel();

        if pending.responses.is_empty() {
            self.shared.request_sent.notify_one();
        }

        pending.responses.insert(op, sender);

        // Sent under the lock, so that requests go out in the order of their numbers.
        drop(self.shared.outgoing.send(OutgoingFrame { head, body }));
        drop(pending);
        Ok(PendingResponse { shared: Arc::clone(&self.shared), receiver })
    }

    /// Closes the connection. All pending requests fail with [`RpcError::Cancelled`].
    pub fn close(&self, reason: &'static str) {
        self.shared.close(RpcError::Cancelled { reason });
        self.reader_task.abort();
        self.writer_task.abort();
        if let Some(path_task) = &self.path_task {
            path_task.abort();
        }
    }

    /// Returns the number of requests without a response.
    pub fn pending_requests(&self) -> usize {
        self.shared.pending.lock().responses.len()
    }

    /// Returns whether the connection has closed.
    pub fn is_closed(&self) -> bool {
        self.shared.pending.lock().close_reason.is_some()
    }
}

impl Drop for RpcConnection {
    fn drop(&mut self) {
        self.close("the connection was closed by this side");
    }
}

impl PendingResponse {
    /// Waits for the response.
    ///
    /// # Errors
    /// If the connection closed first. The server may have received the request.
    pub async fn wait(self) -> Result<Bytes, RpcError> {
        self.receiver.await.map_err(|_| {
            let reason = self.shared.pending.lock().close_reason.clone();
            reason.unwrap_or(RpcError::Closed)
        })
    }
}

impl Shared {
    fn close(&self, reason: RpcError) {
        let mut pending = self.pending.lock();
        pending.close_reason.get_or_insert(reason);
        // Dropping the senders wakes everybody who waits for a response.
        pending.responses.clear();
    }
}

/// A connection that the server has accepted.
struct Welcomed {
    connection: Connection<Box<dyn Stream>>,
    /// The envelope of all further messages.
    envelope: Envelope,
    instance: InstanceId,
    features: u64,
    address: String,
}

async fn handshake(
    target: &RpcTarget,
    tls: Option<&Tls>,
    idle_timeout: Duration,
) -> Result<Welcomed, RpcError> {
    let (stream, address) =
        connect_to_any(&target.addresses, HANDSHAKE_TIMEOUT).await.map_err(RpcError::connect)?;
    stream.set_nodelay(true).map_err(RpcError::connect)?;

    let (stream, identity): (Box<dyn Stream>, _) = match tls {
        Some(tls) => {
            let (stream, identity) = tls.connect(stream).await?;
            (Box::new(stream), Some(identity))
        }
        None => (Box::new(stream), None),
    };

    let mut connection = Connection::new(stream, idle_timeout, idle_timeout);
    let (sent, hello) = hello(target)?;
    let head = encode_frame(&sent, &hello)?;
    let sending = connection.writer.send(head, Vec::new()).await;

    // A server that rejects this side's certificate may close before the greeting is sent. Its
    // alert explains more than the broken pipe.
    let answer = connection.reader.next().await.map_err(|error| match tls {
        Some(tls) => tls.explain_first_read(error),
        None => error,
    })?;
    sending?;

    let Some(answer) = answer else {
        return Err(RpcError::Closed);
    };
    if let Some(identity) = &identity {
        check_identity(target, identity, &answer.message)?;
    }

    match answer.message {
        Message::Welcome { from, capabilities, .. } => {
            check_names(target, answer.envelope.cluster, from)?;
            let envelope = Envelope { session: sent.session, ..answer.envelope };
            let features = capabilities.optional_features;
            Ok(Welcomed { connection, envelope, instance: from, features, address })
        }
        Message::Refuse { reason, text } => Err(RpcError::Refused { reason, text }),
        _ => Err(RpcError::UnexpectedAnswer),
    }
}

/// Builds a client's first message, and the envelope of all its messages.
pub fn hello(target: &RpcTarget) -> Result<(Envelope, Message), RpcError> {
    let session =
        getrandom::u64().map_err(|error| RpcError::connect(io::Error::other(error.to_string())))?;
    let envelope = Envelope {
        cluster: target.cluster,
        shard: target.shard,
        epoch: Epoch::NONE,
        coordinator_epoch: 0,
        version: ConfigVersion(0),
        session: SessionId(session),
    };

    let hello = Message::Hello {
        role: target.role,
        from: InstanceId::default(),
        to: target.instance,
        log: LogId::default(),
        capabilities: Capabilities::CURRENT,
        history: History::default(),
    };
    Ok((envelope, hello))
}

/// Checks that the `Welcome` comes from the cluster and the instance that were named.
fn check_names(
    target: &RpcTarget,
    cluster: ClusterId,
    instance: InstanceId,
) -> Result<(), RpcError> {
    if !target.cluster.accepts(cluster) {
        return Err(RpcError::WrongCluster { expected: target.cluster, found: cluster });
    }
    if target.instance != InstanceId::default() && instance != target.instance {
        return Err(RpcError::WrongInstance { expected: target.instance, found: instance });
    }
    Ok(())
}

/// Checks by its certificate that the server is the one that was asked for.
fn check_identity(
    target: &RpcTarget,
    identity: &PeerIdentity,
    answer: &Message,
) -> Result<(), RpcError> {
    identity.check_greeting(answer)?;

    if let PeerIdentity::Instance { id, .. } = identity
        && *id != target.instance
        && target.instance != InstanceId::default()
    {
        return Err(RpcError::WrongInstance { expected: target.instance, found: *id });
    }
    Ok(())
}

/// Closes the connection when its network path is dead.
async fn monitor_path(shared: Arc<Shared>, alternatives: RpcTarget, tls: Option<Tls>) {
    let options = PathOptions::default();
    let is_waiting = || !shared.pending.lock().responses.is_empty();
    let send_keepalive = || {
        drop(shared.outgoing.send(OutgoingFrame { head: shared.keepalive.clone(), body: None }));
    };
    loop {
        shared.request_sent.notified().await;
        let path_fails = wait_for_path_failover(
            &shared.last_received,
            &options,
            is_waiting,
            send_keepalive,
            || is_welcome_at_any(&alternatives, tls.as_ref()),
        );
        if path_fails.await {
            return shared.close(RpcError::PathFailed);
        }
    }
}

/// Returns the rule by which a dialer gives up a silent connection: only for an address that
/// welcomes a client of this cluster and shard.
#[must_use]
pub fn path_failover(
    options: PathOptions,
    cluster: ClusterId,
    shard: ShardId,
    tls: Option<Tls>,
) -> PathFailover {
    PathFailover {
        options,
        try_addresses: Arc::new(move |addresses| {
            let instance = InstanceId::default();
            let target = RpcTarget { addresses, cluster, shard, instance, role: Role::Client };
            let tls = tls.clone();
            Box::pin(async move { is_welcome_at_any(&target, tls.as_ref()).await })
        }),
    }
}

/// An accepted connection would prove too little, because the kernel also accepts it for a server
/// that is overloaded, and for a standby that refuses clients. A client that gave up for those
/// would repeat its requests, and so keep a slow server from ever answering.
async fn is_welcome_at_any(target: &RpcTarget, tls: Option<&Tls>) -> bool {
    let mut attempts = Vec::new();
    for address in &target.addresses {
        let target = RpcTarget { addresses: vec![address.clone()], ..*target };
        // A standby may take over while another address hangs, so each one is repeated by itself.
        attempts.push(async move {
            while handshake(&target, tls, IDLE_TIMEOUT).await.is_err() {
                tokio::time::sleep(PathOptions::default().retry_delay).await;
            }
            Ok(())
        });
    }

    matches!(timeout(HANDSHAKE_TIMEOUT, first_success(attempts, ())).await, Ok(Ok(())))
}

async fn read_responses(shared: Arc<Shared>, mut reader: Reader<ReadHalf<Box<dyn Stream>>>) {
    let reason = loop {
        match reader.next().await {
            Ok(Some(frame)) => match frame.message {
                Message::Response { op, body } => {
                    let waiter = shared.pending.lock().responses.remove(&op);
                    if let Some(waiter) = waiter {
                        // The caller may have stopped waiting.
                        waiter.send(body).ok();
                    }
                }
                Message::Refuse { reason, text } => break RpcError::Refused { reason, text },
                _ => {}
            },
            Ok(None) => break RpcError::Closed,
            Err(error) => break error.into(),
        }
    };
    shared.close(reason);
}

async fn write_requests(
    shared: Arc<Shared>,
    mut writer: Writer<WriteHalf<Box<dyn Stream>>>,
    mut queue: mpsc::UnboundedReceiver<OutgoingFrame>,
    keepalive: Bytes,
) {
    let mut pieces = VecDeque::new();
    loop {
        match timeout(KEEPALIVE_INTERVAL, queue.recv()).await {
            Ok(Some(frame)) => pieces.extend(frame.into_pieces()),
            Ok(None) => return,
            Err(_) => pieces.push_back(keepalive.clone()),
        }

        // A system call for each request would cost both sides more than the request itself.
        // Where several have come together, the tasks that are ready may bring more.
        while pieces.len() < MAX_BATCH_REQUESTS && !queue.is_empty() {
            let queued = std::iter::from_fn(|| queue.try_recv().ok());
            pieces.extend(queued.flat_map(OutgoingFrame::into_pieces));
            tokio::task::yield_now().await;
        }
        if let Err(error) = writer.send_pieces(&mut pieces).await {
            return shared.close(error.into());
        }
    }
}

/// One item of the queue, so that no keepalive comes between a head and its body.
#[derive(Debug)]
struct OutgoingFrame {
    head: Bytes,
    body: Option<Bytes>,
}

impl OutgoingFrame {
    fn into_pieces(self) -> impl Iterator<Item = Bytes> {
        std::iter::once(self.head).chain(self.body)
    }
}
