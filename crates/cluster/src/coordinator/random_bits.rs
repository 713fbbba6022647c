//! Random numbers from a seed.

use xxhash_rust::xxh3::xxh3_128;

/// Derives numbers from a random seed. They are unique across restarts.
#[derive(Debug)]
pub(super) struct RandomBits {
    seed: u128,
    counter: u64,
}

impl RandomBits {
    pub(super) const fn new(seed: u128) -> Self {
        Self { seed, counter: 0 }
    }

    pub(super) fn next(&mut self) -> u128 {
        self.counter = self.counter.wrapping_add(1);
        let mut input = self.seed.to_le_bytes().to_vec();
        input.extend_from_slice(&self.counter.to_le_bytes());
        xxh3_128(&input)
    }
}
