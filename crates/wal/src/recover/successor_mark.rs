//! The successor mark, by which a standalone log notices the loss of its last segments.
//!
//! A standalone log writes the last block of a segment only when the next segment is durable. So
//! its chain always ends inside a complete file, and a chain that leads to a missing or short file
//! proves a loss. That does not hold for every log directory: replicas and release 0.1 do not wait,
//! and recovery removes segments. The mark is an empty file that exists only while it does hold.
//!
//! The mark has the name of a prepared file, because release 0.1 deletes those when it opens a log.
//! A mark under another name would outlive that release's writes and truncations, and be wrong.

use bytes::Bytes;

use super::chain::ChainBreak;
use super::directory::LostSegment;
use super::read::LogBytes;
use crate::disk::{BlockingDisk, DiskError, DiskOp, FileId};
use crate::lsn::Lsn;

const FILE: FileId = FileId::SUCCESSOR_MARK;

/// State of the successor mark.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum SuccessorMark {
    #[default]
    Absent,
    /// The file is not empty, because its removal was interrupted. This counts as absent.
    Cancelled,
    Valid,
}

impl SuccessorMark {
    pub(super) const EVIDENCE: &str =
        "or further, because the successor mark shows that the whole file existed";

    pub(crate) fn read(disk: &mut BlockingDisk<'_>) -> Result<Self, DiskError> {
        Ok(match disk.len(FILE)? {
            None => Self::Absent,
            Some(0) => Self::Valid,
            Some(_) => Self::Cancelled,
        })
    }

    /// Removes the mark durably, if there is one.
    pub(super) fn remove(&mut self, disk: &mut BlockingDisk<'_>) -> Result<(), DiskError> {
        if *self == Self::Absent {
            return Ok(());
        }

        // ORDER: the mark is durably cancelled before its name is removed. After a failed directory
        // sync, the next recovery sees no mark, but a power cut can bring it back. A mark that looks
        // cancelled is cancelled again, because the sync of an earlier attempt may have failed.
        match cancel(disk) {
            // A log must open on a full disk, and the removal alone needs no space.
            Ok(()) | Err(DiskError::NoSpace { .. }) => {}
            Err(fault) => return Err(fault),
        }

        disk.remove(FILE)?;
        *self = Self::Absent;
        Ok(())
    }

    /// Returns the segment in which a chain ends at `end`, if that segment is lost.
    pub(super) fn find_lost(self, bytes: &LogBytes, end: Lsn) -> Option<LostSegment> {
        if self != Self::Valid {
            return None;
        }

        let segment_bytes = bytes.segment_bytes();
        let cause = match bytes.file_len(end) {
            None => ChainBreak::Missing,
            Some(found) if found < segment_bytes => ChainBreak::Short { found, segment_bytes },
            Some(_) => return None,
        };
        Some(LostSegment { file: bytes.file(end), lsn: end, cause, evidence: Self::EVIDENCE })
    }

    /// As [`Self::find_lost`], for a log whose owner may be running. The owner may have added the
    /// segment since the directory was listed, or be truncating the log.
    pub(crate) fn find_lost_unlocked(
        self,
        disk: &mut BlockingDisk<'_>,
        bytes: &LogBytes,
        end: Lsn,
    ) -> Result<Option<LostSegment>, DiskError> {
        let Some(lost) = self.find_lost(bytes, end) else { return Ok(None) };

        let is_unchanged =
            disk.len(lost.file)? == bytes.file_len(end) && Self::read(disk)? == Self::Valid;
        Ok(is_unchanged.then_some(lost))
    }
}

fn cancel(disk: &mut BlockingDisk<'_>) -> Result<(), DiskError> {
    let parts = vec![Bytes::from_static(&[0])];
    disk.run(DiskOp::Write { file: FILE, at: 0, parts, dsync: false })?;
    disk.run(DiskOp::Sync(FILE))?;
    Ok(())
}
