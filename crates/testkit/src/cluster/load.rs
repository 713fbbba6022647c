//! Background load that records when, where and in which epoch each row was acknowledged.
//!
//! The writers have a thread of their own, so that whatever else the caller does cannot delay them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_cluster::internals::Dbid;
use outrigger_kv::internals::{Answer, ClientId, Request};
use outrigger_kv::{Change, Client, ClientError, CommitPosition, Route};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_wal::ShardId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::admin;
use crate::wait::POLL_INTERVAL;
use crate::{Cluster, Error};

/// A key and its value.
pub type Row = (Bytes, Bytes);

type Batches = Box<dyn Iterator<Item = Vec<Row>> + Send>;

/// How a writer reaches its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WritePath {
    /// Through the coordinator's port.
    Routed,
    /// Directly to whichever replica is the primary.
    Direct,
    /// To this replica in any role, on a connection that stays open while its process is suspended.
    /// It shows what a deposed primary acknowledges, however late, and refusals are no failures.
    Replica(Dbid),
}

/// A client that writes to one shard, one request after the other.
pub struct Writer {
    /// The shard that owns all its rows.
    pub shard: ShardId,
    /// How it reaches that shard.
    pub path: WritePath,
    /// The time between an answer and the next request.
    pub pause: Duration,
    /// The rows of each request.
    pub batches: Batches,
}

/// An acknowledged row. Times are counted from the start of the load.
#[derive(Clone, Debug)]
pub struct Ack {
    /// The number of its writer, in the order in which they were added.
    pub writer: usize,
    /// The writer's shard.
    pub shard: ShardId,
    /// The writer's path.
    pub path: WritePath,
    /// The row's key.
    pub key: Bytes,
    /// The CRC-32 of the row's value.
    pub value_crc32: u32,
    /// Where the row's record is.
    pub position: CommitPosition,
    /// When the request was sent.
    pub started_at: Duration,
    /// When the answer arrived.
    pub acked_at: Duration,
}

/// The requests that did not end with a commit.
#[derive(Clone, Debug, Default)]
pub struct Failures {
    /// The number of failed requests.
    pub requests: u64,
    /// How many of them may have been committed nevertheless.
    pub in_doubt: u64,
    /// The error of the first one.
    pub first: Option<String>,
}

/// What the writers of a load share.
struct Tally {
    began: Instant,
    acks: Mutex<Vec<Ack>>,
    failures: Mutex<Failures>,
    is_stopped: AtomicBool,
}

/// Writers that run until they have no more rows, or are stopped.
pub struct Load {
    tally: Arc<Tally>,
    request_timeout: Duration,
    runtime: Handle,
    writers: Vec<task::JoinHandle<()>>,
    /// The thread exits when the sender is dropped.
    _thread: (oneshot::Sender<()>, JoinHandle<()>),
}

impl Load {
    /// Starts a load without writers. Their requests fail after `request_timeout`.
    pub fn start(request_timeout: Duration) -> Result<Self, Error> {
        let runtime = outrigger_node::internals::build_runtime()?;
        let handle = runtime.handle().clone();
        let (keep_alive, dropped) = oneshot::channel();
        let thread = std::thread::Builder::new().name("writers".to_owned());
        let thread = thread.spawn(move || drop(runtime.block_on(dropped)))?;

        let tally = Tally {
            began: Instant::now(),
            acks: Mutex::default(),
            failures: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        };

        Ok(Self {
            tally: Arc::new(tally),
            request_timeout,
            runtime: handle,
            writers: Vec::new(),
            _thread: (keep_alive, thread),
        })
    }

    /// Returns endless rows of a shard for the next writer, whose keys no other writer has. The
    /// length of their values varies around `value_bytes`.
    pub fn new_rows(
        &self,
        cluster: &Cluster,
        shard: ShardId,
        value_bytes: usize,
    ) -> impl Iterator<Item = Row> + Send + use<> {
        let buckets = cluster.buckets.clone();
        let writer = self.writers.len();
        let keys = (0_u64..).map(move |number| Bytes::from(format!("w{writer}-{number}")));
        keys.filter(move |key| buckets.shard_of(key) == shard).map(move |key| {
            let hash = xxh3_64(&key);
            let bytes = usize::try_from(hash % 16).unwrap_or(0) * value_bytes / 8;
            (key, format!("{hash:016x}").repeat(1 + bytes / 16).into())
        })
    }

    /// Adds a writer for each shard and each of these paths, which writes one new row at a time.
    pub fn add_to_each_shard(
        &mut self,
        cluster: &Cluster,
        paths: &[WritePath],
        pause: Duration,
        value_bytes: usize,
    ) -> Result<(), Error> {
        for shard in cluster.shards() {
            for &path in paths {
                let rows = self.new_rows(cluster, shard, value_bytes);
                let batches = Box::new(rows.map(|row| vec![row]));
                self.add(cluster, Writer { shard, path, pause, batches })?;
            }
        }
        Ok(())
    }

