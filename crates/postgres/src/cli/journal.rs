//! Marks each line of a node's output with its priority, if systemd's journal reads it.

use std::os::fd::AsFd;
use std::{env, fmt};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The reader of an output.
#[derive(Clone, Copy)]
pub(super) enum LogReader {
    Journal,
    Other,
}

impl LogReader {
    pub(super) fn of(output: impl AsFd) -> Self {
        // The variable alone is not enough, because commands that PostgreSQL runs inherit it.
        let Ok(journal) = env::var("JOURNAL_STREAM") else { return Self::Other };
        match rustix::fs::fstat(output) {
            Ok(stream) if journal == format!("{}:{}", stream.st_dev, stream.st_ino) => {
                Self::Journal
            }
            _ => Self::Other,
        }
    }

    /// Returns what a line begins with. The journal removes it, and records it as the priority.
    pub(super) const fn prefix(self, level: Level) -> &'static str {
        match (self, level) {
            (Self::Other, _) => "",
            (Self::Journal, Level::ERROR) => "<3>",
            (Self::Journal, Level::WARN) => "<4>",
            (Self::Journal, _) => "<6>",
        }
    }
}

impl<S, N> FormatEvent<S, N> for LogReader
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        writer.write_str(self.prefix(*event.metadata().level()))?;
        tracing_subscriber::fmt::format().with_target(false).format_event(context, writer, event)
    }
}
