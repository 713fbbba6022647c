//! Limit of repeated log lines, so that no client and no fault fills a disk.
//!
//! Each place in the code may log a number of lines in a period. Further ones are counted, and the
//! next line that is written is preceded by their number. Debugging output and the cluster's
//! events are not limited.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

const PERIOD: Duration = Duration::from_secs(10);
const MAX_LINES: u64 = 20;

/// Filter for the log's output.
pub(crate) struct RepeatLimit<P> {
    lines: Mutex<HashMap<Identifier, Lines>>,
    /// Writes the number of lines that were left out.
    print: P,
}

impl<P: Fn(&str)> RepeatLimit<P> {
    pub(crate) fn new(print: P) -> Self {
        Self { lines: Mutex::default(), print }
    }
}

/// The lines of one place in the code, in the current period.
struct Lines {
    since: Instant,
    count: u64,
}

impl Lines {
    /// Counts a line. Returns how many were left out before it, unless it is left out itself.
    fn count(&mut self, now: Instant) -> Option<u64> {
        let mut left_out = 0;
        if now.duration_since(self.since) >= PERIOD {
            left_out = self.count.saturating_sub(MAX_LINES);
            *self = Self { since: now, count: 0 };
        }
        self.count += 1;
        (self.count <= MAX_LINES).then_some(left_out)
    }
}

impl<S, P: Fn(&str)> Filter<S> for RepeatLimit<P> {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || metadata.target() == outrigger_node::EVENT_TARGET {
            return true;
        }
        let now = Instant::now();
        let mut lines = self.lines.lock();
        let lines = lines.entry(metadata.callsite()).or_insert(Lines { since: now, count: 0 });
        let left_out = lines.count(now);
        if let Some(count @ 1..) = left_out {
            (self.print)(&format!("{count} more lines like the next one were left out\n"));
        }
        left_out.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lines_are_counted_and_not_written() {
        let start = Instant::now();
        let mut lines = Lines { since: start, count: 0 };
        assert!((0..MAX_LINES).all(|_| lines.count(start) == Some(0)));
        assert!((0..7).all(|_| lines.count(start).is_none()));
        assert_eq!(lines.count(start + PERIOD), Some(7));
        assert_eq!(lines.count(start + PERIOD), Some(0));
    }
}
