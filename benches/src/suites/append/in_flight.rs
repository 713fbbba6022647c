//! One task with many appends in flight.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use outrigger_testkit::Error;
use outrigger_wal::{Lsn, Wal};

use super::fixture::Fixture;
use crate::suites::comparison::{Baseline, Better, ROUND_TIME, compare_with_baseline};
use crate::suites::latency::as_f64;
use crate::suites::raw::WriteMethod;
use crate::suites::row::{Aim, Row};

const IN_FLIGHT: usize = 256;

pub(super) fn small(fixture: &Fixture) -> Result<Row, Error> {
    rate(fixture, 128)
}

pub(super) fn large(fixture: &Fixture) -> Result<Row, Error> {
    rate(fixture, 1024)
}

/// The baseline writes everything in flight at once, or in as many writes as our log has in flight.
fn rate(fixture: &Fixture, record_bytes: usize) -> Result<Row, Error> {
    let raw = Baseline {
        methods: &WriteMethod::EACH_DURABLE,
        patterns: fixture.patterns(IN_FLIGHT * record_bytes),
        bytes: None,
        metric: &|measured, pattern| {
            measured.stats().rate_per_s * as_f64((IN_FLIGHT / pattern.in_flight) as u64)
        },
    };

    let record = vec![b'a'; record_bytes];
    let row = compare_with_baseline(fixture, Better::Higher, &raw, || {
        closed_loop(fixture, &record, ROUND_TIME)
    })?;
    Ok(row.with_aim("appends/s", Aim::RatioAtLeast(0.55)))
}

/// Returns how many appends per second become durable, with [`IN_FLIGHT`] of them in flight all the
/// time.
pub(super) fn closed_loop(fixture: &Fixture, record: &[u8], time: Duration) -> Result<f64, Error> {
    let answered = fixture.runtime.block_on(answered_per_s(&fixture.wal, record, time));
    answered.map_err(|error| fixture.failed(error))
}

/// Replaces each append that is durable by a new one.
async fn answered_per_s(
    wal: &Wal,
    record: &[u8],
    time: Duration,
) -> Result<f64, outrigger_wal::Error> {
    let mut waiting: VecDeque<Lsn> = VecDeque::with_capacity(IN_FLIGHT);
    let mut answered = 0_u64;
    let began = Instant::now();
    while began.elapsed() < time {
        while waiting.len() < IN_FLIGHT {
            waiting.push_back(wal.append(record)?.end);
        }

        let Some(first) = waiting.front() else { break };
        let durable = wal.wait_durable(*first).await?;
        while waiting.front().is_some_and(|end| *end <= durable) {
            waiting.pop_front();
            answered += 1;
        }
    }

    Ok(as_f64(answered) / began.elapsed().as_secs_f64())
}
