//! Block builder: the open block that collects records, and the sealing of every kind of block.
//!
//! A block is built in one buffer with space for its header in front, so sealing copies no payload.
//! The checksum is computed once, over the complete payload.
//! [`CompressingSealer`](super::CompressingSealer) compresses.

use bytes::{BufMut, BytesMut};

use super::block::Block;
use super::control::{EpochBegin, OpenMark, SegmentHead};
use super::header::{BlockHeader, COMPRESSION_NONE, HEADER_BYTES, HEADER_BYTES_U32, Kind};
use super::limits::MAX_BLOCK_BYTES;
use super::record::{RecordFlag, put_frame, record_frame_bytes};
use crate::lsn::{LogId, Lsn, PAGE, PAGE_BYTES, RunningHash};

/// Values that sealing adds to a block: its place in the log, and the durable and commit LSN of the
/// moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seal {
    /// The log that the block belongs to.
    pub log: LogId,
    /// Start of the block.
    pub lsn: Lsn,
    /// Number of the current epoch.
    pub epoch: u64,
    /// Running hash of the log before the block.
    pub hash_before: RunningHash,
    /// The writer's durable LSN.
    pub durable: Lsn,
    /// The commit LSN.
    pub commit: Lsn,
    /// Wall clock in microseconds UTC, for information only.
    pub sealed_micros: u64,
}

/// A data block that is being filled.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub struct BlockBuilder {
    bytes: BytesMut,
    record_count: u32,
    /// Length without padding, once the padding was added.
    unpadded_len: Option<u32>,
    /// Checksum of the records, if it was computed before the sealing.
    payload_crc: Option<u32>,
}

/// Header fields that describe the payload.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct PayloadInfo {
    /// Length without compression.
    pub(super) true_len: u32,
    pub(super) record_count: u32,
    /// Checksum of the stored payload, if it is known.
    pub(super) payload_crc: Option<u32>,
}

impl BlockBuilder {
    /// Creates an empty block.
    #[must_use]
    pub fn new() -> Self {
        Self::with_capacity(HEADER_BYTES)
    }

    /// Creates an empty block with capacity for `bytes` bytes, header included.
    #[doc(hidden)]
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: with_header_space(bytes),
            record_count: 0,
            unpadded_len: None,
            payload_crc: None,
        }
    }

    /// Creates an empty block at the start of an empty buffer.
    pub(crate) fn in_buffer(mut buffer: BytesMut) -> Self {
        buffer.put_bytes(0, HEADER_BYTES);
        Self { bytes: buffer, record_count: 0, unpadded_len: None, payload_crc: None }
    }

    /// Whether `framed` more bytes and the padding after them fit into the buffer. A page stays free
    /// for the next header, which would otherwise move to new memory and leave the pool's buffer behind.
    pub(crate) fn has_space_for(&self, framed: u64) -> bool {
        let need = (self.bytes.len() as u64).saturating_add(framed);
        need.checked_next_multiple_of(PAGE_BYTES)
            .is_some_and(|need| need < self.bytes.capacity() as u64)
    }

    /// Pads the block with zeros to the end of its last page, and returns the rest of its buffer.
    pub(crate) fn close(&mut self) -> BytesMut {
        let true_len = self.true_len();
        let whole = self.bytes.len().next_multiple_of(PAGE);
        self.bytes.resize(whole, 0);
        self.unpadded_len = Some(true_len);
        self.bytes.split_off(whole)
    }

    /// Computes the checksum now, while the records are in this processor's cache. No record may be
    /// added afterwards.
    pub(crate) fn compute_checksum(&mut self) {
        self.payload_crc = Some(crc32fast::hash(self.payload()));
    }

    /// Returns the buffer of a block without records for reuse.
    pub(crate) fn into_buffer(mut self) -> BytesMut {
        self.bytes.clear();
        self.bytes
    }

    /// Whether a record with a body of `body_len` bytes fits into a block of the largest size.
    #[must_use]
    pub fn fits(&self, body_len: usize) -> bool {
        record_frame_bytes(body_len)
            .checked_add(self.bytes.len() as u64)
            .is_some_and(|len| len <= u64::from(MAX_BLOCK_BYTES))
    }

    /// Adds a record, and returns its start and end relative to the start of the block.
    ///
    /// # Panics
    /// If the record does not fit (see [`BlockBuilder::fits`]): no reader could decode the block.
    pub fn push(&mut self, body: &[u8], flag: RecordFlag) -> (u32, u32) {
        assert!(self.fits(body.len()), "a block of more than {MAX_BLOCK_BYTES} bytes");
        let start = self.true_len();
        self.payload_crc = None;
        put_frame(&mut self.bytes, body.len(), flag);
        self.bytes.put_slice(body);
        self.record_count += 1;
        (start, self.true_len())
    }

    /// Returns the current length in bytes: header and records.
    #[doc(hidden)]
    #[must_use]
    pub fn true_len(&self) -> u32 {
        self.unpadded_len.unwrap_or_else(|| len_u32(&self.bytes))
    }

    /// Returns the current number of records, including voids.
    #[must_use]
    pub const fn record_count(&self) -> u32 {
        self.record_count
    }

    /// Whether the block has no records.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.record_count == 0
    }

    /// Returns the records as they will be stored.
    pub(super) fn payload(&self) -> &[u8] {
        let len = usize::try_from(self.true_len()).unwrap_or(usize::MAX);
        self.bytes.get(HEADER_BYTES..len).unwrap_or_default()
    }

    /// Seals the block without copying its records.
    #[must_use]
    pub fn seal(self, seal: &Seal) -> Block {
        let true_len = self.true_len();
        let len = usize::try_from(true_len).unwrap_or(usize::MAX);
        let Self { record_count, payload_crc, .. } = self;
        let info = PayloadInfo { true_len, record_count, payload_crc };
        finish(Kind::Data, COMPRESSION_NONE, self.bytes, len, info, seal)
    }
}

