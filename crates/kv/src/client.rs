//! Key-value client: sends requests through the coordinator's port or directly to one primary, and
//! follows failovers.
//!
//! # Exactly-once writes
//! Each write carries the client's id and a sequence number. A write that ends with a [`WriteAck`]
//! took effect exactly once; one that fails never takes effect, unless it is
//! [`ClientError::InDoubt`].
//!
//! If the connection breaks, the client asks the current primary for the write's status. If the
//! write is unknown there, the client settles it, which rejects it permanently. Then it sends the
//! write again under a new number. A write that waits for a weaker sync level has only the
//! guarantee of that level.
//!
//! A shard ends the session of a client that has been idle while many others wrote. The client then
//! draws a new id and sends the write again, unless an earlier attempt may have taken effect.
//!
//! # Order
//! Writes enter each shard's log in the order in which they were begun, except for writes that have
//! to be sent again. If the order of two writes matters, wait for the first one.
//!
//! # Open writes
//! Sequence numbers count across all shards ([`super::protocol`] explains why). The newest number
//! is less than [`MAX_OPEN_WRITES`] ahead of the oldest undecided one. So no shard forgets a write
//! that the client may still ask about. The price is that while one shard fails over, the client
//! can send only that many writes to the others in that session. A write whose caller waits for it
//! takes any session that has room, so that many tasks can share a client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use outrigger_input::AddressList;
use outrigger_net::Tls;
use outrigger_net::internals::Backoff;
use outrigger_net::internals::rpc::{PendingResponse, RpcConnection, Service};
use outrigger_replica::{ReadToken, SyncLevel};
use outrigger_wal::internals::format::record_frame_bytes;
use outrigger_wal::{Epoch, Lsn};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use super::connector::{Connector, Route};
use super::protocol::{
    Answer, BucketOwners, Change, CommitPosition, ReadConsistency, Request, Token, next_key,
};
use crate::buckets::MapVersion;
use crate::server_error::ServerError;
use crate::store::{ClientId, Write};

/// Maximum distance between the oldest undecided write and the newest. The store remembers this
/// many writes per client.
pub const MAX_OPEN_WRITES: u64 = 64;
/// The client sessions of a client and its clones. A shard learns only of those that write.
const SESSIONS: usize = 8;
/// Delays before the client looks for the primary again. They grow slowly, because the last one
/// adds to the time that a failover takes.
const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(2), Duration::from_millis(20)).with_growth_percent(25);

/// After this long without an answer, the client checks whether another replica serves.
const HEDGE_DELAY: Duration = Duration::from_millis(200);

/// Servers and time limit of a [`Client`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientOptions {
    /// The coordinator and its standby. The client finds out which of them serves.
    pub coordinators: Vec<String>,
    /// How requests are routed. Only [`Route::ByKey`] reaches the rows of all shards.
    pub route: Route,
    /// Time limit for one request, failovers included.
    pub request_timeout: Duration,
    /// The certificate of the client; `None` for plaintext.
    pub tls: Option<Tls>,
}

impl ClientOptions {
    /// Returns the options for all rows of the cluster whose coordinator and standby have these
    /// addresses, in plaintext and with a time limit of 10 s.
    pub fn new(coordinators: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            coordinators: coordinators.into_iter().map(Into::into).collect(),
            route: Route::ByKey,
            request_timeout: Duration::from_secs(10),
            tls: None,
        }
    }

    outrigger_wal::setters! {
        with_route(route: Route);
        with_request_timeout(request_timeout: Duration);
        with_tls(tls: Option<Tls>);
    }
}

/// Why a request failed, and whether it may still take effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ClientError {
    /// The request has no effect, and repeating it does not help. For example, the certificate
    /// allows no writes, or a batch spans several shards.
    #[error("refused: {0}")]
    Refused(String),
    /// The request has no effect, because a key, a value or the batch exceeds a limit.
    #[error("refused: {0}")]
    TooLong(String),
    /// The write may have taken effect, or may still do so.
    #[error("in doubt: {0}")]
    InDoubt(String),
    /// The request has no effect, now or later, but a new attempt may succeed. Usually no primary
    /// answered in time.
    #[error("{0}")]
    Unavailable(String),
}

