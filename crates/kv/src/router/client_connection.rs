//! Client connection of the router, with the memory that its requests take.
//!
//! A client that does not read its answers is told to retry, and is disconnected if it keeps
//! sending. Memory is reserved for each request, and released when the last user of the reservation
//! drops it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use outrigger_net::internals::rpc::ClientHandle;
use outrigger_wal::ShardId;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::Router;
use super::write_queue::RoutedRequest;
use crate::protocol::Answer;

/// A client with more unread answer bytes than this is told to retry.
const MAX_UNREAD_BYTES: u64 = 256 << 10;
/// How often a client is told to retry before it is disconnected.
const MAX_BUSY_ANSWERS: usize = 1024;
/// Clients that hold no more than this are served before those that hold more.
pub(super) const SMALL_BYTES: u64 = 64 << 10;

pub(super) struct ClientConnection {
    pub(super) connection: ClientHandle,
    requests: AtomicUsize,
    bytes: AtomicU64,
    /// How often the client was told to retry since it last read its answers.
    busy_answers: AtomicUsize,
    closed: AtomicBool,
    pub(super) write_queues: Mutex<BTreeMap<ShardId, UnboundedSender<RoutedRequest>>>,
}

impl ClientConnection {
    pub(super) fn new(connection: ClientHandle) -> Arc<Self> {
        Arc::new(Self {
            connection,
            requests: AtomicUsize::new(0),
            bytes: AtomicU64::new(0),
            busy_answers: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            write_queues: Mutex::default(),
        })
    }

    /// Whether the client reads its answers, or was not told to retry too often. Otherwise
    /// disconnects it.
    pub(super) fn accepts_request(&self) -> bool {
        if !self.is_behind() {
            self.busy_answers.store(0, Ordering::Relaxed);
            return true;
        }
        if self.busy_answers.fetch_add(1, Ordering::Relaxed) < MAX_BUSY_ANSWERS {
            return true;
        }

        self.hang_up();
        false
    }

    /// Reserves memory for a request; `None` if the client must retry later.
    pub(super) fn reserve(
        self: &Arc<Self>,
        router: &Arc<Router>,
        bytes: u64,
    ) -> Option<Reservation> {
        let options = &router.options;
        if self.is_behind() || self.requests.load(Ordering::SeqCst) >= options.requests_per_client {
            return None;
        }

        let own_bytes = self.bytes.load(Ordering::SeqCst);
        let is_small = own_bytes.saturating_add(bytes) <= SMALL_BYTES;
        let allowance = if is_small { options.total_bytes / 4 } else { 0 };
        let total_limit = options.total_bytes.saturating_add(allowance);
        let total = router.pending_bytes.load(Ordering::SeqCst);
        if own_bytes >= options.bytes_per_client || total.saturating_add(bytes) > total_limit {
            return None;
        }

        self.requests.fetch_add(1, Ordering::SeqCst);
        self.bytes.fetch_add(bytes, Ordering::SeqCst);
        router.pending_bytes.fetch_add(bytes, Ordering::SeqCst);
        Some(Reservation { router: Arc::clone(router), client: Arc::clone(self), bytes })
    }

    pub(super) fn answer(&self, op: u64, answer: &Answer) {
        crate::service::respond(&self.connection, op, answer);
    }

    pub(super) fn hang_up(&self) {
        self.on_closed();
        self.connection.hang_up();
    }

    /// Drops the client's writes that have not been forwarded yet.
    pub(super) fn on_closed(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.write_queues.lock().clear();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    pub(super) fn unread_bytes(&self) -> u64 {
        self.connection.queued_bytes()
    }

    pub(super) fn is_behind(&self) -> bool {
        self.unread_bytes() > MAX_UNREAD_BYTES
    }
}

/// Memory of one request, released when this is dropped.
pub(super) struct Reservation {
    router: Arc<Router>,
    client: Arc<ClientConnection>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.router.pending_bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        self.client.bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        self.client.requests.fetch_sub(1, Ordering::SeqCst);
    }
}
