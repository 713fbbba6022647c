//! Load of the demo: writes the input's rows, and additional rows to each shard.
//!
//! A row is in the ack log only after its commit. While a shard lacks a replica, its additional
//! rows are larger, so that the replica soon misses enough to be worth recovering.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use outrigger_kv::buckets::Buckets;
use outrigger_kv::client::{Client, ClientOptions};
use outrigger_kv::connector::Route;
use outrigger_wal::ShardId;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::stalls::AckSample;
use crate::Error;
use crate::load::ack_log::{Ack, AckLog};
use crate::load::rate_limiter::RateLimiter;
use crate::load::rows::{Input, Row};
use crate::load::run::{LoadControl, LoadReport, run};

const ROWS_IN_FLIGHT: usize = 32;
const SHARD_WRITER_IN_FLIGHT: usize = 8;
/// Rows per second if the input is repeated.
const DEFAULT_RATE: f64 = 400.0;
/// Additional rows per second: for each shard, and at most for all of them.
const SHARD_WRITER_RATE: f64 = 100.0;
const MAX_SHARD_WRITERS_RATE: f64 = 1200.0;
/// Value size of additional rows: normally, and while their shard lacks a replica.
const VALUE_BYTES: usize = 512;
const LARGE_VALUE_BYTES: usize = 8 << 10;
/// Longest latency that is recorded exactly: an hour.
const MAX_MICROS: u64 = 3_600_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(super) struct WriterOptions<'a> {
    /// The coordinator and its standby.
    pub(super) coordinators: Vec<String>,
    pub(super) shards: Vec<ShardId>,
    pub(super) input: &'a Input,
    /// Rows per second; `None` repeats the input under new keys.
    pub(super) rate: Option<f64>,
    /// Distinguishes the keys of this load from those of an earlier one.
    pub(super) key_prefix: &'static str,
    pub(super) request_timeout: Duration,
    pub(super) log: AckLog,
}

#[derive(Debug)]
struct AckTally {
    log: AckLog,
    latency: Histogram<u64>,
    samples: Vec<AckSample>,
    /// Time of the last acknowledgement, by shard.
    last_ack: BTreeMap<ShardId, Duration>,
    /// Record bytes that were acknowledged while their shard lacked a replica.
    unmirrored_bytes: u64,
}

/// Shards that lack a replica.
type ShardsMissingReplicas = Arc<Mutex<BTreeSet<ShardId>>>;

pub(super) struct Writers {
    started_at: Instant,
    tally: Arc<Mutex<AckTally>>,
    acked: Arc<AtomicU64>,
    /// Acknowledged rows of the input.
    rows_acked: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    missing: ShardsMissingReplicas,
    rows: JoinHandle<Result<LoadReport, Error>>,
    shard_writers: Vec<JoinHandle<Result<LoadReport, Error>>>,
}

pub(super) struct WriteReport {
    pub(super) log: AckLog,
    pub(super) latency: Histogram<u64>,
    pub(super) samples: Vec<AckSample>,
    pub(super) in_doubt: u64,
    /// Requests that did not end with a commit.
    pub(super) failed: u64,
    pub(super) first_failure: Option<String>,
}

