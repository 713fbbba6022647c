//! Fetches a mirror's snapshot for a primary whose clones are slow.
//!
//! The node's core chooses the mirror and confirms its state. The thread that writes the snapshot
//! leads the steps, and waits while the node's tasks do what needs the network.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use outrigger_net::internals::rpc::{Call, Encoding, PendingResponse, RpcConnection, RpcTarget};
use outrigger_replica::internals::{ChunkRange, ListedFile, TransferRequest, TransferResponse};
use outrigger_wal::Lsn;
use tokio::runtime::Handle;

use crate::group::local_node::LocalNode;
use crate::node_core::{CopyPurpose, NodeRole, Request, Response};
use crate::state_machine::{FetchSnapshot, MirrorSnapshots, SNAPSHOT_FILE};

/// How many chunks are requested ahead. The mirror disconnects a client that has twice as many
/// unread.
const CHUNKS_AHEAD: usize = 16;
/// A mirror that takes longer for one step is considered hung. The primary then clones its state,
/// because its log would otherwise grow for ever.
const SHORTEST_LIMIT: Duration = Duration::from_secs(60);
const SLOWEST_BYTES_PER_SECOND: u64 = 1 << 20;

pub(crate) struct GroupMirrors {
    /// A reader may keep the store, and so this, after the node has closed.
    pub(crate) local: Weak<LocalNode>,
    pub(crate) tasks: Handle,
}

impl MirrorSnapshots for GroupMirrors {
    fn offer(&self, applied: Lsn, likely_bytes: u64) -> Option<FetchSnapshot<'_>> {
        let limit = SHORTEST_LIMIT + Duration::from_secs(likely_bytes / SLOWEST_BYTES_PER_SECOND);
        match self.ask_core(CopyPurpose::Snapshot, limit) {
            Ok(Response::FetchFrom(mirror)) => {
                Some(Box::new(move |file| self.fetch(mirror, applied, limit, file)))
            }
            _ => None,
        }
    }
}

impl GroupMirrors {
    fn fetch(
        &self,
        mirror: RpcTarget,
        applied: Lsn,
        limit: Duration,
        to: &mut dyn Write,
    ) -> io::Result<()> {
        let instance = mirror.instance;
        let (connection, session, files) =
            self.wait(limit, |local| open(local, mirror, applied))??;
        let (file, bytes) = match files.iter().position(|file| file.name == SNAPSHOT_FILE) {
            Some(file) => (file, files[file].bytes),
            None => {
                return Err(io::Error::other("the mirror's snapshot is of another kind of state"));
            }
        };

        let mut ranges = ChunkRange::of_file(file, bytes);
        let mut requested = VecDeque::new();
        loop {
            for range in ranges.by_ref().take(CHUNKS_AHEAD - requested.len()) {
                let request = TransferRequest::ReadChunk { session, range, known: Vec::new() };
                requested.push_back(send(&connection, &request)?);
            }

            let Some(pending) = requested.pop_front() else { break };
            match self.wait(limit, |_| receive(pending))?? {
                TransferResponse::Chunk { bytes, .. } => to.write_all(&bytes)?,
                other => return Err(refusal(other)),
            }
        }

        if self.ask_core(CopyPurpose::Confirmation(instance), limit)? != Response::Done {
            return Err(io::Error::other("no majority has confirmed the mirror's state"));
        }

        // ORDER: the session ends only now. A mirror that was rebuilt meanwhile does not know it, and
        // the state that was confirmed would then not be the one in the snapshot.
        let pending = send(&connection, &TransferRequest::ReleaseSnapshot { session })?;
        match self.wait(limit, |_| receive(pending))?? {
            TransferResponse::Done => Ok(()),
            other => Err(refusal(other)),
        }
    }

    fn ask_core(&self, purpose: CopyPurpose, limit: Duration) -> io::Result<Response> {
        self.wait(limit, |local| async move { local.inbox.request(Request::Copy(purpose)).await })
    }

    /// Runs a step on the node's tasks, for as long as the node is the primary. A mirror clones its
    /// own state, and a replica that closes waits for this thread.
    fn wait<F>(
        &self,
        limit: Duration,
        step: impl FnOnce(Arc<LocalNode>) -> F,
    ) -> io::Result<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let not_primary = || io::Error::other("this node is no longer the primary");
        let is_serving = |local: &Arc<LocalNode>| local.member().is_some_and(|it| it.is_serving());
        let local = self.local.upgrade().filter(is_serving).ok_or_else(not_primary)?;

        let mut status = local.status.subscribe();
        let step = step(local);
        let (done, outcome) = mpsc::sync_channel(1);
        self.tasks.spawn(async move {
            tokio::select! {
                output = tokio::time::timeout(limit, step) => drop(done.send(output)),
                _ = status.wait_for(|status| status.role != NodeRole::Primary) => {}
            }
        });
        let output = outcome.recv().map_err(|_| not_primary())?;
        output.map_err(|_| io::Error::other(format!("the mirrors have not answered in {limit:?}")))
    }
}

/// Has the mirror take a snapshot once it has applied the log up to `applied`. Returns the transfer
/// session and its files.
async fn open(
    local: Arc<LocalNode>,
    mirror: RpcTarget,
    applied: Lsn,
) -> io::Result<(RpcConnection, u64, Vec<ListedFile>)> {
    let connection =
        RpcConnection::connect(&mirror, local.tls()).await.map_err(io::Error::other)?;
    let request = TransferRequest::OpenSnapshot { target: local.instance, applied };

    // The mirror may be cloning for a snapshot of its own, so the caller's limit is the only one.
    loop {
        match receive(send(&connection, &request)?).await? {
            TransferResponse::SnapshotOpened { session, files } => {
                return Ok((connection, session, files));
            }
            TransferResponse::Refused { retryable: true, .. } => {
                tokio::time::sleep(crate::node_core::RETRY_INTERVAL).await;
            }
            other => return Err(refusal(other)),
        }
    }
}

fn send(connection: &RpcConnection, request: &TransferRequest) -> io::Result<PendingResponse> {
    let body = request.encode().map_err(io::Error::other)?;
    connection.request(request.service(), body).map_err(io::Error::other)
}

async fn receive(pending: PendingResponse) -> io::Result<TransferResponse> {
    let body = pending.wait().await.map_err(io::Error::other)?;
    TransferResponse::decode(&body).map_err(io::Error::other)
}

fn refusal(response: TransferResponse) -> io::Error {
    match response {
        TransferResponse::Refused { reason, .. } | TransferResponse::SessionGone(reason) => {
            io::Error::other(format!("the mirror has refused: {reason}"))
        }
        _ => io::Error::other("the mirror sent an unexpected answer"),
    }
}
