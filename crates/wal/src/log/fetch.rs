//! Block lookup by LSN, which returns either blocks from memory or the file range to read them
//! from.
//!
//! Blocks that were read from a file are verified, including their LSN, before they are returned.

use bytes::Bytes;

use super::Log;
use crate::disk::FileId;
use crate::error::Error;
use crate::format::{Block, BlockError};
use crate::lsn::{LogId, Lsn, PAGE_BYTES, RunningHash};
use crate::recover::KnownLog;

/// Place of the requested blocks.
#[derive(Debug)]
pub enum Fetch {
    /// Consecutive blocks from memory.
    Blocks(Vec<Block>),
    /// The blocks are on disk: read this range and pass the bytes to [`Log::decode`].
    Read {
        /// Segment file.
        file: FileId,
        /// Offset in the file, in bytes.
        at: u64,
        /// Number of bytes.
        len: u32,
    },
    /// There is no block at or after the position yet.
    AtEnd,
}

impl Log {
    /// Returns the place of the blocks from block boundary `from` on, up to about `max_bytes`.
    ///
    /// # Errors
    /// [`Error::Recycled`].
    pub fn fetch(&self, from: Lsn, max_bytes: u64) -> Result<Fetch, Error> {
        if from < self.start {
            return Err(Error::Recycled { lsn: from, start: self.start });
        }
        if from >= self.end {
            return Ok(Fetch::AtEnd);
        }

        let mut blocks = Vec::new();
        self.tail.read_from(from, max_bytes, &mut blocks);
        if !blocks.is_empty() {
            return Ok(Fetch::Blocks(blocks));
        }

        let len = self.readable_bytes(from, max_bytes);
        if len == 0 {
            return Ok(Fetch::AtEnd);
        }

        let segment = from.0 / self.segment_bytes;
        let at = from.0 % self.segment_bytes;
        Ok(Fetch::Read { file: FileId::Segment(segment), at, len })
    }

    /// Returns how many bytes can be read at `from` from its file, up to `max_bytes` or one page.
    #[must_use]
    pub fn readable_bytes(&self, from: Lsn, max_bytes: u64) -> u32 {
        let at = from.0 % self.segment_bytes;
        // A block after `durable` may not have reached its file. It is in the tail.
        let room = self.segment_bytes.saturating_sub(at).min(self.durable.since(from));
        u32::try_from(room.min(max_bytes.max(PAGE_BYTES))).unwrap_or(u32::MAX)
    }

    /// Splits the bytes of a [`Fetch::Read`] at `from` into blocks. `requested` is the number of
    /// bytes that were requested.
    ///
    /// An incomplete block at the end is left out. If even the first block is incomplete, returns
    /// how many bytes it needs; this is more than `requested`.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the bytes are not the block at this position, or if the file ends
    /// before the block.
    pub fn decode(
        &self,
        from: Lsn,
        requested: u32,
        bytes: &Bytes,
        blocks: &mut Vec<Block>,
    ) -> Result<Option<u32>, Error> {
        decode_blocks(self.id, self.segment_bytes, from, self.durable, requested, bytes, blocks)
    }

    /// Returns the running hash at block boundary `lsn`, if it is in memory.
    #[must_use]
    pub fn hash_at(&self, lsn: Lsn) -> Option<RunningHash> {
        if lsn == self.end {
            return Some(self.hash);
        }
        if lsn == Lsn::ZERO {
            return Some(RunningHash::default());
        }
        self.tail.find(lsn).filter(|block| block.lsn() == lsn).map(Block::hash_before)
    }

    /// Returns a known block boundary at or before `lsn`. The block that holds `lsn` starts there,
    /// or at most one stride of the index later. In a segment that recovery has not read, this is
    /// the start of the segment.
    #[must_use]
    pub fn boundary_before(&self, lsn: Lsn) -> Option<Lsn> {
        if let Some(block) = self.tail.find(lsn) {
            return Some(block.lsn());
        }
        self.index.at_or_before(lsn)
    }

    /// Returns what spares a truncation from reading the whole log.
    #[must_use]
    pub fn known(&self) -> KnownLog {
        KnownLog { index: self.index.clone(), epochs: self.epochs.clone() }
    }
}

/// Splits bytes that were read at `from` into blocks; see [`Log::decode`].
pub fn decode_blocks(
    id: LogId,
    segment_bytes: u64,
    from: Lsn,
    durable: Lsn,
    requested: u32,
    bytes: &Bytes,
    blocks: &mut Vec<Block>,
) -> Result<Option<u32>, Error> {
    let corrupt = |lsn: Lsn, cause: String| Error::Corrupt {
        file: FileId::Segment(lsn.0.checked_div(segment_bytes).unwrap_or_default()),
        lsn,
        cause,
        durable,
        evidence: "verified when it was written",
    };

    let mut at = from;
    while at < durable {
        let offset = usize::try_from(at.since(from)).unwrap_or(usize::MAX);
        if offset >= bytes.len() && !blocks.is_empty() {
            break;
        }

        match Block::open(bytes.slice(offset.min(bytes.len())..), at, id) {
            Ok(block) => {
                at = block.end();
                blocks.push(block);
            }
            Err(BlockError::TooShort { .. }) if !blocks.is_empty() => break,
            Err(BlockError::TooShort { need }) => {
                let need = u32::try_from(need).unwrap_or(u32::MAX);
                // The file is shorter than requested, so reading again would return no more.
                if need <= requested {
                    return Err(corrupt(at, "the file ends before the block".to_owned()));
                }
                return Ok(Some(need));
            }
            Err(error) => return Err(corrupt(at, error.to_string())),
        }
    }

    Ok(None)
}
