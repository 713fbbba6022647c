//! Everything that the commands print.
//!
//! Output that fails never decides how a command ends, so a check keeps its verdict and a change is
//! completed. The exception is a command that [has no other result](is_the_result). Lines are never
//! split. Logs go through `tracing` to standard error. A thread writes them, so a log that hangs
//! stops nothing else.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_input::LogLevel;
use outrigger_kv::internals::{row_to_json, to_export_line};
use parking_lot::Mutex;
use serde::Serialize;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{FilterExt, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::colour::Colours;
use crate::repeat_limit::RepeatLimit;
use crate::systemd::LogReader;
use crate::{Error, advice};

/// Log lines that may wait for their thread. Further ones are dropped.
const MAX_WAITING_LOG_LINES: usize = 4096;

static LOG_THREAD: Mutex<Option<WorkerGuard>> = Mutex::new(None);

static IS_THE_RESULT: AtomicBool = AtomicBool::new(false);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Declares that this command does nothing but print. It then fails if its output cannot be
/// written, unless the reader has left, as `head` does.
pub(crate) fn is_the_result() {
    IS_THE_RESULT.store(true, Ordering::Relaxed);
}

/// Returns whether standard output has failed, so that everything further is dropped.
pub(crate) fn has_failed() -> bool {
    HAS_FAILED.load(Ordering::Relaxed)
}

/// Runs a write to standard output, and decides what its failure means.
fn write(attempt: impl FnOnce() -> io::Result<()>) -> Result<(), Error> {
    if has_failed() {
        return Ok(());
    }
    let Err(cause) = attempt() else { return Ok(()) };
    HAS_FAILED.store(true, Ordering::Relaxed);

    if cause.kind() == io::ErrorKind::BrokenPipe {
        return Ok(());
    }
    if IS_THE_RESULT.load(Ordering::Relaxed) {
        return Err(Error::Output(cause));
    }
    print_error(format_args!("warning: {}", Error::Output(cause)));
    Ok(())
}

/// Buffered lines on standard output.
pub(crate) struct Lines(BufWriter<Stdout>);

impl Lines {
    /// Starts an output that is buffered until [`Lines::finish`].
    pub(crate) fn new() -> Self {
        Self(BufWriter::with_capacity(64 * 1024, io::stdout()))
    }

    /// Prints a line of text.
    pub(crate) fn text(&mut self, line: fmt::Arguments<'_>) -> Result<(), Error> {
        write(|| writeln!(self.0, "{line}"))
    }

    /// Prints a value as a line of JSON.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), Error> {
        write(|| {
            serde_json::to_writer(&mut self.0, value)?;
            self.0.write_all(b"\n")
        })
    }

    /// Prints a row of the key-value store as a line that `kv load` reads back.
    pub(crate) fn row(&mut self, key: &[u8], value: &[u8], json: bool) -> Result<(), Error> {
        if json {
            return self.json(&row_to_json(key, value));
        }
        self.text(format_args!("{}", to_export_line(key, value)))
    }

    /// Flushes the buffer.
    pub(crate) fn finish(mut self) -> Result<(), Error> {
        write(|| self.0.flush())
    }
}

/// Prints a message on standard output, unbuffered.
pub fn print_line(line: fmt::Arguments<'_>) -> Result<(), Error> {
    let line = advice::complete(&line.to_string());
    let mut out = io::stdout().lock();
    write(|| writeln!(out, "{line}").and_then(|()| out.flush()))
}

/// Prints a value as a line of JSON on standard output, unbuffered.
pub fn print_json(value: &impl Serialize) -> Result<(), Error> {
    let mut lines = Lines::new();
    lines.json(value)?;
    lines.finish()
}

/// Prints an answer in the form that `--json` has chosen.
pub(crate) fn print_answer(json: bool, value: &impl Serialize, text: &str) -> Result<(), Error> {
    if json { print_messages_as_json(value) } else { print_line(format_args!("{text}")) }
}

/// Like [`print_json`], for a value whose strings may suggest commands.
pub(crate) fn print_messages_as_json(value: &impl Serialize) -> Result<(), Error> {
    let mut value = serde_json::to_value(value).map_err(|cause| Error::Output(cause.into()))?;
    advice::complete_json(&mut value);
    print_json(&value)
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
/// Standard input is not a terminal, or the plan and the question cannot be shown.
pub(crate) fn confirm(question: &str) -> Result<bool, Error> {
    if !io::stdin().is_terminal() {
        return Err(Error::refused(
            "nothing was done: cannot ask for confirmation without a terminal; use -a to \
             skip the question",
        ));
    }

    print_line(format_args!("{question} y|n (default n):"))?;
    if has_failed() {
        return Err(Error::refused("nothing was done: the plan cannot be shown for confirmation"));
    }

    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(Error::Output)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Writes raw bytes to standard output.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<(), Error> {
    let mut out = io::stdout().lock();
    write(|| out.write_all(bytes).and_then(|()| out.flush()))
}

/// Prints a line on standard error. If that fails, nobody could read the error either.
pub fn print_error(line: fmt::Arguments<'_>) {
    let line = advice::complete(&line.to_string());
    drop(writeln!(io::stderr().lock(), "{line}"));
}

/// Returns whether standard error is a terminal.
pub(crate) fn is_interactive() -> bool {
    io::stderr().is_terminal()
}

/// Sends log lines to standard error. `filter` is a level or a list of `tracing` directives; the
/// variable `RUST_LOG` overrides it.
pub fn log_to_stderr(filter: &str) -> Result<(), Error> {
    let filter = LogLevel::filter(filter).map_err(|cause| Error::option("log", cause))?;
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
