//! Tracks which committed blocks have been handed to the store, and which it has applied.

use std::collections::VecDeque;

use outrigger_wal::{Block, Lsn};

/// Progress of applying.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct ApplyQueue {
    /// Start of the next block to apply.
    next: Lsn,
    applied: Lsn,
    /// Where the store is, which is before `applied` while a reopened one replays.
    position: Lsn,
    /// Blocks that the store has not finished yet: (end, stored bytes).
    in_flight: VecDeque<(Lsn, u64)>,
    in_flight_bytes: u64,
    /// Whether the next blocks are being read from a file.
    is_reading: bool,
}

impl ApplyQueue {
    pub(super) const fn new(next: Lsn, applied: Lsn) -> Self {
        let in_flight = VecDeque::new();
        Self { next, applied, position: applied, in_flight, in_flight_bytes: 0, is_reading: false }
    }

    pub(super) const fn applied(&self) -> Lsn {
        self.applied
    }

    pub(super) const fn position(&self) -> Lsn {
        self.position
    }

    /// Returns the start of the next block to apply.
    pub(super) const fn next(&self) -> Lsn {
        self.next
    }

    /// Gives the store the blocks from this boundary on again. The applied LSN stays.
    pub(super) fn rewind(&mut self, to: Lsn) {
        debug_assert!(self.in_flight.is_empty() && to <= self.next);
        self.next = to;
        self.position = to;
    }

    pub(super) fn on_applied(&mut self, to: Lsn) {
        self.applied = self.applied.max(to);
        self.position = self.position.max(to);
        while let Some((end, bytes)) = self.in_flight.front().copied() {
            if end > to {
                return;
            }
            self.in_flight.pop_front();
            self.in_flight_bytes = self.in_flight_bytes.saturating_sub(bytes);
        }
    }

    /// Returns whether the store takes more blocks, and there are some below `limit`.
    pub(super) fn is_ready(&self, limit: Lsn, max_bytes: u64) -> bool {
        !self.is_reading && self.next < limit && self.in_flight_bytes < max_bytes
    }

    /// Records that the next blocks are being read from a file. [`ApplyQueue::submit`] ends that.
    pub(super) const fn set_reading(&mut self) {
        self.is_reading = true;
    }

    /// Returns those blocks that the store must apply next. They began at `from` when they were
    /// read, and only whole blocks below `limit` count.
    pub(super) fn submit(
        &mut self,
        from: Lsn,
        mut blocks: Vec<Block>,
        limit: Lsn,
    ) -> Option<Vec<Block>> {
        self.is_reading = false;
        if from != self.next {
            return None;
        }

        blocks.retain(|block| block.end() <= limit);
        self.next = blocks.last()?.end();
        let bytes = blocks.iter().map(|block| block.stored().len() as u64).sum();
        self.in_flight.push_back((self.next, bytes));
        self.in_flight_bytes = self.in_flight_bytes.saturating_add(bytes);
        Some(blocks)
    }

    pub(super) fn check_invariants(&self) {
        let bytes: u64 = self.in_flight.iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(bytes, self.in_flight_bytes, "the bytes queued for the store are miscounted");
        if let Some((end, _)) = self.in_flight.back() {
            assert_eq!(*end, self.next, "the store would skip or repeat blocks");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_submitted_during_a_read_or_beyond_the_limit() {
        let mut queue = ApplyQueue::new(Lsn(50), Lsn(40));
        assert!(queue.is_ready(Lsn(60), 1));
        assert!(!queue.is_ready(Lsn(50), 1));
        queue.set_reading();
        assert!(!queue.is_ready(Lsn(60), 1));
        assert!(queue.submit(Lsn(50), Vec::new(), Lsn(60)).is_none());
        assert!(queue.is_ready(Lsn(60), 1));
    }
}
