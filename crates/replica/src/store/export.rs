//! The state as key-value pairs: key ranges, snapshots and hashes.
//!
//! A hash covers the pairs in key order, with the length and every byte of each key and value.

use std::fmt;

use bytes::Bytes;
use outrigger_wal::Lsn;
use xxhash_rust::xxh3::Xxh3;

use super::StoreError;

/// An exported key and its value.
pub type Pair = (Bytes, Bytes);

/// A half-open range of exported keys.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct KeyRange {
    /// First key of the range.
    pub from: Bytes,
    /// First key after the range; `None` if the range has no end.
    pub to: Option<Bytes>,
}

impl KeyRange {
    #[must_use]
    pub const fn all() -> Self {
        Self { from: Bytes::new(), to: None }
    }

    /// Returns the range of all keys that start with `byte`.
    #[must_use]
    pub fn prefix(byte: u8) -> Self {
        let to = byte.checked_add(1).map(|next| Bytes::copy_from_slice(&[next]));
        Self { from: Bytes::copy_from_slice(&[byte]), to }
    }

    /// Returns whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && self.to.as_ref().is_none_or(|to| *key < **to)
    }
}

/// The pairs of a key range at one LSN, in key order.
pub struct Snapshot {
    at: Lsn,
    pairs: Box<dyn Iterator<Item = Result<Pair, StoreError>> + Send>,
}

impl Snapshot {
    /// Creates a snapshot at `at`. The pairs must come in ascending key order.
    #[must_use]
    pub fn new(
        at: Lsn,
        pairs: impl Iterator<Item = Result<Pair, StoreError>> + Send + 'static,
    ) -> Self {
        Self { at, pairs: Box::new(pairs) }
    }

    /// Returns the applied LSN of the snapshot.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.at
    }

    /// Reads all pairs and returns their hash.
    pub fn into_hash(self) -> Result<StateHash, StoreError> {
        let at = self.at;
        let mut hasher = Xxh3::new();
        for pair in self {
            let (key, value) = pair?;
            hash_pair(|bytes| hasher.update(bytes), &key, &value);
        }
        Ok(StateHash { at, hash: hasher.digest128() })
    }
}

/// Adds a pair to a hash, in the encoding that [`crate::rebuild`] transfers.
pub(crate) fn hash_pair(mut update: impl FnMut(&[u8]), key: &[u8], value: &[u8]) {
    for bytes in [key, value] {
        update(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
        update(bytes);
    }
}

impl Iterator for Snapshot {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.pairs.next()
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("at", &self.at).finish_non_exhaustive()
    }
}

/// Hash of a key range at one LSN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateHash {
    /// Applied LSN of the hashed state.
    pub at: Lsn,
    /// XXH3-128 over the pairs.
    pub hash: u128,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(pairs: &[(&'static str, &'static str)]) -> u128 {
        let pairs: Vec<_> = pairs
            .iter()
            .map(|(key, value)| {
                Ok((Bytes::from_static(key.as_bytes()), Bytes::from_static(value.as_bytes())))
            })
            .collect();
        Snapshot::new(Lsn(1), pairs.into_iter()).into_hash().unwrap().hash
    }

    #[test]
    fn the_hash_covers_the_bounds_of_keys_and_values() {
        assert_eq!(hash(&[("a", "b")]), hash(&[("a", "b")]));
        assert_ne!(hash(&[("a", "bc")]), hash(&[("ab", "c")]));
        assert_ne!(hash(&[("a", ""), ("b", "")]), hash(&[("a", "b")]));
        assert_ne!(hash(&[]), hash(&[("", "")]));
    }

    #[test]
    fn a_prefix_range_contains_all_keys_with_that_first_byte() {
        let range = KeyRange::prefix(b'r');
        assert!(range.contains(b"r"));
        assert!(range.contains(b"r\xFF\xFF"));
        assert!(!range.contains(b"s"));
        assert!(!range.contains(b"q\xFF"));
        assert!(KeyRange::prefix(255).contains(b"\xFF\xFF"));
        assert!(KeyRange::all().contains(b""));
        assert!(KeyRange::all().contains(b"\xFF"));
    }
}
