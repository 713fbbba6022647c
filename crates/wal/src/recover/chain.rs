//! Follows the hash chain of blocks on disk, and reports where and why it ends.
//!
//! Each returned block is valid and continues its predecessor, by the same rules as in a running
//! log ([`ChainTip::check`]). The initial running hash and epoch table come from the head of the
//! first segment.

use bytes::Bytes;

use super::read::LogBytes;
use crate::continuity::{ChainTip, ContinuityError, LogIdentity, is_valid_head};
use crate::disk::{BlockingDisk, FileId};
use crate::error::Error;
use crate::format::{Block, BlockError, BlockHeader, EpochEntry, HEADER_BYTES, VERSION};
use crate::lsn::{LogId, Lsn, RunningHash};

/// Reason why the chain ends.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum ChainBreak {
    #[error("the segment file is missing")]
    Missing,
    #[error("the segment file has {found} bytes instead of {segment_bytes}")]
    Short { found: u64, segment_bytes: u64 },
    #[error("{0}")]
    Block(BlockError),
    #[error(transparent)]
    Discontinuity(#[from] ContinuityError),
}

/// Result of one step along the chain.
pub(crate) enum Step {
    Block(Block),
    End(ChainBreak),
}

/// Position in the chain, with the state that the next block must match.
#[derive(Clone)]
pub(crate) struct Chain {
    pub(crate) identity: LogIdentity,
    /// Start of the next block.
    pub(crate) at: Lsn,
    /// Running hash at `at`. `None` at the head of a first segment, which contains the hash itself.
    pub(crate) hash: Option<RunningHash>,
    /// Number of the epoch at `at`.
    pub(crate) epoch: u64,
    /// Epochs so far, oldest first.
    pub(crate) epochs: Vec<EpochEntry>,
}

impl Chain {
    /// Starts at the head of the segment that begins at `start`.
    pub(crate) fn new(identity: LogIdentity, start: Lsn) -> Self {
        Self {
            identity,
            at: start,
            hash: (start == Lsn::ZERO).then(RunningHash::default),
            epoch: 0,
            epochs: Vec::new(),
        }
    }

    /// Returns the next block, or the reason why there is none.
    ///
    /// # Errors
    /// Disk errors, and a block that only a newer program can read.
    pub(crate) fn step(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
    ) -> Result<Step, Error> {
        let block = match read_block(disk, bytes, self.at, self.identity.log)? {
            Ok(block) => block,
            Err(reason) => return Ok(Step::End(reason)),
        };
        match self.accept(&block) {
            Ok(()) => Ok(Step::Block(block)),
            Err(reason) => Ok(Step::End(reason)),
        }
    }

    /// Continues after a break, with a valid block whose history cannot be checked.
    pub(crate) fn resume(&mut self, block: &Block) {
        self.at = block.lsn();
        self.hash = Some(block.hash_before());

        // An EpochBegin names the epoch before it, except for one right after its segment head.
        self.epoch = match block.epoch_begin_entry() {
            Some(begin) if begin.from == block.lsn() => begin.previous.number,
            _ => block.epoch(),
        };

        if let Some(head) = block.segment_head_entry()
            && head.starting_epoch().is_some()
        {
            let before = head.epochs.iter().rev().nth(1);
            self.epoch = before.map_or(0, |entry| entry.epoch.number);
        }
    }

    /// Advances past `block` if it continues the chain. Otherwise changes only what the head of a
    /// first segment says.
    pub(crate) fn accept(&mut self, block: &Block) -> Result<(), ChainBreak> {
        if self.hash.is_none() {
            self.read_first_head(block)?;
        }

        let tip = ChainTip {
            identity: self.identity,
            at: self.at,
            hash: self.hash.unwrap_or_default(),
            epoch: self.epoch,
            latest_epoch: self.epochs.last(),
        };

        if let Some(entry) = tip.check(block)? {
            self.epoch = entry.epoch.number;
            self.epochs.push(entry);
        }

        self.at = block.end();
        self.hash = Some(block.hash_after());
        Ok(())
    }

    /// Reads what came before the first segment from its head, which alone knows it.
    fn read_first_head(&mut self, block: &Block) -> Result<(), ContinuityError> {
        let head = block.segment_head_entry().ok_or(ContinuityError::MissingHead)?;
        if !is_valid_head(self.identity, self.at, &head, block) {
            return Err(ContinuityError::ForeignHead);
        }

        self.hash = Some(head.predecessor_hash);
        self.epochs = head.epochs;

        // A head that is sealed together with the first block of an epoch may already list that
        // epoch.
        self.epochs.retain(|entry| entry.start < head.start);
        self.epoch = self.epochs.last().map_or(0, |entry| entry.epoch.number);
        Ok(())
    }
}

/// Reads the block at `at` and checks it by itself.
///
/// # Errors
/// Disk errors, and a block that only a newer program can read. `Ok(Err(_))` is a corrupt block.
pub(crate) fn read_block(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    at: Lsn,
    log: LogId,
) -> Result<Result<Block, ChainBreak>, Error> {
    let page = bytes.page(disk, at)?;
    let header = match header_at(&page, at, log, bytes.file(at))? {
        Ok(header) => header,
        Err(BlockError::TooShort { .. }) => return Ok(Err(too_short(bytes, at))),
        Err(error) => return Ok(Err(ChainBreak::Block(error))),
    };

    if header.lsn != at {
        let found = header.lsn;
        return Ok(Err(ChainBreak::Block(BlockError::Stale { found })));
    }
    if header.end() > bytes.segment_end(at) {
        return Ok(Err(ContinuityError::CrossesSegment.into()));
    }

    let stored = bytes.at(disk, at, u64::from(header.stored_len))?;
    Ok(match Block::open(stored, at, log) {
        Ok(block) => Ok(block),
        Err(BlockError::TooShort { .. }) => Err(too_short(bytes, at)),
        Err(error) => Err(ChainBreak::Block(error)),
    })
}

fn too_short(bytes: &LogBytes, at: Lsn) -> ChainBreak {
    match bytes.file_len(at) {
        Some(found) => ChainBreak::Short { found, segment_bytes: bytes.segment_bytes() },
        None => ChainBreak::Missing,
    }
}

/// Decodes the header at the start of `page`, whatever position it names.
///
/// # Errors
/// A header that only a newer program can read. It never counts as torn, and is never truncated.
pub(crate) fn header_at(
    page: &Bytes,
    lsn: Lsn,
    log: LogId,
    file: FileId,
) -> Result<Result<BlockHeader, BlockError>, Error> {
    match BlockHeader::decode(page, log) {
        Err(BlockError::Version { found }) => {
            Err(Error::NewerFormat { file, lsn, found, known: VERSION })
        }
        Err(cause @ (BlockError::UnknownFlags | BlockError::Compression)) => {
            Err(Error::UnknownFeature { file, lsn, cause: cause.to_string() })
        }

        // The header claims to be longer than the bytes that exist, so it is corrupt.
        Err(BlockError::TooShort { .. }) if page.len() >= HEADER_BYTES => {
            Ok(Err(BlockError::HeaderChecksum))
        }
        other => Ok(other),
    }
}
