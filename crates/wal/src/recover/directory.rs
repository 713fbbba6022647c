//! Read-only scan of a log directory. The scan finds the files and their lengths, the identity of
//! the log, and whether the log was closed cleanly.

use std::collections::BTreeMap;

use super::chain::ChainBreak;
use super::successor_mark::SuccessorMark;
use crate::continuity::LogIdentity;
use crate::disk::{BlockingDisk, Dir, FileId};
use crate::error::Error;
use crate::format::{
    CLEAN_MARK_BYTES, CleanMark, CleanMarkError, SegmentHead, VERSION, is_segment_bytes,
};
use crate::lsn::{InstanceId, LogId, Lsn, ShardId};

/// A segment head lies within the first page of its segment.
const HEAD_BYTES: u32 = 4096;
/// One byte more than a mark has, so that a longer file is noticed.
const MARK_BYTES: u32 = 65;
const _: () = assert!(MARK_BYTES as usize == CLEAN_MARK_BYTES + 1);

/// State of the clean-close mark.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CleanMarkState {
    Absent,
    /// Its removal was interrupted. This counts as absent.
    Emptied,
    /// The mark is corrupt. This counts as absent, and is reported.
    Unreadable(String),
    Valid(CleanMark),
}

impl CleanMarkState {
    pub(crate) const fn valid(&self) -> Option<&CleanMark> {
        match self {
            Self::Valid(mark) => Some(mark),
            _ => None,
        }
    }
}

/// A segment that is missing or too short, although it must have existed.
pub(crate) struct LostSegment {
    pub(crate) file: FileId,
    /// Position of the first missing byte.
    pub(crate) lsn: Lsn,
    pub(crate) cause: ChainBreak,
    pub(crate) evidence: &'static str,
}

impl LostSegment {
    const fn before_another(file: FileId, lsn: Lsn, cause: ChainBreak) -> Self {
        Self { file, lsn, cause, evidence: "or further, because a later segment exists" }
    }
}

impl From<LostSegment> for Error {
    fn from(lost: LostSegment) -> Self {
        Self::Corrupt {
            file: lost.file,
            lsn: lost.lsn,
            cause: lost.cause.to_string(),
            durable: lost.lsn,
            evidence: lost.evidence,
        }
    }
}

/// Files of a log.
pub(crate) struct LogDirectory {
    /// Length of each segment file, by segment number.
    pub(crate) segments: BTreeMap<u64, u64>,
    /// Numbers of the files that were to become segments.
    pub(crate) prepared: Vec<u32>,
    /// Numbers of the segments whose rewrite or removal was interrupted.
    pub(crate) partial_rewrites: Vec<u64>,
    pub(crate) clean_mark: CleanMarkState,
    pub(crate) successor_mark: SuccessorMark,
    /// Names that do not belong to a log.
    pub(crate) foreign: Vec<String>,
    /// Valid heads of the segments, by segment number.
    pub(crate) heads: BTreeMap<u64, SegmentHead>,
}

impl LogDirectory {
    /// Reads the directory.
    ///
    /// # Errors
    /// Disk errors, and a clean-close mark that only a newer program can read.
    pub(crate) fn scan(disk: &mut BlockingDisk<'_>) -> Result<Self, Error> {
        let (ours, foreign) = disk.list(Dir::Log)?;
        let mut directory = Self {
            segments: BTreeMap::new(),
            prepared: Vec::new(),
            partial_rewrites: Vec::new(),
            clean_mark: CleanMarkState::Absent,
            successor_mark: SuccessorMark::Absent,
            foreign,
            heads: BTreeMap::new(),
        };

        for file in ours {
            match file {
                FileId::Segment(number) => {
                    let len = disk.len(file)?.unwrap_or_default();
                    directory.segments.insert(number, len);
                    let page = disk.read(file, 0, HEAD_BYTES)?;
                    // A segment may have no valid head yet. Only the scan of the log can tell
                    // whether that is corruption.
                    if let Ok(head) = SegmentHead::peek(&page) {
                        directory.heads.insert(number, head);
                    }
                }
                FileId::SUCCESSOR_MARK => directory.successor_mark = SuccessorMark::read(disk)?,
                FileId::Prepared(number) => directory.prepared.push(number),
                FileId::RewrittenSegment(number) => directory.partial_rewrites.push(number),
                FileId::CleanMark => directory.clean_mark = read_mark(disk)?,
                _ => {}
            }
        }

        Ok(directory)
    }

    /// Returns whether a recovery rewrote a segment and could not make its name durable. Like that
    /// name, the marker for this may exist only in the page cache; both are gone after a power cut.
    pub(crate) fn has_unsynced_names(&self) -> bool {
        self.prepared.iter().any(|number| FileId::Prepared(*number) == FileId::UNSYNCED_NAMES)
    }

    /// Returns the identity of the log from the first valid segment head, or `None` if there is
    /// none.
    pub(crate) fn identity(&self) -> Option<LogIdentity> {
        self.heads.values().next().map(|head| LogIdentity {
            log: head.log,
            shard: head.shard,
            segment_bytes: head.segment_bytes,
        })
    }

