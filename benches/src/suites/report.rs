//! Results of `bench append` and `bench commit`, as text and JSON.

use std::collections::BTreeMap;

use outrigger_server::Error;
use outrigger_server::output::{Lines, print_json};
use serde::Serialize;

use super::Options;
use super::baselines::RawResults;
use super::latency::{LatencyStats, Measurement, as_f64};

#[derive(Debug, Serialize)]
pub(super) struct Report {
    bench: &'static str,
    writers: usize,
    record_bytes: usize,
    seconds: f64,
    #[serde(flatten)]
    stats: LatencyStats,
    mb_per_s: f64,
    /// Records per block. A sync covers one block, or several that waited for it.
    records_per_sync: f64,
    peak_memory_bytes: BTreeMap<&'static str, u64>,
    baselines: RawReport,
    ratios: Ratios,
}

#[derive(Debug, Serialize)]
struct RawReport {
    best: &'static str,
    methods: BTreeMap<&'static str, LatencyStats>,
    both_files: Option<LatencyStats>,
    /// Between two CPUs.
    round_trip: LatencyStats,
    /// On a single CPU.
    round_trip_one_cpu: LatencyStats,
}

#[derive(Debug, Serialize)]
struct Ratios {
    /// Our p50 divided by that of the best method.
    p50_to_raw: f64,
    /// Our rate divided by that of the best method.
    rate_to_raw: f64,
    /// Our p50 divided by the sum of local flush, round trip between two CPUs, and remote flush.
    #[serde(skip_serializing_if = "Option::is_none")]
    p50_to_sum: Option<f64>,
}

#[derive(Debug)]
pub(super) struct RunResult {
    pub(super) bench: &'static str,
    pub(super) measurement: Measurement,
    /// Durable writes that the log made for the records.
    pub(super) syncs: u64,
    /// By process.
    pub(super) peaks: BTreeMap<&'static str, u64>,
    /// Whether commits waited for a mirror.
    pub(super) replicated: bool,
}

impl Report {
    /// Calculates the ratios to the raw methods.
    ///
    /// # Errors
    /// If no raw method works in this directory.
    pub(super) fn new(
        options: &Options,
        ours: &RunResult,
        baselines: &RawResults,
    ) -> Result<Self, Error> {
        let figures = ours.measurement.stats();
        let methods: BTreeMap<_, _> = baselines
            .loops
            .iter()
            .map(|(method, measured)| (method.name(), measured.stats()))
            .collect();
        let best =
            methods.iter().min_by(|(_, one), (_, other)| one.p50_us.total_cmp(&other.p50_us));
        let Some((best, best_stats)) = best.map(|(name, figures)| (*name, *figures)) else {
            let cause = std::io::Error::other("no method works in this directory");
            return Err(Error::system(
                "cannot measure the raw device",
                cause,
                "use another directory",
            ));
        };
        let round_trip = baselines.round_trip.stats();
        let sum = best_stats.p50_us * 2.0 + round_trip.p50_us;
        Ok(Self {
            bench: ours.bench,
            writers: options.writers,
            record_bytes: options.record_bytes,
            seconds: options.time.as_secs_f64(),
            stats: figures,
            mb_per_s: figures.rate_per_s * as_f64(options.record_bytes as u64) / 1e6,
            records_per_sync: as_f64(ours.measurement.count()) / as_f64(ours.syncs.max(1)),
            peak_memory_bytes: ours.peaks.clone(),
            ratios: Ratios {
                p50_to_raw: figures.p50_us / best_stats.p50_us,
                rate_to_raw: figures.rate_per_s / best_stats.rate_per_s,
                p50_to_sum: ours.replicated.then_some(figures.p50_us / sum),
            },
            baselines: RawReport {
                best,
                methods,
                both_files: baselines.two_files.as_ref().map(Measurement::stats),
                round_trip,
                round_trip_one_cpu: baselines.round_trip_one_cpu.stats(),
            },
        })
    }

    pub(super) fn print(&self, json: bool) -> Result<(), Error> {
        if json {
            return print_json(self);
        }
        let mut lines = Lines::new();
        lines.text(format_args!(
            "{} writers, records of {} bytes, {} s",
            self.writers, self.record_bytes, self.seconds
        ))?;
        lines.text(format_args!(
            "{:>20} {:>12} {:>10} {:>10} {:>10}",
            "", "per second", "p50 us", "p99 us", "p99.9 us"
        ))?;
        row(&mut lines, self.bench, &self.stats)?;
        for (name, figures) in &self.baselines.methods {
            row(&mut lines, name, figures)?;
        }
        if let Some(figures) = &self.baselines.both_files {
            row(&mut lines, "two files at once", figures)?;
        }
        row(&mut lines, "round trip", &self.baselines.round_trip)?;
        row(&mut lines, "round trip, one cpu", &self.baselines.round_trip_one_cpu)?;
        lines.text(format_args!(
            "{:.1} MB/s, {:.1} records per sync; p50 {:.2} times and rate {:.1} times that of {}",
            self.mb_per_s,
            self.records_per_sync,
            self.ratios.p50_to_raw,
            self.ratios.rate_to_raw,
            self.baselines.best
        ))?;
        if let Some(ratio) = self.ratios.p50_to_sum {
            lines.text(format_args!(
                "p50 {ratio:.2} times local flush + round trip + remote flush, as measured raw"
            ))?;
        }
        for (name, bytes) in &self.peak_memory_bytes {
            lines.text(format_args!("{name}: {} MiB of memory at most", bytes >> 20))?;
        }
        lines.finish()
    }
}

fn row(lines: &mut Lines, name: &str, figures: &LatencyStats) -> Result<(), Error> {
    lines.text(format_args!(
        "{name:>20} {:>12.0} {:>10.1} {:>10.1} {:>10.1}",
        figures.rate_per_s, figures.p50_us, figures.p99_us, figures.p999_us
    ))
}
