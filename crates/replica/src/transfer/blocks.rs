//! Transfer of log blocks. The server reads them directly from its segment files, bypassing the
//! running log, and the client reassembles them from the responses.

use bytes::{Bytes, BytesMut};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::internals::disk::DiskOp;
use outrigger_wal::internals::format::{BlockHeader, HEADER_BYTES};
use outrigger_wal::{Block, BlockError, DiskError, FileId, LogId, Lsn};
use xxhash_rust::xxh3::xxh3_64;

use super::protocol::PART_BYTES;
use super::{
    BlockDigest, BlockRange, LogSource, ReadDepth, ReplicaSummary, TransferResponse,
    UnreadableBlock,
};

/// Approximate limit for the log that is read for one response, in bytes.
const MAX_SCAN_BYTES: u64 = 8 << 20;
/// Size of one read, unless a block is larger.
const READ_BYTES: u64 = 256 << 10;
/// Size of one read if only headers are needed. It includes the next headers where blocks are
/// small.
const HEADER_READ_BYTES: u64 = 16 << 10;
/// Maximum number of digests in a response.
const MAX_DIGESTS: usize = 4096;
/// A response has at most one block for this many of its bytes, because each takes a page to read.
const BYTES_PER_BLOCK: usize = 1024;

static ZERO_PAGE: [u8; 4096] = [0; 4096];

pub(super) fn read_digests(
    source: &mut dyn LogSource,
    from: Lsn,
    to: Lsn,
    depth: ReadDepth,
) -> TransferResponse {
    let mut buffer = ReadBuffer::new(source);
    let mut at = from;
    let to = to.min(buffer.summary.durable);
    let mut digests = Vec::new();
    let mut unreadable = None;

    while at < to && digests.len() < MAX_DIGESTS && buffer.total_read < MAX_SCAN_BYTES {
        match read_digest(&mut buffer, at, depth) {
            Ok(digest) => {
                at = digest.to;
                digests.push(digest);
            }
            Err(ReadError::Disk(fault @ DiskError::Refused { .. })) => {
                return TransferResponse::retry_later(fault);
            }
            Err(cause) => {
                unreadable = Some(UnreadableBlock { at, cause: cause.to_string() });
                break;
            }
        }
    }

    buffer.unless_recycled(TransferResponse::BlockDigests { digests, unreadable })
}

/// Answers [`TransferRequest::ReadBlocks`](super::TransferRequest::ReadBlocks).
pub fn read_blocks(source: &mut dyn LogSource, range: BlockRange) -> TransferResponse {
    read_blocks_within(source, range, PART_BYTES)
}

pub(super) fn read_blocks_within(
    source: &mut dyn LogSource,
    range: BlockRange,
    max_bytes: usize,
) -> TransferResponse {
    let mut buffer = ReadBuffer::new(source);
    let mut at = range.from;
    let mut skip = range.skip;
    let to = range.to.min(buffer.summary.durable);
    let mut bytes = Vec::new();
    let mut unreadable = None;
    let mut room = max_bytes;

    while at < to && bytes.len() < max_bytes / BYTES_PER_BLOCK && room > 0 {
        match read_part(&mut buffer, at, skip, room) {
            // A part ends with its block, unless it fills the response.
            Ok((end, part)) => {
                at = end;
                skip = 0;
                room = room.saturating_sub(part.len());
                bytes.push(part);
            }
            Err(ReadError::Disk(fault @ DiskError::Refused { .. })) => {
                return TransferResponse::retry_later(fault);
            }
            Err(cause) => {
                unreadable = Some(UnreadableBlock { at, cause: cause.to_string() });
                break;
            }
        }
    }

    buffer.unless_recycled(TransferResponse::Blocks { bytes, unreadable })
}

/// Why a block cannot be read from its segment.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error("the block or its file ends before byte {skip} and those after it")]
    Short { skip: u32 },
    #[error("the block found here belongs to LSN {lsn}")]
    Misplaced { lsn: Lsn },
}

/// Returns the end of the block at `at`, and at most `room` of its stored bytes.
fn read_part(
    buffer: &mut ReadBuffer<'_>,
    at: Lsn,
    skip: u32,
    room: usize,
) -> Result<(Lsn, Bytes), ReadError> {
    let (header, _) = buffer.header(at, if skip == 0 { READ_BYTES } else { 0 })?;
    let len = u64::from(header.stored_len.saturating_sub(skip)).min(room as u64);
    let bytes = buffer.read(at.saturating_add(u64::from(skip)), len, READ_BYTES)?;
    if (bytes.len() as u64) < len || bytes.is_empty() {
        return Err(ReadError::Short { skip });
    }

    if len == u64::from(header.stored_len) {
        Block::open(bytes.clone(), at, buffer.summary.log)?;
    }
    Ok((header.end(), bytes))
}

fn read_digest(
    buffer: &mut ReadBuffer<'_>,
    at: Lsn,
    depth: ReadDepth,
) -> Result<BlockDigest, ReadError> {
    let ahead = if depth == ReadDepth::Headers { HEADER_READ_BYTES } else { READ_BYTES };
    let (header, page) = buffer.header(at, ahead)?;
    let digest = |hash, stored_hash| BlockDigest {
        from: at,
        to: header.end(),
        epoch: header.epoch,
        hash,
        stored_bytes: header.stored_len,
        stored_hash,
    };

    // A control block is hashed as a whole, so its header is not enough.
    if depth == ReadDepth::Headers
        && let Some(hash) = header.hash_after(&page)
    {
        return Ok(digest(hash, 0));
    }

    let stored = buffer.read(at, u64::from(header.stored_len), ahead)?;
    let block = Block::open(stored, at, buffer.summary.log)?;
    let stored_hash = if depth == ReadDepth::FullBlocks { xxh3_64(block.stored()) } else { 0 };
    Ok(digest(block.hash_after(), stored_hash))
}

