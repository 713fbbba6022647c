//! Tracks whether a store is busy with maintenance that may delay commands, such as cloning or
//! syncing its state.
//!
//! Replicas do this work at different times. Without this signal, a busy primary that fell behind
//! its mirrors would be considered hung.

use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Default)]
pub(super) struct MaintenanceTracker(AtomicUsize);

impl MaintenanceTracker {
    pub(super) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::AcqRel);
        let _running = Running(&self.0);
        work()
    }

    pub(super) fn is_running(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}

/// Ends the count after a panic too, which a replica survives if it was in a fingerprint.
struct Running<'a>(&'a AtomicUsize);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
