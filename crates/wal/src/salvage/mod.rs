//! Salvage: reads the intact blocks of a corrupt log, and reports the gaps between them.
//!
//! Salvage writes nothing and takes no lock, so the log may be in use. It finds every valid block
//! whose position in the log matches the LSN in its header, provided that some file still contains
//! the log's id. Blocks are grouped into a run only if the running hash proves that they belong
//! together. Where a gap makes that proof impossible, the report marks the continuity as unproven.
//!
//! [`verify`](mod@crate::verify) checks whether a log is valid, and [`recover`](mod@crate::recover)
//! decides what may be truncated.

mod walk;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use crate::continuity::LogIdentity;
use crate::disk::{BlockingDisk, Dir, Disk, DiskError, DiskExt, FileId};
use crate::error::Error;
use crate::format::{Block, CLEAN_MARK_BYTES, CleanMark, SegmentHead, is_segment_bytes};
use crate::lsn::{LogId, Lsn, PAGE_BYTES, ShardId};
use crate::recover::{SuccessorMark, is_zero};

/// Relation of a run of blocks to the log before it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Continuity {
    /// The run begins the log, or the running hash proves that it continues the previous run. That
    /// works across a gap too, if the headers in the gap are valid.
    Proven,
    /// The run follows a gap of which too little is left to decide. Nothing contradicts that it
    /// continues the log.
    Unproven,
    /// The run does not continue the log before it, for the given reason. Blocks that were
    /// truncated earlier, or blocks of another replica's log, look like this.
    Diverged(String),
}

/// Consecutive valid blocks, each with the running hash of the one before.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    /// Start of the first block.
    pub from: Lsn,
    /// End of the last block.
    pub to: Lsn,
    /// Numbers of the epochs in which the blocks were sealed, in their order.
    pub epochs: Vec<u64>,
    /// Number of blocks.
    pub blocks: u64,
    /// Number of records, without voids.
    pub records: u64,
    /// Relation to the log before the run.
    pub continuity: Continuity,
}

/// Log that cannot be read, although a later block or a mark of the log proves that it existed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Gap {
    /// Start of the gap.
    pub from: Lsn,
    /// Start of the next valid block, the end at which the log was closed, or the end of a lost
    /// last segment. In the last case, further segments may be lost.
    pub to: Lsn,
    /// Problem at the start of the gap, in words.
    pub cause: String,
}

/// A part of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Part {
    /// Blocks that can be read.
    Run(Run),
    /// Log that cannot be read.
    Gap(Gap),
}

/// Result of a salvage.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct SalvageReport {
    /// Id of the log. `None` if nothing identifies it, and then no block can be read.
    pub log: Option<LogId>,
    /// Shard of the log, if a segment names it.
    pub shard: Option<ShardId>,
    /// Start of the first segment. Earlier segments were recycled or their files are lost; the two
    /// look the same.
    pub start: Lsn,
    /// Parts of the log, ascending.
    pub parts: Vec<Part>,
    /// End of the last run and the problem there, if bytes follow that are no block. They are an
    /// incomplete write, or the last write of the log, now corrupt.
    pub tail: Option<(Lsn, String)>,
}

impl SalvageReport {
    /// Returns the runs, ascending.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.parts.iter().filter_map(|part| match part {
            Part::Run(run) => Some(run),
            Part::Gap(_) => None,
        })
    }

    /// Returns the gaps, ascending.
    pub fn gaps(&self) -> impl Iterator<Item = &Gap> {
        self.parts.iter().filter_map(|part| match part {
            Part::Gap(gap) => Some(gap),
            Part::Run(_) => None,
        })
    }

    /// Returns whether there is no gap, and every run provably continues the log.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.gaps().next().is_none() && self.runs().all(|run| run.continuity == Continuity::Proven)
    }
}

/// Reads what is left of the log in the directory of `disk`, and passes each valid block to `take`.
///
/// `take` also receives the run that the block belongs to, in its state before that block; `blocks`
/// is 0 for the first one. If `take` returns `Break`, the salvage and its report end there.
///
/// # Errors
/// - [`Error::NoLog`]: there is no segment and no clean-close mark.
/// - Disk errors, if not even the files can be listed or the disk is closed.
///
/// Everything else that cannot be read becomes a [`Gap`], whatever the reason.
pub fn salvage(
    disk: &mut dyn Disk,
    take: &mut dyn FnMut(&Run, &Block) -> ControlFlow<()>,
) -> Result<SalvageReport, Error> {
    salvage_with_segment_bytes(disk, take).map(|(report, _)| report)
}

