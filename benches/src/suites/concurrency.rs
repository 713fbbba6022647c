//! Runs the work of a benchmark on other threads.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use outrigger_testkit::Error;

use super::latency::Measurement;

/// Does the work on this many threads, which start together. The rate is over the time until the
/// last one has finished.
pub(super) fn run_concurrently(
    writers: usize,
    work: impl Fn() -> Result<Vec<Duration>, Error> + Sync,
) -> Result<Measurement, Error> {
    let start = Barrier::new(writers);
    let run = || {
        start.wait();
        let began = Instant::now();
        let latencies = work()?;
        Ok::<_, Error>((latencies, began.elapsed()))
    };

    let outcomes = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..writers).map(|_| scope.spawn(run)).collect();
        threads.into_iter().map(|thread| thread.join()).collect::<Vec<_>>()
    });
    let mut measured = Measurement::new()?;
    let mut longest = Duration::ZERO;

    for outcome in outcomes {
        let panicked = |_| Error::from("a thread of the benchmark panicked");
        let (latencies, elapsed) = outcome.map_err(panicked)??;
        for latency in latencies {
            measured.record(latency);
        }
        longest = longest.max(elapsed);
    }

    measured.add_elapsed(longest);
    Ok(measured)
}
