//! Write queue of one client for one shard.
//!
//! Writes are sent in arrival order. If a primary rejects some of them, no more are sent until all
//! that are in flight are decided. Then the rejected ones are sent again first, in order.
//!
//! A write is sent again only if the answer says that nothing was done. Without an answer it is in
//! doubt, and its client settles it. A write that cannot be sent before its deadline is reported
//! so, and writes of a disconnected client are not sent.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::internals::rpc::{PendingResponse, Service};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::Router;
use super::client_connection::{ClientConnection, Reservation};
use super::forward::{MAX_PENDING_REQUESTS, RouteWait};
use super::merge::{self, Destination};
use crate::buckets::MapVersion;
use crate::connection_pool::Purpose;
use crate::protocol::Answer;

/// Client request that the router is handling.
pub(super) struct RoutedRequest {
    pub(super) op: u64,
    pub(super) body: Bytes,
    /// Map version that a write named.
    pub(super) map_version: Option<MapVersion>,
    /// Keys of the rows that a write changes.
    pub(super) keys: Vec<Bytes>,
    pub(super) deadline: Instant,
    /// Share of the client's memory limit.
    #[expect(dead_code, reason = "released when it is dropped")]
    pub(super) reservation: Reservation,
}

/// Queues a write for the shard of its first row, unless the client can be answered at once.
pub(super) fn enqueue(
    router: &Arc<Router>,
    client: &Arc<ClientConnection>,
    request: RoutedRequest,
) {
    let routes = router.routes.current();
    let current_owner =
        request.keys.first().and_then(|key| merge::all_owners(&routes, key).first().copied());
    let shard = match merge::destination(&routes, &request.keys, request.map_version) {
        Destination::Respond(answer) => return client.answer(request.op, &answer),
        Destination::Shard(shard) => shard,
        // No shard accepts the write yet, so it waits in the queue of the current owner.
        Destination::Wait => current_owner.unwrap_or_default(),
    };

    let mut queues = client.write_queues.lock();
    if client.is_closed() {
        return;
    }

    let queue_sender = queues.entry(shard).or_insert_with(|| {
        let (queue_sender, queue) = unbounded_channel();
        tokio::spawn(run(Arc::clone(router), Arc::clone(client), queue));
        queue_sender
    });

    // The queue's task ends only with the runtime.
    drop(queue_sender.send(request));
}

enum SendResult {
    Answered,
    /// The shard did not append the write.
    Rejected(u64, RoutedRequest),
}

async fn run(
    router: Arc<Router>,
    client: Arc<ClientConnection>,
    mut queue: UnboundedReceiver<RoutedRequest>,
) {
    let mut in_flight: JoinSet<SendResult> = JoinSet::new();
    let mut rejected: Vec<(u64, RoutedRequest)> = Vec::new();
    let mut number = 0_u64;
    loop {
        if !rejected.is_empty() && in_flight.is_empty() {
            rejected.sort_unstable_by_key(|(number, _)| *number);
            // The shard has only just rejected these writes, so the first one waits a moment.
            let mut start = Start::AfterPause;
            for (number, request) in std::mem::take(&mut rejected) {
                send(&router, &client, number, request, start, &mut in_flight).await;
                start = Start::AtOnce;
            }
        }

        tokio::select! {
            biased;
            Some(result) = in_flight.join_next() => {
                if let Ok(SendResult::Rejected(number, request)) = result {
                    rejected.push((number, request));
                }
            }
            request = queue.recv(), if rejected.is_empty() => match request {
                Some(request) => {
                    number = number.saturating_add(1);
                    send(&router, &client, number, request, Start::AtOnce, &mut in_flight).await;
                }
                None => break,
            },
        }
    }
    // The client has disconnected. The primary decides the writes in flight, and their results are
    // dropped.
}

/// When the first attempt to send a write is made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Start {
    AtOnce,
    /// After the same wait as between two attempts.
    AfterPause,
}

/// Sends a write as soon as its shard serves.
async fn send(
    router: &Arc<Router>,
    client: &Arc<ClientConnection>,
    number: u64,
    request: RoutedRequest,
    start: Start,
    in_flight: &mut JoinSet<SendResult>,
) {
    let mut wait = RouteWait::new(router, request.deadline);
    if start == Start::AfterPause && !wait.wait().await {
        return client.answer(request.op, &wait.timed_out());
    }

    loop {
        if client.is_closed() {
            return;
        }

        let routes = wait.current_routes();
        match merge::destination(&routes, &request.keys, request.map_version) {
            Destination::Respond(answer) => return client.answer(request.op, &answer),
            Destination::Wait => wait.reason = "the row's bucket is being moved".to_owned(),
            Destination::Shard(shard) => {
                let connection = router.connect(&mut wait, &routes, shard, Purpose::Writes).await;
                if connection
                    .as_ref()
                    .is_some_and(|connection| connection.pending_requests() >= MAX_PENDING_REQUESTS)
                {
                    return client.answer(request.op, &Answer::Busy);
                }

                // If the connection has closed meanwhile, nothing was sent.
                if let Some(connection) = connection
                    && let Ok(response) = connection.request(Service::Rows, request.body.clone())
                {
                    let client = Arc::clone(client);
                    in_flight.spawn(wait_response(client, response, number, request));
                    return;
                }
            }
        }

        if !wait.wait().await {
            return client.answer(request.op, &wait.timed_out());
        }
    }
}

/// Waits for the answer to a write, and passes it to the client.
async fn wait_response(
    client: Arc<ClientConnection>,
    response: PendingResponse,
    number: u64,
    request: RoutedRequest,
) -> SendResult {
    let answer = match timeout_at(request.deadline, response.wait()).await {
        Ok(Ok(body)) => Answer::decode(body),
        _ => Ok(Answer::InDoubt(None)),
    };

    match answer {
        Ok(Answer::NotPrimary { .. } | Answer::Moved { .. }) => {
            SendResult::Rejected(number, request)
        }
        Ok(answer) => {
            client.answer(request.op, &answer);
            SendResult::Answered
        }
        Err(_) => {
            client.answer(request.op, &Answer::InDoubt(None));
            SendResult::Answered
        }
    }
}
