//! Read-only verification of a log directory, and an iterator for dumping its blocks.
//!
//! In a cleanly closed log, verification detects a flipped bit anywhere in the blocks, their
//! padding or the clean-close mark.
//!
//! Unlike [`recover`](crate::recover::recover), verification does not use the replica's control
//! file. It therefore knows neither the durable LSN that is recorded there, nor whether a
//! truncation is pending.

mod blocks;
mod check;

use crate::disk::{Disk, DiskExt, FileId};
use crate::error::Error;
use crate::format::EpochEntry;
use crate::lsn::{LogId, Lsn, RunningHash, ShardId};
use crate::recover::{CleanMarkState, LogBytes, LogDirectory, SuccessorMark};

pub(crate) use blocks::check_not_recycled;
pub use blocks::scan_blocks;

/// Options of [`verify()`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct VerifyOptions {
    /// Maximum number of findings to list. Default 1000.
    pub max_findings: usize,
}

impl VerifyOptions {
    crate::setters! {
        with_max_findings(max_findings: usize);
    }
}

impl Default for VerifyOptions {
    fn default() -> Self {
        Self { max_findings: 1000 }
    }
}

/// A problem in a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// File with the problem.
    pub file: FileId,
    /// Position in the log.
    pub lsn: Lsn,
    /// Problem, in words.
    pub cause: String,
}

/// Torn bytes after the end of a log that was not closed cleanly. Recovery removes them, unless the
/// control file of the instance proves that they were durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// End of the log.
    pub from: Lsn,
    /// End of the last torn byte.
    pub to: Lsn,
    /// Reason why the log does not continue, in words.
    pub cause: String,
    /// Reason why this may be corruption nevertheless, in words.
    pub suspicion: Option<String>,
}

/// Summary of a log, and its problems.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct VerifyReport {
    /// Id of the log; `None` if nothing in the directory names it, as in a log without blocks.
    pub log: Option<LogId>,
    /// Shard of the log; `None` if nothing in the directory names it.
    pub shard: Option<ShardId>,
    /// Numbers of the segment files.
    pub segments: Vec<u64>,
    /// Number of blocks.
    pub blocks: u64,
    /// Number of records, including voids.
    pub records: u64,
    /// Stored size of the blocks, in bytes.
    pub bytes: u64,
    /// Size of the blocks without compression, in bytes.
    pub plain_bytes: u64,
    /// Start of the log.
    pub start: Lsn,
    /// End of the log.
    pub end: Lsn,
    /// Running hash at the end.
    pub hash: RunningHash,
    /// Epochs in the log, oldest first.
    pub epochs: Vec<EpochEntry>,
    /// Whether there is a valid clean-close mark.
    pub clean: bool,
    /// Torn bytes after the end, if the log was not closed cleanly.
    pub tail: Option<TornTail>,
    /// Problems that were found.
    pub findings: Vec<Finding>,
    /// Names in the directory that do not belong to a log.
    pub foreign: Vec<String>,
}

impl VerifyReport {
    /// Returns whether no problem was found.
    #[must_use]
    pub const fn is_sound(&self) -> bool {
        self.findings.is_empty()
    }

    fn add_finding(&mut self, file: FileId, lsn: Lsn, cause: impl ToString) {
        self.findings.push(Finding { file, lsn, cause: cause.to_string() });
    }
}

/// Reads a whole log and checks every stored byte.
///
/// # Errors
/// - [`Error::NoLog`]: there is no segment, and no mark that proves a log.
/// - [`Error::NewerFormat`] and [`Error::UnknownFeature`]: only a newer program can read the log.
/// - Disk errors.
pub fn verify(disk: &mut dyn Disk, options: &VerifyOptions) -> Result<VerifyReport, Error> {
    verify_with_segment_bytes(disk, options).map(|(report, _)| report)
}

/// As [`verify()`], and also returns the size of a segment if the log could be identified.
pub(crate) fn verify_with_segment_bytes(
    disk: &mut dyn Disk,
    options: &VerifyOptions,
) -> Result<(VerifyReport, Option<u64>), Error> {
    let mut disk = disk.blocking();
    let directory = LogDirectory::scan(&mut disk)?;
    let mut report = VerifyReport {
        segments: directory.segments.keys().copied().collect(),
        foreign: directory.foreign.clone(),
        clean: directory.clean_mark.valid().is_some(),
        ..VerifyReport::default()
    };

    let has_mark = directory.clean_mark != CleanMarkState::Absent
        || directory.successor_mark == SuccessorMark::Valid;
    if directory.segments.is_empty() && !has_mark {
        return Err(Error::NoLog { directory: "the directory".to_owned() });
    }

    if let CleanMarkState::Unreadable(cause) = &directory.clean_mark {
        report.add_finding(FileId::CleanMark, Lsn::ZERO, cause);
    }

    if directory.segments.is_empty() {
        report.add_finding(FileId::Segment(0), Lsn::ZERO, "every segment is missing");
        return Ok((report, None));
    }

    let known = directory.identity();
    report.shard = known.map(|identity| identity.shard);
    let identity = known.or_else(|| directory.guess_identity());
    if let Some(identity) = identity {
        report.log = Some(identity.log);
        check::check_files(&mut report, &directory, identity);
        let mut bytes = LogBytes::new(identity.segment_bytes, directory.segments.clone());
        check::check_chain(&mut disk, &mut bytes, &directory, identity, &mut report)?;
        check::check_no_gap(&mut report, &directory, identity);
        check::check_last_segment(&mut disk, &bytes, &directory, &mut report)?;
    } else {
        check::check_unidentified(&mut disk, &directory, &mut report)?;
    }

    report.findings.truncate(options.max_findings);
    Ok((report, identity.map(|identity| identity.segment_bytes)))
}
