//! Block header: 96 bytes, little-endian, verified before any of its lengths is used.
//!
//! Decoding verifies that:
//! - the checksum, which is seeded with the log's id, is correct;
//! - the header has format version 1, and requires no unknown feature;
//! - the lengths are consistent and within the format's limits;
//! - the durable LSN and the commit LSN do not exceed the block's own LSN.
//!
//! [`Block`](super::Block) verifies the payload, and that the block was read at the LSN in its
//! header.

use std::fmt;

use bytes::{Buf, BufMut};

use super::error::BlockError;
use super::limits::{MAX_BLOCK_BYTES, MAX_SEGMENT_BYTES};
use crate::lsn::{LogId, Lsn, PAGE_BYTES, RunningHash};

/// Length of a header in format 1.
pub const HEADER_BYTES: usize = 96;

/// First bytes of every block. They are not text, and any conversion of line ends breaks them.
pub const MAGIC: [u8; 8] = [0x89, b'O', b'R', b'G', 0x0D, 0x0A, 0x1A, 0x0A];

/// Format version that this module reads and writes.
pub(crate) const VERSION: u16 = 1;

/// [`BlockHeader::compression`]: the payload is not compressed.
pub const COMPRESSION_NONE: u8 = 0;

/// [`BlockHeader::compression`]: the payload is one zstd frame.
pub const COMPRESSION_ZSTD: u8 = 1;

pub(super) const HEADER_BYTES_U32: u32 = 96;

const CRC32_IEEE: u8 = 1;
const CHECKSUM_AT: usize = 20;
// A header of any version starts with the magic, the version, its length and, at 20, its checksum.
// That distinguishes a later version from garbage.
const ANY_HEADER_BYTES: std::ops::RangeInclusive<u16> = 64..=512;

/// Kind of a block.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum Kind {
    /// Contains complete records.
    Data = 1,
    /// Fills a segment up to its end; only the header is stored.
    Pad = 2,
    /// First block of each segment.
    SegmentHead = 3,
    /// First block of an epoch, or the second one if the epoch starts with a [`Kind::SegmentHead`].
    EpochBegin = 4,
    /// Marks that the log was opened for append.
    Open = 5,
    /// Contains only the durable and commit LSN in its header.
    Watermark = 6,
}

impl Kind {
    /// Returns the kind's name in dumps.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Pad => "pad",
            Self::SegmentHead => "segment_head",
            Self::EpochBegin => "epoch_begin",
            Self::Open => "open",
            Self::Watermark => "watermark",
        }
    }

    const fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Data,
            2 => Self::Pad,
            3 => Self::SegmentHead,
            4 => Self::EpochBegin,
            5 => Self::Open,
            6 => Self::Watermark,
            _ => return None,
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Header of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockHeader {
    /// Kind of the block.
    pub kind: Kind,
    /// Flags that a reader may ignore if it does not know them.
    pub skip_flags: u8,
    /// Flags that a reader must reject if it does not know them; format 1 has none.
    pub refuse_flags: u8,
    /// Compression of the payload: [`COMPRESSION_NONE`] or [`COMPRESSION_ZSTD`].
    pub compression: u8,
    /// CRC-32 (IEEE) of the stored payload.
    pub payload_crc: u32,
    /// Length of header and uncompressed payload in bytes. For a Pad: up to the end of the segment.
    pub true_len: u32,
    /// Length of header and stored payload in bytes.
    pub stored_len: u32,
    /// Number of records in the block, including voids.
    pub record_count: u32,
    /// Start of the block.
    pub lsn: Lsn,
    /// Number of the epoch in which the block was sealed.
    pub epoch: u64,
    /// Running hash of the log before this block.
    pub hash_before: RunningHash,
    /// The writer's durable LSN when it sealed the block.
    pub durable: Lsn,
    /// The commit LSN when the block was sealed.
    pub commit: Lsn,
    /// The writer's wall clock in microseconds UTC, for information only.
    pub sealed_micros: u64,
}

impl BlockHeader {
    /// Encodes the header with its checksum.
    #[must_use]
    pub fn encode(&self, log: LogId) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let mut out = bytes.as_mut_slice();
        out.put_slice(&MAGIC);
        out.put_u16_le(VERSION);
        out.put_u16_le(96);
        out.put_u8(self.kind as u8);
        out.put_u8(self.skip_flags);
        out.put_u8(self.refuse_flags);
        out.put_u8(CRC32_IEEE);
        out.put_u8(self.compression);
        out.put_bytes(0, 3);
        out.put_u32_le(0);
        out.put_u32_le(self.payload_crc);
        out.put_u32_le(self.true_len);
        out.put_u32_le(self.stored_len);
        out.put_u32_le(self.record_count);
        out.put_u64_le(self.lsn.0);
        out.put_u64_le(self.epoch);
        out.put_u128_le(self.hash_before.0);
        out.put_u64_le(self.durable.0);
        out.put_u64_le(self.commit.0);
        out.put_u64_le(self.sealed_micros);

