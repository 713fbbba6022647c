//! Counts the work that a store does for itself and that may hold up commands, such as cloning or
//! syncing its state. One replica does that at a time, so it would otherwise look like a hang.

use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Default)]
pub(super) struct Upkeep(AtomicUsize);

impl Upkeep {
    pub(super) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::AcqRel);
        let done = work();
        self.0.fetch_sub(1, Ordering::AcqRel);
        done
    }

    pub(super) fn is_running(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}