/// As [`salvage()`], and also returns the size of a segment on which the report's LSNs are based.
pub(crate) fn salvage_with_segment_bytes(
    disk: &mut dyn Disk,
    take: &mut dyn FnMut(&Run, &Block) -> ControlFlow<()>,
) -> Result<(SalvageReport, u64), Error> {
    let mut disk = disk.blocking();
    let files = Files::scan(&mut disk)?;
    if files.segments.is_empty() && files.mark.is_none() {
        return Err(Error::NoLog { directory: "the directory".to_owned() });
    }
    let named = files.named_identity();
    let Some(identity) = named.or_else(|| files.guess_identity()) else {
        let size = files.longest().unwrap_or(crate::format::DEFAULT_SEGMENT_BYTES);
        return Ok((report_unidentified(&mut disk, &files, size)?, size));
    };

    let mut report = SalvageReport {
        log: Some(identity.log),
        shard: named.map(|named| named.shard),
        ..SalvageReport::default()
    };

    let closed_at = files.mark.filter(|mark| mark.log == identity.log).map(|mark| mark.end);
    let walk = walk::Walk::new(disk, identity, files.segments, files.successor_mark);
    walk.run(closed_at, take, &mut report)?;
    Ok((report, identity.segment_bytes))
}

/// Readable information in the directory.
struct Files {
    /// Length of each segment, by number.
    segments: BTreeMap<u64, u64>,
    heads: Vec<SegmentHead>,
    mark: Option<CleanMark>,
    successor_mark: SuccessorMark,
}

impl Files {
    fn scan(disk: &mut BlockingDisk<'_>) -> Result<Self, DiskError> {
        let mut files = Self {
            segments: BTreeMap::new(),
            heads: Vec::new(),
            mark: None,
            successor_mark: SuccessorMark::Absent,
        };
        let (ours, _) = disk.list(Dir::Log)?;
        for file in ours {
            match file {
                FileId::Segment(number) => {
                    files.segments.insert(number, disk.len(file)?.unwrap_or_default());
                    let page = disk.read(file, 0, u32::try_from(PAGE_BYTES).unwrap_or(4096));
                    // Heads only identify the log, so one that cannot be read is left to the walk,
                    // which reports it.
                    if let Ok(page) = page
                        && let Ok(head) = SegmentHead::peek(&page)
                    {
                        files.heads.push(head);
                    }
                }
                FileId::CleanMark => {
                    let len = u32::try_from(CLEAN_MARK_BYTES).unwrap_or(u32::MAX);
                    // A salvage goes on without a mark that it cannot read, as after a crash.
                    let mark = disk.read(file, 0, len).ok();
                    files.mark = mark.and_then(|bytes| CleanMark::decode(&bytes).ok());
                }
                FileId::SUCCESSOR_MARK => files.successor_mark = SuccessorMark::read(disk)?,
                _ => {}
            }
        }

        Ok(files)
    }

    /// Returns the identity that most segments name, so that one misplaced segment does not hide
    /// the others.
    fn named_identity(&self) -> Option<LogIdentity> {
        let named = self.heads.iter().map(|head| LogIdentity {
            log: head.log,
            shard: head.shard,
            segment_bytes: head.segment_bytes,
        });

        let votes =
            |identity: &LogIdentity| named.clone().filter(|other| other == identity).count();
        named.clone().rev().max_by_key(votes)
    }

    /// Derives the identity from the clean-close mark and the file lengths. The shard is unknown.
    fn guess_identity(&self) -> Option<LogIdentity> {
        let log = self.mark?.log;
        let segment_bytes = self.longest()?;
        Some(LogIdentity { log, shard: ShardId::default(), segment_bytes })
    }

    fn longest(&self) -> Option<u64> {
        self.segments.values().copied().max().filter(|bytes| is_segment_bytes(*bytes))
    }
}

/// Returns why a segment of an unidentified log is a gap, or `None` if it holds only zeros.
fn gap_cause(disk: &mut BlockingDisk<'_>, file: FileId, len: u64) -> Result<Option<String>, Error> {
    const CHUNK_BYTES: u32 = 256 << 10;

    let mut at = 0;
    while at < len {
        match disk.read(file, at, CHUNK_BYTES) {
            Ok(chunk) if chunk.is_empty() => break,
            Ok(chunk) if is_zero(&chunk) => at = at.saturating_add(chunk.len() as u64),
            Ok(_) => return Ok(Some("nothing identifies the log".to_owned())),
            Err(fault @ (DiskError::Closed | DiskError::Refused { .. })) => {
                return Err(fault.into());
            }
            Err(fault) => return Ok(Some(fault.to_string())),
        }
    }
    Ok(None)
}

/// Reports a log that nothing identifies. No block of it can be checked, so it is empty, or each
/// used segment is a gap.
fn report_unidentified(
    disk: &mut BlockingDisk<'_>,
    files: &Files,
    size: u64,
) -> Result<SalvageReport, Error> {
    let mut report = SalvageReport::default();
    for (number, len) in &files.segments {
        let start = Lsn(number.saturating_mul(size));
        if let Some(cause) = gap_cause(disk, FileId::Segment(*number), *len)? {
            let to = start.saturating_add(size);
            report.parts.push(Part::Gap(Gap { from: start, to, cause }));
        }
    }

    let first = files.segments.keys().next().copied().unwrap_or_default();
    report.start = Lsn(first.saturating_mul(size));
    Ok(report)
}
