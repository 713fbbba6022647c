//! Invariants of a [`Log`], which hold between any two calls.
//!
//! A violation is a bug in this crate: no input from a disk or a peer may cause one. The order of
//! old epochs is therefore not checked, since they are read from a segment head. The commit LSN has
//! no upper bound either, because a replica may know of commits that it has not received yet.

use super::Log;
use crate::format::Block;
use crate::lsn::Epoch;

impl Log {
    /// Checks the invariants of the log. Debug builds do this after every step. The check walks
    /// over no blocks, so it stays cheap with a long backlog.
    ///
    /// # Panics
    /// If an invariant is violated, which is a bug.
    pub fn check_invariants(&self) {
        self.check_positions();
        self.check_role();
        self.check_writes_in_flight();
        self.segments.check_invariants();

        // A poisoned log has dropped its unwritten blocks, so they no longer add up to its end.
        if self.poison.is_some() {
            assert!(self.waiting.is_empty(), "a poisoned log has blocks to write");
        } else {
            self.check_unwritten_blocks();
        }
    }

    pub(super) fn debug_check_invariants(&self) {
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    fn check_positions(&self) {
        let Self { start, durable, end, .. } = *self;
        assert!(start <= durable, "the log is recycled to {start}, but durable only to {durable}");
        assert!(durable <= end, "the log is durable to {durable}, but ends at {end}");
        assert!(start.0.is_multiple_of(self.segment_bytes), "the log starts within a segment");
        assert!(durable.is_aligned(), "the durable LSN {durable} is not a block boundary");
        assert!(end.is_aligned(), "the end {end} is not a block boundary");

        if durable == end {
            assert_eq!(self.durable_hash, self.hash, "the end of the log has two running hashes");
        } else {
            // Readers cannot get this block from its file yet.
            let next = self.tail.find(durable).map(|block| (block.lsn(), block.hash_before()));
            let expected = Some((durable, self.durable_hash));
            assert_eq!(next, expected, "no block in memory continues the durable log");
        }
    }

    fn check_role(&self) {
        let latest = self.epochs.last().map_or(Epoch::NONE, |entry| entry.epoch);
        assert_eq!(self.epoch, latest, "the current epoch is not the last one in the table");

        if let Some(next) = &self.next_epoch {
            assert!(self.is_sealing, "a mirror is about to begin an epoch");
            assert!(next.epoch.number > self.epoch.number, "the next epoch is not a later one");
            assert_eq!(next.start, self.end, "the next epoch does not start at the end of the log");
        }

        if self.is_sealing {
            assert!(self.appender.end() >= self.end, "the appender would reuse a sealed LSN");
        } else {
            assert!(self.busy_since.is_none(), "a mirror is about to seal a watermark");
        }
    }

    fn check_writes_in_flight(&self) {
        let limit = self.options.max_writes_in_flight.max(1);
        assert!(self.in_flight.len() <= limit, "more than {limit} writes are in flight");

        let mut followed = self.in_flight.iter().rev().skip(1);
        assert!(!followed.any(|write| write.has_zeros), "zeros in flight overlap a later write");

        let mut previous_end = self.durable;
        let mut follows_unsynced = !self.unsynced.is_empty();
        for write in &self.in_flight {
            assert!(write.end > previous_end, "a write is out of order, or counts as durable");
            assert!(self.segments.is_ready(write.segment), "a segment is written before it exists");

            // The completion of such a write would move the durable LSN over unsynced bytes.
            assert!(!(write.dsync && follows_unsynced), "a durable write follows an unsynced one");

            previous_end = write.end;
            follows_unsynced |= !write.dsync;
        }
    }

    /// Checks that every byte after the durable LSN is on its way: it awaits a sync, is being
    /// written, or awaits its write.
    fn check_unwritten_blocks(&self) {
        let written_to = self.unsynced.end().unwrap_or(self.durable);
        let submitted_to = self.in_flight.back().map_or(written_to, |write| write.end);
        let waiting_from = self.waiting.front().map_or(self.end, Block::lsn);
        assert!(self.durable <= written_to, "the durable LSN has passed unsynced writes");
        assert_eq!(submitted_to, waiting_from, "a block is skipped, or written twice");

        if let Some(first) = self.in_flight.front() {
            assert!(!first.is_done, "a completed write still holds its slot");
        }

        let in_flight: u64 = self.in_flight.iter().map(|write| write.stored_bytes).sum();
        if let Some(last) = self.waiting.back() {
            assert_eq!(last.end(), self.end, "the last block will never be written");
            assert!(self.unwritten_bytes > in_flight, "the waiting blocks are not counted");
        } else {
            assert_eq!(self.unwritten_bytes, in_flight, "the count of unwritten bytes has drifted");
        }
    }
}
