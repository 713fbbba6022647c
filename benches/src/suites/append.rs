//! `outrigger-bench append`: threads that append to a log, each waiting until its record is
//! durable.

use std::time::{Duration, Instant};

use outrigger_server::launcher::MemorySampler;
use outrigger_server::{Error, Verdict};
use outrigger_wal::{Wal, WalOptions};

use super::baselines::RawBaselines;
use super::concurrency::run_concurrently;
use super::latency::Measurement;
use super::report::{Report, RunResult};
use super::{InterruptFlag, Options, ScratchDir};

pub(crate) fn append(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let scratch = ScratchDir::new(&options.dir)?;
    let dir = scratch.path().join("wal");
    let failed = |error| Error::log(&dir, error);
    let mut raw = RawBaselines::new(scratch.path(), options.record_bytes)?;
    let wal = Wal::open(&dir, &WalOptions { create: true, ..WalOptions::default() });
    let wal = wal.map_err(failed)?;
    let limit = wal.max_record_bytes() as usize;
    if options.record_bytes > limit {
        let cause = format!("{} exceeds the largest record of {limit} bytes", options.record_bytes);
        return Err(Error::Option { option: "--record-bytes", cause });
    }
    let sampler = MemorySampler::start();
    sampler.watch("bench", std::process::id());
    let mut measured = Measurement::new()?;
    for _ in 0..options.rounds() {
        interrupts.check()?;
        raw.run_round(options.slice())?;
        let work = || run_writer(&wal, options.record_bytes, options.slice()).map_err(failed);
        measured.merge(&run_concurrently(options.writers, work)?)?;
    }
    let peaks = sampler.peaks();
    drop(sampler);
    let syncs = wal.writes().map_err(failed)?;
    wal.close().map_err(failed)?;
    let ours =
        RunResult { bench: "append", measurement: measured, syncs, peaks, replicated: false };
    Report::new(options, &ours, &raw.finish())?.print(options.json)?;
    Ok(Verdict::Good)
}

/// Appends from one thread for this long, and returns the latencies.
fn run_writer(
    wal: &Wal,
    bytes: usize,
    time: Duration,
) -> Result<Vec<Duration>, outrigger_wal::Error> {
    let record = vec![b'a'; bytes];
    let mut latencies = Vec::new();
    let began = Instant::now();
    while began.elapsed() < time {
        let started = Instant::now();
        let appended = wal.append(&record)?;
        wal.wait_durable(appended.end).blocking()?;
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}
