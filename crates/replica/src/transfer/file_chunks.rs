//! Division of a store's files into chunks, for a base backup to a replica without any state.
//!
//! Each chunk takes the place of a key range. Its first key is a position: the name of the file, a
//! zero byte, and the offset in the file (`u64`, big-endian). Its bytes are those of the file.
//!
//! The hash of the whole state covers the positions, lengths and hashes of all chunks in their
//! order. So neither side reads the data twice for it. [`StoreFiles`] reads the files.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::Xxh3;

use super::chunk::{Chunk, ChunkSource, Lookahead, RangeDigest, RangeHash};
use crate::store::files::{FileChunk, FilePosition, StoreFiles, is_safe_name};
use crate::store::{KeyRange, StoreError};

/// Encodes a position as a key.
fn encode_key(position: &FilePosition) -> Bytes {
    let mut out = BytesMut::with_capacity(position.name.len().saturating_add(9));
    out.put_slice(position.name.as_bytes());
    out.put_u8(0);
    out.put_u64(position.offset);
    out.freeze()
}

/// Decodes a key. Returns `None` if it is no position, or one outside the store's directory.
pub(crate) fn decode_key(key: &[u8]) -> Option<FilePosition> {
    let (name, offset) = key.split_last_chunk::<8>()?;
    let name = std::str::from_utf8(name.strip_suffix(&[0])?).ok()?;
    if !is_safe_name(name) {
        return None;
    }
    Some(FilePosition { name: name.to_owned(), offset: u64::from_be_bytes(*offset) })
}

/// Hash of a state that is sent as files, from the list of its chunks.
#[derive(Default)]
pub(crate) struct FileListHash(Xxh3);

impl FileListHash {
    pub(crate) fn add(&mut self, digest: &RangeDigest) {
        self.0.update(&digest.range.from);
        self.0.update(&digest.bytes.to_le_bytes());
        self.0.update(&digest.hash.0);
    }

    pub(crate) fn digest(&self) -> u128 {
        self.0.digest128()
    }
}

/// Divides the files of a store into chunks.
pub(super) struct FileChunker {
    files: StoreFiles,
    /// Whether the receiver has files from an earlier attempt. See [`RangeHash::of_file`].
    is_resumed: bool,
    /// The chunk after the last one that was returned.
    next: Lookahead<FileChunk>,
    hasher: FileListHash,
}

impl FileChunker {
    pub(super) fn new(files: StoreFiles, is_resumed: bool) -> Self {
        Self { files, is_resumed, next: Lookahead::Unread, hasher: FileListHash::default() }
    }
}

impl ChunkSource for FileChunker {
    fn state_hash(&self) -> Option<u128> {
        matches!(self.next, Lookahead::Ended).then(|| self.hasher.digest())
    }

    fn next_chunk(&mut self, chunk_bytes: usize) -> Result<Option<Chunk>, StoreError> {
        let current = match std::mem::replace(&mut self.next, Lookahead::Ended) {
            Lookahead::Unread => self.files.next_chunk(chunk_bytes)?,
            Lookahead::Next(chunk) => Some(chunk),
            Lookahead::Ended => None,
        };
        let Some(chunk) = current else { return Ok(None) };

        let next = self.files.next_chunk(chunk_bytes)?;
        let to = next.as_ref().map(|next| encode_key(&next.position));
        self.next = next.map_or(Lookahead::Ended, Lookahead::Next);

        let range = KeyRange { from: encode_key(&chunk.position), to };

        let hash = RangeHash::of_file(&chunk.bytes, self.is_resumed);
        let digest = RangeDigest { range, bytes: chunk.bytes.len() as u64, hash };
        self.hasher.add(&digest);
        Ok(Some(Chunk { digest, encoded: chunk.bytes }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_keys_round_trip_and_never_leave_the_store_directory() {
        let named = |name: &str, offset| FilePosition { name: name.to_owned(), offset };
        for position in [named("current", 0), named("tables/17", u64::MAX), named("v3", 4711)] {
            assert_eq!(decode_key(&encode_key(&position)), Some(position));
        }

        for name in ["", "../control-0", "/etc/passwd", "a/../../b"] {
            assert_eq!(decode_key(&encode_key(&named(name, 0))), None, "{name}");
        }

        for key in [&b""[..], b"current", b"12345678", b"\x0012345678", b"\xFF\x0012345678"] {
            assert_eq!(decode_key(key), None, "{key:?}");
        }
    }
}
