//! TCP connections between the openraft nodes. Appends are pipelined on one connection.

use std::fmt::Display;
use std::future::Future;
use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{SinkExt, Stream, StreamExt};
use openraft::alias::{LogIdOf, SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::bytes::Bytes;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};
use tokio_util::task::AbortOnDropHandle;

use super::{Raft, TypeConfig};
use crate::engine::AnyError;

type Appended =
    Result<Result<Option<LogIdOf<TypeConfig>>, AppendError<TypeConfig>>, RPCError<TypeConfig>>;

/// The first frame of a connection tells its purpose.
const APPENDS: &[u8] = b"appends";
const VOTE: &[u8] = b"vote";

struct Connection {
    reader: FramedRead<OwnedReadHalf, LengthDelimitedCodec>,
    writer: FramedWrite<OwnedWriteHalf, LengthDelimitedCodec>,
}

/// Creates the connections to the other nodes.
pub(super) struct Connections;

/// Another node, and the connection to it while no stream of appends uses that.
pub(super) struct Peer {
    address: String,
    idle: Option<Connection>,
}

/// A stream of appends that were sent, and of their responses.
struct Session<'s> {
    peer: &'s mut Peer,
    reader: FramedRead<OwnedReadHalf, LengthDelimitedCodec>,
    sending: AbortOnDropHandle<io::Result<Sent>>,
    sent: Option<Sent>,
    received: u64,
}

/// The end of the requests: how many there were, and where the next session can continue.
struct Sent {
    writer: FramedWrite<OwnedWriteHalf, LengthDelimitedCodec>,
    count: u64,
}

fn encode<T: Serialize>(value: &T) -> io::Result<Bytes> {
    postcard::to_vec(value).map(Bytes::from).map_err(io::Error::other)
}

fn decode<T: DeserializeOwned>(frame: Option<io::Result<impl AsRef<[u8]>>>) -> io::Result<T> {
    let frame = frame.ok_or(io::ErrorKind::UnexpectedEof)??;
    postcard::from_bytes(frame.as_ref()).map_err(io::Error::other)
}

fn unreachable(error: impl Display) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

impl Connection {
    fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.into_split();
        let codec = LengthDelimitedCodec::new;
        Ok(Self {
            reader: FramedRead::new(reader, codec()),
            writer: FramedWrite::new(writer, codec()),
        })
    }

    async fn open(address: &str, purpose: &'static [u8]) -> io::Result<Self> {
        let mut connection = Self::new(TcpStream::connect(address).await?)?;
        connection.writer.send(Bytes::from_static(purpose)).await?;
        Ok(connection)
    }
}

/// Serves the other nodes in the background.
pub(super) async fn listen(address: &str, raft: Raft) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let raft = raft.clone();
            // An error closes the connection, and the other node opens a new one.
            tokio::spawn(async move { drop(serve(raft, stream).await) });
        }
    });
    Ok(())
}

/// Waits up to a minute until another process listens at this address.
pub(super) async fn wait_for_listener(address: &str) -> io::Result<()> {
    let attempts = async {
        while TcpStream::connect(address).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    Ok(timeout(Duration::from_secs(60), attempts).await?)
}

async fn serve(raft: Raft, stream: TcpStream) -> Result<(), AnyError> {
    let Connection { mut reader, mut writer } = Connection::new(stream)?;
    if reader.next().await.ok_or("no purpose")??[..] == *VOTE {
        let response = raft.vote(decode(reader.next().await)?).await?;
        return Ok(writer.send(encode(&response)?).await?);
    }

    let requests = stream::unfold(reader, |mut reader| async {
        let request = decode(reader.next().await).ok()?;
        Some((request, reader))
    });

    let mut responses = std::pin::pin!(raft.stream_append(requests));
    while let Some(response) = responses.next().await {
        let response: StreamAppendResult<TypeConfig> = response?.map_err(Into::into);
        writer.send(encode(&response)?).await?;
    }
    Ok(())
}

impl RaftNetworkFactory<TypeConfig> for Connections {
    type Network = Peer;

    async fn new_client(&mut self, _: u64, node: &BasicNode) -> Peer {
        Peer { address: node.addr.clone(), idle: None }
    }
}

impl NetStreamAppend<TypeConfig> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        mut requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let Connection { reader, mut writer } = match self.idle.take() {
                Some(idle) => idle,
                None => Connection::open(&self.address, APPENDS).await.map_err(unreachable)?,
            };
            let sending = tokio::spawn(async move {
                let mut count = 0;
                while let Some(request) = requests.next().await {
                    writer.send(encode(&request)?).await?;
                    count += 1;
                }
                Ok(Sent { writer, count })
            });

            let sending = AbortOnDropHandle::new(sending);
            let session = Session { peer: self, reader, sending, sent: None, received: 0 };
            Ok(stream::unfold(Some(session), |session| async { session?.next().await }).boxed())
        })
    }
}

impl<'s> Session<'s> {
    /// Returns the next response. After an error, the connection is closed.
    async fn next(mut self) -> Option<(Appended, Option<Session<'s>>)> {
        loop {
            if let Some(Sent { writer, .. }) = self.sent.take_if(|sent| sent.count == self.received)
            {
                self.peer.idle = Some(Connection { reader: self.reader, writer });
                return None;
            }

            tokio::select! {
                sent = &mut self.sending, if self.sent.is_none() => match sent {
                    Ok(Ok(sent)) => self.sent = Some(sent),
                    Ok(Err(error)) => return Some((Err(unreachable(error)), None)),
                    Err(error) => return Some((Err(unreachable(error)), None)),
                },
                frame = self.reader.next() => {
                    self.received += 1;
                    return match decode::<StreamAppendResult<TypeConfig>>(frame) {
                        Ok(response) => Some((Ok(response.map_err(Into::into)), Some(self))),
                        Err(error) => Some((Err(unreachable(error)), None)),
                    };
                }
            }
        }
    }
}

impl NetVote<TypeConfig> for Peer {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let vote = async {
            let mut connection = Connection::open(&self.address, VOTE).await?;
            connection.writer.send(encode(&request)?).await?;
            decode(connection.reader.next().await)
        };
        vote.await.map_err(unreachable)
    }
}

impl NetSnapshot<TypeConfig> for Peer {
    type SnapshotData = ();

    async fn full_snapshot(
        &mut self,
        _: VoteOf<TypeConfig>,
        _: SnapshotOf<TypeConfig, ()>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(StreamingError::Unreachable(Unreachable::from_string("there are no snapshots")))
    }
}

impl NetTransferLeader<TypeConfig> for Peer {
    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(unreachable("the leader stays"))
    }
}

impl NetBackoff<TypeConfig> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}
