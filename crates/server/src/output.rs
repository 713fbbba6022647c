//! Everything that the commands print.
//!
//! If the reader closes its end, a command that prints its result ends with
//! [`Error::OutputClosed`]; other output is dropped. Lines are never split. Logs go through
//! `tracing` to standard error. A thread writes them, so a log that hangs stops nothing else.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};

use parking_lot::Mutex;
use serde::Serialize;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{FilterExt, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::Error;
use crate::colour::Colours;
use crate::repeat_limit::RepeatLimit;
use crate::systemd::LogReader;

/// Log lines that may wait for their thread. Further ones are dropped.
const MAX_WAITING_LOG_LINES: usize = 4096;

static LOG_THREAD: Mutex<Option<WorkerGuard>> = Mutex::new(None);

/// Buffered lines on standard output.
pub(crate) struct Lines(BufWriter<Stdout>);

impl Lines {
    /// Starts an output that is buffered until [`Lines::finish`].
    pub(crate) fn new() -> Self {
        Self(BufWriter::with_capacity(64 * 1024, io::stdout()))
    }

    /// Prints a line of text.
    pub(crate) fn text(&mut self, line: fmt::Arguments<'_>) -> Result<(), Error> {
        writeln!(self.0, "{line}").map_err(closed)
    }

    /// Prints a value as a line of JSON.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), Error> {
        serde_json::to_writer(&mut self.0, value).map_err(|error| closed(error.into()))?;
        self.0.write_all(b"\n").map_err(closed)
    }

    /// Flushes the buffer.
    pub(crate) fn finish(mut self) -> Result<(), Error> {
        self.0.flush().map_err(closed)
    }
}

/// Prints a line on standard output, unbuffered.
pub fn print_line(line: fmt::Arguments<'_>) -> Result<(), Error> {
    let mut out = io::stdout().lock();
    writeln!(out, "{line}").and_then(|()| out.flush()).map_err(closed)
}

/// Prints a value as a line of JSON on standard output, unbuffered.
pub fn print_json(value: &impl Serialize) -> Result<(), Error> {
    let mut lines = Lines::new();
    lines.json(value)?;
    lines.finish()
}

/// Prints an answer in the form that `--json` has chosen.
pub(crate) fn print_answer(json: bool, value: &impl Serialize, text: &str) -> Result<(), Error> {
    if json { print_json(value) } else { print_line(format_args!("{text}")) }
}

/// Prints the address on which the process listens, once it does. Tests and the demo wait for this
/// line.
pub fn announce(address: impl fmt::Display) {
    // The process runs on if nobody reads its output.
    drop(print_line(format_args!("listening {address}")));
}

/// Asks the administrator a question, and returns whether the answer is yes.
///
/// # Errors
/// Standard input is not a terminal.
pub(crate) fn confirm(question: &str) -> Result<bool, Error> {
    if !io::stdin().is_terminal() {
        return Err(Error::refused(
            "nothing was done: cannot ask for confirmation without a terminal; use -a to \
             skip the question",
        ));
    }

    print_line(format_args!("{question} y|n (default n):"))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(Error::Output)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Writes raw bytes to standard output.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<(), Error> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(closed)
}

/// Prints a line on standard error. If that fails, nobody could read the error either.
pub fn print_error(line: fmt::Arguments<'_>) {
    drop(writeln!(io::stderr().lock(), "{line}"));
}

/// Returns whether standard error is a terminal.
pub(crate) fn is_interactive() -> bool {
    io::stderr().is_terminal()
}

/// Sends log lines to standard error. `filter` is a level or a list of `tracing` directives; the
/// variable `RUST_LOG` overrides it.
pub fn log_to_stderr(filter: &str) -> Result<(), Error> {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| filter.to_owned());
    // An empty part would count as the level `error`.
    let parts = filter.split(',').filter(|part| !part.trim().is_empty()).collect::<Vec<_>>();
    let filter: Targets = parts.join(",").parse().map_err(|error| Error::Option {
        option: "log",
        cause: format!("{error}; use error, warn, info, debug or trace"),
    })?;
    let queue = NonBlockingBuilder::default().buffered_lines_limit(MAX_WAITING_LOG_LINES);
    let (writer, thread) = queue.thread_name("log").finish(io::stderr());

    // Only a second call fails, and then the first filter remains.
    if subscriber(filter, writer).try_init().is_ok() {
        *LOG_THREAD.lock() = Some(thread);
    }
    Ok(())
}

/// Writes the last log lines. It waits for about a second at most.
pub(crate) fn finish_log() {
    drop(LOG_THREAD.lock().take());
}

fn subscriber(
    filter: Targets,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> impl tracing::Subscriber + Send + Sync + 'static {
    let logs = tracing_subscriber::fmt::layer().with_writer(writer);
    let logs = logs.event_format(LogReader::of_stderr());
    // A log line that cannot be written is dropped. Reporting the failure would go to the same
    // place, and end the thread.
    let logs = logs.log_internal_errors(false).with_ansi(Colours::of_stderr() == Colours::On);
    tracing_subscriber::registry().with(logs.with_filter(filter.and(RepeatLimit::default())))
}

fn closed(error: io::Error) -> Error {
    if error.kind() == io::ErrorKind::BrokenPipe {
        Error::OutputClosed
    } else {
        Error::Output(error)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn the_log_leaves_repeated_lines_out_but_no_event_of_the_cluster() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = subscriber("info".parse().unwrap(), Arc::new(log.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..100 {
                tracing::info!("refused");
                tracing::warn!(target: outrigger_cluster::internals::EVENT_TARGET, "failover");
            }
        });

        let text = std::fs::read_to_string(log.path()).unwrap();
        assert!((20..100).contains(&text.matches("refused").count()), "{text}");
        assert_eq!(text.matches("failover").count(), 100);
    }
}
