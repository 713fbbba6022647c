//! The backup service of an instance: it serves base backups and comparisons beside the requests of
//! its clients.
//!
//! The network thread never waits for a disk. A thread of its own answers these requests one after
//! the other, so all rebuilds together use at most one processor and the configured rate. A client
//! that does not read its answers is disconnected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_net::rpc::{ClientHandle, RequestHandler, Service, Services};
use outrigger_replica::compare::{self, CompareServer};
use outrigger_replica::rebuild::protocol::{BackupRequest, BackupResponse};
use outrigger_replica::rebuild::{BackupServer, BackupServerOptions, ReplicaBackupSource};
use outrigger_replica::runtime::Replica;
use outrigger_replica::store::StateStore;
use outrigger_wal::Micros;
use parking_lot::Mutex;

use crate::error::Error;
use crate::repair_worker::RepairQueue;

/// Limit of queued requests. Further ones are refused for the moment.
const MAX_QUEUED_REQUESTS: usize = 16;
/// A client with more unread bytes of answers is disconnected.
const MAX_UNSENT_BYTES: u64 = 4 << 20;
/// Time between two checks for abandoned sessions.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Queues requests for the backup thread. The default has no thread yet, and refuses them.
#[derive(Default)]
pub(crate) struct RequestDispatcher {
    backup_queue: Mutex<Option<SyncSender<QueuedRequest>>>,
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
        drop(self.dispatcher.backup_queue.lock().take());
        if let Some(thread) = self.thread.take() {
            // The thread may be delaying an answer to keep the rate.
            thread.thread().unpark();
            // A panic has already been reported.
            drop(thread.join());
        }
    }
}

struct QueuedRequest {
    caller: ClientHandle,
    op: u64,
    body: Bytes,
}

impl RequestDispatcher {
    /// Adds this service, and the one that tells the release.
    pub(crate) fn add_to(self: &Arc<Self>, services: Services) -> Arc<Services> {
        Arc::new(
            crate::release::serve(services)
                .serve_encoded(Service::ReplicaReads, Arc::clone(self) as _),
        )
    }

    /// Starts to serve base backups of this replica, with at most `bytes_per_second` (0:
    /// unlimited).
    ///
    /// # Errors
    /// The operating system's.
    pub(crate) fn start_backups(
        self: &Arc<Self>,
        replica: &Replica,
        store: Arc<dyn StateStore>,
        repairs: RepairQueue,
        bytes_per_second: u64,
    ) -> Result<BackupThread, Error> {
        let identity = replica.identity();
        let backup_source = ReplicaBackupSource::new(replica.clone(), store);
        let seed = crate::data_dir::random()?;
        let seed = u64::try_from(seed >> 64).unwrap_or_default();
        let mut options = BackupServerOptions::default();
        options.bytes_per_second = bytes_per_second;
        let source = BackupServer::new(identity, seed, options);
        let (questions, queue) = sync_channel(MAX_QUEUED_REQUESTS);
        let stopping = Arc::new(AtomicBool::new(false));
        let thread_stopping = Arc::clone(&stopping);
        let thread = crate::process::spawn_thread("backup", move || {
            serve(source, backup_source, &repairs, &queue, &thread_stopping)
        })?;
        *self.backup_queue.lock() = Some(questions);
        Ok(BackupThread { dispatcher: Arc::clone(self), stopping, thread: Some(thread) })
    }
}

impl RequestHandler for RequestDispatcher {
    fn request(&self, caller: &ClientHandle, op: u64, body: Bytes) {
        let is_audit = compare::protocol::is_request(&body);
        if caller.queued_bytes() > MAX_UNSENT_BYTES {
            return caller.hang_up();
        }
        let request = QueuedRequest { caller: caller.clone(), op, body };
        let sent = match &*self.backup_queue.lock() {
            Some(questions) => questions.try_send(request),
            None => Err(TrySendError::Full(request)),
        };
        if sent.is_err() {
            let text = "too many requests are queued; retry later".to_owned();
            if is_audit {
                let refusal = compare::protocol::CompareResponse::Refused { reason: text };
                return caller.respond(op, refusal.encode().unwrap_or_default());
            }
            respond(caller, op, &BackupResponse::Refused { retryable: true, reason: text });
        }
    }
}

/// Answers requests until the queue is closed.
fn serve(
    mut source: BackupServer,
    mut backup_source: ReplicaBackupSource,
    repairs: &RepairQueue,
    queue: &Receiver<QueuedRequest>,
    stopping: &AtomicBool,
) {
    let started = Instant::now();
    let now = || Micros(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX));
    let mut compare_server = CompareServer::default();
    while !stopping.load(Ordering::Acquire) {
        // While a client processes its last answer, the next one is prepared.
        let next = match queue.try_recv() {
            Ok(request) => Ok(request),
            Err(_) if source.prefetch() => continue,
            Err(_) => queue.recv_timeout(EXPIRY_INTERVAL),
        };
        match next {
            Ok(QueuedRequest { caller, op, body }) if compare::protocol::is_request(&body) => {
                let response = match compare::protocol::CompareRequest::decode(body) {
                    Ok(ask) => {
                        let response = compare_server.answer(now(), &mut backup_source, &ask);
                        response
                            .unreadable()
                            .into_iter()
                            .for_each(|bad| repairs.check_block(bad.at));
                        response
                    }
                    Err(error) => {
                        compare::protocol::CompareResponse::Refused { reason: error.to_string() }
                    }
                };
                caller.respond(op, response.encode().unwrap_or_default());
            }
            Ok(QueuedRequest { caller, op, body }) => {
                // An answer is delayed until the rate permits it.
                while let wait @ 1.. = source.next_response_at().since(now()) {
                    if stopping.load(Ordering::Acquire) {
                        return;
                    }
                    std::thread::park_timeout(Duration::from_micros(wait));
                }
                let response = match BackupRequest::decode(body) {
                    Ok(ask) => source.answer(now(), &mut backup_source, ask),
                    Err(error) => {
                        BackupResponse::Refused { retryable: false, reason: error.to_string() }
                    }
                };
                respond(&caller, op, &response);
            }
            Err(RecvTimeoutError::Timeout) => {
                source.expire(now(), &mut backup_source);
                compare_server.expire(now());
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn respond(caller: &ClientHandle, op: u64, response: &BackupResponse) {
    let too_long = |error: outrigger_net::codec::CodecError| {
        BackupResponse::Refused { retryable: false, reason: error.to_string() }.encode()
    };
    if let Ok(body) = response.encode().or_else(too_long) {
        caller.respond(op, body);
    }
}
