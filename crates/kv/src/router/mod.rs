//! Router: accepts client requests at the coordinator's port, and forwards each to the acting
//! primary of the shard that owns its row.
//!
//! - The router remembers no writes. If the connection to a primary breaks, the write is answered
//!   as in doubt, and its client settles it.
//! - While a shard has no primary, its requests wait for a bounded time. They continue as soon as
//!   there is one.
//! - Writes of one connection to one shard are sent in arrival order, also when they have to be
//!   sent again.
//! - Memory is bounded, for each client and in total.

mod client_connection;
mod forward;
mod merge;
#[cfg(test)]
mod tests;
mod write_queue;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use client_connection::{ClientConnection, SMALL_BYTES};
use outrigger_cluster::internals::RoutedRequests;
use outrigger_net::Tls;
use outrigger_net::internals::ConnectionId;
use outrigger_net::internals::rpc::{ClientHandle, RequestHandler};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use write_queue::RoutedRequest;

use super::connection_pool::ConnectionPool;
use super::protocol::{Answer, BucketOwners, Change, Request};
use super::routes::{RouteReceiver, Routes};

/// Passes the requests of clients to a router.
pub(crate) struct RouterRequests(pub(crate) Arc<Router>);

impl RequestHandler for RouterRequests {
    fn request(&self, client: &ClientHandle, op: u64, body: Bytes) {
        let client = self.0.clients.lock().get(&client.id()).cloned();
        if let Some(client) = client {
            self.0.request(&client, op, body);
        }
    }
}

impl RoutedRequests for RouterRequests {
    fn connected(&self, client: &ClientHandle) {
        self.0.clients.lock().insert(client.id(), ClientConnection::new(client.clone()));
    }

    fn disconnected(&self, client: ConnectionId) {
        let client = self.0.clients.lock().remove(&client);
        if let Some(client) = client {
            client.on_closed();
        }
    }
}

/// Pages of shards that scans may hold at the same time, in total.
const MAX_BUFFERED_PAGES: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) struct RouterOptions {
    /// How long a request waits for a primary that serves.
    pub(crate) request_timeout: Duration,
    /// Limit of unanswered requests per client.
    pub(crate) requests_per_client: usize,
    /// The limit on the bytes of one client's pending requests. The request that exceeds it is
    /// still accepted.
    pub(crate) bytes_per_client: u64,
    /// The limit on the request bytes of all clients. A client with few pending bytes may exceed it
    /// by a quarter.
    pub(crate) total_bytes: u64,
    /// Limit of answer bytes that all clients have not read. Beyond it, only small answers are
    /// sent.
    pub(crate) total_unread_bytes: u64,
}

impl Default for RouterOptions {
    fn default() -> Self {
        Self {
            request_timeout: Duration::from_secs(10),
            requests_per_client: 1024,
            bytes_per_client: 8 << 20,
            total_bytes: 64 << 20,
            total_unread_bytes: 32 << 20,
        }
    }
}

pub(crate) struct Router {
    options: RouterOptions,
    routes: RouteReceiver,
    clients: Mutex<BTreeMap<ConnectionId, Arc<ClientConnection>>>,
    /// Bytes of unanswered requests.
    pending_bytes: AtomicU64,
    page_permits: Semaphore,
    pool: ConnectionPool,
}

impl Router {
    pub(crate) fn new(
        options: RouterOptions,
        routes: RouteReceiver,
        tls: Option<Tls>,
    ) -> Arc<Self> {
        Arc::new(Self {
            options,
            routes,
            clients: Mutex::default(),
            pending_bytes: AtomicU64::new(0),
            page_permits: Semaphore::new(MAX_BUFFERED_PAGES),
            pool: ConnectionPool::new(tls),
        })
    }