    /// Removes and returns the segments before a gap that lies completely below segment
    /// `retain_from`. They are leftovers of recycling, which starts with the lowest segment: a
    /// removal was lost with a failed sync of the directory.
    ///
    /// A gap that reaches into needed log does not come from recycling. It is left in place and
    /// counts as corruption.
    pub(crate) fn split_off_recycled(&mut self, retain_from: u64) -> Vec<u64> {
        let numbers: Vec<u64> = self.segments.keys().copied().collect();
        let gap = numbers.windows(2).rposition(|pair| match pair {
            [before, after] => *after <= retain_from && before.checked_add(1) != Some(*after),
            _ => false,
        });
        let Some(last) = gap.and_then(|at| numbers.get(at).copied()) else { return Vec::new() };

        let later = self.segments.split_off(&last.saturating_add(1));
        std::mem::replace(&mut self.segments, later).into_keys().collect()
    }

    /// Derives the identity from the clean-close mark and the file lengths, if no segment head is
    /// valid.
    pub(crate) fn guess_identity(&self) -> Option<LogIdentity> {
        let mark = self.clean_mark.valid()?;
        let longest = self.segments.values().copied().max()?;
        if !is_segment_bytes(longest) {
            return None;
        }
        Some(LogIdentity { log: mark.log, shard: ShardId::default(), segment_bytes: longest })
    }

    /// Returns a segment whose valid head names another log.
    pub(crate) fn find_other_log(&self, log: LogId) -> Option<(FileId, LogId)> {
        self.heads
            .iter()
            .find(|(_, head)| head.log != log)
            .map(|(number, head)| (FileId::Segment(*number), head.log))
    }

    /// Returns a segment whose valid head lists an epoch of another instance, or none at all.
    pub(crate) fn find_other_writer(&self, instance: InstanceId) -> Option<FileId> {
        let is_ours = |head: &SegmentHead| {
            !head.epochs.is_empty() && head.epochs.iter().all(|entry| entry.instance == instance)
        };
        let other = self.heads.iter().find(|(_, head)| !is_ours(head));
        other.map(|(number, _)| FileId::Segment(*number))
    }

    /// Returns the first segment that is missing or too short before another one.
    ///
    /// In a standalone log this is always a loss, because a segment gets its name only after its
    /// predecessor is complete and durable, and loses it before its predecessor does. The batched
    /// renames of a replica can leave such a gap.
    pub(crate) fn find_lost_segment(&self, segment_bytes: u64) -> Option<LostSegment> {
        let successors = self.segments.keys().skip(1);
        for ((&number, &found), &successor) in self.segments.iter().zip(successors) {
            // The successor has a higher number, so this cannot overflow.
            let next = number + 1;
            let lsn = Lsn(number.saturating_mul(segment_bytes).saturating_add(found));

            if found < segment_bytes {
                let cause = ChainBreak::Short { found, segment_bytes };
                return Some(LostSegment::before_another(FileId::Segment(number), lsn, cause));
            }
            if successor != next {
                let cause = ChainBreak::Missing;
                return Some(LostSegment::before_another(FileId::Segment(next), lsn, cause));
            }
        }

        None
    }

    /// As [`Self::find_lost_segment`], for a log in which no segment has a valid head. Recycling
    /// always leaves such a head, so only a log that starts at LSN 0 can be without one.
    pub(crate) fn find_lost_first_segment(&self) -> Option<LostSegment> {
        let segment_bytes = self.segments.values().copied().max()?;
        if let Some(lost) = self.find_lost_segment(segment_bytes) {
            return Some(lost);
        }

        let number = self.segments.keys().next()?.checked_sub(1)?;
        let lsn = Lsn(number.saturating_mul(segment_bytes));
        Some(LostSegment::before_another(FileId::Segment(number), lsn, ChainBreak::Missing))
    }

    /// Returns a segment that cannot belong to this log, and the reason.
    pub(crate) fn find_invalid_segment(&self, segment_bytes: u64) -> Option<(FileId, String)> {
        self.segments.iter().find_map(|(number, len)| {
            let next_end = number.checked_add(2).and_then(|count| count.checked_mul(segment_bytes));
            let cause = if next_end.is_none() {
                "its number is past the last possible LSN".to_owned()
            } else if *len > segment_bytes {
                format!("it has {len} bytes, but segments of this log have {segment_bytes}")
            } else {
                return None;
            };
            Some((FileId::Segment(*number), cause))
        })
    }
}

fn read_mark(disk: &mut BlockingDisk<'_>) -> Result<CleanMarkState, Error> {
    let file = FileId::CleanMark;
    let bytes = disk.read(file, 0, MARK_BYTES)?;
    if bytes.is_empty() {
        return Ok(CleanMarkState::Emptied);
    }

    match CleanMark::decode(&bytes) {
        Ok(mark) => Ok(CleanMarkState::Valid(mark)),
        Err(CleanMarkError::Version { found }) => {
            Err(Error::NewerFormat { file, lsn: Lsn::ZERO, found, known: VERSION })
        }
        // The mark is intact. Recovering as after a crash would discard its proof of the log's end.
        Err(cause @ CleanMarkError::Reserved) => {
            Err(Error::UnknownFeature { file, lsn: Lsn::ZERO, cause: cause.to_string() })
        }
        Err(cause) => Ok(CleanMarkState::Unreadable(cause.to_string())),
    }
}