/// A client of the key-value store. It follows failovers, so that a request only pauses, and each
/// of its writes takes effect at most once. It needs a Tokio runtime.
///
/// ```no_run
/// use outrigger_kv::{Client, ClientOptions};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::new(ClientOptions::new(["cdw:7000", "scdw:7000"]))?;
/// client.put("user:1", "Ann").await?;
/// assert_eq!(client.get("user:1").await?, Some("Ann".into()));
///
/// let mut rows = client.scan_from("user:").await?;
/// while let Some((key, value)) = rows.next().await? {
///     println!("{key:?}: {value:?}");
/// }
/// # Ok(())
/// # }
/// ```
///
/// There are no conditional writes and no snapshots.
///
/// Clones share one connection and eight client sessions, of which [`Client::begin`] uses the first.
/// While a write waits for a shard that is down, its session can begin fewer than
/// [`MAX_OPEN_WRITES`] further writes. Use [`Client::new_session`] for work that must not be blocked
/// by that.
///
/// # Cancel safety
/// A write whose future is dropped is in doubt.
#[derive(Clone, Debug)]
pub struct Client {
    /// The first session.
    shared: Arc<Shared>,
    sessions: Arc<Sessions>,
}

#[derive(Debug)]
struct Sessions {
    all: Vec<Arc<Shared>>,
    /// The number of writes that have found all sessions full.
    queued: AtomicUsize,
}

#[derive(Debug)]
struct Shared {
    request_timeout: Duration,
    link: Arc<Link>,
    sequences: Mutex<Sequences>,
    /// A permit for each further number that is close enough to the oldest open one.
    free_numbers: Semaphore,
}

/// The connection to the cluster. Sessions share it, so that a failover needs only one handshake.
#[derive(Debug)]
struct Link {
    connector: Connector,
    connection: Mutex<Option<Arc<RpcConnection>>>,
    /// Held while connecting, so that only one task looks for the primary.
    connect_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Sequences {
    client: ClientId,
    last: u64,
    open: BTreeSet<u64>,
}

impl Sequences {
    /// Returns the lowest number that is open, or else the next one.
    fn oldest_open(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.last + 1)
    }

    /// Returns how many further numbers may be opened as a result.
    fn close(&mut self, number: u64) -> usize {
        let before = self.oldest_open();
        self.open.remove(&number);
        usize::try_from(self.oldest_open() - before).unwrap_or_default()
    }
}

/// Sequence number of a write; it stays open until this is dropped.
#[derive(Debug)]
struct OpenSequence {
    shared: Arc<Shared>,
    client: ClientId,
    number: u64,
}

impl OpenSequence {
    fn release(&self) {
        let freed = self.shared.sequences.lock().close(self.number);
        self.shared.free_numbers.add_permits(freed);
    }

    /// Releases the number, and returns another one.
    async fn renew(&self) -> Self {
        // The room that this frees must not go to a queued writer. Further room may come only from
        // a write that this one's caller waits for next.
        let freed = self.shared.sequences.lock().close(self.number);
        let Some(for_others) = freed.checked_sub(1) else {
            return self.shared.next_sequence().await;
        };
        self.shared.free_numbers.add_permits(for_others);
        self.shared.open_sequence()
    }
}

impl Drop for OpenSequence {
    fn drop(&mut self) {
        self.release();
    }
}

/// One page of a [scan](Client::scan).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// Keys and values, in the order of the keys.
    pub rows: Vec<(Bytes, Bytes)>,
    /// Where the next page starts. This is `None` only for an empty page, because a short page does
    /// not mean that the scan is complete.
    pub next: Option<Bytes>,
}

/// Confirms that a write has reached its sync level.
#[derive(Clone, Copy, Debug)]
pub struct WriteAck {
    /// Position of the write in its shard's log, even if it is not committed yet.
    pub position: CommitPosition,
    /// `None` if the primary did not report it.
    pub epoch_nonce: Option<u128>,
    /// Whether the write is committed and took effect. If not, a failover may still lose it.
    pub is_committed: bool,
}

