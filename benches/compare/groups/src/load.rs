//! One turn of one engine: writers, their latencies, and the check of the accounts.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::accounts::{Accounts, Transfer};
use crate::engine::{AnyError, Group};
use crate::table::{self, Table};

/// The time before the measurement, under the same load.
const WARM_UP: Duration = Duration::from_secs(1);

/// The rows that the readers choose from.
const READ_ROWS: i64 = 256;

/// What the clients do. Inserts and reads need an engine with SQL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Work {
    /// Transfers between two accounts
    Transfers,
    /// Inserts of one row of 100 bytes
    Inserts,
    /// Linearizable reads of one such row
    Reads,
}

/// The result of one turn. A read counts as a write here.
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
    work: Work,
    writers: u64,
    time: Duration,
) -> Result<Figures, AnyError> {
    if work == Work::Reads {
        let table = table_of(&*group)?;
        futures_util::future::try_join_all((0..READ_ROWS).map(|id| table.insert(id))).await?;
    }

    let measured = Instant::now() + WARM_UP;
    let mut running = JoinSet::new();
    for writer in 0..writers {
        running.spawn(write(Arc::clone(&group), work, writer, writers, measured..measured + time));
    }

    let mut latencies = Vec::<Duration>::new();
    let mut expected = Accounts::default();
    let mut count = 0;
    while let Some(written) = running.join_next().await {
        let written = written??;
        count += written.count;
        for number in (0..written.count).filter(|_| work == Work::Transfers) {
            expected.apply(&Transfer::new(written.writer + number * writers));
        }
        latencies.extend(written.latencies);
    }

    check(&group.accounts().await?, &expected)?;
    if work == Work::Inserts && table_of(&*group)?.count().await? != count.cast_signed() {
        return Err("the rows differ from the acknowledged inserts".into());
    }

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

fn table_of(group: &dyn Group) -> Result<&dyn Table, AnyError> {
    Ok(group.table().ok_or("this engine has no SQL")?)
}

/// Makes one request after the other, until the end of the measured time.
async fn write(
    group: Arc<dyn Group>,
    work: Work,
    writer: u64,
    writers: u64,
    Range { start: measured, end }: Range<Instant>,
) -> Result<Written, AnyError> {
    let mut written = Written { writer, count: 0, latencies: Vec::new() };
    loop {
        let began = Instant::now();
        let number = writer + written.count * writers;
        match work {
            Work::Transfers => group.transfer(Transfer::new(number)).await?,
            Work::Inserts => table_of(&*group)?.insert(number.cast_signed()).await?,
            Work::Reads => {
                let id = number.cast_signed() % READ_ROWS;
                if table_of(&*group)?.select(id).await? != table::body(id) {
                    return Err("a read has returned another row".into());
                }
            }
        }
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
