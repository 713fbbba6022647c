//! Forwards the small writes that wait at the same time in one request, and answers them together.
//!
//! A request costs both nodes several times as much as the write that it carries. Like the log's
//! group commit, a batch is held until the writers of the previous ones have resumed, because most
//! of them write again. A lone writer is never held.
//!
//! A task of the node sends the batch, because a writer that is no longer polled would hold up all
//! the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::{Encoding, Reply, RpcConnection, RpcError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::forwarded_write::ForwardedWrite;
use super::forwarding::{Forwarder, LATE_ANSWER, UNEXPECTED_ANSWER, send};
use super::protocol::{NodeRequest, NodeResponse, WireToken};
use crate::group::local_node::LocalNode;
use crate::overload::Permit;
use crate::state_machine::CommandEncoding;
use crate::state_machine::write::MAX_MESSAGE_BYTES;

/// A larger command gains nothing from a batch.
const MAX_COMMAND_BYTES: usize = 16 << 10;
/// LIMIT: the replies that the primary holds for one request.
const MAX_WRITES: usize = 256;
/// With the heads of [`MAX_WRITES`] writes, this fits into a message.
const MAX_BATCH_BYTES: usize = 512 << 10;
/// The longest wait for the writers of earlier batches, whose runtime may be busy.
const MAX_HOLD: Duration = Duration::from_millis(1);

/// The sender's side.
pub(crate) struct WriteBatches {
    local: Arc<LocalNode>,
    forwarder: Arc<Forwarder>,
    encoding: CommandEncoding,
    waiting: Mutex<Vec<(ForwardedWrite, Writer)>>,
    /// Has a receiver for each writer that has not taken its answer yet.
    resuming: watch::Sender<()>,
}

struct Writer {
    deadline: Instant,
    /// The write counts until it is answered, even if its future is dropped.
    _permit: Arc<Permit>,
    answer: oneshot::Sender<Outcome>,
}

/// `None` if the write was not sent.
type Outcome = Option<(NodeResponse, watch::Receiver<()>)>;

/// What a [`NodeRequest::WriteBatch`] carries.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardedWrites(pub(super) Vec<ForwardedWrite>);

/// What a [`NodeResponse::Answers`] carries.
#[derive(Serialize, Deserialize)]
pub(crate) struct Answers(Vec<Answer>);

/// Postcard is several times faster than the CBOR of other requests, but the fields cannot change.
macro_rules! encode_with_postcard {
    ($($type:ty),*) => {$(
        impl Encoding for $type {
            fn encode(&self) -> Result<Bytes, CodecError> {
                postcard::to_vec(self).map(Bytes::from).map_err(|_| MALFORMED)
            }

            fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
                let batch = postcard::from_bytes_exact::<Self>(bytes).ok();
                batch.filter(|batch| batch.0.len() <= MAX_WRITES).ok_or(MALFORMED)
            }
        }
    )*};
}

encode_with_postcard!(ForwardedWrites, Answers);

const MALFORMED: CodecError = CodecError::Malformed { what: "it is no batch of writes" };

#[derive(Serialize, Deserialize)]
enum Answer {
    Written(Bytes, WireToken),
    /// An encoded [`NodeResponse`].
    Other(Bytes),
}

