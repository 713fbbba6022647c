//! File slots: checksummed copies of a small file's contents, each with a write counter called its
//! generation. They are unrelated to replication slots and to the generations of a cluster.
//!
//! The control file has two slots, as do the state files of coordinators, agents and voters. A
//! reader uses the valid slot with the higher generation.
//!
//! Layout, little-endian: magic 8, version `u16`, body length `u32`, generation `u64`, checksum
//! `u32` (CRC-32 over everything before it and the body), body. Bytes after the body are padding.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Size of a slot without its body, in bytes.
pub(crate) const HEAD_BYTES: usize = 26;
/// Bytes of the head that precede the checksum.
const CHECKED_BYTES: usize = 22;

/// Kind and version of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotFormat {
    /// The first bytes, which identify the kind of file.
    pub magic: [u8; 8],
    /// The only version that can be read.
    pub version: u16,
}

/// The reason why a slot cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SlotError {
    /// The slot is corrupt, or belongs to another kind of file.
    #[error("it is corrupt ({0})")]
    Corrupt(&'static str),
    /// The slot is intact, but has this other version. It is 0 for a build from before 0.1.
    #[error("it was written by a newer or an older release, with version {0}")]
    UnknownVersion(u16),
}

impl SlotFormat {
    /// Encodes a slot. The body must be shorter than 4 GiB.
    #[must_use]
    pub fn encode(self, generation: u64, body: &[u8]) -> Bytes {
        let mut slot = BytesMut::with_capacity(HEAD_BYTES.saturating_add(body.len()));
        slot.put_slice(&self.magic);
        slot.put_u16_le(self.version);
        slot.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
        slot.put_u64_le(generation);
        slot.put_u32_le(checksum(&slot, body));
        slot.put_slice(body);
        slot.freeze()
    }

    /// Decodes a slot into its generation and its body.
    pub fn decode(self, slot: &Bytes) -> Result<(u64, Bytes), SlotError> {
        if slot.len() < HEAD_BYTES {
            return Err(SlotError::Corrupt("too short"));
        }

        let mut body = slot.clone();
        let checked = slot.slice(..CHECKED_BYTES);
        if body.split_to(self.magic.len()) != self.magic.as_slice() {
            return Err(SlotError::Corrupt("another kind of file"));
        }

        let version = body.get_u16_le();
        let length = usize::try_from(body.get_u32_le()).unwrap_or(usize::MAX);
        let generation = body.get_u64_le();
        let sum = body.get_u32_le();
        if body.len() < length {
            return Err(SlotError::Corrupt("truncated"));
        }

        body.truncate(length);
        if checksum(&checked, &body) != sum {
            // The first builds left the rest of the head out of the checksum, under the same version.
            if checksum(&generation.to_le_bytes(), &body) == sum {
                return Err(SlotError::UnknownVersion(0));
            }
            return Err(SlotError::Corrupt("checksum"));
        }
        if version != self.version {
            return Err(SlotError::UnknownVersion(version));
        }
        Ok((generation, body))
    }
}

fn checksum(head: &[u8], body: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(head);
    sum.update(body);
    sum.finalize()
}