impl WriteAck {
    /// Returns the token with which later reads see this write.
    pub fn read_token(&self) -> Option<Token> {
        let CommitPosition { shard, epoch, end, .. } = self.position;
        let epoch = Epoch { number: epoch?, nonce: self.epoch_nonce? };
        Some(Token { shard, write: ReadToken { epoch, end } })
    }
}

/// Write that was sent and is not decided yet.
#[derive(Debug)]
pub struct PendingWrite {
    shared: Arc<Shared>,
    /// Sync level to wait for; `None` waits until the write is committed.
    level: Option<SyncLevel>,
    changes: Vec<Change>,
    sequence: OpenSequence,
    /// Bucket map version that the last request named.
    map_version: Option<MapVersion>,
    deadline: Instant,
    /// `None` if the request could not be sent.
    response: Option<(Arc<RpcConnection>, PendingResponse)>,
    /// Why the write was not sent.
    refusal: Option<ClientError>,
}

impl Client {
    /// Creates a client with a random id. It connects at its first request.
    ///
    /// # Errors
    /// If an address is not `host:port`, or the system has no random numbers.
    pub fn new(options: ClientOptions) -> Result<Self, outrigger_node::Error> {
        let coordinators = options.coordinators.iter().map(|list| AddressList::parse_remote(list));
        let coordinators = coordinators.collect::<Result<Vec<_>, _>>().map_err(|cause| {
            outrigger_node::Error::new(outrigger_node::ErrorKind::Config, cause)
        })?;

        let connector = Connector::new(coordinators.concat(), options.route, options.tls);
        let link = Link {
            connector,
            connection: Mutex::default(),
            connect_lock: tokio::sync::Mutex::default(),
        };
        Self::with_link(Arc::new(link), options.request_timeout)
    }

