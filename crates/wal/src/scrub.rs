//! Scrubbing: background verification of sealed segments, which finds bit rot while another replica
//! still has an intact copy.
//!
//! [`Scrub`] is a state machine without a clock and without I/O. [`Scrub::next_step`] returns what
//! to read or how long to wait, and [`Scrub::complete_read`] checks the bytes. It checks the
//! checksums of each block, the zeros up to the end of its last page, and the running hash from
//! block to block.
//!
//! Guarantees:
//! - Over any period, the reads exceed the configured rate by one read at most.
//! - A range is reported only if two reads found it corrupt.
//! - A segment that was recycled meanwhile is never reported.
//! - Nothing is changed. A [`CorruptRange`] names what to fetch from another replica.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::disk::{DiskError, FileId, Shortage};
use crate::format::{Block, BlockError, BlockHeader};
use crate::lsn::{LogId, Lsn, Micros, PAGE_BYTES, RunningHash};
use crate::recover::is_zero;

/// Bytes per read, unless a block is larger. The value is small because commits share the device.
const READ_BYTES: u64 = 256 << 10;
/// Minimum time between the starts of two passes, so that a short log is not read endlessly.
const PASS_INTERVAL: Duration = Duration::from_secs(3_600);
const NEVER: Micros = Micros(u64::MAX);
/// Interval between checks for newly sealed segments.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Corrupt bytes of the log on the disk of this replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptRange {
    /// Segment file.
    pub file: FileId,
    /// Start of the first corrupt block.
    pub from: Lsn,
    /// Start of the next valid block, or of the next segment.
    pub to: Lsn,
    /// Failed check at `from`, in words.
    pub cause: String,
}

/// Next step of a [`Scrub`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubStep {
    /// Read this range and pass the result to [`Scrub::complete_read`]. Read past the page cache,
    /// because the device is to be checked.
    Read {
        /// Segment file.
        file: FileId,
        /// Offset in the file, in bytes; a page boundary.
        at: u64,
        /// Number of bytes; whole pages.
        len: u32,
    },
    /// Nothing is due before this moment.
    Wait {
        /// Moment of the next step.
        until: Micros,
    },
}

/// Verifies the sealed segments of a log over and over, at a limited rate.
#[derive(Debug)]
pub struct Scrub {
    log: LogId,
    segment_bytes: u64,
    bytes_per_second: u64,
    /// Position of the next read.
    at: Lsn,
    /// Running hash at `at`, if the block before it was read.
    hash: Option<RunningHash>,
    /// Size of the next read.
    read_bytes: u64,
    /// Whether the next read repeats one that found corrupt bytes.
    is_retry: bool,
    /// Start and cause of a corrupt range whose end is not known yet.
    corruption: Option<(Lsn, String)>,
    /// Blocks that another reader could not read, and that were not checked yet.
    suspects: BTreeSet<Lsn>,
    suspect: Option<SuspectCheck>,
    /// The rate limit allows no read before this moment.
    next_read_at: Micros,
    /// Nothing but suspects is due before this moment.
    next_pass_at: Micros,
    pass_started_at: Option<Micros>,
    corrupt_ranges: Vec<CorruptRange>,
}

/// Check of a suspect block in progress.
#[derive(Clone, Copy, Debug)]
struct SuspectCheck {
    at: Lsn,
    /// Position at which the pass resumes afterwards, and the running hash there.
    resume_at: Lsn,
    resume_hash: Option<RunningHash>,
}

/// Reason why a block was not accepted.
enum BlockFailure {
    /// The block needs this many bytes.
    TooShort(u64),
    Corrupt(String),
}

impl Scrub {
    /// Creates a scrub of this log that reads at most `bytes_per_second`. With 0 it reads nothing.
    #[must_use]
    pub const fn new(log: LogId, segment_bytes: u64, bytes_per_second: u64) -> Self {
        Self {
            log,
            segment_bytes,
            bytes_per_second,
            at: Lsn::ZERO,
            hash: None,
            read_bytes: READ_BYTES,
            is_retry: false,
            corruption: None,
            suspects: BTreeSet::new(),
            suspect: None,
            next_read_at: Micros(0),
            next_pass_at: Micros(0),
            pass_started_at: None,
            corrupt_ranges: Vec::new(),
        }
    }

    /// Returns the corrupt ranges found so far. A range stays listed until it is repaired or its
    /// segment is recycled.
    #[must_use]
    pub fn corrupt_ranges(&self) -> &[CorruptRange] {
        &self.corrupt_ranges
    }

