//! Division of a store's files into chunks, for a base backup to a replica without any state.
//!
//! Each chunk takes the place of a key range. Its first key is a position: the name of the file, a
//! zero byte, and the offset in the file (`u64`, big-endian). Its bytes are those of the file.
//!
//! The hash of the whole state covers the positions, lengths and hashes of all chunks in their
//! order. So neither side reads the data twice for it. [`StoreFiles`] reads the files.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::Xxh3;

use super::chunk::{Chunk, ChunkSource, RangeDigest, RangeHash};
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
    next: Option<FileChunk>,
    hasher: FileListHash,
    begun: bool,
    ended: bool,
}

impl FileChunker {
    pub(super) fn new(files: StoreFiles, is_resumed: bool) -> Self {
        Self {
            files,
            is_resumed,
            next: None,
            hasher: FileListHash::default(),
            begun: false,
            ended: false,
        }
    }
}

impl ChunkSource for FileChunker {
    fn state_hash(&self) -> Option<u128> {
        self.ended.then(|| self.hasher.digest())
    }

    fn next_chunk(&mut self, chunk_bytes: usize) -> Result<Option<Chunk>, StoreError> {
        if !self.begun {
            self.begun = true;
            self.next = self.files.next_chunk(chunk_bytes)?;
        }

        let Some(chunk) = self.next.take() else {
            self.ended = true;
            return Ok(None);
        };

        self.next = self.files.next_chunk(chunk_bytes)?;
        self.ended = self.next.is_none();

        let to = self.next.as_ref().map(|next| encode_key(&next.position));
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
