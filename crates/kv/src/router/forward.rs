//! Forwards requests to shards: to one, to all, or to all that ever owned a row.
//!
//! Reads and settlements are repeated until there is an answer or the deadline passes. An answer
//! that is merged from several shards belongs to one bucket map. Writes go through
//! [`super::write_queue`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::Backoff;
use outrigger_net::internals::rpc::{RpcConnection, Service};
use outrigger_wal::ShardId;
use tokio::time::{Instant, sleep, timeout_at};

use super::{MAX_BUFFERED_PAGES, Router, merge};
use crate::buckets::MapVersion;
use crate::connection_pool::Purpose;
use crate::protocol::{Answer, BucketSet, MAX_ROWS, Request};
use crate::routes::{RouteReceiver, Routes};

/// A primary with this many pending requests gets no more, because it would have to hold the
/// answers.
pub(super) const MAX_PENDING_REQUESTS: usize = 2048;
/// Delay before a primary that did not answer is asked again: the first one, and the longest.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(2);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Request that waits until its shard serves.
pub(super) struct RouteWait {
    routes: RouteReceiver,
    deadline: Instant,
    backoff: Backoff,
    /// Reason for waiting, as text for the client.
    pub(super) reason: String,
}

impl RouteWait {
    pub(super) fn new(router: &Router, deadline: Instant) -> Self {
        let reason = "no shard owns the row yet".to_owned();
        let backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY).with_growth_percent(25);
        Self { routes: router.routes.clone(), deadline, backoff, reason }
    }

    pub(super) fn current_routes(&mut self) -> Routes {
        self.routes.update()
    }

    /// Waits for routes newer than those last returned, but no longer than the retry
    /// delay. Returns `false` when the deadline has passed.
    pub(super) async fn wait(&mut self) -> bool {
        let until = self.deadline.min(Instant::now() + self.backoff.next_delay());
        match timeout_at(until, self.routes.changed()).await {
            Ok(true) => self.backoff.reset(),
            Ok(false) => sleep(MAX_RETRY_DELAY).await,
            Err(_) => {}
        }
        Instant::now() < self.deadline
    }

    /// Returns the answer for a request that was not carried out before its deadline.
    pub(super) fn timed_out(&self) -> Answer {
        Answer::NotPrimary { hint: Some(self.reason.clone()) }
    }
}

impl Router {
    /// Connects to the acting primary of a shard. If there is none, returns `None` and notes the
    /// reason in `wait`.
    pub(super) async fn connect(
        &self,
        wait: &mut RouteWait,
        routes: &Routes,
        shard: ShardId,
        purpose: Purpose,
    ) -> Option<Arc<RpcConnection>> {
        let route = match routes.shards.get(&shard) {
            Some(route) if routes.is_serving => route,
            _ => {
                wait.reason = format!("there is no content {shard}");
                return None;
            }
        };

        if !route.is_available {
            wait.reason = format!("content {shard} has no serving primary");
            return None;
        }

        // A new routing table takes precedence over a primary that does not answer.
        let mut changes = wait.routes.clone();
        let opening = self.pool.connection(routes.cluster, shard, route, purpose);
        wait.reason = tokio::select! {
            biased;
            opened = opening => match opened {
                Ok(connection) => return Some(connection),
                Err(error) => error.to_string(),
            },
            _ = changes.changed() => "the routing table has changed".to_owned(),
            () = tokio::time::sleep_until(wait.deadline) => {
                "the primary does not answer".to_owned()
            }
        };
        None
    }

    /// Asks the owner of a row or shard until it answers. Waits while a bucket is being moved.
    pub(super) async fn ask_owner(
        &self,
        owner_of: impl Fn(&Routes) -> Option<ShardId>,
        body: Bytes,
        deadline: Instant,
    ) -> Answer {
        let mut wait = RouteWait::new(self, deadline);
        loop {
            let routes = wait.current_routes();
            if let Some(shard) = owner_of(&routes)
                && let Some(connection) =
                    self.connect(&mut wait, &routes, shard, Purpose::Reads).await
            {
                match self.request_once(&connection, body.clone(), &mut wait).await {
                    Some(Answer::Moved { .. }) => {
                        wait.reason = "the row's bucket is being moved".to_owned()
                    }
                    Some(answer) => return answer,
                    None => {}
                }
            }

            if !wait.wait().await {
                return wait.timed_out();
            }
        }
    }