    /// Creates a client on the same connection, with an id and sequence numbers of its own.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn new_session(&self) -> Result<Self, outrigger_node::Error> {
        Self::with_link(Arc::clone(&self.shared.link), self.shared.request_timeout)
    }

    fn with_link(
        link: Arc<Link>,
        request_timeout: Duration,
    ) -> Result<Self, outrigger_node::Error> {
        let session = || {
            let client = random_id().map_err(|error| {
                outrigger_node::Error::system(
                    "cannot create a random client id",
                    std::io::Error::other(error.to_string()),
                    "check the system's random source",
                )
            })?;
            Ok(Arc::new(Shared {
                request_timeout,
                link: Arc::clone(&link),
                sequences: Mutex::new(Sequences { client, ..Sequences::default() }),
                free_numbers: Semaphore::new(MAX_OPEN_WRITES.try_into().unwrap_or(1)),
            }))
        };

        let all: Vec<_> =
            (0..SESSIONS).map(|_| session()).collect::<Result<_, outrigger_node::Error>>()?;
        let shared = Arc::clone(&all[0]);
        Ok(Self { shared, sessions: Arc::new(Sessions { all, queued: AtomicUsize::new(0) }) })
    }

    /// Returns the first session that has room for a write, or else each one in turn.
    fn free_session(&self) -> &Arc<Shared> {
        let Sessions { all, queued } = &*self.sessions;
        let free = all.iter().find(|session| session.free_numbers.available_permits() > 0);
        free.unwrap_or_else(|| &all[queued.fetch_add(1, Ordering::Relaxed) % all.len()])
    }

    /// Inserts a row or replaces its value, and waits until that is committed.
    ///
    /// # Errors
    /// As for [`PendingWrite::wait`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<CommitPosition, ClientError> {
        self.write_request(vec![Change::Put { key: key.into(), value: value.into() }]).await
    }

    /// Removes a row, and waits until that is committed. It does not report whether the row existed.
    ///
    /// # Errors
    /// As for [`PendingWrite::wait`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<CommitPosition, ClientError> {
        self.write_request(vec![Change::Delete { key: key.into() }]).await
    }

    /// Returns the value of a row. The read is linearizable, so it sees every acknowledged commit.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if no primary answers in time, [`ClientError::Refused`] or
    /// [`ClientError::TooLong`] if the request can never be answered.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        self.get_with_level(ReadConsistency::Linearizable, key).await
    }

    /// Returns the value of a row, from a state that is at least as recent as `consistency` demands.
    ///
    /// # Errors
    /// As for [`Client::get`].
    pub async fn get_with_level(
        &self,
        consistency: ReadConsistency,
        key: impl Into<Bytes>,
    ) -> Result<Option<Bytes>, ClientError> {
        // The server has to answer before this client gives up.
        let timeout_millis =
            u32::try_from(self.shared.request_timeout.as_millis() * 9 / 10).unwrap_or(u32::MAX);
        match self.read(&Request::Read { key: key.into(), consistency, timeout_millis }).await? {
            Answer::Value(value) => Ok(value),
            _ => Err(unexpected_answer()),
        }
    }

    /// Returns up to `limit` rows, starting at the key `from`. Each shard is read separately, so not
    /// even one page is a snapshot. For many pages in a row, [`Client::scan_from`] is faster.
    ///
    /// # Errors
    /// As for [`Client::get`].
    pub async fn scan(&self, from: impl Into<Bytes>, limit: u32) -> Result<Page, ClientError> {
        match self.read(&Request::Scan { from: from.into(), limit, buckets: None }).await? {
            Answer::Rows(rows) => {
                Ok(Page { next: rows.last().map(|(key, _)| next_key(key)), rows })
            }
            _ => Err(unexpected_answer()),
        }
    }

    /// Sends a write after all earlier ones and returns without waiting for the answer. Waits
    /// first while too many writes are open.
    pub async fn begin(&self, changes: Vec<Change>) -> PendingWrite {
        self.begin_in(&self.shared, None, changes).await
    }

    async fn begin_in(
        &self,
        shared: &Arc<Shared>,
        level: Option<SyncLevel>,
        changes: Vec<Change>,
    ) -> PendingWrite {
        let mut refusal = self.check_owner(&changes).await.err();
        let sequence = shared.next_sequence().await;
        let deadline = Instant::now() + shared.request_timeout;
        let connection = shared.connection(deadline).await;
        if let Err(RequestError::Failed(text)) = &connection {
            refusal.get_or_insert_with(|| {
                ClientError::Unavailable(format!("the write was not sent: {text}"))
            });
        }

        // The map version is read only now, because a new connection reports the current one.
        let map_version = shared.link.connector.map_version();
        let request =
            write_request(level, sequence.client, sequence.number, map_version, changes.clone());
        let mut response = None;

        if refusal.is_none() {
            match request.encode() {
                Ok(body) => {
                    // Without a connection nothing is sent, and the write has no response to wait
                    // for.
                    if let Ok(connection) = connection
                        && let Ok(pending) = connection.request(Service::Rows, body)
                    {
                        response = Some((connection, pending));
                    }
                }
                Err(error) => refusal = Some(ClientError::TooLong(error.to_string())),
            }
        }

        let shared = Arc::clone(shared);
        PendingWrite { shared, level, changes, sequence, map_version, deadline, response, refusal }
    }

    /// Checks that a direct write goes to the shard that owns its rows. Without a coordinator, only
    /// a row that exists there proves that.
    async fn check_owner(&self, changes: &[Change]) -> Result<(), ClientError> {
        if let Some(owns) = self.shared.link.connector.owns(changes).await {
            return if owns { Ok(()) } else { Err(ClientError::Refused(moved_message())) };
        }

        for change in changes {
            let key = Bytes::copy_from_slice(change.key());
            if Box::pin(self.get_with_level(ReadConsistency::Local, key)).await?.is_none() {
                let text = "no coordinator says which content owns this new row; name it with \
                            --coordinator, or start it with `outrigger start`";
                return Err(ClientError::Unavailable(text.to_owned()));
            }
        }

        Ok(())
    }

    /// Sends a write and waits until it is committed.
    ///
    /// # Errors
    /// As for [`PendingWrite::wait`].
    pub async fn write_request(&self, changes: Vec<Change>) -> Result<CommitPosition, ClientError> {
        Ok(self.begin_in(self.free_session(), None, changes).await.wait_ack().await?.position)
    }

    /// Sends a write and waits until it reaches `level`.
    ///
    /// # Errors
    /// As for [`PendingWrite::wait`].
    pub async fn write_with_level(
        &self,
        level: SyncLevel,
        changes: Vec<Change>,
    ) -> Result<WriteAck, ClientError> {
        self.begin_in(self.free_session(), Some(level), changes).await.wait_ack().await
    }

    /// Returns the shard of each bucket, so that rows of one shard can be written together. `None`
    /// if the client does not write through the coordinator's port.
    ///
    /// # Errors
    /// As for [`Client::get`].
    pub async fn bucket_owners(&self) -> Result<Option<BucketOwners>, ClientError> {
        if !self.shared.link.connector.is_by_key() {
            return Ok(None);
        }
        match self.read(&Request::BucketOwners).await? {
            Answer::BucketOwners(owners) => Ok(owners),
            _ => Err(unexpected_answer()),
        }
    }

    /// Sends a request that changes nothing, and repeats it until a primary answers.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if no primary answers in time, [`ClientError::Refused`] or
    /// [`ClientError::TooLong`] if the request can never be answered.
    #[doc(hidden)]
    pub async fn read(&self, request: &Request) -> Result<Answer, ClientError> {
        let deadline = Instant::now() + self.shared.request_timeout;
        let body = request.encode().map_err(|error| ClientError::TooLong(error.to_string()))?;
        let mut backoff = RETRY_BACKOFF;
        loop {
            match self.shared.request(body.clone(), deadline).await {
                Ok(Answer::Refused { text }) => return Err(ClientError::Refused(text)),
                Ok(Answer::Failed { text }) => return Err(ClientError::Unavailable(text)),
                Ok(Answer::NotPrimary { .. } | Answer::Busy) => sleep(backoff.next_delay()).await,
                Ok(Answer::Moved { .. }) => return Err(ClientError::Refused(moved_message())),
                Ok(answer) => return Ok(answer),
                Err(RequestError::Failed(text)) => {
                    return Err(ClientError::Unavailable(format!("no primary answered: {text}")));
                }
                Err(RequestError::Disconnected) => {}
            }
        }
    }
}