    /// Removes the corrupt range that starts at `from`, because it was repaired.
    pub fn mark_repaired(&mut self, from: Lsn) {
        self.corrupt_ranges.retain(|finding| finding.from != from);
    }

    /// Requests an early check of the block that starts at `at`, because another reader could not
    /// read it. Blocks outside the sealed part of the log are not checked. Repeated requests for a
    /// block change nothing.
    pub fn add_suspect(&mut self, at: Lsn) {
        if self.suspect.is_none_or(|suspect| suspect.at != at) {
            self.suspects.insert(at);
        }
    }

    /// Returns the next step. `sealed` is the sealed part of the log: from its start to the end of
    /// the last segment that is completely durable.
    pub fn next_step(&mut self, now: Micros, sealed: &Range<Lsn>) -> ScrubStep {
        self.skip_recycled(sealed.start);
        if self.bytes_per_second == 0 {
            return ScrubStep::Wait { until: NEVER };
        }
        if now < self.next_read_at {
            return ScrubStep::Wait { until: self.next_read_at };
        }

        self.select_suspect(sealed);
        if self.suspect.is_none() && now < self.next_pass_at {
            return ScrubStep::Wait { until: self.next_pass_at };
        }

        if self.at >= sealed.end {
            let due_at = self.pass_started_at.map_or(now, |began| began.plus(PASS_INTERVAL));
            if now < due_at || sealed.is_empty() {
                let next_look = now.plus(POLL_INTERVAL);
                self.next_pass_at = if now < due_at { due_at.min(next_look) } else { next_look };
                return ScrubStep::Wait { until: self.next_pass_at };
            }

            self.pass_started_at = None;
            self.seek(sealed.start);
        }

        self.pass_started_at.get_or_insert(now);
        let at = self.at.0 % self.segment_bytes;
        let len = self.read_bytes.min(self.segment_bytes - at);

        // A segment has at most 1 GiB.
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        ScrubStep::Read { file: self.file(self.at), at, len }
    }

    /// Checks the result of the last [`ScrubStep::Read`]. `start` is the start of the log, queried
    /// after the read.
    pub fn complete_read(&mut self, now: Micros, start: Lsn, read: Result<&Bytes, &DiskError>) {
        let asked = self.read_bytes.min(self.segment_end().since(self.at));
        let pause_micros = asked.saturating_mul(1_000_000).div_ceil(self.bytes_per_second.max(1));
        self.next_read_at = now.plus(Duration::from_micros(pause_micros));

        if self.at < start {
            // The segment was recycled and its file may hold later blocks, so the bytes prove
            // nothing.
            self.skip_recycled(start);
            return;
        }

        match read {
            Ok(bytes) => self.check_blocks(bytes, asked),
            // Neither of these says anything about the bytes, so the same read is due again.
            Err(DiskError::Closed) => {}
            Err(DiskError::Refused { .. }) => {
                self.next_read_at = self.next_read_at.max(now.plus(Shortage::RETRY_DELAY));
            }
            Err(_) if self.corruption.is_some() => self.skip(asked),
            Err(fault) => self.suspect_corruption(fault.to_string()),
        }
    }

    fn file(&self, at: Lsn) -> FileId {
        FileId::Segment(at.0 / self.segment_bytes)
    }

    fn segment_end(&self) -> Lsn {
        let number = self.at.0 / self.segment_bytes;
        Lsn(number.saturating_add(1).saturating_mul(self.segment_bytes))
    }

    fn skip_recycled(&mut self, start: Lsn) {
        self.corrupt_ranges.retain(|finding| finding.to > start);
        if self.at < start {
            self.seek(start);
        }
    }

    /// Ends the check of a suspect that has a result, and starts the next one. A check without a
    /// result continues first, because one block may take several reads.
    fn select_suspect(&mut self, sealed: &Range<Lsn>) {
        if self.is_retry || self.corruption.is_some() {
            return;
        }

        // The suspect's block has not been read completely yet.
        if self.suspect.is_some_and(|suspect| suspect.at == self.at) {
            return;
        }

        let (resume_at, resume_hash) = match self.suspect.take() {
            None => (self.at, self.hash),
            Some(checked) if checked.resume_at < sealed.start => (sealed.start, None),
            Some(checked) => (checked.resume_at, checked.resume_hash),
        };

        while let Some(at) = self.suspects.pop_first() {
            if sealed.contains(&at) {
                self.suspect = Some(SuspectCheck { at, resume_at, resume_hash });
                self.seek(at);
                return;
            }
        }

        if resume_at != self.at {
            self.seek(resume_at);
            self.hash = resume_hash;
        }
    }