impl Default for BlockBuilder {
    fn default() -> Self {
        Self::new()
    }
}

#[doc(hidden)]
impl Block {
    /// Creates a Pad that takes `extent` bytes of log space: a multiple of 4096, up to the end of
    /// the segment.
    #[must_use]
    pub fn pad(extent: u32, seal: &Seal) -> Self {
        let info = PayloadInfo { true_len: extent, ..PayloadInfo::default() };
        finish(
            Kind::Pad,
            COMPRESSION_NONE,
            with_header_space(HEADER_BYTES),
            HEADER_BYTES,
            info,
            seal,
        )
    }

    /// Creates the first block of a segment. It contains the latest
    /// [`MAX_EPOCH_ENTRIES`](super::MAX_EPOCH_ENTRIES) epochs of `head`.
    #[must_use]
    pub fn segment_head(head: &SegmentHead, seal: &Seal) -> Self {
        control(Kind::SegmentHead, seal, |out| head.put(out))
    }

    /// Creates the first block of an epoch.
    #[must_use]
    pub fn epoch_begin(begin: &EpochBegin, seal: &Seal) -> Self {
        control(Kind::EpochBegin, seal, |out| begin.put(out))
    }

    /// Creates the block that marks an open for append.
    #[must_use]
    pub fn open_mark(open: &OpenMark, seal: &Seal) -> Self {
        control(Kind::Open, seal, |out| open.put(out))
    }

    /// Creates a block that contains only the durable and commit LSN of `seal`.
    #[must_use]
    pub fn watermark(seal: &Seal) -> Self {
        control(Kind::Watermark, seal, |_| {})
    }
}

fn control(kind: Kind, seal: &Seal, put: impl FnOnce(&mut BytesMut)) -> Block {
    let mut bytes = with_header_space(HEADER_BYTES);
    put(&mut bytes);
    let true_len = len_u32(&bytes);
    let len = bytes.len();
    finish(
        kind,
        COMPRESSION_NONE,
        bytes,
        len,
        PayloadInfo { true_len, ..PayloadInfo::default() },
        seal,
    )
}

fn with_header_space(capacity: usize) -> BytesMut {
    let mut bytes = BytesMut::with_capacity(capacity.max(HEADER_BYTES));
    bytes.put_bytes(0, HEADER_BYTES);
    bytes
}

fn len_u32(bytes: &BytesMut) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

/// Writes the header and creates the block. The first `len` of `bytes` are the block; zeros up to
/// the end of the last page may follow.
pub(super) fn finish(
    kind: Kind,
    compression: u8,
    mut bytes: BytesMut,
    len: usize,
    info: PayloadInfo,
    seal: &Seal,
) -> Block {
    let (head, payload) = bytes.split_at_mut(HEADER_BYTES);
    let payload = payload.get(..len.saturating_sub(HEADER_BYTES)).unwrap_or_default();
    let header = BlockHeader {
        kind,
        skip_flags: 0,
        refuse_flags: 0,
        compression,
        payload_crc: info.payload_crc.unwrap_or_else(|| crc32fast::hash(payload)),
        true_len: info.true_len,
        stored_len: HEADER_BYTES_U32
            .saturating_add(u32::try_from(payload.len()).unwrap_or(u32::MAX)),
        record_count: info.record_count,
        lsn: seal.lsn,
        epoch: seal.epoch,
        hash_before: seal.hash_before,
        durable: seal.durable,
        commit: seal.commit,
        sealed_micros: seal.sealed_micros,
    };
    head.copy_from_slice(&header.encode(seal.log));
    Block::from_pages(header, bytes.freeze(), len)
}
