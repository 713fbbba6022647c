//! Background load for benchmarks: writes rows, and records when and in which epoch each was
//! acknowledged.
//!
//! The writers have a thread of their own, so that the benchmark does not slow them. Each key is
//! written once, with a value that is derived from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_kv::buckets::Buckets;
use outrigger_kv::client::{Client, ClientError, ClientOptions};
use outrigger_kv::connector::Route;
use outrigger_kv::protocol::Change;
use outrigger_node::process;
use outrigger_server::Error;
use outrigger_wal::ShardId;
use parking_lot::Mutex;

/// Path of a row to its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WritePath {
    /// Through the coordinator's port.
    Routed,
    /// Directly to the primary.
    Direct,
    /// To one replica, primary or mirror. Holds the number of the writer.
    Replica(u32),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct AckedRow {
    pub(super) shard: ShardId,
    pub(super) path: WritePath,
    pub(super) writer: u32,
    pub(super) number: u64,
    /// Number of the epoch in which the row was appended; 0 if it is no longer known.
    pub(super) epoch: u64,
    /// In microseconds since the load began.
    pub(super) started_at: u64,
    /// In microseconds since the load began.
    pub(super) acked_at: u64,
}

#[derive(Clone, Debug)]
pub(super) struct WriterSpec {
    pub(super) shard: ShardId,
    pub(super) path: WritePath,
    pub(super) client: ClientOptions,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    acked: Mutex<Vec<AckedRow>>,
    refused: AtomicU64,
    in_doubt: AtomicU64,
    last_error: Mutex<String>,
    stop: AtomicBool,
}

#[derive(Debug)]
pub(super) struct BackgroundLoad {
    started_at: Instant,
    tally: Arc<Tally>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WriterOptions {
    /// Between an acknowledgement and the next row.
    pub(super) pause: Duration,
    /// Approximate size of a value.
    pub(super) value_bytes: usize,
}

impl BackgroundLoad {
    /// Starts the writers; `shards` must name all shards that hold rows.
    pub(super) fn start(
        writers: Vec<WriterSpec>,
        shards: &[ShardId],
        options: WriterOptions,
    ) -> Result<Self, Error> {
        let tally = Arc::new(Tally::default());
        let began = Instant::now();
        let buckets = Buckets::even(shards).map(Arc::new);
        let buckets = buckets.map_err(|error| Error::Partial(error.to_string()))?;
        let runtime = process::runtime()?;
        let shared_tally = Arc::clone(&tally);
        let work = move || {
            runtime.block_on(async {
                let mut all = tokio::task::JoinSet::new();
                for (number, writer) in (0..).zip(writers) {
                    let (shared_tally, buckets) = (Arc::clone(&shared_tally), Arc::clone(&buckets));
                    all.spawn(write(number, writer, options, began, shared_tally, buckets));
                }
                while all.join_next().await.is_some() {}
            });
        };
        let thread = std::thread::Builder::new().name("writers".to_owned()).spawn(work);
        let thread = thread.map_err(|cause| {
            Error::system("cannot start the writers", cause, "check the limit of threads")
        })?;
        Ok(Self { started_at: began, tally, thread: Some(thread) })
    }

    pub(super) fn elapsed_micros(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) const fn started_at(&self) -> Instant {
        self.started_at
    }

    pub(super) fn acked(&self) -> usize {
        self.tally.acked.lock().len()
    }

    /// Removes and returns the rows that were acknowledged so far.
    pub(super) fn take_acked(&self) -> Vec<AckedRow> {
        std::mem::take(&mut *self.tally.acked.lock())
    }

    /// Returns the acknowledged rows from index `from` on.
    pub(super) fn acked_since(&self, from: usize) -> Vec<AckedRow> {
        self.tally.acked.lock().get(from..).unwrap_or_default().to_vec()
    }

    /// Returns how many requests were refused, and how many are in doubt.
    pub(super) fn failed_requests(&self) -> (u64, u64) {
        let of = |count: &AtomicU64| count.load(Ordering::SeqCst);
        (of(&self.tally.refused), of(&self.tally.in_doubt))
    }

    pub(super) fn last_error(&self) -> String {
        self.tally.last_error.lock().clone()
    }

    /// Begins no more writes, and waits until those in flight are decided.
    pub(super) fn stop(&mut self) {
        self.tally.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

impl Drop for BackgroundLoad {
    fn drop(&mut self) {
        self.tally.stop.store(true, Ordering::SeqCst);
    }
}

/// Returns the key of a row, chosen so that it belongs to this shard.
pub(super) fn key(buckets: &Buckets, shard: ShardId, writer: u32, number: u64) -> Bytes {
    let mut salt = 0_u32;
    loop {
        let key = format!("w{writer}-{number}-{salt}");
        if buckets.shard_of(key.as_bytes()) == shard {
            return Bytes::from(key);
        }
        salt = salt.wrapping_add(1);
    }
}

/// Returns the value of a key. Its length varies around `bytes`.
pub(super) fn value(key: &[u8], bytes: usize) -> Bytes {
    let hash = xxhash_rust::xxh3::xxh3_64(key);
    let target_bytes = usize::try_from(hash % 16).unwrap_or(0) * bytes / 8;
    let hash_text = format!("{hash:016x}");
    Bytes::from(hash_text.repeat(1 + target_bytes / 16))
}

async fn write(
    number: u32,
    writer: WriterSpec,
    options: WriterOptions,
    began: Instant,
    tally: Arc<Tally>,
    buckets: Arc<Buckets>,
) {
    let now = || u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
    let failed = |why: &dyn std::fmt::Display| *tally.last_error.lock() = why.to_string();
    let client = match Client::new(writer.client) {
        Ok(client) => client,
        Err(error) => return failed(&error),
    };
    let mut row = 0;
    while !tally.stop.load(Ordering::SeqCst) {
        row += 1;
        let key = key(&buckets, writer.shard, number, row);
        let value = value(&key, options.value_bytes);
        let started_at = now();
        match client.write_request(vec![Change::Put { key, value }]).await {
            Ok(place) => {
                let acked = AckedRow {
                    shard: writer.shard,
                    path: writer.path,
                    writer: number,
                    number: row,
                    epoch: place.epoch,
                    started_at,
                    acked_at: now(),
                };
                tally.acked.lock().push(acked);
            }
            Err(error) => {
                let counter = match &error {
                    ClientError::Refused(_) => &tally.refused,
                    _ => &tally.in_doubt,
                };
                counter.fetch_add(1, Ordering::SeqCst);
                failed(&error);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        if !options.pause.is_zero() {
            tokio::time::sleep(options.pause).await;
        }
    }
}

/// Returns a writer that goes through the coordinator's port.
pub(super) fn routed(
    shard: ShardId,
    coordinators: &[String],
    request_timeout: Duration,
) -> WriterSpec {
    let client =
        ClientOptions { coordinators: coordinators.to_vec(), route: Route::ByKey, request_timeout };
    WriterSpec { shard, path: WritePath::Routed, client }
}

/// Returns a writer that goes directly to the primary among these replicas.
pub(super) fn direct(
    shard: ShardId,
    addresses: Vec<String>,
    request_timeout: Duration,
) -> WriterSpec {
    let route = Route::Direct { shard, addresses };
    WriterSpec {
        shard,
        path: WritePath::Direct,
        client: ClientOptions { coordinators: Vec::new(), route, request_timeout },
    }
}
