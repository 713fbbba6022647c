//! Repair of one corrupt range in one segment, with blocks from another replica.
//!
//! The fetched blocks are verified against the running hash that follows the range. The old segment
//! stays untouched until its replacement is completely durable. In a running replica,
//! [`crate::runtime::Replica::replace_segment`] performs the final rename, so that it cannot race
//! with truncation or recycling.

use std::ops::Range;

use bytes::Bytes;
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::internals::disk::{BlockingDisk, Disk, DiskExt, DiskOp};
use outrigger_wal::internals::format::{BlockHeader, CLEAN_MARK_BYTES, CleanMark};
use outrigger_wal::{Block, DiskError, FileId, LogId, Lsn, RunningHash};

use crate::transfer::blocks::{BlockAssembler, write_op};
use crate::transfer::{BlockRange, TransferResponse};

const TRANSFER_BYTES: u64 = 1 << 20;

/// Why a range could not be repaired. The segment is unchanged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The disk of this replica failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Nothing after the range proves what it contained.
    #[error(
        "the corrupt range cannot be repaired: no intact block at its end, LSN {to}, proves \
         what it contained"
    )]
    Unverifiable {
        /// End of the range.
        to: Lsn,
    },
    /// The block is corrupt on the other replica as well.
    #[error("the other replica cannot read the block at LSN {at} either: {cause}")]
    AlsoCorrupt {
        /// Start of the block.
        at: Lsn,
        /// Why the other replica cannot read it.
        cause: String,
    },
    /// The other replica has recycled the range.
    #[error("the other replica no longer retains the range; its log starts at LSN {start}")]
    Recycled {
        /// Start of its log.
        start: Lsn,
    },
    /// The logs of the two replicas have diverged.
    #[error("the other replica has a different block at LSN {at}: the logs have diverged")]
    Diverged {
        /// Start of the block.
        at: Lsn,
    },
    /// The other replica refuses, or sends an unexpected response.
    #[error("{0}")]
    Refused(String),
}

/// The repair of one range.
#[derive(Debug)]
pub struct RepairJob {
    log: LogId,
    segment_bytes: u64,
    range: Range<Lsn>,
    blocks: BlockAssembler,
    /// Running hash before the next block, if it is known.
    hash: Option<RunningHash>,
    /// Running hash at the end of the range, which proves the repair.
    proof: RunningHash,
    received_bytes: u64,
}

impl RepairJob {
    /// Starts the repair of a range of one segment. The range begins where a block should start,
    /// and ends where a block does. Creates the new segment with all intact parts of the old one.
    ///
    /// # Errors
    /// Returns [`RepairError::Unverifiable`] or [`RepairError::Disk`].
    pub fn start(
        disk: &mut dyn Disk,
        log: LogId,
        segment_bytes: u64,
        range: Range<Lsn>,
    ) -> Result<Self, RepairError> {
        let disk = &mut disk.blocking();
        let unproven = RepairError::Unverifiable { to: range.end };
        let proof = hash_before(disk, log, segment_bytes, range.end)?.ok_or(unproven)?;
        let hash = hash_up_to(disk, log, segment_bytes, range.start)?;
        let blocks = BlockAssembler::new(log, range.start, range.end);
        let job = Self { log, segment_bytes, range, blocks, hash, proof, received_bytes: 0 };
        job.create_segment(disk)?;
        Ok(job)
    }

    /// Returns the number of the segment.
    #[must_use]
    pub fn segment(&self) -> u64 {
        self.range.start.0.checked_div(self.segment_bytes).unwrap_or_default()
    }

    /// Returns how many bytes other replicas have sent.
    #[must_use]
    pub const fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Returns what to request from the other replica next. `None` means that the whole range has
    /// arrived and is proved.
    #[must_use]
    pub fn missing(&self) -> Option<BlockRange> {
        self.blocks.missing()
    }

