//! Decides when the primary compares the replicas without being asked.
//!
//! Snapshots are followed by comparisons, but a quiet group takes none, and a primary whose clones
//! are slow is left out of those.

use std::time::Duration;

use outrigger_wal::Micros;

use super::NodeCore;
use super::copies::CopyPurpose;
use super::event::RequestId;

/// The pause after a comparison is at least this many times its duration, because a large state
/// would otherwise be read all the time.
pub(crate) const PAUSE_FACTOR: u32 = 50;
/// A new primary compares after this share of the interval. It is busy at first, but a group whose
/// nodes restart often has to be compared too.
const FIRST_SHARE: u32 = 10;

#[derive(Default, Debug)]
pub(super) struct ComparisonTimer {
    due: Micros,
    /// When the latest comparison that the timer has asked for began.
    began: Micros,
    /// Whether the mirrors have differed since this node last hashed its own state.
    do_mirrors_differ: bool,
    /// Whether the mirrors have agreed since the last comparison after a snapshot was asked for.
    have_mirrors_agreed: bool,
}

impl NodeCore {
    /// The replica is looked at every second, so the timer needs no deadline of its own.
    pub(super) fn watch_comparison_timer(&mut self) {
        let interval = self.options.compare_interval;
        let is_comparing = self.requests.contains_key(&RequestId::TIMER);
        let is_queued = self.is_copy_queued(RequestId::TIMER);
        let is_copying = self.copy_requests().next().is_some();
        let Some(open) = &mut self.open_replica else { return };
        let timer = &mut open.comparison_timer;

        if !self.seen.as_ref().is_some_and(|replica| replica.is_serving) && !is_comparing {
            return timer.put_off(self.now, interval / FIRST_SHARE);
        }
        if is_comparing {
            // The time in the queue says nothing about the size of the state.
            if is_queued {
                timer.began = self.now;
            }
            let pause = self.now.since(timer.began).saturating_mul(PAUSE_FACTOR);
            return timer.put_off(self.now, pause.max(interval));
        }

        if timer.due <= self.now && !is_copying {
            timer.began = self.now;
            timer.put_off(self.now, interval);
            self.begin_copy(RequestId::TIMER, CopyPurpose::Comparison);
        }
    }

    /// Lets the primary take part in all copies and comparisons, and makes one due.
    pub(super) fn compare_all_soon(&mut self) {
        if let Some(open) = &mut self.open_replica {
            open.comparison_timer.due = self.now;
            open.comparison_timer.do_mirrors_differ = true;
        }
    }

    /// Sets whether the mirrors have agreed for the latest snapshot, and returns the earlier value.
    pub(super) fn replace_mirrors_agreed(&mut self, have_agreed: bool) -> bool {
        self.open_replica.as_mut().is_some_and(|open| {
            std::mem::replace(&mut open.comparison_timer.have_mirrors_agreed, have_agreed)
        })
    }

    pub(super) fn do_mirrors_differ(&self) -> bool {
        self.open_replica.as_ref().is_some_and(|open| open.comparison_timer.do_mirrors_differ)
    }
}

impl ComparisonTimer {
    pub(super) fn new(now: Micros, interval: Duration) -> Self {
        Self { due: now.plus(interval / FIRST_SHARE), ..Self::default() }
    }

    pub(super) fn on_hashed(&mut self, now: Micros, interval: Duration) {
        self.do_mirrors_differ = false;
        self.put_off(now, interval);
    }

    fn put_off(&mut self, now: Micros, pause: Duration) {
        self.due = self.due.max(now.plus(pause));
    }
}