fn random_id() -> Result<ClientId, getrandom::Error> {
    let mut id = [0; 16];
    getrandom::fill(&mut id)?;
    Ok(ClientId(u128::from_le_bytes(id)))
}

fn write_request(
    level: Option<SyncLevel>,
    client: ClientId,
    sequence: u64,
    map_version: Option<MapVersion>,
    changes: Vec<Change>,
) -> Request {
    let client = Some(client);
    match level {
        None => Request::Write { client, sequence, map_version, changes },
        Some(level) => Request::WriteAtLevel { level, client, sequence, map_version, changes },
    }
}

pub(crate) fn unexpected_answer() -> ClientError {
    ClientError::Unavailable("the server sent an unexpected answer".to_owned())
}

fn moved_message() -> String {
    "this content does not hold the row; retry without --direct".to_owned()
}

/// Why a request has no answer.
enum RequestError {
    /// The connection broke. The primary may have received the request.
    Disconnected,
    /// The deadline has passed, or a message cannot be encoded or decoded.
    Failed(String),
}

impl PendingWrite {
    /// Waits until the write is committed or refused.
    ///
    /// # Errors
    /// [`ClientError::InDoubt`] if the client cannot find out in time whether the write takes effect.
    /// After any other error it never does.
    pub async fn wait(mut self) -> Result<CommitPosition, ClientError> {
        self.wait_ack().await.map(|ack| ack.position)
    }