    /// Handles a response of the other replica.
    ///
    /// # Errors
    /// Returns a [`RepairError`] if that replica cannot help. Call [`RepairJob::restart`] to try
    /// another one.
    pub fn handle_response(
        &mut self,
        disk: &mut dyn Disk,
        response: TransferResponse,
    ) -> Result<(), RepairError> {
        let refused = |reason| Err(RepairError::Refused(reason));
        let bytes = match response {
            TransferResponse::Blocks { bytes, .. } if !bytes.is_empty() => bytes,
            TransferResponse::Blocks { unreadable: Some(block), .. } => {
                return Err(RepairError::AlsoCorrupt { at: block.at, cause: block.cause });
            }
            TransferResponse::Blocks { .. } => {
                let end = self.range.end;
                return refused(format!("the other replica's log ends before LSN {end}"));
            }
            TransferResponse::Recycled { start } => return Err(RepairError::Recycled { start }),
            TransferResponse::Refused { reason, .. } => return refused(reason),
            other => return refused(format!("the other replica sent {other:?} instead of blocks")),
        };
        self.received_bytes += bytes.iter().map(|bytes| bytes.len() as u64).sum::<u64>();
        self.blocks.push(&bytes);

        loop {
            match self.blocks.next_block() {
                Ok(Some(block)) => self.write_block(disk, &block)?,
                Ok(None) => return Ok(()),
                Err(error) => {
                    let cause = error.to_string();
                    return Err(RepairError::AlsoCorrupt { at: self.blocks.at, cause });
                }
            }
        }
    }

    /// Starts again from the beginning of the range, with another replica.
    pub fn restart(&mut self, disk: &mut dyn Disk) -> Result<(), RepairError> {
        let Range { start, end } = self.range;
        self.blocks = BlockAssembler::new(self.log, start, end);
        self.hash = hash_up_to(&mut disk.blocking(), self.log, self.segment_bytes, start)?;
        Ok(())
    }

    /// Makes the new segment durable under its temporary name. It replaces the old one by a rename
    /// and a sync of the directory, while nobody may write to the old one.
    pub fn sync(&self, disk: &mut dyn Disk) -> Result<(), RepairError> {
        disk.blocking().run(DiskOp::Sync(FileId::REPAIRED_SEGMENT))?;
        Ok(())
    }

    /// Replaces the old segment by the new one, in a log that is not open.
    pub fn install(&self, disk: &mut dyn Disk) -> Result<(), RepairError> {
        disk.blocking().publish(FileId::REPAIRED_SEGMENT, FileId::Segment(self.segment()))?;
        Ok(())
    }

    /// Deletes the new segment, and leaves the old one as it is.
    pub fn discard(disk: &mut dyn Disk) -> Result<(), RepairError> {
        disk.blocking().run(DiskOp::Remove(FileId::REPAIRED_SEGMENT))?;
        Ok(())
    }

    fn write_block(&mut self, disk: &mut dyn Disk, block: &Block) -> Result<(), RepairError> {
        let breaks_hash = self.hash.is_some_and(|hash| hash != block.hash_before());
        if breaks_hash || block.end() > self.range.end {
            return Err(RepairError::Diverged { at: block.lsn() });
        }
        if block.end() == self.range.end && block.hash_after() != self.proof {
            return Err(RepairError::Diverged { at: self.range.start });
        }

        disk.blocking().run(write_op(block, FileId::REPAIRED_SEGMENT, self.offset(block.lsn())))?;
        self.hash = Some(block.hash_after());
        Ok(())
    }

    fn offset(&self, at: Lsn) -> u64 {
        at.0.checked_rem(self.segment_bytes).unwrap_or_default()
    }

    /// Creates the new segment: the parts before and after the range, and zeros in between.
    fn create_segment(&self, disk: &mut BlockingDisk<'_>) -> Result<(), RepairError> {
        let from = self.offset(self.range.start);
        let to = self.offset(self.range.end);
        let to = if to == 0 { self.segment_bytes } else { to };

        disk.run(DiskOp::Create(FileId::REPAIRED_SEGMENT))?;
        transfer_range(disk, self.segment(), 0..from)?;
        disk.run(DiskOp::Zero {
            file: FileId::REPAIRED_SEGMENT,
            at: from,
            len: to.saturating_sub(from),
        })?;
        transfer_range(disk, self.segment(), to..self.segment_bytes)
    }
}

