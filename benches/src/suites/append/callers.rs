//! Threads that append and wait, each with one record in flight.

use std::time::{Duration, Instant};

use outrigger_testkit::Error;
use outrigger_wal::{Lsn, Wal};

use super::fixture::{Fixture, syncs};
use crate::suites::comparison::{Baseline, Better, ROUND_TIME, compare_with_baseline};
use crate::suites::concurrency::run_concurrently;
use crate::suites::counts::Counter;
use crate::suites::latency::as_f64;
use crate::suites::raw::WriteMethod;
use crate::suites::row::{Aim, Row};

/// Appends a record, waits until it is durable, and returns an LSN that is durable.
type Append = fn(&Wal, &[u8]) -> Result<Lsn, outrigger_wal::Error>;

/// Measures a caller that appends, then waits.
pub(super) fn append_then_wait(fixture: &Fixture) -> Result<Row, Error> {
    let append: Append = |wal, record| {
        let appended = wal.append(record)?;
        wal.wait_durable(appended.end).blocking()
    };
    Ok(median_latency(fixture, append)?.with_aim("us", Aim::RatioAtMost(1.25)))
}

/// Measures a caller that does both in one call, which may write the record itself.
pub(super) fn append_durable(fixture: &Fixture) -> Result<Row, Error> {
    Ok(median_latency(fixture, in_one_call)?.with_aim("us", Aim::RatioAtMost(1.1)))
}

pub(super) fn threads_8(fixture: &Fixture) -> Result<Row, Error> {
    threads(fixture, 8, 128)
}

pub(super) fn threads_64(fixture: &Fixture) -> Result<Row, Error> {
    threads(fixture, 64, 128)
}

pub(super) fn threads_256(fixture: &Fixture) -> Result<Row, Error> {
    threads(fixture, 256, 128)
}

pub(super) fn threads_64_large(fixture: &Fixture) -> Result<Row, Error> {
    threads(fixture, 64, 16 << 10)
}

fn in_one_call(wal: &Wal, record: &[u8]) -> Result<Lsn, outrigger_wal::Error> {
    Ok(wal.append_durable(record)?.end)
}

fn median_latency(fixture: &Fixture, append: Append) -> Result<Row, Error> {
    let raw = Baseline {
        methods: &WriteMethod::EACH_DURABLE,
        patterns: fixture.patterns(128),
        bytes: None,
        metric: &|measured, _| measured.stats().p50_us,
    };

    compare_with_baseline(fixture, Better::Lower, &raw, || {
        let measured = run_concurrently(1, || run_caller(fixture, append, 128))?;
        Ok(measured.stats().p50_us)
    })
}

/// The baseline writes the records of all threads at once, or in as many writes as our log has in
/// flight.
fn threads(fixture: &Fixture, threads: u32, record_bytes: usize) -> Result<Row, Error> {
    let callers = f64::from(threads);
    let threads = threads as usize;
    let raw = Baseline {
        methods: &WriteMethod::EACH_DURABLE,
        patterns: fixture.patterns((threads * record_bytes).min(1 << 20)),
        bytes: None,
        metric: &|measured, pattern| {
            measured.stats().rate_per_s * callers / as_f64(pattern.in_flight as u64)
        },
    };

    let load = || {
        let measured =
            run_concurrently(threads, || run_caller(fixture, in_one_call, record_bytes))?;
        Ok((measured.count(), measured.stats().rate_per_s))
    };
    let mut counter = Counter::new(record_bytes);
    let row = compare_with_baseline(fixture, Better::Higher, &raw, || {
        counter.run(|| syncs(&fixture.wal), load)
    })?;
    Ok(row.with_counts(counter).with_aim("appends/s", Aim::Informational))
}

/// Appends from one thread for one round.
fn run_caller(fixture: &Fixture, append: Append, bytes: usize) -> Result<Vec<Duration>, Error> {
    let record = vec![b'a'; bytes];
    let mut latencies = Vec::new();
    let began = Instant::now();

    let mut now = began;
    while now.duration_since(began) < ROUND_TIME {
        append(&fixture.wal, &record).map_err(|error| fixture.failed(error))?;
        let answered = Instant::now();
        latencies.push(answered.duration_since(now));
        now = answered;
    }
    Ok(latencies)
}
