//! The measured workloads.

use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::engine::{AnyError, Engine, Purpose};

/// The duration of a turn with several threads.
const TURN: Duration = Duration::from_secs(2);
/// The bytes that a bulk turn writes and a scan reads.
const BULK_BYTES: u64 = 512 << 20;
/// The record size for files that are only written to be overwritten.
const LARGE_BYTES: usize = 16 << 10;

/// The work of an engine in one turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    /// This many threads append a record and wait until it is durable, repeatedly.
    Threads(usize),
    /// This many appends in flight from one task, or from as many threads if the engine has no such
    /// interface.
    InFlight(usize),
    /// One thread appends all records and waits once.
    Bulk,
    /// Reads what a bulk turn has written.
    Scan,
}

/// The result of one turn.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct Figures {
    /// In the unit of the case.
    pub(crate) rate: f64,
    /// Only threads that wait for each record have a latency.
    #[serde(flatten)]
    latency: Option<Latency>,
}

#[derive(Clone, Copy, Serialize)]
struct Latency {
    p50_us: f64,
    p99_us: f64,
    longest_us: f64,
}

impl Latency {
    fn of(mut appends: Vec<Duration>) -> Option<Self> {
        appends.sort_unstable();
        let last = appends.len().checked_sub(1)?;
        let percentile = |percent: usize| appends[last * percent / 100].as_secs_f64() * 1e6;
        Some(Self { p50_us: percentile(50), p99_us: percentile(99), longest_us: percentile(100) })
    }
}

pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    work: Work,
    record_bytes: usize,
}

pub(crate) static CASES: [Case; 8] = [
    Case { name: "1 thread, 128 B", unit: "appends/s", work: Work::Threads(1), record_bytes: 128 },
    Case { name: "8 threads, 128 B", unit: "appends/s", work: Work::Threads(8), record_bytes: 128 },
    Case {
        name: "64 threads, 128 B",
        unit: "appends/s",
        work: Work::Threads(64),
        record_bytes: 128,
    },
    Case {
        name: "256 threads, 128 B",
        unit: "appends/s",
        work: Work::Threads(256),
        record_bytes: 128,
    },
    Case {
        name: "64 threads, 16 KiB",
        unit: "appends/s",
        work: Work::Threads(64),
        record_bytes: LARGE_BYTES,
    },
    Case {
        name: "256 in flight (other engines: threads), 128 B",
        unit: "appends/s",
        work: Work::InFlight(256),
        record_bytes: 128,
    },
    Case { name: "bulk, 1 KiB", unit: "MB/s", work: Work::Bulk, record_bytes: 1024 },
    Case {
        name: "scan, 1 KiB, in the page cache",
        unit: "MB/s",
        work: Work::Scan,
        record_bytes: 1024,
    },
];

impl Case {
    pub(crate) fn purpose(&self) -> Purpose {
        match self.work {
            Work::Threads(_) | Work::InFlight(_) => Purpose::Durable,
            Work::Bulk | Work::Scan => Purpose::Bulk,
        }
    }

    /// Whether earlier records are released before each turn.
    pub(crate) fn writes(&self) -> bool {
        self.work != Work::Scan
    }

    /// Writes the files that will be overwritten or read.
    pub(crate) fn prepare(&self, engine: &dyn Engine) -> Result<(), AnyError> {
        let record = record(if self.writes() { LARGE_BYTES } else { self.record_bytes });
        engine.bulk(&record, BULK_BYTES / record.len() as u64)
    }

    /// Runs one turn.
    pub(crate) fn run(&self, engine: &mut dyn Engine) -> Result<Figures, AnyError> {
        let began = Instant::now();
        let bytes = match self.work {
            Work::Threads(threads) => return self.run_threads(engine, threads),
            Work::InFlight(count) => {
                let answered = engine.in_flight(&record(self.record_bytes), count, TURN);
                return match answered {
                    Some(rate) => Ok(Figures { rate: rate?, latency: None }),
                    None => self.run_threads(engine, count),
                };
            }
            Work::Bulk => {
                let record = record(self.record_bytes);
                engine.bulk(&record, BULK_BYTES / record.len() as u64)?;
                BULK_BYTES
            }
            Work::Scan => engine.scan()?,
        };
        if bytes < BULK_BYTES {
            return Err(format!("read {bytes} of {BULK_BYTES} bytes").into());
        }
        Ok(Figures { rate: bytes as f64 / 1e6 / began.elapsed().as_secs_f64(), latency: None })
    }

    fn run_threads(&self, engine: &dyn Engine, threads: usize) -> Result<Figures, AnyError> {
        let start = Barrier::new(threads);
        let record = record(self.record_bytes);
        let call = |caller| {
            start.wait();
            let began = Instant::now();
            let mut appends = Vec::new();
            let mut elapsed = Duration::ZERO;
            while elapsed < TURN {
                engine.append_durable(caller, &record)?;
                let now = began.elapsed();
                appends.push(now - elapsed);
                elapsed = now;
            }
            Ok::<_, AnyError>((appends, elapsed))
        };

        thread::scope(|scope| {
            let call = &call;
            let callers: Vec<_> =
                (0..threads).map(|caller| scope.spawn(move || call(caller))).collect();
            let mut appends = Vec::new();
            let mut longest = Duration::ZERO;

            for caller in callers {
                let (latencies, elapsed) = caller.join().map_err(|_| "a caller panicked")??;
                appends.extend(latencies);
                longest = longest.max(elapsed);
            }

            let rate = appends.len() as f64 / longest.as_secs_f64();
            Ok(Figures { rate, latency: Latency::of(appends) })
        })
    }
}

/// Returns bytes that compress badly, because some engines compress, and some devices do not store
/// uniform data.
fn record(bytes: usize) -> Vec<u8> {
    let mut record = vec![0; bytes];
    fastrand::Rng::with_seed(1).fill(&mut record);
    record
}
