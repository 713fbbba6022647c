//! One turn of one engine: writers, their latencies, and the check of the accounts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::accounts::{Accounts, Transfer};
use crate::engine::{AnyError, Group};

/// The time before the measurement, under the same load.
const WARM_UP: Duration = Duration::from_secs(1);

/// The result of one turn.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Figures {
    pub(crate) writes_per_s: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) longest_us: f64,
}

/// The acknowledged writes of one writer.
struct Written {
    writer: u64,
    count: u64,
    /// Of the writes that ended in the measured time, and of the one that outlasted it. Without
    /// that one, a stall at the end would go unseen.
    latencies: Vec<Duration>,
}

/// Measures a group, and checks its accounts.
pub(crate) async fn turn(
    group: Arc<dyn Group>,
    writers: u64,
    time: Duration,
) -> Result<Figures, AnyError> {
    let measured = Instant::now() + WARM_UP;
    let mut running = JoinSet::new();
    for writer in 0..writers {
        running.spawn(write(Arc::clone(&group), writer, writers, measured, measured + time));
    }

    let mut latencies = Vec::<Duration>::new();
    let mut expected = Accounts::default();
    while let Some(written) = running.join_next().await {
        let written = written??;
        for number in 0..written.count {
            expected.apply(&Transfer::new(written.writer + number * writers));
        }
        latencies.extend(written.latencies);
    }

    check(&group.accounts().await?, &expected)?;
    latencies.sort_unstable();
    let percentile = |percent: usize| {
        let latency = latencies.get(latencies.len().saturating_sub(1) * percent / 100);
        latency.map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e6)
    };
    let in_time = latencies.len() as u64 - writers;
    Ok(Figures {
        writes_per_s: in_time as f64 / time.as_secs_f64(),
        p50_us: percentile(50),
        p99_us: percentile(99),
        longest_us: percentile(100),
    })
}

/// Writes one transfer after the other until `end`.
async fn write(
    group: Arc<dyn Group>,
    writer: u64,
    writers: u64,
    measured: Instant,
    end: Instant,
) -> Result<Written, AnyError> {
    let mut written = Written { writer, count: 0, latencies: Vec::new() };
    loop {
        let began = Instant::now();
        group.transfer(Transfer::new(writer + written.count * writers)).await?;
        written.count += 1;

        let now = Instant::now();
        if now >= measured {
            written.latencies.push(now - began);
        }

        if now >= end {
            return Ok(written);
        }
    }
}

/// Every balance must be the one that results from the acknowledged transfers.
fn check(accounts: &Accounts, expected: &Accounts) -> Result<(), AnyError> {
    if accounts.total() != Accounts::default().total() {
        return Err("the sum of all accounts has changed".into());
    }
    if accounts != expected {
        return Err("the accounts differ from the acknowledged transfers".into());
    }
    Ok(())
}