/// Transfers bytes of the old segment to the new one. After the end of its file they are zeros.
fn transfer_range(
    disk: &mut BlockingDisk<'_>,
    segment: u64,
    range: Range<u64>,
) -> Result<(), RepairError> {
    let mut at = range.start;
    while at < range.end {
        let len = TRANSFER_BYTES.min(range.end.saturating_sub(at));
        let read = disk.read(FileId::Segment(segment), at, u32::try_from(len).unwrap_or(u32::MAX));
        let bytes = match read {
            Err(DiskError::NotFound { .. }) => Bytes::new(),
            read => read?,
        };
        let read_bytes = bytes.len() as u64;

        if read_bytes > 0 {
            let write = DiskOp::Write {
                file: FileId::REPAIRED_SEGMENT,
                at,
                parts: vec![bytes],
                dsync: false,
            };
            disk.run(write)?;
        }

        if read_bytes < len {
            let at = at.saturating_add(read_bytes);
            let len = range.end.saturating_sub(at);
            disk.run(DiskOp::Zero { file: FileId::REPAIRED_SEGMENT, at, len })?;
            return Ok(());
        }
        at = at.saturating_add(read_bytes);
    }

    Ok(())
}

/// Returns the header of the block at `at`, if one starts there, and the running hash at its end.
fn read_header(
    disk: &mut BlockingDisk<'_>,
    log: LogId,
    segment_bytes: u64,
    at: Lsn,
) -> Result<Option<(BlockHeader, Option<RunningHash>)>, RepairError> {
    let segment = at.0.checked_div(segment_bytes).unwrap_or_default();
    let offset = at.0.checked_rem(segment_bytes).unwrap_or_default();
    let len = u32::try_from(PAGE_BYTES).unwrap_or(4096);
    let page = match disk.read(FileId::Segment(segment), offset, len) {
        Err(fault @ (DiskError::Closed | DiskError::Refused { .. })) => return Err(fault.into()),
        page => page.unwrap_or_default(),
    };

    let header = match BlockHeader::decode(&page, log) {
        Ok(header) if header.lsn == at => header,
        _ => return Ok(None),
    };

    // A control block is hashed as a whole. It always fits into a page.
    let hash_after = match header.hash_after(&page) {
        Some(hash) => Some(hash),
        None => Block::open(page, at, log).ok().map(|block| block.hash_after()),
    };
    Ok(Some((header, hash_after)))
}

/// Returns the running hash at `at`: from the block that starts there, or from the mark of a clean
/// close if the log ends there.
fn hash_before(
    disk: &mut BlockingDisk<'_>,
    log: LogId,
    segment_bytes: u64,
    at: Lsn,
) -> Result<Option<RunningHash>, RepairError> {
    if let Some((header, _)) = read_header(disk, log, segment_bytes, at)? {
        return Ok(Some(header.hash_before));
    }

    let len = u32::try_from(CLEAN_MARK_BYTES).unwrap_or(u32::MAX);
    let Ok(bytes) = disk.read(FileId::CleanMark, 0, len) else { return Ok(None) };
    match CleanMark::decode(&bytes) {
        Ok(mark) if mark.log == log && mark.end == at => Ok(Some(mark.hash)),
        _ => Ok(None),
    }
}

/// Returns the running hash of the blocks between the start of the segment and `at`. `None` means
/// that there are no such blocks, or that they cannot be read.
fn hash_up_to(
    disk: &mut BlockingDisk<'_>,
    log: LogId,
    segment_bytes: u64,
    at: Lsn,
) -> Result<Option<RunningHash>, RepairError> {
    let mut next_block =
        Lsn(at.0.saturating_sub(at.0.checked_rem(segment_bytes).unwrap_or_default()));
    let mut hash = None;
    while next_block < at {
        let Some((header, after)) = read_header(disk, log, segment_bytes, next_block)? else {
            return Ok(None);
        };
        next_block = header.end();
        hash = after;
    }
    if next_block == at { Ok(hash) } else { Ok(None) }
}