impl WriteBatches {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        forwarder: Arc<Forwarder>,
        encoding: CommandEncoding,
    ) -> Arc<Self> {
        let resuming = watch::Sender::new(());
        Arc::new(Self { local, forwarder, encoding, waiting: Mutex::default(), resuming })
    }

    /// Sends a write to the primary, in a batch if possible, and waits for the answer.
    pub(super) async fn forward(
        self: &Arc<Self>,
        write: ForwardedWrite,
        deadline: Instant,
        permit: &Arc<Permit>,
    ) -> NodeResponse {
        if let Some(answered) = self.add(&write, deadline, permit) {
            match timeout_at(deadline, answered).await {
                Ok(Ok(Some((response, _resuming)))) => return response,
                Ok(Ok(None)) => {}
                Ok(Err(_)) => return NodeResponse::InDoubt("this node is closing".to_owned()),
                Err(_) => return NodeResponse::InDoubt(LATE_ANSWER.to_owned()),
            }
        }

        // Boxed, because this large future would otherwise be part of every forwarded write.
        let request = write.into_request(self.encoding);
        let permit = Some(Arc::clone(permit));
        Box::pin(self.forwarder.forward(&self.local, &request, deadline, permit)).await
    }

    /// Returns `None` if the write has to be sent alone.
    fn add(
        self: &Arc<Self>,
        write: &ForwardedWrite,
        deadline: Instant,
        permit: &Arc<Permit>,
    ) -> Option<oneshot::Receiver<Outcome>> {
        if write.command.len() > MAX_COMMAND_BYTES {
            return None;
        }

        // While a write waits for a connection, it can still be sure that nothing was written.
        let mut waiting = self.waiting.lock();
        let is_first = waiting.is_empty();
        if is_first {
            self.forwarder.connection_for_batches(&self.local)?;
        }

        let (answer, answered) = oneshot::channel();
        waiting.push((write.clone(), Writer { deadline, _permit: Arc::clone(permit), answer }));
        drop(waiting);

        if is_first {
            self.forwarder.tasks.spawn(Arc::clone(self).send_waiting());
        }
        Some(answered)
    }

    async fn send_waiting(self: Arc<Self>) {
        timeout(MAX_HOLD, self.resuming.closed()).await.ok();
        let mut waiting = std::mem::take(&mut *self.waiting.lock());

        // After a failover, a named write stops waiting for the old primary sooner.
        waiting.sort_by_key(|(write, _)| write.name.is_some());
        let mut waiting = waiting.into_iter().peekable();
        while let Some(first) = waiting.next() {
            let is_named = first.0.name.is_some();
            let mut bytes = first.0.command.len();
            let mut fits = |(write, _): &(ForwardedWrite, Writer)| {
                bytes += write.command.len();
                bytes <= MAX_BATCH_BYTES && write.name.is_some() == is_named
            };
            let rest = std::iter::from_fn(|| waiting.next_if(&mut fits));

            let (writes, writers) = std::iter::once(first).chain(rest).take(MAX_WRITES).unzip();
            tokio::spawn(Arc::clone(&self).exchange(writes, writers));
        }
    }

    async fn exchange(self: Arc<Self>, writes: Vec<ForwardedWrite>, writers: Vec<Writer>) {
        let is_unrepeatable = writes.iter().any(|write| write.name.is_none());
        let deadline = writers.iter().map(|writer| writer.deadline).max();
        let mut writers = writers.into_iter();

        let sent = self.forwarder.connection_for_batches(&self.local).and_then(|to| {
            let writes = ForwardedWrites(writes).encode().ok()?;
            let request = NodeRequest::WriteBatch { encoding: self.encoding, writes };
            Some((send(&to.connection, &request).ok()?, to))
        });
        let Some(((pending, to), deadline)) = sent.zip(deadline) else {
            return writers.for_each(|writer| drop(writer.answer.send(None)));
        };

        let connection = Arc::clone(&to.connection);
        let answers = async {
            let first = NodeResponse::decode(&pending.wait().await?)?;
            self.hand_out(first, &connection, &mut writers).await
        };
        let for_the_rest = to.answer(is_unrepeatable, deadline, answers).await;
        writers.for_each(|writer| self.answer(writer, for_the_rest.clone()));
    }

    /// Answers writers for as long as answers come, and returns the response for any that are left.
    async fn hand_out(
        &self,
        mut response: NodeResponse,
        connection: &RpcConnection,
        writers: &mut impl Iterator<Item = Writer>,
    ) -> Result<NodeResponse, RpcError> {
        let unexpected = || NodeResponse::InDoubt(UNEXPECTED_ANSWER.to_owned());
        let mut is_first = true;
        loop {
            let NodeResponse::Answers { answers, rest } = response else {
                // Only the first response can say that nothing was written.
                let is_refusal = is_first && matches!(response, NodeResponse::NotWritten(_));
                return Ok(if is_refusal { response } else { unexpected() });
            };
            let Answers(answers) = Answers::decode(&answers)?;

            // ORDER: the hold lasts until all are answered, even if the first resumes at once.
            let holding = self.resuming.subscribe();
            for (answer, writer) in answers.into_iter().zip(&mut *writers) {
                let response = match answer {
                    Answer::Written(reply, token) => NodeResponse::Written(reply, token),
                    Answer::Other(bytes) => NodeResponse::decode(&bytes).unwrap_or(unexpected()),
                };
                self.answer(writer, response);
            }
            drop(holding);

            let Some(rest) = rest else { return Ok(unexpected()) };
            response = connection.call(&NodeRequest::MoreAnswers(rest)).await?;
            is_first = false;
        }
    }

    fn answer(&self, writer: Writer, response: NodeResponse) {
        // The writer may have stopped waiting.
        writer.answer.send(Some((response, self.resuming.subscribe()))).ok();
    }
}