    /// Closes connections to former primaries, and disconnects all clients when this process is no
    /// longer the coordinator. Ends when no more routing tables can come.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut routes = self.routes.clone();
        loop {
            let current = routes.update();
            self.pool.close_stale(&current);
            if !current.is_serving {
                let clients = std::mem::take(&mut *self.clients.lock());
                for client in clients.into_values() {
                    client.hang_up();
                }
            }

            if !routes.changed().await {
                return;
            }
        }
    }

    /// Accepts a request. Called on the network thread, in arrival order.
    fn request(self: &Arc<Self>, client: &Arc<ClientConnection>, op: u64, body: Bytes) {
        if !client.accepts_request() {
            return;
        }

        let request = match Request::accept(body.clone(), client.connection.peer_identity()) {
            Ok(request) => request,
            Err(answer) => return client.answer(op, &answer),
        };
        if request == Request::BucketMap {
            return client.answer(op, &merge::bucket_map(&self.routes.current()));
        }
        if self.routes.has_embedders_program() {
            let text = "an embedder's program serves this cluster, not the key-value store";
            return client.answer(op, &Answer::Refused { text: text.to_owned() });
        }
        if request == Request::BucketOwners {
            let owners = self.routes.current().buckets.as_deref().map(BucketOwners::new);
            return client.answer(op, &Answer::BucketOwners(owners));
        }
        let Some(reservation) = client.reserve(self, body.len() as u64) else {
            return client.answer(op, &Answer::Busy);
        };

        let deadline = Instant::now() + self.options.request_timeout;
        let routed =
            RoutedRequest { op, body, map_version: None, keys: Vec::new(), deadline, reservation };
        match request {
            Request::Write { map_version, changes, .. }
            | Request::WriteAtLevel { map_version, changes, .. } => {
                let keys = changes.iter().map(Change::key).cloned().collect();
                write_queue::enqueue(self, client, RoutedRequest { map_version, keys, ..routed });
            }
            request => {
                let router = Arc::clone(self);
                let client = Arc::clone(client);
                tokio::spawn(async move {
                    let answer = router.answer(request, routed.body.clone(), deadline).await;
                    router.respond(&client, routed, &answer);
                });
            }
        }
    }

    /// Answers a request that is not a write.
    async fn answer(&self, request: Request, body: Bytes, deadline: Instant) -> Answer {
        match request {
            Request::Get { key } | Request::Read { key, .. } => {
                let owner_of = |routes: &Routes| merge::owner(routes, &key);
                self.ask_owner(owner_of, body, deadline).await
            }
            Request::Scan { from, limit, buckets } => {
                self.scan(&from, limit, buckets.as_ref(), deadline).await
            }
            Request::Count { .. } => self.count(deadline).await,
            Request::Status { shard: Some(shard) } => {
                let owner_of = |_: &Routes| Some(shard);
                self.ask_owner(owner_of, body, deadline).await
            }
            Request::WriteStatus { map_version, key: Some(key), .. }
            | Request::Settle { map_version, key: Some(key), .. } => {
                self.ask_all_owners(map_version, &key, body, deadline).await
            }
            Request::WriteStatus { key: None, .. } | Request::Settle { key: None, .. } => {
                let text = "the key of the write is missing; without it, its shard is not known"
                    .to_owned();
                Answer::Failed { text }
            }
            Request::Status { shard: None } => {
                Answer::Failed { text: "name the shard whose primary is to be asked".to_owned() }
            }
            Request::Write { .. }
            | Request::WriteAtLevel { .. }
            | Request::BucketMap
            | Request::BucketOwners => {
                Answer::Failed { text: "the router does not accept this request".to_owned() }
            }
        }
    }

    /// Answers a client, unless it does not read its answers.
    fn respond(&self, client: &ClientConnection, routed: RoutedRequest, answer: &Answer) {
        // LIMIT: a client with little unread data still gets small answers above the total limit,
        // so that clients which never read cannot starve the others.
        let bytes = merge::row_bytes(answer);
        let is_large = bytes > SMALL_BYTES || client.unread_bytes() > SMALL_BYTES;
        let is_over_limit = || is_large && self.unread_bytes() > self.options.total_unread_bytes;

        if bytes > 0 && (client.is_behind() || is_over_limit()) {
            // A read can be repeated, so it may be refused here. The result of a write is always
            // reported.
            client.answer(routed.op, &Answer::Busy);
        } else {
            client.answer(routed.op, answer);
        }
        drop(routed);
    }

    fn unread_bytes(&self) -> u64 {
        self.clients.lock().values().map(|client| client.unread_bytes()).sum()
    }
}