    /// As [`PendingWrite::wait`], and returns the position of each change.
    ///
    /// # Errors
    /// As [`PendingWrite::wait`].
    pub async fn wait_each(mut self) -> Result<Vec<CommitPosition>, ClientError> {
        let mut next = self.wait_ack().await?.position;
        let mut positions = Vec::with_capacity(self.changes.len());

        // The records of one write follow each other, and the position is that of the last one.
        for change in self.changes.iter().rev() {
            let bytes = record_bytes(change);
            next = CommitPosition { lsn: Lsn(next.end.0.saturating_sub(bytes)), ..next };
            positions.push(next);
            next.end = next.lsn;
        }

        positions.reverse();
        Ok(positions)
    }

    /// Waits until the write reaches its sync level.
    ///
    /// Here and below, what happens only after a failure is boxed, because the future of every
    /// request would otherwise have room for a handshake.
    async fn wait_ack(&mut self) -> Result<WriteAck, ClientError> {
        if let Some(error) = self.refusal.take() {
            return Err(error);
        }

        let mut answer = match self.response.take() {
            None => Err(RequestError::Disconnected),
            Some((connection, response)) => {
                self.shared.wait_response(&connection, response, self.deadline).await
            }
        };

        let mut backoff = RETRY_BACKOFF;
        loop {
            // A write that the primary may never have received is settled like one in doubt.
            match answer {
                Ok(Answer::Committed(position)) => return Ok(self.committed_ack(position)),
                Ok(Answer::LevelReached { position, epoch_nonce, committed }) => {
                    return Ok(WriteAck {
                        position,
                        epoch_nonce: Some(epoch_nonce),
                        is_committed: committed,
                    });
                }
                Ok(Answer::Refused { text }) => return Err(ClientError::Refused(text)),
                Ok(Answer::TooLong { text }) => return Err(ClientError::TooLong(text)),
                Ok(Answer::Failed { text }) => return Err(ClientError::Unavailable(text)),
                Ok(Answer::Moved { .. }) if !self.shared.link.connector.is_by_key() => {
                    return Err(ClientError::Refused(moved_message()));
                }
                // The write was not appended, so it keeps its number and is routed by the newer
                // map.
                Ok(Answer::Moved { map_version }) => {
                    if map_version <= self.map_version {
                        sleep(backoff.next_delay()).await;
                    }
                    self.shared.link.connector.observe_map_version(map_version);
                    answer = Box::pin(self.resend()).await;
                    continue;
                }
                // The write was not appended, so it keeps its number and goes to the next primary.
                Ok(Answer::NotPrimary { .. } | Answer::Busy) => {
                    sleep(backoff.next_delay()).await;
                    answer = Box::pin(self.resend()).await;
                    continue;
                }
                // This attempt had no effect. Earlier attempts had none either, because a write in
                // doubt is never resent with the same id and sequence number.
                Ok(Answer::SessionEnded) => {
                    self.shared.begin_session(self.sequence.client).map_err(|error| {
                        ClientError::Unavailable(format!(
                            "cannot create a random client id: {error}"
                        ))
                    })?;
                    answer = Box::pin(self.resend_renamed()).await;
                    continue;
                }
                Ok(_) | Err(RequestError::Disconnected) => {}
                Err(RequestError::Failed(text)) => return Err(ClientError::InDoubt(text)),
            }

            match Box::pin(self.settle()).await? {
                Some(position) => return Ok(self.committed_ack(position)),
                None => answer = Box::pin(self.resend_renamed()).await,
            }
        }
    }

    /// Decides the write on the current primary. Returns its position, or `None` if it has no
    /// effect and never will.
    async fn settle(&self) -> Result<Option<CommitPosition>, ClientError> {
        let client = self.sequence.client;
        let sequence = self.sequence.number;
        let encode = |request: Request| {
            request.encode().map_err(|error| ClientError::InDoubt(error.to_string()))
        };

        // The router asks every shard that may have received the write under this map version.
        let map_version = self.map_version;
        let key = || match self.changes.first() {
            Some(change) if self.shared.link.connector.is_by_key() => Some(change.key().clone()),
            _ => None,
        };
        let outcome = encode(Request::WriteStatus { client, sequence, map_version, key: key() })?;
        let settle = encode(Request::Settle { client, sequence, map_version, key: key() })?;

        let mut body = &outcome;
        let mut backoff = RETRY_BACKOFF;
        loop {
            match self.shared.request(body.clone(), self.deadline).await {
                Ok(Answer::Committed(position)) => return Ok(Some(position)),
                Ok(Answer::Refused { .. }) => return Ok(None),
                Ok(Answer::Unknown) => body = &settle,
                Ok(Answer::TooOld | Answer::SessionEnded) => {
                    let text = "the primary no longer remembers this write";
                    return Err(ClientError::InDoubt(text.to_owned()));
                }
                Ok(Answer::Failed { text }) => return Err(ClientError::InDoubt(text)),
                Ok(_) => sleep(backoff.next_delay()).await,
                Err(RequestError::Disconnected) => body = &outcome,
                Err(RequestError::Failed(text)) => return Err(ClientError::InDoubt(text)),
            }
        }
    }

