//! Addressing, reading and hashing of the chunks in which snapshot files are transferred.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustix::buffer::spare_capacity;
use serde::{Deserialize, Serialize};

/// Maximum size of a chunk, in bytes.
pub(crate) const MAX_CHUNK_BYTES: u32 = 256 << 10;

/// A file of a snapshot, as its source lists it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedFile {
    /// Name below the store's directory, with `/` between directories.
    pub name: String,
    /// Length in bytes.
    pub bytes: u64,
    /// XXH3-128 of the whole file as it was written; `None` if the store does not know it.
    pub hash: Option<u128>,
}

/// The place of a chunk in a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkRange {
    /// Index of its file in the list.
    pub file: usize,
    /// Offset in that file, in bytes.
    pub offset: u64,
    /// Length in bytes, at most 256 KiB.
    pub len: u32,
}

impl ChunkRange {
    /// Returns the chunks of the file with this index and length, in order.
    pub fn of_file(file: usize, bytes: u64) -> impl Iterator<Item = Self> {
        (0..bytes).step_by(MAX_CHUNK_BYTES as usize).map(move |offset| {
            let rest = u32::try_from(bytes.saturating_sub(offset)).unwrap_or(u32::MAX);
            Self { file, offset, len: rest.min(MAX_CHUNK_BYTES) }
        })
    }

    pub(crate) fn end(self) -> u64 {
        self.offset.saturating_add(self.len.into())
    }
}

/// The hash of a chunk, which holds for one session.
///
/// A replica keeps its own copy of a chunk if the hashes are equal. Clients choose the contents, so
/// with an ordinary checksum they could make a stale chunk pass for the current one, and SHA-256 is
/// slower than a disk on many processors. This is the tag of AES-GCM (NIST SP 800-38D) under the
/// random id of the session. Clients never see that id, so they cannot choose contents that collide.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkHash(u128);

impl ChunkHash {
    #[expect(clippy::expect_used, reason = "only a wrong length of key or plaintext can fail")]
    pub(crate) fn of(session: u64, bytes: &[u8]) -> Self {
        let key = UnboundKey::new(&AES_128_GCM, &u128::from(session).to_le_bytes());
        let key = LessSafeKey::new(key.expect("the key has 128 bits"));

        // The nonce may repeat, because the ciphertext is dropped, and whoever sees a hash has the key.
        let nonce = Nonce::assume_unique_for_key([0; 12]);

        // Associated data would need no copy, but `ring` hashes it 16 bytes at a time.
        let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut bytes.to_vec());
        let tag = tag.expect("a chunk is far shorter than 64 GiB");
        Self(tag.as_ref().iter().fold(0, |hash, byte| hash << 8 | u128::from(*byte)))
    }
}

/// Reads chunks. The latest file stays open, so that the system reads ahead in it.
#[derive(Default)]
pub(crate) struct ChunkReader {
    open: Option<(PathBuf, File)>,
}

impl ChunkReader {
    /// Returns exactly `len` bytes at `offset`.
    pub(crate) fn read(&mut self, path: &Path, offset: u64, len: u32) -> io::Result<Bytes> {
        let open = match self.open.take() {
            Some(open) if open.0 == path => open,
            _ => (path.to_owned(), File::open(path)?),
        };
        let (_, file) = &*self.open.insert(open);

        // `read_exact_at` would need the buffer to be filled with zeros first.
        let len = usize::try_from(len).map_err(io::Error::other)?;
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let at = offset.saturating_add(bytes.len() as u64);
            match rustix::io::pread(file, spare_capacity(&mut bytes), at) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(cause) => return Err(cause.into()),
            }
        }

        bytes.truncate(len);
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_depends_on_every_bit_on_the_length_and_on_the_session() {
        let hash = ChunkHash::of(1, &[0; 40]);
        assert_ne!(hash, ChunkHash::of(2, &[0; 40]));
        assert_ne!(hash, ChunkHash::of(1, &[0; 41]));

        for bit in 0..320 {
            let mut bytes = [0; 40];
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(hash, ChunkHash::of(1, &bytes), "bit {bit}");
        }
    }
}
