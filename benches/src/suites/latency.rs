//! Latencies of repeated operations, and their rate.

use std::time::Duration;

use hdrhistogram::Histogram;
use outrigger_testkit::Error;
use serde::Serialize;

/// Longest latency that is recorded exactly: a minute.
const MAX_LATENCY_NANOS: u64 = 60_000_000_000;

/// Latencies of a repeated operation, and the total time.
#[derive(Clone, Debug)]
pub(super) struct Measurement {
    latencies: Histogram<u64>,
    elapsed: Duration,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct LatencyStats {
    pub(super) rate_per_s: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    pub(super) p999_us: f64,
}

impl Measurement {
    pub(super) fn new() -> Result<Self, Error> {
        let latencies = Histogram::new_with_bounds(1, MAX_LATENCY_NANOS, 3)?;
        Ok(Self { latencies, elapsed: Duration::ZERO })
    }

    pub(super) fn record(&mut self, latency: Duration) {
        self.latencies
            .saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(MAX_LATENCY_NANOS));
    }

    pub(super) fn add_elapsed(&mut self, elapsed: Duration) {
        self.elapsed += elapsed;
    }

    pub(super) fn count(&self) -> u64 {
        self.latencies.len()
    }

    pub(super) fn longest(&self) -> Duration {
        Duration::from_nanos(self.latencies.max())
    }

    pub(super) fn stats(&self) -> LatencyStats {
        let micros = |quantile| as_f64(self.latencies.value_at_quantile(quantile)) / 1_000.0;
        let seconds = self.elapsed.as_secs_f64().max(1e-9);
        LatencyStats {
            rate_per_s: as_f64(self.count()) / seconds,
            p50_us: micros(0.5),
            p99_us: micros(0.99),
            p999_us: micros(0.999),
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "nobody reads 16 digits")]
pub(super) const fn as_f64(number: u64) -> f64 {
    number as f64
}
