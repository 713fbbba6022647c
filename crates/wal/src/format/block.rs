//! Block: the unit that is sealed, checksummed, written, replicated and acknowledged.
//!
//! A [`Block`] is always verified: header, LSN, checksums, and the payload of control blocks.
//! Whether it follows the previous block is for the caller to check, by `hash_before`.

use std::fmt;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::compress;
use super::control::{self, EpochBegin, OpenMark, SegmentHead};
use super::error::BlockError;
use super::header::{BlockHeader, COMPRESSION_NONE, HEADER_BYTES, Kind};
use super::record::{Frames, Records};
use crate::lsn::{LogId, Lsn, PAGE, RunningHash};

/// A verified block: its header, and its bytes as they are stored and sent. Clones share the bytes.
#[derive(Clone)]
pub struct Block {
    header: BlockHeader,
    stored: Bytes,
    /// The stored bytes with the zeros up to the end of their last page, if both are contiguous in
    /// memory.
    pages: Option<Bytes>,
    hash_after: RunningHash,
}

impl BlockHeader {
    /// Returns the log's running hash after this block if the header alone determines it; `stored`
    /// starts with the header. The header contains the payload's checksum, so megabytes need not be
    /// hashed twice.
    #[must_use]
    pub fn hash_after(&self, stored: &[u8]) -> Option<RunningHash> {
        let header = stored.get(..HEADER_BYTES)?;
        match self.kind {
            Kind::Data | Kind::Pad => Some(RunningHash(xxh3_128(header))),
            _ => None,
        }
    }
}

impl Block {
    /// Verifies the block at the start of `stored`, which may contain more, as read at `at` in
    /// `log`. Does not decompress the payload.
    ///
    /// # Errors
    /// The reason why it is not valid; nothing was allocated then.
    pub fn open(stored: Bytes, at: Lsn, log: LogId) -> Result<Self, BlockError> {
        let header = BlockHeader::decode(&stored, log)?;
        if header.lsn != at {
            return Err(BlockError::Stale { found: header.lsn });
        }

        let len = checked_payload(&header, &stored)?.len() + HEADER_BYTES;
        let block = Self::from_parts(header, stored.slice(..len));
        control::check(&block, log)?;
        Ok(block)
    }

    /// Like [`Block::open`], for `pages` that start with the block and end with its last page. If
    /// only zeros follow the block in its last page, the pages can be written as they are.
    ///
    /// # Errors
    /// As for [`Block::open`].
    #[doc(hidden)]
    pub fn open_pages(pages: Bytes, at: Lsn, log: LogId) -> Result<Self, BlockError> {
        let mut block = Self::open(pages.clone(), at, log)?;
        let stored = block.stored.len();
        let is_whole = pages.len() == stored.next_multiple_of(PAGE);
        let padding = pages.get(stored..).unwrap_or_default();
        if is_whole && padding.iter().all(|byte| *byte == 0) {
            block.pages = Some(pages);
        }
        Ok(block)
    }

    /// Like [`Block::open`], for a data block whose bytes were verified before: verifies only the
    /// header.
    ///
    /// # Errors
    /// As for [`Block::open`], except for the payload's checksum.
    pub(crate) fn open_verified(stored: &Bytes, at: Lsn, log: LogId) -> Result<Self, BlockError> {
        let header = BlockHeader::decode(stored, log)?;
        if header.lsn != at || header.kind != Kind::Data {
            return Self::open(stored.clone(), at, log);
        }

        let need = u64::from(header.stored_len);
        match usize::try_from(need) {
            Ok(len) if len <= stored.len() => Ok(Self::from_parts(header, stored.slice(..len))),
            _ => Err(BlockError::TooShort { need }),
        }
    }

    /// Creates a block from a header and the stored bytes that belong to it.
    pub(super) fn from_parts(header: BlockHeader, stored: Bytes) -> Self {
        let by_header = header.hash_after(&stored);
        let hash_after = by_header.unwrap_or_else(|| RunningHash(xxh3_128(&stored)));
        Self { header, stored, pages: None, hash_after }
    }

    /// Creates a block from `bytes`, of which the first `len` are stored. Zeros up to the end of
    /// the last page may follow.
    pub(super) fn from_pages(header: BlockHeader, bytes: Bytes, len: usize) -> Self {
        let pages = bytes.len().is_multiple_of(PAGE).then(|| bytes.clone());
        Self { pages, ..Self::from_parts(header, bytes.slice(..len.min(bytes.len()))) }
    }

    /// Returns the header.
    #[doc(hidden)]
    #[must_use]
    pub const fn header(&self) -> &BlockHeader {
        &self.header
    }

    /// Returns the start of the block.
    #[must_use]
    pub const fn lsn(&self) -> Lsn {
        self.header.lsn
    }

    /// Returns the end of the block, where the next one starts.
    #[must_use]
    pub fn end(&self) -> Lsn {
        self.header.end()
    }

