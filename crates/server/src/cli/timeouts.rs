//! The option `--timeout`.

use std::time::Duration;

use anyhow::ensure;
use clap::Args;

/// Default time limit of an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Default time without progress after which an operation is given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limits.
#[derive(Clone, Copy, Default, Debug, Args)]
pub(super) struct Timeouts {
    /// Seconds to wait for an answer [default: 10], or for a longer operation to make progress
    /// [default: 60]
    #[arg(long, value_name = "SECONDS", global = true, value_parser = parse_seconds)]
    timeout: Option<Duration>,
}

impl Timeouts {
    /// Returns the time limit of an answer.
    pub(super) fn response(&self) -> Duration {
        self.timeout.unwrap_or(RESPONSE_TIMEOUT)
    }

    /// Returns how long an operation may go without progress.
    pub(super) fn stall(&self) -> Duration {
        self.timeout.unwrap_or(STALL_TIMEOUT)
    }
}

/// Parses a duration from 0.1 to 3600 seconds, which is also the unit of a plain number.
///
/// # Errors
/// The text is no duration in this range.
pub fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    let duration = outrigger_input::parse_seconds(text)?;
    ensure!((0.1..=3600.0).contains(&duration.as_secs_f64()), "give 0.1 to 3600 seconds");
    Ok(duration)
}