    /// Sends one request. If it has to be repeated, returns `None` and notes the reason in `wait`.
    async fn request_once(
        &self,
        connection: &RpcConnection,
        body: Bytes,
        wait: &mut RouteWait,
    ) -> Option<Answer> {
        if connection.pending_requests() >= MAX_PENDING_REQUESTS {
            return Some(Answer::Busy);
        }

        let exchange = async { connection.request(Service::Rows, body)?.wait().await };
        wait.reason = match timeout_at(wait.deadline, exchange).await {
            Ok(Ok(body)) => match Answer::decode(body) {
                Ok(Answer::NotPrimary { .. }) => "the primary does not serve yet".to_owned(),
                Ok(answer) => return Some(answer),
                Err(error) => return Some(Answer::Failed { text: error.to_string() }),
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the primary did not answer in time".to_owned(),
        };
        None
    }

    /// Sends each of these shards its own request, all at the same time.
    async fn ask_shards(&self, requests: Vec<(ShardId, Bytes)>, deadline: Instant) -> Vec<Answer> {
        let mut exchanges: Vec<_> = requests
            .into_iter()
            .map(|(shard, body)| Box::pin(self.ask_shard(shard, body, deadline)))
            .collect();
        let mut answers: Vec<Option<Answer>> = exchanges.iter().map(|_| None).collect();
        std::future::poll_fn(|context| {
            for (exchange, answer) in exchanges.iter_mut().zip(&mut answers) {
                if answer.is_none()
                    && let Poll::Ready(found) = exchange.as_mut().poll(context)
                {
                    *answer = Some(found);
                }
            }
            if answers.iter().all(Option::is_some) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        answers.into_iter().flatten().collect()
    }

    /// Retries one shard until it answers. A reply that its rows have moved counts as an answer.
    async fn ask_shard(&self, shard: ShardId, body: Bytes, deadline: Instant) -> Answer {
        let mut wait = RouteWait::new(self, deadline);
        loop {
            let routes = wait.current_routes();
            if let Some(connection) = self.connect(&mut wait, &routes, shard, Purpose::Reads).await
                && let Some(answer) = self.request_once(&connection, body.clone(), &mut wait).await
            {
                return answer;
            }
            if !wait.wait().await {
                return wait.timed_out();
            }
        }
    }

    /// Asks every shard for those of the `wanted` buckets that it owns under one bucket map. Repeats
    /// this until no shard reports that rows have moved. `request_for` also gets the number of shards.
    async fn ask_all_shards(
        &self,
        wanted: Option<&BucketSet>,
        deadline: Instant,
        request_for: impl Fn(BucketSet, usize) -> Request,
    ) -> Result<Vec<Answer>, Answer> {
        let mut wait = RouteWait::new(self, deadline);
        loop {
            let mut requests = Vec::new();
            let owned = buckets_by_shard(&wait.current_routes(), wanted);
            let shards = owned.len();
            for (shard, buckets) in owned {
                match request_for(buckets, shards).encode() {
                    Ok(body) => requests.push((shard, body)),
                    Err(error) => return Err(Answer::Failed { text: error.to_string() }),
                }
            }

            if !requests.is_empty() {
                let answers = self.ask_shards(requests, deadline).await;
                if !answers.iter().any(|answer| matches!(answer, Answer::Moved { .. })) {
                    return Ok(answers);
                }
                wait.reason = "buckets are being moved".to_owned();
            }

            if !wait.wait().await {
                return Err(wait.timed_out());
            }
        }
    }

    /// Returns rows of the `wanted` buckets, or of all, in key order.
    pub(super) async fn scan(
        &self,
        from: &Bytes,
        limit: u32,
        wanted: Option<&BucketSet>,
        deadline: Instant,
    ) -> Answer {
        let shards =
            buckets_by_shard(&self.routes.current(), wanted).len().clamp(1, MAX_BUFFERED_PAGES);
        let permits = u32::try_from(shards).unwrap_or(1);
        let Ok(Ok(_permits)) = timeout_at(deadline, self.page_permits.acquire_many(permits)).await
        else {
            return Answer::Busy;
        };

        let max_rows = usize::try_from(limit).unwrap_or(MAX_ROWS).min(MAX_ROWS);
        let request_for = |buckets, shards| Request::Scan {
            from: from.clone(),
            limit: merge::share(max_rows, shards),
            buckets: Some(buckets),
        };
        match self.ask_all_shards(wanted, deadline, request_for).await {
            Ok(answers) => merge::rows(answers, max_rows),
            Err(timed_out) => timed_out,
        }
    }

    /// Counts the rows of all shards.
    pub(super) async fn count(&self, deadline: Instant) -> Answer {
        let request_for = |buckets, _| Request::Count { buckets: Some(buckets) };
        match self.ask_all_shards(None, deadline, request_for).await {
            Ok(answers) => merge::count(answers),
            Err(timed_out) => timed_out,
        }
    }

    /// Asks every shard that ever owned a row what became of a write that named this map version,
    /// or settles the write there.
    pub(super) async fn ask_all_owners(
        &self,
        map_version: Option<MapVersion>,
        key: &[u8],
        body: Bytes,
        deadline: Instant,
    ) -> Answer {
        let mut wait = RouteWait::new(self, deadline);
        loop {
            let routes = wait.current_routes();
            // ORDER: only the map version that the write named, or a later one, tells which shards
            // may have received it.
            if routes.is_serving && routes.map_version() >= map_version.max(Some(MapVersion::FIRST))
            {
                let owners = merge::all_owners(&routes, key);
                if owners.iter().any(|shard| !routes.shards.contains_key(shard)) {
                    // A shard that may have received the write no longer exists, so the outcome of
                    // the write cannot be determined.
                    return Answer::TooOld;
                }
                let requests = owners.into_iter().map(|shard| (shard, body.clone())).collect();
                return merge::write_status(self.ask_shards(requests, deadline).await);
            }

            wait.reason =
                "this coordinator does not know the bucket map that the write named".to_owned();
            if !wait.wait().await {
                return wait.timed_out();
            }
        }
    }
}

/// Returns the buckets of each shard, or those of them that are `wanted`.
fn buckets_by_shard(routes: &Routes, wanted: Option<&BucketSet>) -> BTreeMap<ShardId, BucketSet> {
    let mut owned = BTreeMap::new();
    for (bucket, assignment) in routes.buckets.iter().flat_map(|buckets| buckets.iter()) {
        if wanted.is_none_or(|wanted| wanted.contains(bucket)) {
            owned.entry(assignment.owner).or_insert(BucketSet::EMPTY).insert(bucket);
        }
    }
    owned
}
