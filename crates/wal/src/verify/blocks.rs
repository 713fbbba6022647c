//! Iterator over the blocks of a log, as they are on disk.
//!
//! The iterator is read-only. Each block that it returns is verified, and continues the previous
//! block. The log's owner may be running, and may recycle the blocks that come next. The iterator
//! then ends with an error, because the log does not end there.

use std::iter::FusedIterator;

use crate::disk::{BlockingDisk, Dir, Disk, DiskExt, FileId};
use crate::error::Error;
use crate::format::Block;
use crate::lsn::Lsn;
use crate::recover::{Chain, LogBytes, LogDirectory, Step, SuccessorMark};

/// Blocks of a log, ascending. [`scan_blocks`] creates this iterator.
pub struct Blocks<'a> {
    disk: BlockingDisk<'a>,
    /// `None` if the log has no blocks, or if the iterator has ended.
    walk: Option<(LogBytes, Chain)>,
    from: Lsn,
    /// End of the log according to its clean-close mark.
    closed_at: Option<Lsn>,
    successor_mark: SuccessorMark,
    stopped: Option<(Lsn, String)>,
}

/// Returns the blocks of a log, from the one that holds `from` on.
///
/// # Errors
/// [`Error::Recycled`] if the log starts after `from`. Disk errors, and blocks that only a newer
/// program can read.
pub fn scan_blocks(disk: &mut dyn Disk, from: Lsn) -> Result<Blocks<'_>, Error> {
    let mut disk = disk.blocking();
    let directory = LogDirectory::scan(&mut disk)?;
    let mut walk = None;
    let mut successor_mark = SuccessorMark::Absent;
    if let Some(identity) = directory.identity().or_else(|| directory.guess_identity()) {
        let bytes = LogBytes::new(identity.segment_bytes, directory.segments.clone());
        let first = directory.segments.keys().next().copied().unwrap_or_default();
        let start = Lsn(first.saturating_mul(identity.segment_bytes));
        if from < start {
            return Err(Error::Recycled { lsn: from, start });
        }

        // A segment head says what came before it, so the chain can start at any segment.
        let head = Lsn(bytes.segment(from).saturating_mul(identity.segment_bytes));

        // A chain that starts after the last segment proves no loss.
        if bytes.file_len(head).is_some() {
            successor_mark = directory.successor_mark;
        }
        walk = Some((bytes, Chain::new(identity, head)));
    }

    Ok(Blocks {
        disk,
        walk,
        from,
        closed_at: directory.clean_mark.valid().map(|mark| mark.end),
        successor_mark,
        stopped: None,
    })
}

impl Blocks<'_> {
    /// Returns where the chain of blocks ended and why, once the iterator has ended. A log that was
    /// not closed cleanly may end at torn bytes.
    #[must_use]
    pub fn end_cause(&self) -> Option<(Lsn, &str)> {
        self.stopped.as_ref().map(|(lsn, reason)| (*lsn, reason.as_str()))
    }

    fn step(&mut self) -> Result<Option<Block>, Error> {
        let Some((bytes, chain)) = &mut self.walk else {
            return Ok(None);
        };

        loop {
            let step = chain.step(&mut self.disk, bytes);
            if !matches!(step, Ok(Step::Block(_))) {
                check_not_recycled(&mut self.disk, bytes.segment_bytes(), chain.at)?;
            }

            match step? {
                Step::Block(block) if block.end() <= self.from => {}
                Step::Block(block) => return Ok(Some(block)),
                Step::End(reason) => {
                    let at = chain.at;
                    self.stopped = Some((at, reason.to_string()));
                    return match self.closed_at {
                        Some(closed_at) if at < closed_at => Err(Error::Corrupt {
                            file: bytes.file(at),
                            lsn: at,
                            cause: reason.to_string(),
                            durable: closed_at,
                            evidence: "the clean-close mark",
                        }),
                        _ => {
                            let lost = self.successor_mark.find_lost_unlocked(
                                &mut self.disk,
                                bytes,
                                at,
                            )?;
                            lost.map_or(Ok(None), |lost| Err(lost.into()))
                        }
                    };
                }
            }
        }
    }
}

impl Iterator for Blocks<'_> {
    type Item = Result<Block, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if !matches!(step, Ok(Some(_))) {
            self.walk = None;
        }
        step.transpose()
    }
}

impl FusedIterator for Blocks<'_> {}

/// Fails if the log now starts after `lsn`. A segment loses its name before its file is written
/// again, so this finds every recycling that can have spoiled an earlier read.
pub(crate) fn check_not_recycled(
    disk: &mut BlockingDisk<'_>,
    segment_bytes: u64,
    lsn: Lsn,
) -> Result<(), Error> {
    let (files, _) = disk.list(Dir::Log)?;
    let Some(FileId::Segment(first)) = files.first() else { return Ok(()) };

    let start = Lsn(first.saturating_mul(segment_bytes));
    if lsn < start {
        return Err(Error::Recycled { lsn, start });
    }
    Ok(())
}
