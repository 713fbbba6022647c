//! Loads and rounds for the benchmarks that run as tasks.

use std::time::{Duration, Instant};

use outrigger_testkit::Error;
use tokio::task::JoinSet;

use super::latency::{LatencyStats, Measurement};
use super::row::Row;

/// Runs writers as tasks of this thread, each with one write in flight.
pub(super) async fn load<F: Future<Output = Result<(), String>> + Send + 'static>(
    writers: u64,
    time: Duration,
    write: impl Fn(u64) -> F + Clone + Send + Sync + 'static,
) -> Result<LatencyStats, Error> {
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for writer in 0..writers {
        let write = write.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            let mut number = writer;
            while began.elapsed() < time {
                let started = Instant::now();
                write(number).await?;
                latencies.push(started.elapsed());
                number += writers;
            }
            Ok::<_, String>(latencies)
        });
    }

    let mut measured = Measurement::new()?;
    while let Some(done) = tasks.join_next().await {
        for latency in done?? {
            measured.record(latency);
        }
    }

    measured.add_elapsed(began.elapsed());
    Ok(measured.stats())
}

/// Alternates between our measurement and that of the baseline.
pub(super) async fn paired(
    rounds: u32,
    mut ours: impl AsyncFnMut() -> Result<f64, Error>,
    mut other: impl AsyncFnMut() -> Result<f64, Error>,
) -> Result<Row, Error> {
    let mut figures = Vec::new();
    let mut baseline = Vec::new();
    for round in 0..rounds {
        if round % 2 == 0 {
            baseline.push(other().await?);
            figures.push(ours().await?);
        } else {
            figures.push(ours().await?);
            baseline.push(other().await?);
        }
    }
    Ok(Row::paired(figures, baseline))
}
