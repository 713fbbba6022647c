//! Records in a block's uncompressed payload: a varint length, a flag byte, and the body.
//!
//! Every returned record lies within the payload and has the shortest encoding of its length.
//! Decoding stops at the first error. It is an error if the number of records differs from the
//! header's, or if an atomic batch is not finished in its block.

use std::iter::FusedIterator;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::header::HEADER_BYTES;
use crate::lsn::Lsn;

/// Flag of a record. Never zero, so that an empty record is not all zeros.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum RecordFlag {
    /// A record; the last one of a batch if it follows [`RecordFlag::BatchContinues`].
    Record = 1,
    /// Space that holds no record of the user; readers skip it. Never within a batch.
    Void = 2,
    /// A record of an atomic batch that continues with the next record.
    BatchContinues = 3,
}

impl RecordFlag {
    const fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Record,
            2 => Self::Void,
            3 => Self::BatchContinues,
            _ => return None,
        })
    }
}

/// One record of a block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// Start of the record's frame.
    pub lsn: Lsn,
    /// End of the record.
    pub end: Lsn,
    /// Flag of the record; callers skip [`RecordFlag::Void`].
    pub flag: RecordFlag,
    /// The appended bytes.
    ///
    /// A [`Reader`](crate::Reader) and a [`ReadOnlyWal`](crate::ReadOnlyWal) return a copy, which
    /// takes only its own size. The body that a store is given to apply is instead a slice of a
    /// buffer of several MiB, and it keeps all of that buffer in memory. So does every clone or
    /// slice of it. A store that keeps bytes should copy them, as with `body.to_vec()`.
    pub body: Bytes,
}

/// A record that borrows its body from the reader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordRef<'a> {
    /// Start of the record's frame.
    pub lsn: Lsn,
    /// End of the record.
    pub end: Lsn,
    /// Flag of the record.
    pub flag: RecordFlag,
    /// The appended bytes.
    pub body: &'a [u8],
}

/// Error in the records of a payload whose checksum is right: the writer has a defect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The length is incomplete, not in its shortest form, or longer than the payload.
    #[error("record at LSN {lsn}: the length is malformed or exceeds the block")]
    Length {
        /// Start of the record.
        lsn: Lsn,
    },
    /// Format 1 has no such flag.
    #[error("record at LSN {lsn}: unknown flag {found}")]
    Flag {
        /// Start of the record.
        lsn: Lsn,
        /// The flag found.
        found: u8,
    },
    /// A void or the end of the block interrupts an atomic batch.
    #[error("record at LSN {lsn}: the atomic batch before it is incomplete")]
    Batch {
        /// LSN where the next record of the batch is missing.
        lsn: Lsn,
    },
    /// The number of records differs from the one in the header.
    #[error("at LSN {lsn}: the number of records differs from the one in the block's header")]
    Count {
        /// LSN where a record is missing, or where a surplus one starts.
        lsn: Lsn,
    },
}

/// Returns how many bytes a record with a body of `body_len` bytes takes in a block: length, flag
/// and body.
#[must_use]
pub const fn record_frame_bytes(body_len: usize) -> u64 {
    varint_bytes(body_len as u64) + 1 + body_len as u64
}

/// Writes a record's length and flag; the body follows.
pub(super) fn put_frame(out: &mut BytesMut, body_len: usize, flag: RecordFlag) {
    let mut rest = body_len as u64;
    while rest >= 0x80 {
        out.put_u8((rest & 0x7F) as u8 | 0x80);
        rest >>= 7;
    }
    out.put_u8((rest & 0x7F) as u8);
    out.put_u8(flag as u8);
}

const fn varint_bytes(mut value: u64) -> u64 {
    let mut bytes = 1;
    while value >= 0x80 {
        value >>= 7;
        bytes += 1;
    }
    bytes
}

/// Decodes a LEB128 number of at most 32 bits in its shortest form; returns its value and its
/// length in bytes.
fn varint(bytes: &[u8]) -> Option<(usize, usize)> {
    let mut value = 0_u64;
    for (index, byte) in bytes.iter().take(5).enumerate() {
        value |= u64::from(byte & 0x7F) << (7 * index);
        if byte & 0x80 == 0 {
            let minimal = *byte != 0 || index == 0;
            let value = usize::try_from(u32::try_from(value).ok()?).ok()?;
            return minimal.then_some((value, index + 1));
        }
    }
    None
}

/// Position of a record in its block's uncompressed payload.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) lsn: Lsn,
    pub(crate) end: Lsn,
    pub(crate) flag: RecordFlag,
    pub(crate) body: Range<usize>,
}

/// Iterates over the record frames of one block, including voids, without holding the payload.
#[derive(Clone, Debug)]
pub(crate) struct Frames {
    at: usize,
    block: Lsn,
    left: u32,
    in_batch: bool,
    failed: bool,
}

impl Frames {
    pub(super) const fn new(block: Lsn, count: u32) -> Self {
        Self { at: 0, block, left: count, in_batch: false, failed: false }
    }

    /// Returns the next record of `plain`, which must be the same payload in each call.
    pub(crate) fn next(&mut self, plain: &[u8]) -> Result<Option<Frame>, RecordError> {
        if self.failed {
            return Ok(None);
        }
        let frame = self.frame(plain);
        self.failed = frame.is_err();
        frame
    }

    fn lsn(&self, at: usize) -> Lsn {
        self.block.saturating_add((HEADER_BYTES + at) as u64)
    }

    fn frame(&mut self, plain: &[u8]) -> Result<Option<Frame>, RecordError> {
        let lsn = self.lsn(self.at);
        let rest = plain.get(self.at..).unwrap_or_default();
        if rest.is_empty() {
            return match (self.left, self.in_batch) {
                (0, false) => Ok(None),
                (0, true) => Err(RecordError::Batch { lsn }),
                _ => Err(RecordError::Count { lsn }),
            };
        }

        self.left = self.left.checked_sub(1).ok_or(RecordError::Count { lsn })?;
        let bad_length = RecordError::Length { lsn };
        let (length, taken) = varint(rest).ok_or(bad_length)?;
        let flag = *rest.get(taken).ok_or(bad_length)?;
        let flag = RecordFlag::from_byte(flag).ok_or(RecordError::Flag { lsn, found: flag })?;
        if self.in_batch && flag == RecordFlag::Void {
            return Err(RecordError::Batch { lsn });
        }

        let start = self.at + taken + 1;
        let end = start.checked_add(length).filter(|end| *end <= plain.len()).ok_or(bad_length)?;
        self.at = end;
        self.in_batch = flag == RecordFlag::BatchContinues;
        Ok(Some(Frame { lsn, end: self.lsn(end), flag, body: start..end }))
    }
}

/// Iterator over the records of one block, including voids.
#[derive(Clone, Debug)]
pub struct Records {
    plain: Bytes,
    frames: Frames,
}

impl Records {
    pub(super) const fn new(plain: Bytes, frames: Frames) -> Self {
        Self { plain, frames }
    }
}

impl Iterator for Records {
    type Item = Result<Record, RecordError>;

    fn next(&mut self) -> Option<Self::Item> {
        let frame = self.frames.next(&self.plain).transpose()?;
        Some(frame.map(|Frame { lsn, end, flag, body }| {
            // The body's range was checked against the payload.
            Record { lsn, end, flag, body: self.plain.slice(body) }
        }))
    }
}

impl FusedIterator for Records {}
