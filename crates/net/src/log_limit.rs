//! Rate limiting of diagnostic log lines, so that an unauthenticated peer or a recurring fault
//! cannot fill the disk.
//!
//! Each call site may log 20 lines in 10 s. Further lines are suppressed, and their number is
//! logged afterwards. The limit is applied at the call site, because the embedder's `tracing`
//! subscriber cannot be expected to have one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(10);
const MAX_LINES: u64 = 20;

/// Limits a line that a peer can cause before it is accepted. It wraps a macro of `tracing`.
///
/// The number of suppressed lines has the same level and target, so the same filters apply to it.
#[doc(hidden)]
#[macro_export]
macro_rules! limited {
    (tracing::$level:ident!($($line:tt)*)) => {{
        static LIMIT: ::std::sync::LazyLock<$crate::internals::LogLimit> =
            ::std::sync::LazyLock::new(Default::default);
        let report = |suppressed: u64| {
            tracing::$level!(suppressed, place = line!(), "suppressed repetitions of a line");
        };
        if LIMIT.admit(report) {
            tracing::$level!($($line)*);
        }
    }};
}

/// The limit of one place in the code.
#[derive(Default, Debug)]
pub struct LogLimit(Arc<Mutex<Lines>>);

impl LogLimit {
    /// Counts a line, and returns whether it may be written. If it is the first one that may not,
    /// another thread calls `report` 10 s later with the number of suppressed lines.
    pub fn admit(&self, report: impl FnOnce(u64) + Send + 'static) -> bool {
        let mut lines = lock(&self.0);
        if lines.admit(Instant::now()) {
            return true;
        }

        if !lines.is_report_due {
            let shared = Arc::clone(&self.0);
            let report_later = move || {
                std::thread::sleep(PERIOD);
                let suppressed = lock(&shared).take_suppressed();
                report(suppressed);
            };

            // Without a thread, the count waits for the next line that is suppressed.
            let thread = std::thread::Builder::new().name("log-limit".to_owned());
            lines.is_report_due = thread.spawn(report_later).is_ok();
        }

        false
    }
}

fn lock(lines: &Mutex<Lines>) -> MutexGuard<'_, Lines> {
    lines.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Default, Debug)]
struct Lines {
    period_start: Option<Instant>,
    written: u64,
    suppressed: u64,
    is_report_due: bool,
}

impl Lines {
    fn admit(&mut self, now: Instant) -> bool {
        if self.period_start.is_none_or(|start| now.duration_since(start) >= PERIOD) {
            self.period_start = Some(now);
            self.written = 0;
        }
        if self.written >= MAX_LINES {
            self.suppressed += 1;
            return false;
        }

        self.written += 1;
        true
    }

    fn take_suppressed(&mut self) -> u64 {
        self.is_report_due = false;
        std::mem::take(&mut self.suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lines_are_counted_and_not_written() {
        let start = Instant::now();
        let mut lines = Lines::default();
        assert!((0..MAX_LINES).all(|_| lines.admit(start)));
        assert!((0..7).all(|_| !lines.admit(start)));
        assert!(lines.admit(start + PERIOD));
        assert_eq!([lines.take_suppressed(), lines.take_suppressed()], [7, 0]);
    }
}
