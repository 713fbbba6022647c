//! Execution of a recovery plan: removes torn or truncated data, and makes the accepted blocks
//! durable.
//!
//! Segment files are never modified in place. A segment is rewritten to a new file, which is synced
//! and renamed over the old one. Each step is therefore atomic, and a recovery that is repeated
//! after a crash finds the same end of the log.
//!
//! A change in place would not be safe. If its sync fails, the page cache keeps showing zeros that
//! the device does not have, and the next recovery would trust them.
//!
//! A segment whose contents need no change is not rewritten if a direct read shows that the device
//! already has them, and the device's cache has been flushed.

use bytes::Bytes;

use super::SavedRange;
use super::read::{LogBytes, is_zero};
use super::successor_mark::SuccessorMark;
use crate::disk::{BlockingDisk, Dir, DiskError, DiskOp, FileId};
use crate::lsn::Lsn;

const CHUNK_BYTES: u64 = 256 << 10;
/// Bytes compared with the device at a time.
const DEVICE_CHUNK_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SegmentRewrite {
    pub(super) number: u64,
    /// Number of bytes to keep; zeros follow.
    pub(super) keep_bytes: u64,
    /// Range of whole pages. The rewrite is skipped if the device has this range exactly as the
    /// page cache shows it.
    pub(super) unless_on_device: Option<(Lsn, Lsn)>,
}

/// Changes to the files of a log.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct RecoveryPlan {
    /// Range whose bytes are removed and reported.
    pub(super) save: Option<(Lsn, Lsn)>,
    /// Whether those bytes are saved to a separate file.
    pub(super) keeps_copy: bool,
    /// Segments to delete, ascending.
    pub(super) remove: Vec<u64>,
    /// Empty segments to keep, ascending. Their names are made durable again.
    pub(super) relink: Vec<u64>,
    /// Segments to rewrite, ascending.
    pub(super) rewrites: Vec<SegmentRewrite>,
    /// Ranges to set to zero among the bytes that are kept: start and length.
    pub(super) zero_ranges: Vec<(Lsn, u64)>,
    /// Whether there is a clean-close mark, which must be removed before any change.
    pub(super) remove_clean_mark: bool,
    pub(super) successor_mark: SuccessorMark,
    /// Whether that mark stays, unless a segment has to make room.
    pub(super) keeps_successor_mark: bool,
    pub(super) is_standalone: bool,
}

impl RecoveryPlan {
    pub(super) const fn is_empty(&self) -> bool {
        self.save.is_none()
            && self.remove.is_empty()
            && self.rewrites.is_empty()
            && self.relink.is_empty()
    }

