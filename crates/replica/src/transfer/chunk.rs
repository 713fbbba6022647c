//! Division of a state into chunks: consecutive key ranges, each with the hash of its pairs.
//!
//! The ranges of a snapshot cover every possible key. A decoded chunk has the right hash, and its
//! pairs are in ascending order and inside its range.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use ring::digest::{Digest, SHA256, digest};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::store::{KeyRange, Pair, Snapshot, StoreError};

/// A key range, with length and hash of its pairs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RangeDigest {
    pub range: KeyRange,
    /// Length of the encoded pairs, in bytes.
    pub bytes: u64,
    /// Hash of the encoded pairs.
    pub hash: RangeHash,
}

/// The hash of a range: SHA-256, except for files that are sent to an empty directory.
///
/// A replica keeps its own copy of a range if the hashes are equal. Clients choose the contents, so
/// with a hash that is not cryptographic they could make a stale range pass for the current one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RangeHash(pub [u8; 32]);

impl RangeHash {
    /// Hashes the encoded pairs of a range.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self::from_digest(&digest(&SHA256, bytes))
    }

    /// Hashes a chunk of a file. A resumed transfer skips chunks whose hashes are equal, so it
    /// needs SHA-256. Any other transfer sends every chunk, and a faster hash detects its
    /// accidents.
    pub(crate) fn of_file(bytes: &[u8], is_resumed: bool) -> Self {
        if is_resumed {
            return Self::of(bytes);
        }
        let mut hash = [0; 32];
        hash[..16].copy_from_slice(&xxh3_128(bytes).to_le_bytes());
        Self(hash)
    }

    pub(crate) fn from_digest(digest: &Digest) -> Self {
        Self(digest.as_ref().try_into().unwrap_or_default())
    }
}

/// The pairs of a key range.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) digest: RangeDigest,
    /// Keys and values, each preceded by its length.
    pub(crate) encoded: Bytes,
}

/// A state that is divided into chunks, one after the other.
pub(crate) trait ChunkSource: Send {
    /// Returns the next chunk, which has about `chunk_bytes` bytes. After an error, the source must
    /// be dropped, because it has lost its position.
    fn next_chunk(&mut self, chunk_bytes: usize) -> Result<Option<Chunk>, StoreError>;

    /// Returns the hash of the whole state, once the last chunk was returned.
    fn state_hash(&self) -> Option<u128>;
}

/// What a source has read ahead, because a chunk's range ends where the next one begins.
pub(super) enum Lookahead<T> {
    Unread,
    Next(T),
    Ended,
}

/// Divides a snapshot into chunks of pairs.
pub(crate) struct SnapshotChunker {
    pairs: Snapshot,
    /// First pair of the next chunk.
    next: Lookahead<Pair>,
    from: Bytes,
    hasher: Xxh3,
}

impl SnapshotChunker {
    pub(crate) fn new(pairs: Snapshot) -> Self {
        Self { pairs, next: Lookahead::Unread, from: Bytes::new(), hasher: Xxh3::new() }
    }
}

impl ChunkSource for SnapshotChunker {
    fn state_hash(&self) -> Option<u128> {
        matches!(self.next, Lookahead::Ended).then(|| self.hasher.digest128())
    }

    // A chunk exceeds `chunk_bytes` only if it is a single pair.
    fn next_chunk(&mut self, chunk_bytes: usize) -> Result<Option<Chunk>, StoreError> {
        let mut next = match std::mem::replace(&mut self.next, Lookahead::Ended) {
            Lookahead::Unread => self.pairs.next().transpose()?,
            Lookahead::Next(pair) => Some(pair),
            Lookahead::Ended => return Ok(None),
        };

        let mut encoded = BytesMut::with_capacity(chunk_bytes);
        while let Some((key, value)) = &next {
            let bytes = key.len().saturating_add(value.len()).saturating_add(8);
            if !encoded.is_empty() && encoded.len().saturating_add(bytes) > chunk_bytes {
                break;
            }
            put_bytes(&mut encoded, key);
            put_bytes(&mut encoded, value);
            next = self.pairs.next().transpose()?;
        }

        let to = next.as_ref().map(|(key, _)| key.clone());
        self.next = next.map_or(Lookahead::Ended, Lookahead::Next);
        let from = std::mem::replace(&mut self.from, to.clone().unwrap_or_default());
        let bytes = u64::try_from(encoded.len()).unwrap_or(u64::MAX);
        self.hasher.update(&encoded);

        let digest =
            RangeDigest { range: KeyRange { from, to }, bytes, hash: RangeHash::of(&encoded) };
        Ok(Some(Chunk { digest, encoded: encoded.freeze() }))
    }
}

