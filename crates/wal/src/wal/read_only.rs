//! Read-only access to a log, without locking it or running recovery.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::disk::plain::{PlainDisk, PlainOptions};
use crate::disk::{DiskError, DiskExt, FileId};
use crate::error::Error;
use crate::format::{Block, Record, RecordFlag};
use crate::lsn::Lsn;
use crate::salvage::{SalvageReport, salvage_with_segment_bytes};
use crate::verify::{
    Finding, VerifyOptions, VerifyReport, check_not_recycled, scan_blocks,
    verify_with_segment_bytes,
};

/// The files of a log, also of a replica's, and also while another process writes them.
///
/// Each call shows what the files hold at that time. The newest records of a running or crashed log
/// may not be durable or committed, and its owner may still truncate them.
///
/// ```no_run
/// # fn main() -> Result<(), outrigger_wal::Error> {
/// # use outrigger_wal::Wal;
/// let mut log = Wal::read_only("/var/lib/accounts/wal")?;
/// let start = log.start_lsn()?;
/// for record in log.records(start)? {
///     let bytes = record?.body;
/// }
/// # Ok(()) }
/// ```
pub struct ReadOnlyWal {
    /// Absolute, because the working directory may change between calls.
    dir: PathBuf,
    disk: PlainDisk,
}

impl ReadOnlyWal {
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        let dir =
            std::path::absolute(dir).map_err(|error| DiskError::of_open(dir, "open", &error))?;
        Ok(Self { disk: open_disk(&dir)?, dir })
    }

    /// Returns a disk without open segments. The owner replaces a segment's file when it truncates
    /// or recovers the log, and a descriptor from an earlier call would still read the old file.
    fn reopen(&mut self) -> Result<&mut PlainDisk, Error> {
        self.disk = open_disk(&self.dir)?;
        Ok(&mut self.disk)
    }

    /// Returns the oldest LSN that is not recycled.
    ///
    /// # Errors
    /// Disk errors.
    pub fn start_lsn(&mut self) -> Result<Lsn, Error> {
        match scan_blocks(self.reopen()?, Lsn::ZERO) {
            Ok(_) => Ok(Lsn::ZERO),
            Err(Error::Recycled { start, .. }) => Ok(start),
            Err(error) => Err(error),
        }
    }

    /// Returns the records that start at `from` or later, up to the first invalid block.
    ///
    /// # Errors
    /// [`Error::Recycled`] if the log starts after `from`. The iterator ends with that error if the
    /// owner recycles records before they are read. If the log was closed cleanly, an invalid block
    /// ends the iterator with [`Error::Corrupt`]. So does a lost segment of a standalone log.
    pub fn records(
        &mut self,
        from: Lsn,
    ) -> Result<impl Iterator<Item = Result<Record, Error>>, Error> {
        let blocks = scan_blocks(self.reopen()?, from)?;
        let records = blocks.flat_map(|block| match block.and_then(|block| decode(&block)) {
            Ok(records) => records.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        Ok(records.filter(move |record| !record.as_ref().is_ok_and(|record| record.lsn < from)))
    }

    /// Checks every stored byte. A log that is being written may show false findings.
    ///
    /// # Errors
    /// There is no log, it has a newer format, or the disk fails. [`Error::Recycled`] if the owner
    /// recycles segments before they are checked.
    pub fn verify(&mut self) -> Result<VerifyReport, Error> {
        let (report, segment_bytes) =
            verify_with_segment_bytes(self.reopen()?, &VerifyOptions::default())?;
        let Some(segment_bytes) = segment_bytes else { return Ok(report) };

        let in_segments = |finding: &&Finding| matches!(finding.file, FileId::Segment(_));
        let breaks = report.findings.iter().filter(in_segments).map(|finding| finding.lsn);
        self.check_not_overtaken(segment_bytes, report.start, breaks.fold(report.end, Lsn::min))?;
        Ok(report)
    }

    /// Passes every readable record of a corrupt log to `take`. The report names the gaps.
    ///
    /// # Errors
    /// There is no log, its files cannot be listed, or a valid block cannot be decoded.
    /// [`Error::Recycled`] if the owner recycles records before they are read.
    pub fn salvage(&mut self, mut take: impl FnMut(Record)) -> Result<SalvageReport, Error> {
        let mut failure = None;
        let salvaged =
            salvage_with_segment_bytes(self.reopen()?, &mut |_, block| match decode(block) {
                Ok(records) => {
                    records.into_iter().for_each(&mut take);
                    ControlFlow::Continue(())
                }
                Err(error) => {
                    failure = Some(error);
                    ControlFlow::Break(())
                }
            });

        if let Some(error) = failure {
            return Err(error);
        }

        let (report, segment_bytes) = salvaged?;
        let end = report.runs().last().map_or(report.start, |run| run.to);
        let first_break = report.gaps().next().map_or(end, |gap| gap.from);
        self.check_not_overtaken(segment_bytes, report.start, first_break)?;
        Ok(report)
    }

    /// Fails if a pass over the log that began at `began` may have found nothing valid at `lsn`
    /// only because the owner has recycled that position since.
    fn check_not_overtaken(
        &mut self,
        segment_bytes: u64,
        began: Lsn,
        lsn: Lsn,
    ) -> Result<(), Error> {
        // Log that was already gone when the pass began has not overtaken it.
        check_not_recycled(&mut self.disk.blocking(), segment_bytes, lsn.max(began))
    }
}

impl std::fmt::Debug for ReadOnlyWal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadOnlyWal").finish_non_exhaustive()
    }
}

fn open_disk(dir: &Path) -> Result<PlainDisk, DiskError> {
    PlainDisk::open(PlainOptions::new(dir).with_threads(1))
}

/// Returns the records of a block, without voids. They are copies, because the block is part of a
/// larger buffer, which a kept record would retain.
fn decode(block: &Block) -> Result<Vec<Record>, Error> {
    // The checksums are valid, so the block was written that way.
    let foreign = |cause| Error::Foreign { name: format!("the block at {}", block.lsn()), cause };

    let mut records = Vec::new();
    for record in block.records().map_err(|error| foreign(error.to_string()))? {
        let record = record.map_err(|error| foreign(error.to_string()))?;
        if record.flag != RecordFlag::Void {
            records.push(Record { body: Bytes::copy_from_slice(&record.body), ..record });
        }
    }
    Ok(records)
}
