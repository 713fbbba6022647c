//! Deferred fsync: while the log has a backlog, it writes blocks without syncing them, and one
//! later fsync makes many writes durable.
//!
//! The log has a backlog when a write reaches its maximum size and no caller waits for a record in
//! or near it. From then on all writes are unsynced, until an fsync has covered every one of them.
//! Syncing a single write in between would gain nothing, because the durable LSN cannot pass an
//! earlier unsynced write.
//!
//! Unsynced writes use direct I/O if the write method does. Otherwise the page cache passes them to
//! the device in large pieces.
//!
//! Guarantees:
//! - A sync covers exactly what was written before it was started.
//! - There is one sync at a time, and writes continue meanwhile.
//! - Nothing stays unsynced once the log is idle.

use super::{Log, WriteInFlight, next_op_id};
use crate::disk::{DiskOp, FileId, OpId};
use crate::lsn::{Lsn, RunningHash};

/// Bytes that may be written without a sync. This is a fraction of what may wait to become durable.
const UNSYNCED_BYTES: u64 = 8 << 20;

/// Completed writes that the next sync makes durable.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct UnsyncedWrites {
    /// Segments with such writes.
    segments: Vec<u64>,
    /// End of the last such write.
    end: Lsn,
    hash: RunningHash,
    /// Syncs in flight, one for each segment, and what they make durable.
    syncs: Vec<OpId>,
    covered: Option<(Lsn, RunningHash)>,
}

impl UnsyncedWrites {
    pub(super) const fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.syncs.is_empty()
    }

    pub(super) const fn is_busy(&self) -> bool {
        !self.syncs.is_empty()
    }

    /// Returns the end of the writes that await a sync, if there are any.
    pub(super) const fn end(&self) -> Option<Lsn> {
        if self.is_empty() { None } else { Some(self.end) }
    }

    /// Adds a completed write. All writes before it have completed too.
    pub(super) fn add(&mut self, write: &WriteInFlight) {
        if self.segments.last() != Some(&write.segment) {
            self.segments.push(write.segment);
        }
        self.end = write.end;
        self.hash = write.hash;
    }

    /// Processes the completion of a sync. Returns `false` if it was not started here.
    pub(super) fn complete(&mut self, op: OpId) -> bool {
        let before = self.syncs.len();
        self.syncs.retain(|sync| *sync != op);
        self.syncs.len() < before
    }

    /// Drops all pending syncs, because the log is poisoned.
    pub(super) fn abandon(&mut self) {
        self.segments.clear();
        self.covered = None;
    }

    /// Returns what has become durable, once all syncs have completed.
    pub(super) fn take_synced(&mut self) -> Option<(Lsn, RunningHash)> {
        if self.syncs.is_empty() { self.covered.take() } else { None }
    }
}

impl Log {
    /// Sets the highest LSN that a caller waits for. If this is never called, each write is made
    /// durable by itself.
    pub fn set_awaited(&mut self, awaited: Lsn) {
        self.awaited = Some(awaited);
    }

    /// Returns whether a write must be durable by itself. `is_full` means that more was pending
    /// than the write takes.
    pub(super) fn needs_own_sync(&self, start: Lsn, end: Lsn, is_full: bool) -> bool {
        let Some(awaited) = self.awaited else { return true };
        if !self.unsynced.is_empty() || self.in_flight.iter().any(|write| !write.dsync) {
            return false;
        }
        let is_near =
            awaited > start && awaited <= end.saturating_add(self.options.max_write_bytes);
        !is_full || is_near
    }

    /// Starts the next sync if it is due: a caller waits only for that sync, much was written, or
    /// the log is idle.
    pub(super) fn start_sync(&mut self, out: &mut Vec<(OpId, DiskOp)>) {
        if self.unsynced.segments.is_empty() || self.unsynced.is_busy() {
            return;
        }

        let end = self.unsynced.end;
        let is_awaited =
            self.awaited.is_some_and(|awaited| awaited > self.durable && awaited <= end);
        let is_large = end.since(self.durable) >= UNSYNCED_BYTES;
        if !is_awaited && !is_large && !self.in_flight.is_empty() {
            return;
        }

        self.unsynced.covered = Some((end, self.unsynced.hash));
        for segment in std::mem::take(&mut self.unsynced.segments) {
            let op = next_op_id(&mut self.next_op);
            self.unsynced.syncs.push(op);
            out.push((op, DiskOp::Sync(FileId::Segment(segment))));
        }
        self.writes = self.writes.saturating_add(1);
    }
}
