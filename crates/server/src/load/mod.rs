//! Loads rows from a CSV file, and logs what was acknowledged.

pub(crate) mod ack_log;
pub(crate) mod rate_limiter;
mod read_ahead;
pub(crate) mod rows;
pub(crate) mod run;

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ack_log::AckLog;
use indicatif::{ProgressBar, ProgressStyle};
use outrigger_cluster::internals::Signals;
use outrigger_kv::Client;
use rate_limiter::RateLimiter;
use rows::{Input, Row};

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
    let acks = options.ack_log.as_deref().map(AckLog::create).transpose()?.map(RefCell::new);
    let progress = progress_bar(input.rows);
    let stopped = AtomicBool::new(false);

    let on_ack = |ack: ack_log::Ack| {
        progress.inc(1);
        match &acks {
            Some(acks) => acks.borrow_mut().append(&ack),
            None => Ok(()),
        }
    };
    let flush = || match &acks {
        Some(acks) => acks.borrow_mut().flush(),
        None => Ok(()),
    };
    let control = || {
        if stopped.load(Ordering::Relaxed) {
            run::LoadControl::Stop
        } else {
            run::LoadControl::Continue
        }
    };

    let began = Instant::now();
    let rate_limiter = RateLimiter::new(options.rate);
    let loading = run::run(client, rows, options.in_flight, rate_limiter, control, on_ack);
    let mut loading = std::pin::pin!(loading);
    let mut flush_ticks = tokio::time::interval(FLUSH_INTERVAL);
    let result = loop {
        tokio::select! {
            result = &mut loading => break result,
            _ = flush_ticks.tick() => flush()?,
            _ = signals.next() => stopped.store(true, Ordering::Relaxed),
        }
    };

    // Acknowledged rows belong in the ack log even if the load failed.
    let flushed = flush();
    progress.finish_and_clear();

    let result = result?;
    flushed?;

    let seconds = began.elapsed().as_secs_f64();
    let summary = serde_json::json!({
        "rows": input.rows,
        "committed": result.acked,
        "duplicates": input.duplicates,
        "in_doubt": result.in_doubt,
        "left_out": input.first_malformed,
    });

    let text = format!(
        "{} of {} rows committed in {seconds:.1} s, {} with a key that an earlier row has, {} in \
         doubt",
        result.acked, input.rows, input.duplicates, result.in_doubt
    );
    output::print_answer(options.json, &summary, &text)?;

    if stopped.load(Ordering::Relaxed) {
        let note = "all rows that had been sent are decided".to_owned();
        return Err(Error::Interrupted { left: note });
    }

    if !options.json {
        for line in &input.first_malformed {
            output::print_line(format_args!("left out: {line}"))?;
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

/// Returns a bar on standard error, if that is a terminal. It is removed when it is dropped.
fn progress_bar(rows: u64) -> ProgressBar {
    // The number after `per_sec` sets its decimal places.
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} rows  {per_sec:0}  {eta} left");
    ProgressBar::new(rows).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}
