//! What a benchmark prints, and how it ends.

use std::fmt;
use std::io::{self, Write};
use std::net::SocketAddr;

use outrigger_testkit::Error;
use serde::Serialize;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// The outcome of a run that was completed. A slow result is still a good one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict {
    Good,
    /// A cluster has broken a promise.
    #[cfg(feature = "cluster")]
    Wrong,
}

#[cfg(feature = "cluster")]
impl Verdict {
    pub(crate) const fn good_if(holds: bool) -> Self {
        if holds { Self::Good } else { Self::Wrong }
    }
}

pub(crate) fn print_line(line: fmt::Arguments<'_>) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}

pub(crate) fn print_json(value: &impl Serialize) -> io::Result<()> {
    print_line(format_args!("{}", serde_json::to_string(value)?))
}

pub(crate) fn print_error(line: fmt::Arguments<'_>) {
    // If standard error is closed, there is no place left to report that.
    drop(writeln!(io::stderr(), "{line}"));
}

/// Prints the line for which the process that has started this one waits.
pub(crate) fn announce(address: SocketAddr) -> io::Result<()> {
    print_line(format_args!("listening {address}"))
}

/// Sends the library's errors to standard error, or whatever `RUST_LOG` selects.
pub(crate) fn log_to_stderr() -> Result<(), Error> {
    let filter: Targets = std::env::var("RUST_LOG").as_deref().unwrap_or("error").parse()?;
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(io::stderr);
    tracing_subscriber::registry().with(lines).with(filter).try_init()?;
    Ok(())
}
