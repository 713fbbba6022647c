//! Detects when a log fills segments very fast. Reusing a segment file requires a rename, and in a
//! fast log several renames should share one directory fsync.

use std::time::Duration;

use crate::lsn::Micros;

/// A reused segment costs three syncs in a row. Even on a slow disk, those take less than this.
const FAST_FILL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct FillRate {
    segment: Option<u64>,
    entered_at: Option<Micros>,
    fast_until: Option<Micros>,
}

impl FillRate {
    /// Notes the segment that holds the end of the log.
    pub(super) fn observe(&mut self, now: Micros, segment: u64) {
        self.fast_until.take_if(|until| now >= *until);

        let has_moved = self.segment.replace(segment).is_some_and(|last| last < segment);
        if has_moved && self.entered_at.replace(now).is_some_and(|at| now.since(at) < FAST_FILL) {
            self.fast_until = Some(now.plus(FAST_FILL));
        }
    }

    /// Returns when the log stops counting as fast, or `None` if it is slow.
    pub(super) const fn fast_until(&self) -> Option<Micros> {
        self.fast_until
    }
}