/// A buffered part of the log.
struct ReadBuffer<'a> {
    source: &'a mut dyn LogSource,
    summary: ReplicaSummary,
    at: Lsn,
    bytes: Bytes,
    /// Total number of bytes that were read.
    total_read: u64,
}

impl<'a> ReadBuffer<'a> {
    fn new(source: &'a mut dyn LogSource) -> Self {
        Self {
            summary: source.summary(),
            source,
            at: Lsn::ZERO,
            bytes: Bytes::new(),
            total_read: 0,
        }
    }

    /// Returns the header of the block at `at`, and its first page.
    fn header(&mut self, at: Lsn, ahead: u64) -> Result<(BlockHeader, Bytes), ReadError> {
        let page = self.read(at, PAGE_BYTES, ahead)?;
        let header = BlockHeader::decode(&page, self.summary.log)?;
        if header.lsn != at {
            return Err(ReadError::Misplaced { lsn: header.lsn });
        }
        Ok((header, page))
    }

    /// Returns `response`, unless its block is unreadable because the log there was recycled.
    fn unless_recycled(&self, response: TransferResponse) -> TransferResponse {
        // ORDER: the start is read after the block, because a segment's file may be reused while it
        // is read.
        let start = self.source.summary().start;
        match response.unreadable() {
            Some(block) if block.at < start => TransferResponse::Recycled { start },
            _ => response,
        }
    }

    /// Returns `len` bytes at `at`, or fewer at the end of the file. If they are not in the buffer,
    /// at least `ahead` bytes are read.
    fn read(&mut self, at: Lsn, len: u64, ahead: u64) -> Result<Bytes, ReadError> {
        if let Some(found) = self.buffered(at, len) {
            return Ok(found);
        }

        let segment = at.0.checked_div(self.summary.segment_bytes).unwrap_or_default();
        let offset = at.0.checked_rem(self.summary.segment_bytes).unwrap_or_default();
        let request = len.max(ahead).min(self.summary.segment_bytes.saturating_sub(offset));
        let request = u32::try_from(request).unwrap_or(u32::MAX);

        self.bytes = self.source.read_segment(FileId::Segment(segment), offset, request)?;
        self.at = at;
        self.total_read = self.total_read.saturating_add(self.bytes.len() as u64);
        let available = self.bytes.len() as u64;
        Ok(self.buffered(at, len.min(available)).unwrap_or_default())
    }

    fn buffered(&self, at: Lsn, len: u64) -> Option<Bytes> {
        // A read never crosses the end of a segment, so the distance of two LSNs is a distance in
        // the buffer.
        let from = usize::try_from(at.0.checked_sub(self.at.0)?).ok()?;
        let to = from.checked_add(usize::try_from(len).ok()?)?;
        (to <= self.bytes.len()).then(|| self.bytes.slice(from..to))
    }
}

/// Turns the bytes of responses into blocks whose checksums are right.
#[derive(Debug)]
pub(crate) struct BlockAssembler {
    log: LogId,
    /// Start of the next block.
    pub(crate) at: Lsn,
    pub(crate) to: Lsn,
    /// The stored bytes from there on that have arrived.
    received: BytesMut,
}

impl BlockAssembler {
    pub(crate) fn new(log: LogId, from: Lsn, to: Lsn) -> Self {
        Self { log, at: from, to, received: BytesMut::new() }
    }

    /// Returns what is still to be requested, if anything.
    pub(crate) fn missing(&self) -> Option<BlockRange> {
        let skip = u32::try_from(self.received.len()).unwrap_or(u32::MAX);
        (self.at < self.to).then_some(BlockRange { from: self.at, skip, to: self.to })
    }

    pub(crate) fn push(&mut self, parts: &[Bytes]) {
        for part in parts {
            self.received.extend_from_slice(part);
        }
    }

    /// Returns the next block, if all of it has arrived.
    pub(crate) fn next_block(&mut self) -> Result<Option<Block>, BlockError> {
        if self.received.len() < HEADER_BYTES {
            return Ok(None);
        }

        // The checksum of the header covers this length, so it is at most that of the largest
        // block.
        let len = BlockHeader::decode(&self.received, self.log)?.stored_len;
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        if self.received.len() < len {
            return Ok(None);
        }

        let block = Block::open(self.received.split_to(len).freeze(), self.at, self.log)?;
        self.at = block.end();
        Ok(Some(block))
    }
}

/// Returns the operation that writes a block and its padding at offset `at`, without a sync.
pub(crate) fn write_op(block: &Block, file: FileId, at: u64) -> DiskOp {
    let mut parts = vec![block.stored().clone()];
    if block.padding_bytes() > 0 {
        parts.push(Bytes::from_static(&ZERO_PAGE).slice(..block.padding_bytes()));
    }
    DiskOp::Write { file, at, parts, dsync: false }
}
