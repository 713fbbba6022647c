//! The writes that a client session remembers, ordered by their sequence numbers.
//!
//! Nearly every write has the highest number so far and displaces the lowest, so a queue touches far
//! less memory than a tree. It is stored as a map.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Clone, Debug)]
pub(super) struct BySequence<T>(VecDeque<(u64, T)>);

impl<T> Default for BySequence<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> BySequence<T> {
    fn search(&self, sequence: u64) -> Result<usize, usize> {
        match self.0.back() {
            Some((last, _)) if *last < sequence => Err(self.0.len()),
            _ => self.0.binary_search_by_key(&sequence, |(sequence, _)| *sequence),
        }
    }

    pub(super) fn get(&self, sequence: u64) -> Option<&T> {
        self.search(sequence).ok().map(|at| &self.0[at].1)
    }

    pub(super) fn insert(&mut self, sequence: u64, value: T) {
        match self.search(sequence) {
            Ok(at) => self.0[at].1 = value,
            Err(at) => {
                // A full session has one write more than a power of two for a moment, for which
                // doubling would waste half of its memory.
                if self.0.len() == self.0.capacity() {
                    self.0.reserve_exact(self.0.len() / 4 + 1);
                }
                self.0.insert(at, (sequence, value));
            }
        }
    }

    /// Removes the write with the lowest number, if there are more than `limit`.
    pub(super) fn pop_beyond(&mut self, limit: usize) -> Option<(u64, T)> {
        if self.0.len() > limit { self.0.pop_front() } else { None }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&u64, &T)> {
        self.0.iter().map(|(sequence, value)| (sequence, value))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&u64, &mut T)> {
        self.0.iter_mut().map(|(sequence, value)| (&*sequence, value))
    }
}

impl<T: Serialize> Serialize for BySequence<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.iter())
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for BySequence<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(from).map(|map| Self(map.into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_holds_and_stores_what_a_map_would() {
        let mut queue = BySequence::default();
        let mut map = BTreeMap::new();
        for step in 0..2_000_u64 {
            let sequence = step / 2 + xxhash_rust::xxh3::xxh3_64(&step.to_le_bytes()) % 40;
            assert_eq!(queue.get(sequence), map.get(&sequence));

            queue.insert(sequence, step);
            map.insert(sequence, step);
            assert_eq!(queue.pop_beyond(16), if map.len() > 16 { map.pop_first() } else { None });
            assert_eq!(postcard::to_vec(&queue).unwrap(), postcard::to_vec(&map).unwrap());
        }
    }
}
