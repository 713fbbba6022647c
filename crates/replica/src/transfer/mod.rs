//! What base backups, comparisons and repairs have in common on the wire.
//!
//! # Layout
//! - `chunk`: the division of a state into key ranges with hashes

pub(crate) mod chunk;

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_wal::Lsn;
use ring::digest::{Digest, SHA256, digest};

use crate::store::KeyRange;

/// Maximum number of items in a list of a message.
pub(crate) const MAX_ITEMS: usize = u16::MAX as usize;
/// Maximum length of a text in a message, in bytes; longer ones are truncated.
pub(crate) const MAX_TEXT_BYTES: usize = 1024;

/// A key range, with length and hash of its pairs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeDigest {
    /// The key range.
    pub range: KeyRange,
    /// Length of the encoded pairs, in bytes.
    pub bytes: u64,
    /// SHA-256 of the encoded pairs.
    pub hash: RangeHash,
}

/// The SHA-256 of a range.
///
/// A replica keeps its own copy of a range if the hashes are equal. Clients choose the contents, so
/// with a hash that is not cryptographic they could make a stale range pass for the current one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RangeHash(pub [u8; 32]);

impl RangeHash {
    /// Hashes the encoded pairs of a range, or a chunk of a file.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self::from_digest(&digest(&SHA256, bytes))
    }

    pub(crate) fn from_digest(digest: &Digest) -> Self {
        Self(digest.as_ref().try_into().unwrap_or_default())
    }
}

/// Stored bytes of a block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BlockPart {
    /// Start of the block.
    pub from: Lsn,
    /// Number of stored bytes of the block before these.
    pub skip: u32,
    /// The bytes.
    pub bytes: Bytes,
}

/// A range of the log that this replica cannot read, and has not repaired yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnrepairedRange {
    /// Start of the first corrupt block.
    pub from: Lsn,
    /// Start of the next intact block.
    pub to: Lsn,
    /// The cause of the corruption, and why the range is not repaired.
    pub cause: String,
    /// Whether the range is lost on every replica. The shard then refuses writes.
    pub is_lost_everywhere: bool,
}

const BYTES: &str = "the length of a part";

impl RangeDigest {
    /// The size of the smallest digest.
    pub(crate) const MIN_BYTES: usize = 45;

    pub(crate) fn put(&self, put: &mut FieldWriter) {
        put.bytes(BYTES, usize::MAX, &self.range.from);
        put.option(self.range.to.as_ref(), |put, to| put.bytes(BYTES, usize::MAX, to));
        put.u64(self.bytes);
        self.hash.0.into_iter().for_each(|byte| put.u8(byte));
    }

    pub(crate) fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            range: KeyRange {
                from: take.bytes(BYTES, usize::MAX)?,
                to: take.option(|take| take.bytes(BYTES, usize::MAX))?,
            },
            bytes: take.u64()?,
            hash: RangeHash(take.slice(32)?.try_into().unwrap_or_default()),
        })
    }
}

impl BlockPart {
    /// The size of the smallest part.
    pub(crate) const MIN_BYTES: usize = 16;

    pub(crate) fn put(&self, put: &mut FieldWriter) {
        put.u64(self.from.0);
        put.u32(self.skip);
        put.bytes(BYTES, usize::MAX, &self.bytes);
    }

    pub(crate) fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(Self { from: take.lsn()?, skip: take.u32()?, bytes: take.bytes(BYTES, usize::MAX)? })
    }
}
