//! Sparse index of block starts, so that a reader does not have to walk a segment from its head.
//!
//! The index holds one entry for each 256 KiB of log space: the lowest block start that was
//! inserted there. From that start, the reader walks along the block headers.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::lsn::Lsn;

/// Log space covered by one entry.
const STRIDE_BYTES: u64 = 256 << 10;

/// Sparse index of block starts: the first one in each 256 KiB of log space.
///
/// ```
/// # use outrigger_wal::Lsn;
/// # use outrigger_wal::internals::BlockIndex;
/// let mut index = BlockIndex::default();
/// index.insert(Lsn(0));
/// index.insert(Lsn(4096));
/// index.insert(Lsn(1 << 20));
/// assert_eq!(index.at_or_before(Lsn(8192)), Some(Lsn(0)));
/// assert_eq!(index.at_or_before(Lsn(2 << 20)), Some(Lsn(1 << 20)));
/// ```
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct BlockIndex {
    starts: BTreeMap<u64, Lsn>,
}

impl BlockIndex {
    /// Records that a block starts at `lsn`.
    pub fn insert(&mut self, lsn: Lsn) {
        let first = self.starts.entry(lsn.0 / STRIDE_BYTES).or_insert(lsn);
        *first = (*first).min(lsn);
    }

    /// Adds the starts that `other` has within a range.
    pub(crate) fn add_range(&mut self, other: &Self, range: Range<Lsn>) {
        for start in other.starts.values().filter(|start| range.contains(start)) {
            self.insert(*start);
        }
    }

    /// Returns the last known block start at or before `lsn`.
    #[must_use]
    pub fn at_or_before(&self, lsn: Lsn) -> Option<Lsn> {
        self.starts
            .range(..=lsn.0 / STRIDE_BYTES)
            .rev()
            .map(|(_, start)| *start)
            .find(|start| *start <= lsn)
    }

    /// Removes the starts at and after `from`, which were truncated.
    pub fn truncate(&mut self, from: Lsn) {
        self.starts.retain(|_, start| *start < from);
    }

    /// Removes the starts before `lsn`, which were recycled.
    pub fn drop_below(&mut self, lsn: Lsn) {
        self.starts.retain(|_, start| *start >= lsn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_start_is_found_from_any_later_lsn() {
        let mut index = BlockIndex::default();
        assert_eq!(index.at_or_before(Lsn(0)), None);
        for start in (0..40).map(|n| Lsn(n * 100 * 4096)) {
            index.insert(start);
        }

        for at in (0..4_000).map(|n| Lsn(n * 4096)) {
            let found = index.at_or_before(at).expect("the first block starts at 0");
            assert!(found <= at);
            assert!(found.0.is_multiple_of(100 * 4096));
            assert!(at.since(found) < 2 * 100 * 4096 + STRIDE_BYTES);
        }
    }

    #[test]
    fn truncated_and_recycled_starts_are_forgotten() {
        let mut index = BlockIndex::default();
        for start in (0..40).map(|n| Lsn(n * 100 * 4096)) {
            index.insert(start);
        }

        index.truncate(Lsn(30 * 100 * 4096));
        index.drop_below(Lsn(10 * 100 * 4096));
        assert_eq!(index.at_or_before(Lsn(5 * 100 * 4096)), None);

        let last = index.at_or_before(Lsn(u64::MAX)).expect("twenty are left");
        assert!(last < Lsn(30 * 100 * 4096) && last >= Lsn(27 * 100 * 4096));
    }
}