impl Writers {
    pub(super) fn start(load: WriterOptions<'_>) -> Result<Self, Error> {
        let latency = Histogram::new_with_bounds(1, MAX_MICROS, 3).map_err(|error| {
            Error::system(
                "cannot create a histogram",
                std::io::Error::other(error.to_string()),
                "this is a bug; please report it",
            )
        })?;
        let WriterOptions {
            coordinators,
            shards,
            input,
            rate,
            key_prefix,
            request_timeout: max_wait,
            log,
        } = load;
        let tally = AckTally {
            log,
            latency,
            samples: Vec::new(),
            last_ack: BTreeMap::new(),
            unmirrored_bytes: 0,
        };
        let started_at = Instant::now();
        let (tally, missing) = (Arc::new(Mutex::new(tally)), ShardsMissingReplicas::default());
        let (acked, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let options = ClientOptions {
            coordinators,
            route: Route::ByKey,
            request_timeout: max_wait,
            tls: super::client().tls().cloned(),
        };
        let rows_acked = Arc::new(AtomicU64::new(0));
        let start = |rows: Rows, in_flight, rate: f64, counter: Arc<AtomicU64>| {
            let client = Client::new(options.clone())?;
            let (tally, acked) = (Arc::clone(&tally), Arc::clone(&acked));
            let (stop, missing) = (Arc::clone(&stop), Arc::clone(&missing));
            Ok::<_, Error>(tokio::spawn(async move {
                let control = || {
                    if stop.load(Ordering::SeqCst) {
                        LoadControl::Stop
                    } else {
                        LoadControl::Continue
                    }
                };
                let on_ack = |ack: Ack, took| {
                    acked.fetch_add(1, Ordering::SeqCst);
                    counter.fetch_add(1, Ordering::SeqCst);
                    let missing = missing.lock().contains(&ShardId(ack.shard));
                    tally.lock().record(&ack, started_at.elapsed(), took, missing)
                };
                run(&client, rows, in_flight, RateLimiter::new(Some(rate)), control, on_ack).await
            }))
        };
        let file_rows: Vec<Row> = input.rows()?.collect::<Result<_, _>>()?;
        let repeats = rate.is_none();
        let rounds = if repeats { u64::MAX } else { 1 };
        let rows = (0..rounds).flat_map(move |round| {
            let rows: Vec<_> =
                file_rows.iter().map(|row| Ok(with_new_key(row, key_prefix, round))).collect();
            rows
        });
        let rate = rate.unwrap_or(DEFAULT_RATE);
        let rows = start(Box::new(rows), ROWS_IN_FLIGHT, rate, Arc::clone(&rows_acked))?;
        let buckets = Buckets::even(&shards);
        let buckets = buckets.map_err(|error| super::cluster::cluster_error(&error.to_string()))?;
        let buckets = Arc::new(buckets);
        #[expect(clippy::cast_precision_loss, reason = "a rate need not be exact")]
        let rate = SHARD_WRITER_RATE.min(MAX_SHARD_WRITERS_RATE / shards.len() as f64);
        let mut shard_writers = Vec::new();
        for shard in shards {
            let (buckets, missing) = (Arc::clone(&buckets), Arc::clone(&missing));
            let rows = (0_u64..).filter_map(move |n| {
                let key = format!("beside/{key_prefix}{shard}/{n}");
                (buckets.shard_of(key.as_bytes()) == shard).then(|| {
                    let large = missing.lock().contains(&shard);
                    let bytes = if large { LARGE_VALUE_BYTES } else { VALUE_BYTES };
                    Ok(Row { key: key.into(), value: vec![b'a'; bytes].into() })
                })
            });
            shard_writers.push(start(
                Box::new(rows),
                SHARD_WRITER_IN_FLIGHT,
                rate,
                Arc::default(),
            )?);
        }
        Ok(Self { started_at, tally, acked, rows_acked, stop, missing, rows, shard_writers })
    }

    /// Returns the time since the load began.
    pub(super) fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    pub(super) fn acked(&self) -> u64 {
        self.acked.load(Ordering::SeqCst)
    }

    /// Waits until `time` is over and every shard has acknowledged a row. Waits for `rows` in
    /// total, too, but gives up on their number after `max_wait`.
    pub(super) async fn wait_acked(
        &self,
        rows: u64,
        time: Duration,
        max_wait: Duration,
    ) -> Result<(), Error> {
        let all = self.shard_writers.len();
        self.wait("the first rows were not acknowledged", max_wait * 2, || {
            self.tally.lock().last_ack.len() == all
                && self.elapsed() >= time
                && (self.acked() >= rows || self.elapsed() >= max_wait)
        })
        .await
    }

    /// Sets the shards that lack a replica.
    pub(super) fn set_missing_replicas(&self, shards: &BTreeSet<ShardId>) {
        self.missing.lock().clone_from(shards);
    }

    /// Waits until each of these shards has committed after `since`.
    pub(super) async fn wait_committed(
        &self,
        shards: &BTreeSet<ShardId>,
        since: Duration,
        max_wait: Duration,
    ) -> Result<(), Error> {
        self.wait("nothing was committed after the kill", max_wait, || {
            let tally = self.tally.lock();
            shards.iter().all(|shard| tally.last_ack.get(shard).is_some_and(|at| *at > since))
        })
        .await
    }

    /// Waits until this many bytes were acknowledged while their shards lacked a replica.
    pub(super) async fn wait_unmirrored_bytes(
        &self,
        bytes: u64,
        max_wait: Duration,
    ) -> Result<(), Error> {
        self.wait("too little was committed while replicas were missing", max_wait, || {
            self.tally.lock().unmirrored_bytes >= bytes
        })
        .await
    }

    /// Waits until all rows of the input are written, as long as their number grows.
    pub(super) async fn wait_rows_done(&self, max_wait: Duration) -> Result<(), Error> {
        while !self.rows.is_finished() {
            let before = self.rows_acked.load(Ordering::SeqCst);
            let has_progress =
                || self.rows.is_finished() || self.rows_acked.load(Ordering::SeqCst) > before;
            self.wait("no further row was acknowledged", max_wait, has_progress).await?;
        }
        Ok(())
    }

    /// Begins no more writes, and waits for those in flight.
    pub(super) async fn finish(self, max_wait: Duration) -> Result<WriteReport, Error> {
        self.stop.store(true, Ordering::SeqCst);
        let (mut in_doubt, mut failed, mut first_failure) = (0_u64, 0_u64, None);
        for writer in std::iter::once(self.rows).chain(self.shard_writers) {
            let ended = tokio::time::timeout(max_wait, writer).await;
            let report = match ended {
                Ok(Ok(report)) => report?,
                Ok(Err(error)) => {
                    return Err(timeout_error(&format!("a writer ended early: {error}")));
                }
                Err(_) => return Err(timeout_error("a writer did not end")),
            };
            in_doubt = in_doubt.saturating_add(report.in_doubt);
            failed = failed.saturating_add(report.failed_requests);
            first_failure = first_failure.or(report.first_error);
        }
        let tally = Arc::into_inner(self.tally)
            .ok_or_else(|| timeout_error("a writer is still running"))?;
        let AckTally { log, latency, samples, .. } = tally.into_inner();
        Ok(WriteReport { log, latency, samples, in_doubt, failed, first_failure })
    }

    async fn wait(
        &self,
        failure: &str,
        max_wait: Duration,
        done: impl Fn() -> bool,
    ) -> Result<(), Error> {
        let began = Instant::now();
        while !done() {
            if began.elapsed() > max_wait {
                return Err(timeout_error(&format!("{failure} within {} s", max_wait.as_secs())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

type Rows = Box<dyn Iterator<Item = Result<Row, Error>> + Send>;

impl AckTally {
    fn record(
        &mut self,
        ack: &Ack,
        at: Duration,
        latency: Duration,
        missing: bool,
    ) -> Result<(), Error> {
        self.log.append(ack)?;
        self.log.flush()?;
        let shard = ShardId(ack.shard);
        self.latency.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
        self.samples.push(AckSample { shard, acked_at: at, latency });
        self.last_ack.insert(shard, at);
        if missing {
            let bytes = ack.end.saturating_sub(ack.lsn);
            self.unmirrored_bytes = self.unmirrored_bytes.saturating_add(bytes);
        }
        Ok(())
    }
}

fn with_new_key(row: &Row, key_prefix: &str, round: u64) -> Row {
    let mut key = row.key.to_vec();
    if round > 0 || !key_prefix.is_empty() {
        key.extend_from_slice(format!("#{key_prefix}{round}").as_bytes());
    }
    Row { key: key.into(), value: row.value.clone() }
}

fn timeout_error(cause: &str) -> Error {
    Error::system(
        "the load of the demo is not as expected",
        std::io::Error::other(cause.to_owned()),
        "run the demo again with --keep, and see the logs; a very busy machine can cause \
                 this",
    )
}