    fn seek(&mut self, at: Lsn) {
        self.at = at;
        self.hash = None;
        self.read_bytes = READ_BYTES;
        self.is_retry = false;
        self.corruption = None;
    }

    /// Checks the blocks that begin in `bytes`, which were read at `at`.
    fn check_blocks(&mut self, bytes: &Bytes, asked: u64) {
        let from = self.at;
        let end = self.segment_end();
        while self.at < end {
            let offset = usize::try_from(self.at.since(from)).unwrap_or(usize::MAX);
            let rest = bytes.get(offset..).unwrap_or_default();
            if rest.is_empty() {
                break;
            }
            if self.corruption.is_some() && !self.is_block_start(rest) {
                self.skip(PAGE_BYTES);
                continue;
            }

            self.finish_corrupt_range();
            match self.check_block(bytes.slice(offset..)) {
                Ok(block) => {
                    self.at = block.end();
                    self.hash = Some(block.hash_after());
                    self.read_bytes = READ_BYTES;
                    self.is_retry = false;
                }

                // The read ended within this block; the next read begins with it.
                Err(BlockFailure::TooShort(_)) if offset > 0 => return,
                Err(BlockFailure::TooShort(need)) if need > asked && need <= end.since(from) => {
                    self.read_bytes = need;
                    // The part of the block that was read is valid.
                    self.is_retry = false;
                    return;
                }
                Err(BlockFailure::TooShort(_)) => {
                    return self.suspect_corruption("the file ends before the block".to_owned());
                }
                Err(BlockFailure::Corrupt(cause)) => return self.suspect_corruption(cause),
            }
        }

        if bytes.is_empty() {
            match self.corruption {
                Some(_) => self.skip(asked),
                None => self.suspect_corruption("the file ends before the block".to_owned()),
            }
        }
    }

    /// Returns whether `bytes` begin with the header of a block at this position.
    fn is_block_start(&self, bytes: &[u8]) -> bool {
        BlockHeader::decode(bytes, self.log).is_ok_and(|header| header.lsn == self.at)
    }

    fn check_block(&self, bytes: Bytes) -> Result<Block, BlockFailure> {
        let found = bytes.len() as u64;
        let block = match Block::open(bytes.clone(), self.at, self.log) {
            Ok(block) => block,
            Err(BlockError::TooShort { need }) => {
                return Err(BlockFailure::TooShort(need.next_multiple_of(PAGE_BYTES)));
            }
            Err(error) => return Err(BlockFailure::Corrupt(error.to_string())),
        };

        let stored = block.stored().len();
        let pages = (stored as u64).next_multiple_of(PAGE_BYTES);
        if found < pages {
            return Err(BlockFailure::TooShort(pages));
        }

        let padding = bytes.get(stored..stored.saturating_add(block.padding_bytes()));
        let cause = if block.end() > self.segment_end() {
            "the block crosses the end of its segment"
        } else if !padding.is_some_and(is_zero) {
            "the padding after the block is not zero"
        } else if self.hash.is_some_and(|hash| hash != block.hash_before()) {
            "the block belongs to another history; the device lost a write here or right before"
        } else {
            return Ok(block);
        };
        Err(BlockFailure::Corrupt(cause.to_owned()))
    }

    /// Handles corrupt bytes at `at`: they are read a second time, and reported if they are corrupt
    /// again.
    fn suspect_corruption(&mut self, cause: String) {
        if !self.is_retry {
            self.is_retry = true;
            return;
        }

        let from = self.at;
        self.seek(from);
        self.corruption = Some((from, cause));
        self.skip(PAGE_BYTES);
    }

    /// Skips bytes of a corrupt range, which ends with its segment at the latest.
    fn skip(&mut self, bytes: u64) {
        let end = self.segment_end();
        self.at = self.at.saturating_add(bytes).min(end);
        if self.at == end {
            self.finish_corrupt_range();
        }
    }

    /// Ends the corrupt range at `at`, if there is one, and reports it.
    fn finish_corrupt_range(&mut self) {
        let Some((from, cause)) = self.corruption.take() else { return };
        let found = CorruptRange { file: self.file(from), from, to: self.at, cause };
        if self.corrupt_ranges.contains(&found) {
            return;
        }

        let CorruptRange { file, to, cause, .. } = &found;
        tracing::error!(
            %file, %from, %to, %cause,
            "the log is corrupt on this disk; repair this range from another replica"
        );
        metrics::counter!("outrigger_wal_scrub_corrupt_ranges_total").increment(1);
        self.corrupt_ranges.retain(|known| known.from != from);
        self.corrupt_ranges.push(found);
    }
}
