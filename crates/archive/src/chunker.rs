//! Content-defined chunking of snapshot files, with the Gear hash of FastCDC (Xia et al., USENIX
//! ATC '16).
//!
//! The snapshot of an in-memory state is a single file, in which a value that grows shifts
//! everything after it. With boundaries at fixed offsets, all later chunks would change and have to
//! be uploaded again.

use xxhash_rust::xxh3::xxh3_64;

/// With these, a chunk has about 4 MiB.
const MIN_CHUNK_BYTES: usize = 2 << 20;
const MAX_CHUNK_BYTES: usize = 8 << 20;
const CUT_BELOW: u64 = u64::MAX >> 21;

pub(crate) struct Chunker {
    /// A random number for each value of a byte.
    gears: [u64; 256],
    /// Covers the last 64 bytes, because each step shifts one out.
    hash: u64,
    chunk: Vec<u8>,
}

impl Chunker {
    pub(crate) fn new() -> Self {
        let gears = std::array::from_fn(|byte| xxh3_64(&(byte as u64).to_le_bytes()));
        Self { gears, hash: 0, chunk: Vec::new() }
    }

    /// Takes bytes from the front of `input` up to the next cut, and returns the chunk that ends
    /// there. `None` means that all of them are taken.
    pub(crate) fn next_chunk(&mut self, input: &mut &[u8]) -> Option<Vec<u8>> {
        let cut = self.find_cut(input);
        let (taken, rest) = input.split_at(cut.unwrap_or(input.len()));
        self.chunk.extend_from_slice(taken);
        *input = rest;

        cut.map(|_| self.finish())
    }

    /// Returns the bytes after the last cut.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        self.hash = 0;
        std::mem::take(&mut self.chunk)
    }

    fn find_cut(&mut self, input: &[u8]) -> Option<usize> {
        let room = MAX_CHUNK_BYTES - self.chunk.len();
        let end = input.len().min(room);

        let mut at = MIN_CHUNK_BYTES.saturating_sub(self.chunk.len());
        while at < end {
            self.hash = (self.hash << 1).wrapping_add(self.gears[usize::from(input[at])]);
            at += 1;
            if self.hash < CUT_BELOW {
                return Some(at);
            }
        }
        (end == room).then_some(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_select_no_cut_are_cut_at_the_largest_size() {
        let zeros = vec![0; MAX_CHUNK_BYTES + 5];
        let mut chunker = Chunker::new();
        assert_eq!(chunker.next_chunk(&mut &zeros[..3]), None);

        let mut rest = &zeros[3..];
        assert_eq!(chunker.next_chunk(&mut rest).map(|chunk| chunk.len()), Some(MAX_CHUNK_BYTES));
        assert_eq!(chunker.next_chunk(&mut rest), None);
        assert_eq!(chunker.finish(), [0; 5]);
    }
}