        let checksum = checksum(&bytes, log).to_le_bytes();
        for (to, from) in bytes.iter_mut().skip(CHECKSUM_AT).zip(checksum) {
            *to = from;
        }
        bytes
    }

    /// Decodes the header at the start of `bytes`, which may be longer.
    ///
    /// # Errors
    /// Every [`BlockError`] except those about place and payload. With [`BlockError::Version`] and
    /// the errors checked after it, the checksum was right.
    pub fn decode(bytes: &[u8], log: LogId) -> Result<Self, BlockError> {
        let Some(head) = bytes.first_chunk::<HEADER_BYTES>() else {
            return Err(BlockError::TooShort { need: HEADER_BYTES as u64 });
        };
        if head.iter().all(|byte| *byte == 0) {
            return Err(BlockError::Zeros);
        }

        let mut from = head.as_slice();
        if from.get_u64_le() != u64::from_le_bytes(MAGIC) {
            return Err(BlockError::NotABlock);
        }

        let version = from.get_u16_le();
        let length = from.get_u16_le();
        let is_length_possible = if version == VERSION {
            usize::from(length) == HEADER_BYTES
        } else {
            ANY_HEADER_BYTES.contains(&length)
        };
        if !is_length_possible {
            return Err(BlockError::HeaderChecksum);
        }
        let Some(whole) = bytes.get(..usize::from(length)) else {
            return Err(BlockError::TooShort { need: u64::from(length) });
        };

        let kind = from.get_u8();
        let skip_flags = from.get_u8();
        let refuse_flags = from.get_u8();
        let algorithm = from.get_u8();
        let compression = from.get_u8();
        let reserved = from.get_uint_le(3);

        if from.get_u32_le() != checksum(whole, log) {
            return Err(BlockError::HeaderChecksum);
        }
        if version != VERSION {
            return Err(BlockError::Version { found: version });
        }
        let Some(kind) = Kind::from_byte(kind) else {
            return Err(BlockError::UnknownFlags);
        };
        if refuse_flags != 0 || algorithm != CRC32_IEEE || reserved != 0 {
            return Err(BlockError::UnknownFlags);
        }

        let header = Self {
            kind,
            skip_flags,
            refuse_flags,
            compression,
            payload_crc: from.get_u32_le(),
            true_len: from.get_u32_le(),
            stored_len: from.get_u32_le(),
            record_count: from.get_u32_le(),
            lsn: Lsn(from.get_u64_le()),
            epoch: from.get_u64_le(),
            hash_before: RunningHash(from.get_u128_le()),
            durable: Lsn(from.get_u64_le()),
            commit: Lsn(from.get_u64_le()),
            sealed_micros: from.get_u64_le(),
        };
        header.check_lengths()?;
        if header.has_valid_watermarks() { Ok(header) } else { Err(BlockError::WatermarkAhead) }
    }

    /// Returns the log space that the block takes: `true_len` rounded up to a page.
    #[must_use]
    pub fn extent(&self) -> u64 {
        u64::from(self.true_len).next_multiple_of(PAGE_BYTES)
    }

    /// Returns the length of header and uncompressed payload in bytes.
    #[must_use]
    pub const fn plain_len(&self) -> u32 {
        match self.kind {
            Kind::Data => self.true_len,
            _ => self.stored_len,
        }
    }

    /// Returns the end of the block, where the next one starts.
    #[must_use]
    pub fn end(&self) -> Lsn {
        self.lsn.saturating_add(self.extent())
    }

    /// Whether the durable and commit LSN do not exceed the block's own LSN. No writer can know of
    /// more when it seals a block, and a replica that believed a higher one would miss log forever.
    pub(crate) fn has_valid_watermarks(&self) -> bool {
        self.durable.max(self.commit) <= self.lsn
    }

    fn check_lengths(&self) -> Result<(), BlockError> {
        match (self.kind, self.compression) {
            (_, COMPRESSION_NONE) | (Kind::Data, COMPRESSION_ZSTD) => {}
            _ => return Err(BlockError::Compression),
        }
        let longest = match self.kind {
            Kind::Data => u64::from(MAX_BLOCK_BYTES),
            Kind::Pad => MAX_SEGMENT_BYTES,
            _ => PAGE_BYTES,
        };
        let plain = self.true_len.checked_sub(HEADER_BYTES_U32).ok_or(BlockError::Lengths)?;

        let is_place_valid = self.lsn.is_aligned() && self.lsn.checked_add(self.extent()).is_some();
        let is_in_range =
            u64::from(self.true_len) <= longest && self.stored_len >= HEADER_BYTES_U32;
        let fits_kind = match self.kind {
            // The shortest record has two bytes.
            Kind::Data => {
                self.record_count <= plain / 2
                    && u64::from(self.stored_len) <= self.extent()
                    && (self.compression != COMPRESSION_NONE || self.stored_len == self.true_len)
            }
            Kind::Pad => {
                self.record_count == 0
                    && self.stored_len == HEADER_BYTES_U32
                    && u64::from(self.true_len) == self.extent()
            }
            _ => self.record_count == 0 && self.stored_len == self.true_len,
        };

        if is_place_valid && is_in_range && fits_kind { Ok(()) } else { Err(BlockError::Lengths) }
    }
}

/// Computes CRC-32 (IEEE, as `crc32fast` does; not CRC-32C) of the log's id and the header, with
/// zeros in place of the checksum.
fn checksum(header: &[u8], log: LogId) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&log.0.to_le_bytes());
    let (before, rest) = header.split_at(CHECKSUM_AT.min(header.len()));
    crc.update(before);
    crc.update(&[0; 4]);
    crc.update(rest.get(4..).unwrap_or_default());
    crc.finalize()
}