    /// Resends the write with a new sequence number, once the old attempt can no longer take
    /// effect.
    async fn resend_renamed(&mut self) -> Result<Answer, RequestError> {
        let Ok(sequence) = timeout_at(self.deadline, self.sequence.renew()).await else {
            let text = "the write was not sent again, because earlier ones are still open";
            return Ok(Answer::Failed { text: text.to_owned() });
        };
        self.sequence = sequence;
        self.resend().await
    }

    async fn resend(&mut self) -> Result<Answer, RequestError> {
        // ORDER: connect first, because a new connection may report a newer map.
        self.shared.connection(self.deadline).await?;
        self.map_version = self.map_version.max(self.shared.link.connector.map_version());

        let client = self.sequence.client;
        let changes = self.changes.clone();
        let request =
            write_request(self.level, client, self.sequence.number, self.map_version, changes);
        let body = request.encode().map_err(|error| RequestError::Failed(error.to_string()))?;
        self.shared.request(body, self.deadline).await
    }

    /// Acknowledges a committed write. A status answer does not say where its last record starts,
    /// so this computes it.
    fn committed_ack(&self, position: CommitPosition) -> WriteAck {
        let bytes = self.changes.last().map(record_bytes);
        let position = CommitPosition {
            lsn: Lsn(position.end.0.saturating_sub(bytes.unwrap_or(0))),
            ..position
        };
        WriteAck { position, epoch_nonce: None, is_committed: true }
    }
}

fn record_bytes(change: &Change) -> u64 {
    record_frame_bytes(match change {
        Change::Put { key, value } => Write::row_bytes(key, value),
        Change::Delete { key } => Write::row_bytes(key, &[]),
    })
}

impl Shared {
    /// Replaces the id of a session that has ended, unless another write has done so.
    fn begin_session(&self, ended: ClientId) -> Result<(), getrandom::Error> {
        let mut sequences = self.sequences.lock();
        if sequences.client == ended {
            sequences.client = random_id()?;
        }
        Ok(())
    }

    /// Returns the next number once it is close enough to the oldest open one.
    async fn next_sequence(self: &Arc<Self>) -> OpenSequence {
        // The semaphore is never closed. The permit returns when the oldest number is released.
        if let Ok(permit) = self.free_numbers.acquire().await {
            permit.forget();
        }
        self.open_sequence()
    }

    /// Takes the next number, for which the caller has a permit.
    fn open_sequence(self: &Arc<Self>) -> OpenSequence {
        let mut sequences = self.sequences.lock();
        sequences.last += 1;
        let number = sequences.last;
        sequences.open.insert(number);
        debug_assert!(number - sequences.oldest_open() < MAX_OPEN_WRITES);
        OpenSequence { shared: Arc::clone(self), client: sequences.client, number }
    }

    async fn request(&self, body: Bytes, deadline: Instant) -> Result<Answer, RequestError> {
        let connection = self.connection(deadline).await?;
        let response =
            connection.request(Service::Rows, body).map_err(|_| RequestError::Disconnected)?;
        self.wait_response(&connection, response, deadline).await
    }