    /// Executes the plan. If the disk is full, empty segments at the end of the log make room, and
    /// move from `relink` to `remove`.
    ///
    /// # Errors
    /// Disk errors. The log is then as valid as before, and the next recovery makes the same
    /// changes.
    pub(super) fn apply(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
    ) -> Result<Option<SavedRange>, DiskError> {
        // ORDER: the clean-close mark is removed before the log that it describes is changed.
        if self.remove_clean_mark {
            disk.remove_clean_mark()?;
        }

        // ORDER: the successor mark is removed before a segment loses its name.
        if !self.keeps_successor_mark {
            self.successor_mark.remove(disk)?;
        }

        // Making room adds segments to the list that are already gone.
        let to_remove = self.remove.clone();
        let first_empty = self.save.map_or(0, |(_, to)| to.0.div_ceil(bytes.segment_bytes()));

        // ORDER: the saved bytes are durable before the originals are removed.
        let mut saved =
            self.save.map(|(from, to)| SavedRange { from, to, bytes: to.since(from), file: None });
        if self.keeps_copy
            && let Some(SavedRange { from, to, file, .. }) = &mut saved
        {
            match self.with_room(disk, first_empty, |disk| save(disk, bytes, *from, *to)) {
                // Only an open log can be recycled, so a standalone log must open without the copy.
                Err(DiskError::NoSpace { .. }) if self.is_standalone => {}
                copy => *file = Some(copy?),
            }
        }

        // ORDER: from the last segment down, each durably, so that a crash never leaves a gap.
        for number in to_remove.into_iter().rev() {
            disk.remove_last_segment(number)?;
        }

        let zero_ranges = std::mem::take(&mut self.zero_ranges);
        for segment in self.rewrites.clone().into_iter().rev() {
            // An empty segment may have made room for an earlier step.
            if self.remove.contains(&segment.number) {
                continue;
            }

            let is_durable = match segment.unless_on_device {
                Some((from, to)) => is_on_device(disk, bytes, from, to),
                None => false,
            };
            if is_durable {
                continue;
            }

            let mut step =
                |disk: &mut BlockingDisk<'_>| rewrite(disk, bytes, segment, &zero_ranges);
            match (self.with_room(disk, first_empty, &mut step), &mut saved) {
                (Err(DiskError::NoSpace { .. }), Some(saved)) if self.is_standalone => {
                    remove_copies(disk, saved.from)?;
                    saved.file = None;
                    step(disk)?;
                }
                (rewritten, _) => rewritten?,
            }

            // An empty segment that has made room for its own rewrite must not take it again.
            if self.remove.contains(&segment.number) {
                disk.remove_last_segment(segment.number)?;
            }
        }

        // In a standalone log, a successor proves that a name is durable. Renaming such a segment
        // away would also make a gap, which counts as corruption there.
        let proven = if self.is_standalone { self.relink.len().saturating_sub(1) } else { 0 };
        let unproven = &self.relink[proven..];
        if !unproven.is_empty() {
            disk.persist_names(unproven)?;
        }
        Ok(saved)
    }

    /// Runs a step, and repeats it without the last empty segment if the disk is full. Segments
    /// before `first_empty` stay, because they have bytes to be saved, or precede such a segment.
    fn with_room<T>(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        first_empty: u64,
        mut step: impl FnMut(&mut BlockingDisk<'_>) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        loop {
            let done = step(disk);
            if !matches!(done, Err(DiskError::NoSpace { .. })) {
                return done;
            }
            let Some(number) = self.relink.pop_if(|number| *number >= first_empty) else {
                return done;
            };
            self.successor_mark.remove(disk)?;

            let file = FileId::Segment(number);
            match disk.remove_last_segment(number) {
                // Even a rename can need space, which a plain removal does not.
                Err(DiskError::NoSpace { .. }) if disk.len(file)?.is_some() => disk.remove(file)?,
                removed => removed?,
            }
            self.remove.push(number);
        }
    }
}

/// Saves the bytes from `from` to `to` in a separate file.
fn save(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    from: Lsn,
    to: Lsn,
) -> Result<FileId, DiskError> {
    let (ours, _) = disk.list(Dir::Saved)?;
    let taken = ours.iter().filter_map(|file| match file {
        FileId::Saved(at, serial) if *at == from => Some(*serial),
        _ => None,
    });
    let serial = taken.max().map_or(0, |last| last.saturating_add(1));
    let file = FileId::Saved(from, serial);
    if let Err(fault) = copy_log_range(disk, bytes, file, from, to) {
        // An incomplete file is useless, and its space may be needed if the disk is full.
        if let Err(removal_error) = disk.run(DiskOp::Remove(file)) {
            tracing::warn!(
                %file, %removal_error,
                "cannot delete an incomplete file of saved bytes; delete it by hand"
            );
        }
        return Err(fault);
    }
    Ok(file)
}

/// Deletes the files with bytes from `from` on, including those of an interrupted recovery.
fn remove_copies(disk: &mut BlockingDisk<'_>, from: Lsn) -> Result<(), DiskError> {
    let (ours, _) = disk.list(Dir::Saved)?;
    for file in ours {
        if matches!(file, FileId::Saved(at, _) if at == from) {
            disk.remove(file)?;
        }
    }
    Ok(())
}

