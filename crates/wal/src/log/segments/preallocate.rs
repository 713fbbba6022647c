//! Preallocation: writes a file of zeros for a segment, if no old file can be reused.
//!
//! Overwriting zeros changes no file metadata, which makes the fsync faster. Small commits benefit
//! from this, but a bulk load would lose half of the disk's bandwidth to the zeros. So if the log
//! outruns the zero-filling or has to wait for the file, the rest of the file is allocated without
//! being written.
//!
//! The zeros are written in chunks, one at a time:
//! - Normally, they are written at no more than twice the rate at which the log grows.
//! - If the file would not be ready in time, they are written as fast as the disk allows.
//! - While the log is idle, a chunk is still written now and then, so that the file gets finished.
//!
//! If the disk is full, preallocation deletes the file and starts over, because a failed fsync
//! cannot safely be retried.

use std::time::Duration;

use crate::disk::{DiskError, DiskOp, DiskOutput, FileId, OpId};
use crate::lsn::{Lsn, Micros, PAGE_BYTES};

/// Bytes per write. Commits wait for the zeros, so a log with small writes gets small chunks.
const MIN_CHUNK_BYTES: u64 = 32 << 10;
const MAX_CHUNK_BYTES: u64 = 256 << 10;
/// Bytes that may wait in the page cache. Syncing more at once would delay the syncs of the log.
const SYNC_BYTES: u64 = 4 << 20;
/// Bytes of zeros per byte by which the log grows.
const PACE_FACTOR: u64 = 2;
/// The file is to be complete this fraction of a segment before the log needs it.
const RESERVE_DIVISOR: u64 = 8;
/// Idle time of the log after which a chunk is written anyway.
const QUIET_TIME: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Create,
    Zero,
    Sync,
    /// The disk was full: delete the partial file.
    Remove,
}

/// A file that is being filled with zeros.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Preallocation {
    number: u32,
    segment_bytes: u64,
    step: Step,
    /// The disk operation that is in flight.
    running: Option<OpId>,
    /// Includes the chunk that is being written.
    filled_bytes: u64,
    /// The part of `filled_bytes` that is written, and not only allocated.
    zeroed_bytes: u64,
    /// End of the log when the file was begun, or was last not needed.
    begun_at: Lsn,
    /// End of the log when the last chunk was started.
    last_write_end: Lsn,
    /// End of the log at the last call.
    last_end: Lsn,
    /// Moment at which the log counts as idle, if it does not grow until then.
    quiet_at: Micros,
}

/// State after a completion.
pub(super) enum PreallocationProgress {
    InProgress,
    /// The file with this number is complete and durable.
    Complete {
        spare: u32,
        zeroed_bytes: u64,
    },
    /// The disk is full, and the file is deleted next.
    NoSpace(DiskError),
    /// The file is deleted.
    Removed,
}

impl Preallocation {
    pub(super) const fn new(number: u32, segment_bytes: u64, end: Lsn) -> Self {
        Self {
            number,
            segment_bytes,
            step: Step::Create,
            running: None,
            filled_bytes: 0,
            zeroed_bytes: 0,
            begun_at: end,
            last_write_end: end,
            last_end: Lsn::ZERO,
            quiet_at: Micros(0),
        }
    }

    pub(super) const fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn awaits(&self, op: OpId) -> bool {
        self.running == Some(op)
    }

    /// Returns when the next chunk is due if the log stays idle.
    pub(super) fn deadline(&self) -> Option<Micros> {
        if self.is_busy() { None } else { Some(self.quiet_at) }
    }