    /// Waits for an answer. Forgets the connection if its replica is not the primary.
    async fn wait_response(
        &self,
        connection: &Arc<RpcConnection>,
        response: PendingResponse,
        deadline: Instant,
    ) -> Result<Answer, RequestError> {
        let result = tokio::select! {
            biased;
            result = timeout_at(deadline, response.wait()) => result,
            found = self.connect_elsewhere() => {
                *self.link.connection.lock() = Some(found);
                connection.close("another replica serves now");
                return Err(RequestError::Disconnected);
            }
        };

        let answer = match result {
            Ok(Ok(body)) => {
                Answer::decode(body).map_err(|error| RequestError::Failed(error.to_string()))?
            }
            Ok(Err(_)) => return Err(RequestError::Disconnected),
            Err(_) => {
                return Err(RequestError::Failed("the primary did not answer in time".to_owned()));
            }
        };

        if matches!(answer, Answer::NotPrimary { .. }) {
            let mut current = self.link.connection.lock();
            self.link.connector.skip_current();
            if current.as_ref().is_some_and(|current| Arc::ptr_eq(current, connection)) {
                *current = None;
            }
        }
        Ok(answer)
    }

    /// Waits until another replica serves, and returns a connection to it. A primary that is cut
    /// off sends no refusal, so waiting for it is not enough.
    ///
    /// Never completes if no other replica is known. That includes the coordinator's port, which
    /// waits for a primary itself.
    async fn connect_elsewhere(&self) -> Arc<RpcConnection> {
        if !self.link.connector.has_alternatives() {
            return std::future::pending().await;
        }

        loop {
            sleep(HEDGE_DELAY).await;
            // One task probes on behalf of all that wait.
            let Ok(_connecting) = self.link.connect_lock.try_lock() else { continue };
            if let Some(connection) = Box::pin(self.link.connector.connect_to_alternative()).await {
                return connection;
            }
        }
    }

    fn current_connection(&self) -> Option<Arc<RpcConnection>> {
        self.link.connection.lock().clone().filter(|connection| !connection.is_closed())
    }

    /// Returns the connection to the primary; connects if there is none.
    async fn connection(&self, deadline: Instant) -> Result<Arc<RpcConnection>, RequestError> {
        let mut last_error = "no connection to the primary yet".to_owned();
        let mut backoff = RETRY_BACKOFF;
        loop {
            if let Some(connection) = self.current_connection() {
                return Ok(connection);
            }

            let finding = timeout_at(deadline, async {
                let _connecting = self.link.connect_lock.lock().await;
                match self.current_connection() {
                    Some(connection) => Ok(connection),
                    None => Box::pin(self.connect()).await,
                }
            });

            match finding.await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => last_error = error.to_string(),
                Err(_) => return Err(self.timed_out(&last_error)),
            }

            let delay = backoff.next_delay();
            if Instant::now() + delay >= deadline {
                return Err(self.timed_out(&last_error));
            }
            sleep(delay).await;
        }
    }

    async fn connect(&self) -> Result<Arc<RpcConnection>, ServerError> {
        let connection = self.link.connector.connect().await?;
        *self.link.connection.lock() = Some(Arc::clone(&connection));
        Ok(connection)
    }

    fn timed_out(&self, last_error: &str) -> RequestError {
        RequestError::Failed(format!(
            "no answer within {} ms: {last_error}",
            self.request_timeout.as_millis()
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[tokio::test]
    async fn a_write_that_is_sent_again_keeps_its_room_from_a_queued_one() {
        let session = Client::new(ClientOptions::new(["127.0.0.1:1"])).unwrap().shared;
        let mut open = Vec::new();
        for _ in 0..MAX_OPEN_WRITES {
            open.push(session.next_sequence().await);
        }

        let mut context = Context::from_waker(Waker::noop());
        let mut queued = pin!(session.next_sequence());
        assert!(queued.as_mut().poll(&mut context).is_pending());

        let Poll::Ready(renewed) = pin!(open[0].renew()).poll(&mut context) else {
            panic!("it waits for a write that its own caller may hold");
        };
        assert_eq!(renewed.number, MAX_OPEN_WRITES + 1);
        assert!(queued.as_mut().poll(&mut context).is_pending());

        open.truncate(1);
        assert!(queued.poll(&mut context).is_ready());
    }
}
