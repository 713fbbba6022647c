//! The backup service, which serves a replica's log and snapshots for rebuilds, repairs and
//! comparisons.
//!
//! A dedicated thread answers the requests one at a time. The network thread thus never waits for a
//! disk, and all rebuilds together use at most one CPU core and the configured bandwidth. A client
//! that does not read its responses is disconnected.
//!
//! Only the requests for the replica's summary and its read index are answered on the network
//! thread, because they need no disk I/O. The summary lets a rebuild learn that its source was
//! deposed even if the source's backup thread hangs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_net::internals::ConnectionId;
use outrigger_net::internals::rpc::{ClientHandle, Reply, Services};
use outrigger_replica::internals::{
    ReplicaSource, ReplicaSummary, TransferRequest, TransferResponse, TransferServer,
};
use outrigger_replica::{Replica, StateStore};
use outrigger_wal::Micros;
use parking_lot::Mutex;

use super::HANG_LIMIT;
use super::repair_worker::RepairQueue;
use crate::error::Error;

/// Limit of queued requests. Further ones are refused for the moment.
const MAX_QUEUED_REQUESTS: usize = 128;
/// A client with more unread bytes of answers is disconnected. A rebuild requests half as much ahead.
const MAX_UNSENT_BYTES: u64 = 8 << 20;
/// Time between two checks for abandoned transfer sessions.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Queues requests for the backup thread. The default has no thread yet, and refuses them.
#[derive(Default)]
pub(crate) struct RequestDispatcher {
    served: Mutex<Option<ServedReplica>>,
}

#[derive(Clone)]
struct ServedReplica {
    replica: Replica,
    backup_queue: SyncSender<QueuedRequest>,
}

/// The thread that serves base backups and comparisons. It stops when this is dropped.
pub(crate) struct BackupThread {
    dispatcher: Arc<RequestDispatcher>,
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for BackupThread {
    fn drop(&mut self) {
        // ORDER: `stopping` is set before the queue is closed, because that wakes the thread.
        // Requests that are still queued get no answer.
        self.stopping.store(true, Ordering::Release);
        drop(self.dispatcher.served.lock().take());

        if let Some(thread) = self.thread.take() {
            // The thread may be delaying an answer to keep the rate.
            thread.thread().unpark();
            // A panic has already been reported.
            drop(thread.join());
        }
    }
}

type QueuedRequest = (TransferRequest, Reply<TransferRequest>);

impl RequestDispatcher {
    /// Adds this service, and the one that tells the release.
    pub(crate) fn add_to(self: &Arc<Self>, services: Services) -> Arc<Services> {
        let dispatcher = Arc::clone(self);
        let queue = move |request, reply| dispatcher.queue(request, reply);
        Arc::new(crate::release::serve_release(services).serve(queue))
    }

    fn queue(&self, request: TransferRequest, reply: Reply<TransferRequest>) {
        if reply.caller().queued_bytes() > MAX_UNSENT_BYTES {
            return reply.caller().hang_up();
        }

        let Some(served) = self.served.lock().clone() else {
            return reply.send(&TransferResponse::retry_later("the replica is not open"));
        };
        if request == TransferRequest::Summary {
            return reply.send(&TransferResponse::Summary(ReplicaSummary::of(&served.replica)));
        }
        if request == TransferRequest::ReadIndex {
            let replica = served.replica.clone();
            return served.replica.spawn(async move {
                let index = replica.read_index(HANG_LIMIT).await;
                let response =
                    index.map_or_else(TransferResponse::retry_later, TransferResponse::ReadIndex);
                reply.send(&response);
            });
        }

        let sent = served.backup_queue.try_send((request, reply));
        if let Err(TrySendError::Full((_, reply)) | TrySendError::Disconnected((_, reply))) = sent {
            reply.send(&TransferResponse::retry_later("too many requests are queued"));
        }
    }

    /// Starts to serve base backups of this replica, with at most `bytes_per_second` (0:
    /// unlimited).
    pub(crate) fn start_backups(
        self: &Arc<Self>,
        replica: &Replica,
        store: Arc<dyn StateStore>,
        repairs: RepairQueue,
        bytes_per_second: u64,
    ) -> Result<BackupThread, Error> {
        let identity = replica.identity();
        let source = ReplicaSource::new(replica.clone(), store);
        let seed = crate::process::random()?;
        let seed = u64::try_from(seed >> 64).unwrap_or_default();
        let server = TransferServer::new(identity, seed, bytes_per_second);
        let (sender, queue) = sync_channel(MAX_QUEUED_REQUESTS);
        let stopping = Arc::new(AtomicBool::new(false));
        let thread_stopping = Arc::clone(&stopping);
        let served = replica.clone();
        let thread = crate::process::spawn_thread("backup", move || {
            served.fail_on_panic(|| serve(server, source, &repairs, &queue, &thread_stopping));
        })?;

        *self.served.lock() =
            Some(ServedReplica { replica: replica.clone(), backup_queue: sender });
        Ok(BackupThread { dispatcher: Arc::clone(self), stopping, thread: Some(thread) })
    }
}

/// Answers requests until the queue is closed.
fn serve(
    mut server: TransferServer,
    mut source: ReplicaSource,
    repairs: &RepairQueue,
    queue: &Receiver<QueuedRequest>,
    stopping: &AtomicBool,
) {
    let started = Instant::now();
    let now = || Micros(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX));
    let mut clients: BTreeMap<ConnectionId, ClientHandle> = BTreeMap::new();

    while !stopping.load(Ordering::Acquire) {
        clients.retain(|connection, client| {
            let is_closed = client.is_closed();
            if is_closed {
                server.connection_closed(now(), *connection);
            }
            !is_closed
        });

        match queue.recv_timeout(EXPIRY_INTERVAL) {
            // A copy of the state can take long, so none is made for a client that has gone.
            Ok((_, reply)) if reply.caller().is_closed() => {}
            Ok((request, reply)) => {
                let connection = reply.caller().id();
                clients.entry(connection).or_insert_with(|| reply.caller().clone());

                loop {
                    let wait = server.not_before(&request).since(now());
                    if wait.is_zero() {
                        break;
                    }
                    if stopping.load(Ordering::Acquire) {
                        return;
                    }
                    std::thread::park_timeout(wait);
                }
                let response = server.answer(now(), connection, &mut source, &request);
                if let Some(block) = response.unreadable() {
                    repairs.check_block(block.at);
                }
                reply.send_parts(response.encode_parts());
            }
            Err(RecvTimeoutError::Timeout) => server.expire(now(), &mut source),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