    /// Starts a writer, and returns its number.
    pub fn add(&mut self, cluster: &Cluster, writer: Writer) -> Result<usize, Error> {
        let number = self.writers.len();
        let tally = self.tally.clone();
        let limit = self.request_timeout;
        let _within = self.runtime.enter();
        let shard = writer.shard;
        let task = match writer.path {
            WritePath::Routed => {
                let client = cluster.client(Route::ByKey, limit)?;
                task::spawn(tally.write(number, writer, client))
            }
            WritePath::Direct => {
                let addresses = cluster.shard_addresses(shard);
                let client = cluster.client(Route::Direct { shard, addresses }, limit)?;
                task::spawn(tally.write(number, writer, client))
            }
            WritePath::Replica(dbid) => {
                let placed = cluster.layout.instance(dbid).ok_or("no instance has this dbid")?;
                let mut addresses = cluster.addresses(placed);
                addresses.truncate(1);
                task::spawn(tally.probe(number, writer, cluster.rpc.clone(), addresses, limit))
            }
        };
        self.writers.push(task);
        Ok(number)
    }

    /// Waits until these writers have no more rows. Fails as soon as any request has failed.
    pub async fn wait_finished(&self, writers: &[usize]) -> Result<(), Error> {
        let is_finished =
            |number: &usize| self.writers.get(*number).is_none_or(task::JoinHandle::is_finished);
        while !writers.iter().all(is_finished) {
            if let Some(cause) = self.failures().first {
                return Err(format!("a request failed: {cause}").into());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the time since the load began.
    pub fn elapsed(&self) -> Duration {
        self.tally.began.elapsed()
    }

    /// Returns the number of acknowledged rows that were not taken yet.
    pub fn acked(&self) -> usize {
        self.tally.acks.lock().len()
    }

    /// Returns the acknowledged rows from index `from` on.
    pub fn acks_since(&self, from: usize) -> Vec<Ack> {
        self.tally.acks.lock().get(from..).unwrap_or_default().to_vec()
    }

    /// Removes and returns the rows that were acknowledged so far.
    pub fn take_acks(&self) -> Vec<Ack> {
        std::mem::take(&mut *self.tally.acks.lock())
    }

    /// Returns the failures so far.
    pub fn failures(&self) -> Failures {
        self.tally.failures.lock().clone()
    }

    /// Stops all writers, and waits until their requests in flight are decided. Further writers may
    /// be added afterwards.
    pub async fn stop(&self) {
        self.tally.is_stopped.store(true, Ordering::SeqCst);
        while !self.writers.iter().all(task::JoinHandle::is_finished) {
            sleep(POLL_INTERVAL).await;
        }
        self.tally.is_stopped.store(false, Ordering::SeqCst);
    }
}

impl Tally {
    async fn write(self: Arc<Self>, number: usize, mut writer: Writer, client: Client) {
        while let Some(rows) = self.next_batch(&mut writer) {
            let started_at = self.began.elapsed();
            match client.begin(puts(&rows)).await.wait_each().await {
                Ok(positions) => self.record(number, &writer, started_at, rows, positions),
                Err(error) => {
                    self.record_failure(&error);
                    sleep(POLL_INTERVAL).await;
                }
            }

            if !writer.pause.is_zero() {
                sleep(writer.pause).await;
            }
        }
    }

    /// Writes single rows to one replica, without the retries and redirections of a client.
    async fn probe(
        self: Arc<Self>,
        number: usize,
        mut writer: Writer,
        rpc: RpcClient,
        addresses: Vec<String>,
        limit: Duration,
    ) {
        let Ok(client) = outrigger_node::internals::random().map(ClientId) else { return };
        let mut connection = None;
        let mut sequence = 0;
        while let Some(rows) = self.next_batch(&mut writer) {
            sleep(writer.pause).await;
            let Some(open) = &connection else {
                connection =
                    admin::connect(&rpc, addresses.clone(), writer.shard, limit).await.ok();
                continue;
            };

            sequence += 1;
            let request = Request::Write {
                client: Some(client),
                sequence,
                map_version: None,
                changes: puts(&rows),
            };
            let started_at = self.began.elapsed();
            let answer = timeout(limit, admin::call(open, &request)).await;
            if let Ok(Ok(Answer::Committed(position))) = answer {
                self.record(number, &writer, started_at, rows, vec![position]);
            }
            if open.is_closed() {
                connection = None;
            }
        }
    }

    fn next_batch(&self, writer: &mut Writer) -> Option<Vec<Row>> {
        if self.is_stopped.load(Ordering::SeqCst) { None } else { writer.batches.next() }
    }

    fn record(
        &self,
        writer: usize,
        &Writer { shard, path, .. }: &Writer,
        started_at: Duration,
        rows: Vec<Row>,
        positions: Vec<CommitPosition>,
    ) {
        let acked_at = self.began.elapsed();
        let acks = rows.into_iter().zip(positions).map(|((key, value), position)| {
            let value_crc32 = crc32fast::hash(&value);
            Ack { writer, shard, path, key, value_crc32, position, started_at, acked_at }
        });
        self.acks.lock().extend(acks);
    }

    fn record_failure(&self, error: &ClientError) {
        let mut failures = self.failures.lock();
        failures.requests += 1;
        if matches!(error, ClientError::InDoubt(_)) {
            failures.in_doubt += 1;
        }
        failures.first.get_or_insert_with(|| error.to_string());
    }
}

fn puts(rows: &[Row]) -> Vec<Change> {
    rows.iter().cloned().map(|(key, value)| Change::Put { key, value }).collect()
}