/// The primary's side: the batches whose answers have not fitted into one message.
#[derive(Default)]
pub(super) struct UnsentAnswers(Mutex<Unsent>);

#[derive(Default)]
struct Unsent {
    last_id: u64,
    by_id: BTreeMap<u64, oneshot::Sender<Reply<NodeRequest>>>,
}

impl UnsentAnswers {
    /// Sends the responses to a batch, each message when the sender has asked for it.
    pub(super) async fn send(
        &self,
        responses: Vec<NodeResponse>,
        mut reply: Reply<NodeRequest>,
        patience: Duration,
    ) {
        let mut answers = responses.into_iter().map(Answer::from).peekable();
        loop {
            // The first answer always fits.
            let mut bytes = 0;
            let mut fits = |answer: &Answer| {
                bytes += answer.bytes();
                bytes <= MAX_MESSAGE_BYTES.max(answer.bytes())
            };
            let page = Answers(std::iter::from_fn(|| answers.next_if(&mut fits)).collect());
            let page = page.encode().unwrap_or_default();

            if answers.peek().is_none() {
                return reply.send(&NodeResponse::Answers { answers: page, rest: None });
            }

            let (id, asked) = self.expect();
            reply.send(&NodeResponse::Answers { answers: page, rest: Some(id) });
            let asked = timeout(patience, asked).await;
            self.0.lock().by_id.remove(&id);

            let Ok(Ok(next)) = asked else { return };
            reply = next;
        }
    }

    fn expect(&self) -> (u64, oneshot::Receiver<Reply<NodeRequest>>) {
        let (ask, asked) = oneshot::channel();
        let mut unsent = self.0.lock();
        unsent.last_id += 1;
        let id = unsent.last_id;
        unsent.by_id.insert(id, ask);
        (id, asked)
    }

    /// Handles [`NodeRequest::MoreAnswers`].
    pub(super) fn ask(&self, id: u64, reply: Reply<NodeRequest>) {
        let batch = self.0.lock().by_id.remove(&id);
        let unanswered = match batch {
            Some(batch) => batch.send(reply).err(),
            None => Some(reply),
        };
        if let Some(reply) = unanswered {
            reply.send(&NodeResponse::InDoubt("its answer has expired".to_owned()));
        }
    }
}

impl Answer {
    const fn bytes(&self) -> usize {
        let (Self::Written(bytes, _) | Self::Other(bytes)) = self;
        bytes.len()
    }
}

impl From<NodeResponse> for Answer {
    fn from(response: NodeResponse) -> Self {
        match response {
            NodeResponse::Written(reply, token) => Self::Written(reply, token),
            other => Self::Other(other.encode().unwrap_or_default()),
        }
    }
}
