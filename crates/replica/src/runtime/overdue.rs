//! One timer for all writers of an epoch, in place of one for each.
//!
//! Setting and clearing a timer is a tenth of what a small write costs, and nearly every write ends
//! long before its deadline. So a writer first waits without one. A task wakes the writers that have
//! waited for a whole interval, and only those set a timer.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, fence};
use std::time::Duration;

use outrigger_wal::Lsn;
use outrigger_wal::internals::Watermark;
use tokio::runtime::Handle;

/// A writer is woken after one to two of these.
const INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct OverdueWriters {
    /// The writers up to this LSN have waited for an interval.
    until: AtomicU64,
    is_watched: AtomicBool,
}

impl OverdueWriters {
    /// Returns whether a writer that has just begun or continued to wait on `mark` is overdue. If
    /// not, a task on `timers` will wake it once it is.
    pub(super) fn check(
        self: &Arc<Self>,
        end: Lsn,
        mark: &Arc<Watermark>,
        timers: &Handle,
    ) -> bool {
        if self.until.load(SeqCst) >= end.0 {
            return true;
        }
        if !self.is_watched.load(SeqCst) && !self.is_watched.swap(true, SeqCst) {
            timers.spawn(Arc::clone(self).watch(Arc::clone(mark)));
        }
        false
    }

    /// Ends when no writer has come for an interval, so that an idle replica stays asleep.
    async fn watch(self: Arc<Self>, mark: Arc<Watermark>) {
        loop {
            let awaited = mark.awaited();
            tokio::time::sleep(INTERVAL).await;

            // ORDER: a writer that begins to wait after the wake-up sees the new LSN.
            self.until.fetch_max(awaited.0, SeqCst);
            mark.wake_tasks(awaited);

            // Pairs with the fence of a wait: either its writer starts a task, or this one sees it.
            self.is_watched.store(false, SeqCst);
            fence(SeqCst);
            if mark.awaited() == awaited || self.is_watched.swap(true, SeqCst) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::Poll;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_writer_is_woken_within_two_intervals_whenever_it_begins_to_wait() {
        let overdue = Arc::new(OverdueWriters::default());
        let mark = Arc::new(Watermark::default());

        let mut writers = tokio::task::JoinSet::new();
        for millis in [1, 4, 10, 11, 12, 29, 31, 100, 500] {
            let overdue = Arc::clone(&overdue);
            let mark = Arc::clone(&mark);
            writers.spawn(async move {
                sleep(Duration::from_millis(millis)).await;
                let began = Instant::now();
                let mut wait = mark.wait(Lsn(millis));
                std::future::poll_fn(|context| {
                    assert!(Pin::new(&mut wait).poll(context).is_pending());
                    let is_overdue = overdue.check(Lsn(millis), &mark, &Handle::current());
                    if is_overdue { Poll::Ready(began.elapsed()) } else { Poll::Pending }
                })
                .await
            });
        }

        for waited in writers.join_all().await {
            assert!((INTERVAL..=2 * INTERVAL).contains(&waited), "{waited:?}");
        }
        sleep(3 * INTERVAL).await;
        assert!(!overdue.is_watched.load(SeqCst));
    }
}
