//! Clean-close mark: the 64-byte file `clean`, which records where a log ended at a clean shutdown.
//!
//! The mark is the last thing that a log writes when it closes. When the log is reopened, the mark
//! is removed before anything else is written.

use bytes::{Buf, BufMut};

use crate::lsn::{LogId, Lsn, RunningHash};

/// Length of the mark in bytes.
pub const CLEAN_MARK_BYTES: usize = 64;

const MAGIC: [u8; 8] = [0x89, b'O', b'R', b'C', 0x0D, 0x0A, 0x1A, 0x0A];
const VERSION: u16 = 1;
const CHECKSUM_AT: usize = 12;

/// End of a cleanly closed log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CleanMark {
    /// The log.
    pub log: LogId,
    /// End of the log.
    pub end: Lsn,
    /// Running hash at the end.
    pub hash: RunningHash,
}

/// Reason why bytes are not a clean-close mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CleanMarkError {
    /// The length is wrong: an incomplete write, or another program's file.
    #[error("the clean-close mark is {found} bytes long, not {CLEAN_MARK_BYTES}")]
    Length {
        /// The length found.
        found: usize,
    },
    /// The magic is missing: corruption, or another program's file.
    #[error("not a clean-close mark: the magic number is missing")]
    NotAMark,
    /// The checksum does not match: an incomplete write, or corruption.
    #[error("the clean-close mark does not match its checksum (incomplete write or corruption)")]
    Checksum,
    /// The mark is of another version.
    #[error(
        "the clean-close mark has version {found}, but this release reads only version \
         {VERSION}"
    )]
    Version {
        /// The version found.
        found: u16,
    },
    /// A reserved byte is not zero, so the mark says something that this release cannot read.
    #[error("the clean-close mark uses bytes that are reserved in this release")]
    Reserved,
}

impl CleanMark {
    /// Encodes the mark with its checksum.
    #[must_use]
    pub fn encode(&self) -> [u8; CLEAN_MARK_BYTES] {
        let mut bytes = [0; CLEAN_MARK_BYTES];
        let mut out = bytes.as_mut_slice();
        out.put_slice(&MAGIC);
        out.put_u16_le(VERSION);
        out.put_u16_le(0);
        out.put_u32_le(0);
        out.put_u128_le(self.log.0);
        out.put_u64_le(self.end.0);
        out.put_u128_le(self.hash.0);

        let checksum = checksum(&bytes).to_le_bytes();
        for (to, from) in bytes.iter_mut().skip(CHECKSUM_AT).zip(checksum) {
            *to = from;
        }
        bytes
    }

    /// Decodes the mark from the bytes of its file.
    ///
    /// # Errors
    /// The reason why it is not valid. With [`CleanMarkError::Version`] and
    /// [`CleanMarkError::Reserved`], the checksum was right.
    pub fn decode(bytes: &[u8]) -> Result<Self, CleanMarkError> {
        let Ok(whole) = <&[u8; CLEAN_MARK_BYTES]>::try_from(bytes) else {
            return Err(CleanMarkError::Length { found: bytes.len() });
        };

        let mut from = whole.as_slice();
        if from.get_u64_le() != u64::from_le_bytes(MAGIC) {
            return Err(CleanMarkError::NotAMark);
        }

        let version = from.get_u16_le();
        let reserved_after_version = from.get_u16_le();
        if from.get_u32_le() != checksum(whole) {
            return Err(CleanMarkError::Checksum);
        }
        if version != VERSION {
            return Err(CleanMarkError::Version { found: version });
        }

        let mark = Self {
            log: LogId(from.get_u128_le()),
            end: Lsn(from.get_u64_le()),
            hash: RunningHash(from.get_u128_le()),
        };
        let reserved_at_end = from.get_u64_le();
        if reserved_after_version != 0 || reserved_at_end != 0 {
            return Err(CleanMarkError::Reserved);
        }

        Ok(mark)
    }
}

/// Computes CRC-32 (IEEE) of the mark with zeros in place of the checksum.
fn checksum(mark: &[u8; CLEAN_MARK_BYTES]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    let (before, rest) = mark.split_at(CHECKSUM_AT);
    crc.update(before);
    crc.update(&[0; 4]);
    crc.update(rest.get(4..).unwrap_or_default());
    crc.finalize()
}
