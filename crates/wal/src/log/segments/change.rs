//! One rename or removal in the log's directory, made durable step by step.
//!
//! The directory is synced after each change, and no other change starts before that. A file that
//! held blocks is written only after that too. A failed sync is never repeated: whatever the
//! reason, the success of the next one would prove nothing.

use bytes::Bytes;

use crate::disk::{Dir, DiskError, DiskOp, DiskOutput, FileId, OpId};
use crate::format::{Block, Seal};
use crate::lsn::{LogId, Lsn, PAGE_BYTES, RunningHash};

/// Change to a segment file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SegmentOp {
    /// A spare file becomes a segment.
    Link { spare: u32, segment: u64 },
    /// A recycled segment becomes a spare file.
    Recycle { segment: u64, spare: u32 },
    /// A recycled segment is deleted.
    Remove(u64),
    /// A spare file is deleted.
    Discard(u32),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Rename,
    SyncDir,
    WriteStaleMarker,
}

/// A change in progress.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Change {
    segment_op: SegmentOp,
    step: Step,
    op: OpId,
}

/// State of a change after a completion.
pub(super) enum ChangeProgress {
    /// The next operation was started.
    InProgress(Change),
    /// The change is durable.
    Complete(SegmentOp),
    /// The disk is full, and nothing has changed.
    NoSpace(SegmentOp, DiskError),
}

impl Change {
    pub(super) fn start(segment_op: SegmentOp, op: OpId, out: &mut Vec<(OpId, DiskOp)>) -> Self {
        let io = match segment_op {
            SegmentOp::Link { spare, segment } => {
                DiskOp::Rename(FileId::Prepared(spare), FileId::Segment(segment))
            }
            SegmentOp::Recycle { segment, spare } => {
                DiskOp::Rename(FileId::Segment(segment), FileId::Prepared(spare))
            }
            SegmentOp::Remove(segment) => DiskOp::Remove(FileId::Segment(segment)),
            SegmentOp::Discard(spare) => DiskOp::Remove(FileId::Prepared(spare)),
        };
        out.push((op, io));
        Self { segment_op, step: Step::Rename, op }
    }

    pub(super) fn awaits(&self, op: OpId) -> bool {
        self.op == op
    }

    /// Processes the completion of the current operation.
    ///
    /// # Errors
    /// All errors, except a full disk while a name is changed.
    pub(super) fn complete(
        self,
        log: LogId,
        segment_bytes: u64,
        result: &Result<DiskOutput, DiskError>,
        next_op: &mut impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) -> Result<ChangeProgress, DiskError> {
        match result {
            Ok(_) => {}
            Err(fault @ DiskError::NoSpace { .. }) if self.step == Step::Rename => {
                return Ok(ChangeProgress::NoSpace(self.segment_op, fault.clone()));
            }
            Err(fault) => return Err(fault.clone()),
        }

        // ORDER: a new name is durable before the file is written, and a removal is durable before
        // the next one.
        let (step, io) = match (self.step, self.segment_op) {
            (Step::Rename, _) => (Step::SyncDir, DiskOp::SyncDir(Dir::Log)),
            (Step::SyncDir, SegmentOp::Recycle { segment, spare }) => {
                (Step::WriteStaleMarker, write_stale_marker(log, segment_bytes, segment, spare))
            }
            (Step::SyncDir | Step::WriteStaleMarker, _) => {
                return Ok(ChangeProgress::Complete(self.segment_op));
            }
        };

        let op = next_op();
        out.push((op, io));
        Ok(ChangeProgress::InProgress(Self { step, op, ..self }))
    }
}

/// Ends the file that was `segment` with a block that is stale wherever the file is reused.
/// Recovery can then tell remains of old blocks from a torn write, even if no other old header is
/// left.
fn write_stale_marker(log: LogId, segment_bytes: u64, segment: u64, spare: u32) -> DiskOp {
    let at = segment_bytes.saturating_sub(PAGE_BYTES);
    let block = Block::watermark(&Seal {
        log,
        lsn: Lsn(segment.saturating_mul(segment_bytes).saturating_add(at)),
        epoch: 0,
        hash_before: RunningHash::default(),
        durable: Lsn::ZERO,
        commit: Lsn::ZERO,
        sealed_micros: 0,
    });

    let mut page = block.stored().to_vec();
    page.resize(page.len().saturating_add(block.padding_bytes()), 0);
    DiskOp::Write { file: FileId::Prepared(spare), at, parts: vec![Bytes::from(page)], dsync: true }
}
