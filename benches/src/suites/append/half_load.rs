//! Latency at half of the maximum load, in an open loop: appends are due at random times, even if
//! the log is slow.
//!
//! A latency starts when the append was due. So a log that blocks its callers cannot hide it
//! (coordinated omission).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use outrigger_testkit::Error;

use super::fixture::Fixture;
use super::in_flight::closed_loop;
use crate::suites::comparison::{ROUND_TIME, median};
use crate::suites::latency::Measurement;
use crate::suites::raw::{MAX_WRITE_BYTES, WriteMethod};
use crate::suites::row::{Aim, Row};

const RECORD_BYTES: usize = 128;
/// How late an append may be, together with the slack of the system's timers.
const POLL_PAUSE: Duration = Duration::from_micros(20);

/// Raw methods: one write at a time, each with everything that has arrived.
const METHODS: [WriteMethod; 2] = [WriteMethod::DirectDsync, WriteMethod::CachedDsync];

/// Measures the 99th percentile at half the rate of 256 appends in flight, which is measured just
/// before. The baseline gets the same appends at the same times, and a thread that only writes what
/// has arrived.
pub(super) fn p99(fixture: &Fixture) -> Result<Row, Error> {
    let record = [b'a'; RECORD_BYTES];
    let mut arrivals = Arrivals::new(0x5eed);
    let mut rates = Vec::new();
    let mut ours = Vec::new();
    let mut raw = [const { Vec::new() }; 2];

    for _ in 0..fixture.rounds {
        fixture.check()?;
        fixture.recycle()?;
        let full = closed_loop(fixture, &record, ROUND_TIME / 3)?;
        rates.push(full / 2.0);
        arrivals.set_mean(Duration::from_secs_f64(2.0 / full.max(1.0)));

        for (method, figures) in METHODS.into_iter().zip(&mut raw) {
            figures.extend(baseline_p99(fixture, method, &mut arrivals)?);
        }

        let append = || {
            let appended = fixture.wal.append(record).map_err(|error| fixture.failed(error))?;
            Ok(appended.end.0)
        };
        let measured = open_loop(&mut arrivals, append, || fixture.wal.durable().0)?;
        ours.push(measured.stats().p99_us);
    }

    let [direct, cached] = raw;
    let is_direct = !direct.is_empty()
        && (cached.is_empty() || median(direct.clone()) <= median(cached.clone()));
    let (raw, method) = if is_direct { (direct, METHODS[0]) } else { (cached, METHODS[1]) };
    let row = Row {
        ours: median(ours.clone()),
        ratios: ours.iter().zip(&raw).map(|(ours, raw)| ours / raw).collect(),
        raw: Some(median(raw)),
        raw_method: Some(format!(
            "{}, one write at a time, with all that has come",
            method.label()
        )),
        note: Some(format!("{:.0} appends/s, Poisson", median(rates))),
        ..Row::default()
    };
    Ok(row.with_aim("us", Aim::RatioAtMost(2.0)))
}

/// Returns the 99th percentile of the baseline, or `None` if the system does not support the
/// method.
fn baseline_p99(
    fixture: &Fixture,
    method: WriteMethod,
    arrivals: &mut Arrivals,
) -> Result<Option<f64>, Error> {
    let arrived = AtomicU64::new(0);
    let written = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let write = || {
        for number in 0.. {
            let batch_end = loop {
                let arrived = arrived.load(Ordering::Acquire);
                if arrived > written.load(Ordering::Relaxed) {
                    break arrived;
                }
                if is_done.load(Ordering::Acquire) {
                    return Ok(true);
                }
                std::thread::park();
            };

            let records =
                usize::try_from(batch_end - written.load(Ordering::Relaxed)).unwrap_or(usize::MAX);
            let bytes = records.saturating_mul(RECORD_BYTES).next_multiple_of(4096);
            if !fixture.device.write_one(method, bytes.min(MAX_WRITE_BYTES), number)? {
                return Ok(false);
            }
            written.store(batch_end, Ordering::Release);
        }

        Ok(true)
    };

    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        let append = || {
            let arrived = arrived.fetch_add(1, Ordering::AcqRel) + 1;
            writer.thread().unpark();
            Ok(arrived)
        };

        // A writer that has ended writes nothing more. Everything counts as written then; its error
        // is returned below.
        let reached =
            || if writer.is_finished() { u64::MAX } else { written.load(Ordering::Acquire) };
        let measured = open_loop(arrivals, append, reached);

        is_done.store(true, Ordering::Release);
        writer.thread().unpark();
        let ended: std::io::Result<bool> = writer
            .join()
            .unwrap_or_else(|_| Err(std::io::Error::other("a writing thread panicked")));
        let is_supported = ended.map_err(|cause| format!("cannot write the raw file: {cause}"))?;
        let p99_us = measured?.stats().p99_us;
        if is_supported { Ok(Some(p99_us)) } else { Ok(None) }
    })
}

/// Random times of appends, independent of each other, with a given mean gap.
struct Arrivals {
    rng: fastrand::Rng,
    mean: Duration,
}

impl Arrivals {
    fn new(seed: u64) -> Self {
        Self { rng: fastrand::Rng::with_seed(seed), mean: Duration::ZERO }
    }

    const fn set_mean(&mut self, mean: Duration) {
        self.mean = mean;
    }

    /// Returns the time between the last append and the next.
    fn next_gap(&mut self) -> Duration {
        // In (0, 1], because 0 has no logarithm.
        let uniform = 1.0 - self.rng.f64();
        self.mean.mul_f64(-uniform.ln())
    }
}

/// Runs a round. `append` returns the end of the appended record, and `reached` the end of what is
/// durable.
fn open_loop(
    arrivals: &mut Arrivals,
    mut append: impl FnMut() -> Result<u64, Error>,
    reached: impl Fn() -> u64,
) -> Result<Measurement, Error> {
    let mut measured = Measurement::new()?;
    let mut waiting: VecDeque<(u64, Duration)> = VecDeque::new();
    let began = Instant::now();

    let mut due = arrivals.next_gap();
    while due < ROUND_TIME || !waiting.is_empty() {
        let now = began.elapsed();
        if due <= now && due < ROUND_TIME {
            waiting.push_back((append()?, due));
            due += arrivals.next_gap();
            continue;
        }

        let durable = reached();
        while let Some((end, due_at)) = waiting.front()
            && *end <= durable
        {
            measured.record(now.saturating_sub(*due_at));
            waiting.pop_front();
        }

        // Without a pause, this loop would take a CPU from the threads that write.
        std::thread::sleep(POLL_PAUSE);
    }

    measured.add_elapsed(began.elapsed());
    Ok(measured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrivals_have_the_requested_mean_and_exponential_gaps() {
        let mut arrivals = Arrivals::new(7);
        arrivals.set_mean(Duration::from_micros(10));
        let gaps: Vec<_> = (0..100_000).map(|_| arrivals.next_gap()).collect();
        let mean = gaps.iter().sum::<Duration>() / 100_000;
        assert!((9_800..10_200).contains(&mean.as_nanos()), "{mean:?}");
        let short = gaps.iter().filter(|gap| **gap < Duration::from_micros(10)).count();
        assert!((62_000..64_500).contains(&short), "{short}: 63.2% are shorter than the mean");
    }
}
