//! `outrigger kv load`: stores the rows of a CSV file or an export.
//!
//! [`rows`] checks and encodes the file, [`mod@run`] writes the rows, and [`ack_log`] records those
//! that were committed. This module connects them, and reports the progress and the result. After
//! Ctrl-C no more rows are sent, but the writes in flight are awaited, so that their outcome is
//! known.

pub(crate) mod ack_log;
mod csv_rows;
mod export_rows;
pub(crate) mod format;
pub(crate) mod rate_limiter;
mod read_ahead;
pub(crate) mod rows;
pub(crate) mod run;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ack_log::{Ack, AckLog};
use indicatif::{ProgressBar, ProgressStyle};
use outrigger_cluster::internals::Signals;
use outrigger_kv::Client;
use rate_limiter::RateLimiter;
use rows::{Input, Row};
use run::{LoadControl, LoadReport};

use crate::{Error, Verdict, output};

#[derive(Clone, Debug)]
pub(crate) struct LoadOptions {
    /// Rows that may wait for their commits at the same time.
    pub(crate) in_flight: usize,
    /// Limit of rows per second.
    pub(crate) rate: Option<f64>,
    /// File for the ack log.
    pub(crate) ack_log: Option<PathBuf>,
    pub(crate) json: bool,
}

/// Acknowledgements are buffered for at most this long.
const FLUSH_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `kv load`: stores a file, shows the progress, and prints the result.
pub(crate) async fn load_file(
    client: &Client,
    input: Input,
    rows: impl Iterator<Item = Result<Row, Error>>,
    options: &LoadOptions,
) -> Result<Verdict, Error> {
    let mut signals = Signals::new()?;
    let acks = Acknowledgements {
        log: options.ack_log.as_deref().map(AckLog::create).transpose()?.map(RefCell::new),
        progress: progress_bar(input.rows),
    };
    let control = Cell::new(LoadControl::Continue);

    let began = Instant::now();
    let rate_limiter = RateLimiter::new(options.rate);
    let loading = run::run(
        client,
        rows,
        options.in_flight,
        rate_limiter,
        || control.get(),
        |ack| acks.record(&ack),
    );
    let mut loading = std::pin::pin!(loading);
    let mut flush_ticks = tokio::time::interval(FLUSH_INTERVAL);
    let result = loop {
        tokio::select! {
            result = &mut loading => break result,
            _ = flush_ticks.tick() => {
                if let Err(error) = acks.flush() {
                    break Err(error);
                }
            }
            _ = signals.next() => control.set(LoadControl::Stop),
        }
    };

    // Acknowledged rows belong in the ack log even if the load failed.
    let flushed = acks.flush();
    acks.progress.finish_and_clear();
    let result = result.and_then(|result| flushed.map(|()| result));
    let result = result.map_err(|error| match acks.progress.position() {
        0 => error,
        stored => Error::AfterStoring { error: Box::new(error), stored, rows: input.rows },
    })?;

    print_summary(&input, &result, began.elapsed(), options.json)?;
    if control.get() == LoadControl::Stop {
        let left = "no more rows were sent, and those in flight were awaited".to_owned();
        return Err(Error::Interrupted { left });
    }

    if !options.json {
        for line in &input.first_malformed {
            output::print_bytes(format!("left out: {line}\n").as_bytes())?;
        }
    }

    match result.first_error {
        Some(reason) => Err(Error::Partial(format!("the load ended early: {reason}"))),
        None if input.malformed > 0 => {
            Err(Error::Partial(format!("{} malformed lines were left out", input.malformed)))
        }
        None => Ok(Verdict::Good),
    }
}

/// Where committed rows are counted and recorded. The load and the timer that flushes the log take
/// turns on one thread.
struct Acknowledgements {
    log: Option<RefCell<AckLog>>,
    progress: ProgressBar,
}

impl Acknowledgements {
    fn record(&self, ack: &Ack) -> Result<(), Error> {
        self.progress.inc(1);
        match &self.log {
            Some(log) => log.borrow_mut().append(ack),
            None => Ok(()),
        }
    }

    fn flush(&self) -> Result<(), Error> {
        match &self.log {
            Some(log) => log.borrow_mut().flush(),
            None => Ok(()),
        }
    }
}

fn print_summary(
    input: &Input,
    result: &LoadReport,
    elapsed: Duration,
    json: bool,
) -> Result<(), Error> {
    let seconds = elapsed.as_secs_f64();
    let summary = serde_json::json!({
        "rows": input.rows,
        "committed": result.acked,
        "duplicates": input.duplicates,
        "in_doubt": result.in_doubt,
        "left_out": input.first_malformed,
    });

    let text = format!(
        "{} of {} rows committed in {seconds:.1} s, {} with a duplicate key, {} in doubt",
        result.acked, input.rows, input.duplicates, result.in_doubt
    );
    output::print_answer(json, &summary, &text)
}

/// Returns a bar on standard error, if that is a terminal. It is removed when it is dropped.
fn progress_bar(rows: u64) -> ProgressBar {
    // The number after `per_sec` sets its decimal places.
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} rows  {per_sec:0}  {eta} left");
    ProgressBar::new(rows).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}