fn copy_log_range(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    file: FileId,
    from: Lsn,
    to: Lsn,
) -> Result<(), DiskError> {
    disk.run(DiskOp::Create(file))?;
    let mut at = from;
    while at < to {
        let next = at.saturating_add(CHUNK_BYTES).min(to).min(bytes.segment_end(at));
        let chunk = bytes.at(disk, at, next.since(at))?;

        // The last byte of the file is not zero, so skipping zeros keeps its length.
        if !is_zero(&chunk) {
            write(disk, file, at.since(from), chunk)?;
        }
        at = next;
    }

    disk.run(DiskOp::Sync(file))?;
    disk.run(DiskOp::SyncDir(Dir::Saved))?;
    Ok(())
}

/// Returns whether the device has the range as it was checked, and has flushed it. The range lies
/// in one segment. Any error means no: the segment is then rewritten, for which the old file only
/// has to be readable.
fn is_on_device(disk: &mut BlockingDisk<'_>, bytes: &mut LogBytes, from: Lsn, to: Lsn) -> bool {
    let file = bytes.file(from);
    match compare_and_flush(disk, bytes, from, to) {
        Ok(true) => true,
        Ok(false) => {
            tracing::warn!(
                %file,
                "the device does not have all bytes that the page cache shows; rewriting the \
                 segment"
            );
            false
        }
        Err(fault) => {
            tracing::debug!(
                %file, %fault,
                "cannot check which bytes the device has; rewriting the segment"
            );
            false
        }
    }
}

/// Returns whether the device has the same bytes as the page cache, and flushes it if so.
fn compare_and_flush(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    from: Lsn,
    to: Lsn,
) -> Result<bool, DiskError> {
    let file = bytes.file(from);

    let mut at = from;
    while at < to {
        let next = at.saturating_add(DEVICE_CHUNK_BYTES).min(to);
        let cached = bytes.at(disk, at, next.since(at))?;
        let chunk_len = u32::try_from(next.since(at)).unwrap_or(u32::MAX);
        if cached != disk.read_device(file, at.0 % bytes.segment_bytes(), chunk_len)? {
            return Ok(false);
        }
        at = next;
    }

    // ORDER: the device may have read these bytes from a cache that a power cut empties. It is told
    // to flush before recovery reports them.
    disk.run(DiskOp::Sync(file))?;
    Ok(true)
}

/// Rewrites a segment: its first `keep_bytes` with the given ranges set to zero, then zeros.
fn rewrite(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    segment: SegmentRewrite,
    zero_ranges: &[(Lsn, u64)],
) -> Result<(), DiskError> {
    let SegmentRewrite { number, keep_bytes, .. } = segment;
    let size = bytes.segment_bytes();
    let start = Lsn(number.saturating_mul(size));

    // ORDER: this marker exists before the segment gets its name. If the sync of the directory
    // fails, the next recovery must not take that name for durable. `remove_leftovers` deletes the
    // marker.
    disk.run(DiskOp::Create(FileId::UNSYNCED_NAMES))?;

    let fresh = FileId::RewrittenSegment(number);
    disk.run(DiskOp::Create(fresh))?;
    let mut done = 0;
    while done < keep_bytes {
        let chunk_len = CHUNK_BYTES.min(keep_bytes - done);
        let chunk = bytes.at(disk, start.saturating_add(done), chunk_len)?;
        let got = chunk.len() as u64;

        // The file is shorter only if it ends within bytes that mean nothing, after the header of a
        // Pad.
        if got == 0 {
            break;
        }

        write(disk, fresh, done, chunk)?;
        done += got;
    }

    for (from, len) in zero_ranges.iter().filter(|(from, _)| bytes.segment(*from) == number) {
        disk.run(DiskOp::Zero { file: fresh, at: from.since(start), len: *len })?;
    }

    disk.run(DiskOp::Zero { file: fresh, at: done, len: size - done })?;
    disk.publish(fresh, FileId::Segment(number))
}

fn write(disk: &mut BlockingDisk<'_>, file: FileId, at: u64, part: Bytes) -> Result<(), DiskError> {
    disk.run(DiskOp::Write { file, at, parts: vec![part], dsync: false })?;
    Ok(())
}
