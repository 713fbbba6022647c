//! What a process tells systemd: that it is ready, and how severe each line of its log is.

use std::{env, fmt, io};

use sd_notify::NotifyState;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Lets `systemctl start` return. It does nothing outside of a unit.
pub(crate) fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "cannot tell systemd that this process is ready");
    }
}

/// The reader of standard error.
#[derive(Clone, Copy)]
pub(crate) enum LogReader {
    Journal,
    Other,
}

impl LogReader {
    pub(crate) fn of_stderr() -> Self {
        // The variable alone proves nothing, because an instance inherits it and logs to a file.
        let Ok(journal) = env::var("JOURNAL_STREAM") else { return Self::Other };
        match rustix::fs::fstat(io::stderr()) {
            Ok(stream) if journal == format!("{}:{}", stream.st_dev, stream.st_ino) => {
                Self::Journal
            }
            _ => Self::Other,
        }
    }

    /// Returns what a line begins with. The journal removes it, and records it as the priority.
    pub(crate) const fn prefix(self, level: Level) -> &'static str {
        match (self, level) {
            (Self::Other, _) => "",
            (Self::Journal, Level::ERROR) => "<3>",
            (Self::Journal, Level::WARN) => "<4>",
            (Self::Journal, Level::INFO) => "<6>",
            (Self::Journal, _) => "<7>",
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
        tracing_subscriber::fmt::format().format_event(context, writer, event)
    }
}
