//! Tracks segment space that was allocated during a bulk load but has not been written yet.
//!
//! A commit into such space changes file metadata, which slows its fsync. Once writes are small
//! again, the log occasionally extends a write with zeros, so that the following commits overwrite
//! space that is already written.

use std::collections::BTreeMap;
use std::ops::Range;

/// A larger write spreads the cost of the metadata over enough data.
const SMALL_WRITE_BYTES: u64 = 32 << 10;
/// A bulk load has some small writes too, but not this many in a row.
const MIN_SMALL_WRITES: u32 = 16;
/// With one page for each commit, fewer than one commit in a hundred waits for zeros.
const ZERO_BYTES: u64 = 512 << 10;

/// The unwritten offsets of each file that this log has allocated since it was opened.
#[derive(Clone, Default, Debug)]
pub(super) struct Unwritten {
    spares: BTreeMap<u32, Range<u64>>,
    segments: BTreeMap<u64, Range<u64>>,
    small_writes: u32,
}

impl Unwritten {
    pub(super) fn add(&mut self, spare: u32, offsets: Range<u64>) {
        self.spares.insert(spare, offsets);
    }

    pub(super) fn link(&mut self, spare: u32, segment: u64) {
        if let Some(offsets) = self.spares.remove(&spare) {
            self.segments.insert(segment, offsets);
        }
    }

    pub(super) fn discard(&mut self, spare: u32) {
        self.spares.remove(&spare);
    }

    /// Notes the next write of the log, and returns how many bytes of zeros it should end with.
    pub(super) fn zeros_after(&mut self, segment: u64, write: Range<u64>) -> u64 {
        let is_small = write.end - write.start <= SMALL_WRITE_BYTES;
        self.small_writes = if is_small { self.small_writes.saturating_add(1) } else { 0 };
        self.segments.retain(|number, _| *number >= segment);

        let Some(offsets) = self.segments.get_mut(&segment) else { return 0 };
        if self.small_writes < MIN_SMALL_WRITES || write.end <= offsets.start {
            return 0;
        }

        offsets.start = offsets.end.min(write.end + ZERO_BYTES);
        offsets.start - write.end
    }
}
