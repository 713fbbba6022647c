//! A batch of segment renames and deletions that shares one fsync of the log's directory.
//!
//! The next batch does not start, and a recycled file is not written, until that fsync has
//! succeeded. A failed fsync is never retried, because the kernel may have discarded the changes,
//! and a second call could then succeed without making them durable.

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
    /// The successor mark is created. This is the only operation of its change.
    Mark,
}

impl SegmentOp {
    const fn disk_op(self) -> DiskOp {
        match self {
            Self::Link { spare, segment } => {
                DiskOp::Rename(FileId::Prepared(spare), FileId::Segment(segment))
            }
            Self::Recycle { segment, spare } => {
                DiskOp::Rename(FileId::Segment(segment), FileId::Prepared(spare))
            }
            Self::Remove(segment) => DiskOp::Remove(FileId::Segment(segment)),
            Self::Discard(spare) => DiskOp::Remove(FileId::Prepared(spare)),
            Self::Mark => DiskOp::Create(FileId::SUCCESSOR_MARK),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// The names change one after the other, so that a kill leaves no gap between segments.
    Rename {
        index: usize,
    },
    SyncDir,
    WriteStaleMarkers,
}

/// A change in progress.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Change {
    pub(super) segment_ops: Vec<SegmentOp>,
    /// The full disk because of which further operations were dropped.
    pub(super) no_space: Option<DiskError>,
    step: Step,
    in_flight: Vec<OpId>,
}

impl Change {
    /// Starts a change, which has at least one operation.
    pub(super) fn start(
        segment_ops: Vec<SegmentOp>,
        op: OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) -> Self {
        out.push((op, segment_ops[0].disk_op()));
        Self { segment_ops, no_space: None, step: Step::Rename { index: 0 }, in_flight: vec![op] }
    }

    /// Forgets a completed operation. Returns `false` if it was not started here.
    pub(super) fn reap(&mut self, op: OpId) -> bool {
        self.in_flight.extract_if(.., |other| *other == op).count() > 0
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Continues after an operation was reaped. If the change is then idle, it is durable.
    ///
    /// # Errors
    /// All errors, except a full disk while a name is changed.
    pub(super) fn advance(
        &mut self,
        log: LogId,
        segment_bytes: u64,
        result: &Result<DiskOutput, DiskError>,
        next_op: &mut impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) -> Result<(), DiskError> {
        match (result, self.step) {
            (Ok(_), _) => {}
            (Err(fault @ DiskError::NoSpace { .. }), Step::Rename { index }) => {
                self.segment_ops.truncate(index);
                self.no_space = Some(fault.clone());
            }
            (Err(fault), _) => return Err(fault.clone()),
        }

        let mut submit = |io| {
            let op = next_op();
            self.in_flight.push(op);
            out.push((op, io));
        };

        // ORDER: a new name is durable before the file is written, and before the next change.
        match self.step {
            Step::Rename { index } if index + 1 < self.segment_ops.len() => {
                submit(self.segment_ops[index + 1].disk_op());
                self.step = Step::Rename { index: index + 1 };
            }
            Step::Rename { .. } if !self.segment_ops.is_empty() => {
                submit(DiskOp::SyncDir(Dir::Log));
                self.step = Step::SyncDir;
            }
            Step::SyncDir => {
                for segment_op in &self.segment_ops {
                    if let SegmentOp::Recycle { segment, spare } = *segment_op {
                        submit(write_stale_marker(log, segment_bytes, segment, spare));
                    }
                }
                self.step = Step::WriteStaleMarkers;
            }
            Step::Rename { .. } | Step::WriteStaleMarkers => {}
        }
        Ok(())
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