    /// Starts the next operation if it is due. `end` is the end of the log. `headroom` is how far
    /// the log may grow before it needs the file, and `None` while it does not need one.
    pub(super) fn advance(
        &mut self,
        now: Micros,
        end: Lsn,
        headroom: Option<u64>,
        mut next_op: impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) {
        if self.running.is_some() {
            return;
        }

        // A log that grows into reused files does not outrun the zeros of this one.
        if headroom.is_none() {
            self.begun_at = end;
        }
        if self.last_end != end {
            self.last_end = end;
            self.quiet_at = now.plus(QUIET_TIME);
        }

        let file = FileId::Prepared(self.number);
        let disk_op = match (self.step, headroom) {
            // A due sync runs even while the log needs no file (`headroom` is `None`), because
            // after a clean close a file of full length counts as complete.
            (Step::Sync, _) => DiskOp::Sync(file),
            (Step::Remove, _) => DiskOp::Remove(file),
            (Step::Create, Some(_)) => DiskOp::Create(file),
            (Step::Zero, Some(headroom)) if headroom == 0 || self.is_outrun(end) => {
                let len = self.left_bytes();
                let at = std::mem::replace(&mut self.filled_bytes, self.segment_bytes);
                DiskOp::Allocate { file, at, len }
            }
            (Step::Zero, Some(headroom)) => {
                let Some(due) = self.due_bytes(now, end, headroom) else { return };
                let at = self.filled_bytes;
                // A chunk never crosses a multiple of `SYNC_BYTES`, because `complete` syncs only
                // when the file ends exactly at one.
                let len = due.min(self.left_bytes()).min(SYNC_BYTES - at % SYNC_BYTES);
                self.filled_bytes = at.saturating_add(len);
                self.zeroed_bytes = self.filled_bytes;
                self.last_write_end = end;
                self.quiet_at = now.plus(QUIET_TIME);
                DiskOp::Zero { file, at, len }
            }
            (Step::Create | Step::Zero, _) => return,
        };

        let op = next_op();
        self.running = Some(op);
        out.push((op, disk_op));
    }

    /// The zeros start at twice the pace of the log, so a large record now and then does not overtake
    /// them.
    fn is_outrun(&self, end: Lsn) -> bool {
        end.since(self.begun_at) > self.filled_bytes.saturating_add(MAX_CHUNK_BYTES)
    }

    const fn left_bytes(&self) -> u64 {
        self.segment_bytes.saturating_sub(self.filled_bytes)
    }

    /// Returns the size of the next chunk, if it is due. The pace is measured from the last chunk,
    /// so a slow disk does not catch up in a burst.
    fn due_bytes(&self, now: Micros, end: Lsn, headroom: u64) -> Option<u64> {
        // At the usual pace, the file is full once the log has grown by what is left, divided by
        // `PACE_FACTOR`. The reserve leaves time for the last sync and the rename.
        let reserve = self.segment_bytes / RESERVE_DIVISOR;
        let is_late = headroom <= (self.left_bytes() / PACE_FACTOR).saturating_add(reserve);
        if is_late || now >= self.quiet_at {
            return Some(MAX_CHUNK_BYTES);
        }

        let paced = end.since(self.last_write_end).saturating_mul(PACE_FACTOR).min(MAX_CHUNK_BYTES);
        if paced < MIN_CHUNK_BYTES {
            return None;
        }
        Some(paced - paced % PAGE_BYTES)
    }

    /// Processes the completion of the current operation.
    ///
    /// # Errors
    /// All errors except a full disk.
    pub(super) fn complete(
        &mut self,
        result: &Result<DiskOutput, DiskError>,
    ) -> Result<PreallocationProgress, DiskError> {
        self.running = None;
        match result {
            Ok(_) => {}
            Err(DiskError::NoSpace { .. }) if self.step == Step::Remove => {
                return Ok(PreallocationProgress::Removed);
            }
            Err(fault @ DiskError::NoSpace { .. }) => {
                self.step = Step::Remove;
                return Ok(PreallocationProgress::NoSpace(fault.clone()));
            }
            Err(fault) => return Err(fault.clone()),
        }

        self.step = match self.step {
            Step::Create => Step::Zero,
            Step::Zero => {
                let needs_sync = self.filled_bytes.is_multiple_of(SYNC_BYTES);
                if needs_sync || self.left_bytes() == 0 { Step::Sync } else { Step::Zero }
            }
            Step::Sync if self.left_bytes() == 0 => {
                return Ok(PreallocationProgress::Complete {
                    spare: self.number,
                    zeroed_bytes: self.zeroed_bytes,
                });
            }
            Step::Sync => Step::Zero,
            Step::Remove => return Ok(PreallocationProgress::Removed),
        };
        Ok(PreallocationProgress::InProgress)
    }
}