    /// Returns the number of the epoch in which the block was sealed.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.header.epoch
    }

    /// Returns the kind of the block.
    #[doc(hidden)]
    #[must_use]
    pub const fn kind(&self) -> Kind {
        self.header.kind
    }

    /// Returns the bytes that are written and sent, header included: exactly `stored_len`.
    #[must_use]
    pub const fn stored(&self) -> &Bytes {
        &self.stored
    }

    /// Returns the log's running hash before this block.
    #[must_use]
    pub const fn hash_before(&self) -> RunningHash {
        self.header.hash_before
    }

    /// Returns the log's running hash after this block.
    #[must_use]
    pub const fn hash_after(&self) -> RunningHash {
        self.hash_after
    }

    /// Returns the writer's durable LSN when it sealed the block.
    #[must_use]
    pub const fn durable(&self) -> Lsn {
        self.header.durable
    }

    /// Returns the commit LSN when the block was sealed.
    #[must_use]
    pub const fn commit(&self) -> Lsn {
        self.header.commit
    }

    /// Returns the stored bytes with their padding of zeros, a multiple of the page size, if both
    /// are contiguous in memory.
    #[doc(hidden)]
    #[must_use]
    pub const fn pages(&self) -> Option<&Bytes> {
        self.pages.as_ref()
    }

    /// Returns the number of zeros from the stored bytes to the end of their last page. They are
    /// written, but not sent to replicas.
    #[doc(hidden)]
    #[must_use]
    pub fn padding_bytes(&self) -> usize {
        self.stored.len().next_multiple_of(PAGE) - self.stored.len()
    }

    /// Returns the uncompressed payload.
    ///
    /// # Errors
    /// [`BlockError::Compression`] if the payload does not decompress to exactly its length.
    #[doc(hidden)]
    pub fn plain(&self) -> Result<Bytes, BlockError> {
        let stored = self.stored_payload();
        if self.header.compression == COMPRESSION_NONE || self.header.kind != Kind::Data {
            return Ok(stored);
        }

        let plain_len = usize::try_from(self.header.true_len)
            .ok()
            .and_then(|len| len.checked_sub(HEADER_BYTES))
            .ok_or(BlockError::Lengths)?;
        compress::decompress_exact(&stored, plain_len)
    }

    /// Returns the records, including voids. Only a data block has any.
    ///
    /// # Errors
    /// [`BlockError::Compression`] if the payload does not decompress to exactly its length.
    pub fn records(&self) -> Result<Records, BlockError> {
        let plain = if self.kind() == Kind::Data { self.plain()? } else { Bytes::new() };
        Ok(Records::new(plain, self.frames()))
    }

    /// Returns an iterator over the record frames of [`Block::plain`]. Only for [`Kind::Data`].
    pub(crate) const fn frames(&self) -> Frames {
        Frames::new(self.header.lsn, self.header.record_count)
    }

    /// Returns the payload of a [`Kind::SegmentHead`]; `None` for other kinds.
    #[doc(hidden)]
    #[must_use]
    pub fn segment_head_entry(&self) -> Option<SegmentHead> {
        self.control(Kind::SegmentHead).and_then(|payload| SegmentHead::take(&payload))
    }

    /// Returns the payload of a [`Kind::EpochBegin`]; `None` for other kinds.
    #[doc(hidden)]
    #[must_use]
    pub fn epoch_begin_entry(&self) -> Option<EpochBegin> {
        self.control(Kind::EpochBegin).and_then(|payload| EpochBegin::take(&payload))
    }

    /// Returns the payload of a [`Kind::Open`]; `None` for other kinds.
    #[doc(hidden)]
    #[must_use]
    pub fn open_entry(&self) -> Option<OpenMark> {
        self.control(Kind::Open).and_then(|payload| OpenMark::take(&payload))
    }

    pub(super) fn stored_payload(&self) -> Bytes {
        self.stored.slice(HEADER_BYTES.min(self.stored.len())..)
    }

    fn control(&self, kind: Kind) -> Option<Bytes> {
        if self.kind() == kind { Some(self.stored_payload()) } else { None }
    }
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Block")
            .field("header", &self.header)
            .field("hash_after", &self.hash_after)
            .finish_non_exhaustive()
    }
}

/// Returns the stored payload if it is complete and matches its checksum.
pub(super) fn checked_payload<'a>(
    header: &BlockHeader,
    stored: &'a [u8],
) -> Result<&'a [u8], BlockError> {
    let need = u64::from(header.stored_len);
    let payload = usize::try_from(header.stored_len)
        .ok()
        .and_then(|len| stored.get(HEADER_BYTES..len))
        .ok_or(BlockError::TooShort { need })?;

    if crc32fast::hash(payload) == header.payload_crc {
        Ok(payload)
    } else {
        Err(BlockError::PayloadChecksum)
    }
}