pub(crate) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    out.put_slice(bytes);
}

pub(crate) fn take_bytes(from: &mut Bytes) -> Option<Bytes> {
    let len = usize::try_from(from.try_get_u32_le().ok()?).ok()?;
    (from.remaining() >= len).then(|| from.split_to(len))
}

/// Returns the pairs of an encoded chunk, or `None` if it does not match its digest.
pub(crate) fn decode_verified(digest: &RangeDigest, encoded: &Bytes) -> Option<Vec<Pair>> {
    if RangeHash::of(encoded) != digest.hash {
        return None;
    }

    let mut rest = encoded.clone();
    let mut pairs: Vec<Pair> = Vec::new();
    while rest.has_remaining() {
        let key = take_bytes(&mut rest)?;
        let value = take_bytes(&mut rest)?;
        if pairs.last().is_some_and(|(before, _)| *before >= key) {
            return None;
        }
        pairs.push((key, value));
    }

    // The pairs are in ascending order, so it is enough to check the first and the last one.
    let mut ends = pairs.first().into_iter().chain(pairs.last());
    if !ends.all(|(key, _)| digest.range.contains(key)) {
        return None;
    }
    Some(pairs)
}

#[cfg(test)]
mod tests {
    use outrigger_wal::Lsn;

    use super::*;

    fn snapshot(keys: &[&'static str]) -> Snapshot {
        let pair = |key: &&'static str| Ok((Bytes::from_static(key.as_bytes()), "value".into()));
        Snapshot::new(Lsn(1), keys.iter().map(pair).collect::<Vec<_>>().into_iter())
    }

    fn chunk_all(keys: &[&'static str], chunk_bytes: usize) -> (Vec<Chunk>, u128) {
        let mut chunker = SnapshotChunker::new(snapshot(keys));
        let mut chunks = Vec::new();
        while let Some(chunk) = chunker.next_chunk(chunk_bytes).unwrap() {
            chunks.push(chunk);
        }
        (chunks, chunker.state_hash().unwrap())
    }

    #[test]
    fn the_ranges_of_a_snapshot_cover_every_key_without_a_gap() {
        for keys in [&[][..], &["a"], &["a", "b", "c", "d", "e"]] {
            for chunk_bytes in [0, 20, 40, 1000] {
                let (chunks, state_hash) = chunk_all(keys, chunk_bytes);
                assert_eq!(state_hash, snapshot(keys).into_hash().unwrap().hash);
                assert_eq!(chunks[0].digest.range.from, "");
                assert_eq!(chunks.last().unwrap().digest.range.to, None);

                for pair in chunks.windows(2) {
                    assert_eq!(pair[0].digest.range.to.as_ref(), Some(&pair[1].digest.range.from));
                }

                let pairs: Vec<Pair> = chunks
                    .iter()
                    .flat_map(|chunk| decode_verified(&chunk.digest, &chunk.encoded).unwrap())
                    .collect();
                assert_eq!(pairs.len(), keys.len());
            }
        }
    }

    #[test]
    fn a_flipped_bit_in_a_chunk_is_detected() {
        let (chunks, _) = chunk_all(&["a", "b", "c"], 1000);
        for at in 0..chunks[0].encoded.len() {
            for bit in 0..8 {
                let mut bytes = chunks[0].encoded.to_vec();
                bytes[at] ^= 1 << bit;
                assert!(
                    decode_verified(&chunks[0].digest, &bytes.into()).is_none(),
                    "byte {at}, bit {bit}"
                );
            }
        }
    }
}
