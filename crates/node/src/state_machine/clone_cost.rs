//! Estimates whether cloning a state would keep commands waiting, without cloning it.
//!
//! A clone cannot be interrupted, so trying is no option. Encoding visits the same values, and can
//! be given up as soon as it has met too many.

use std::io::{self, Write};

use serde::Serialize;

use super::byte_runs::ByteSequences;
use super::depth::{MAX_STACK_BYTES, stack_position};
use super::large_map;

/// About as much as is cloned in 10 ms. The encoder writes one or two pieces for each value.
const MAX_PIECES: usize = 200_000;
const MAX_BYTES: usize = 8 << 20;

/// Returns whether a state is small. Its [large maps](large_map) are left out, because their clones
/// are meant to share their entries.
pub(super) fn is_small(state: &impl Serialize) -> bool {
    let budget = Budget { pieces: 0, bytes: 0, stack_start: stack_position() };
    large_map::emptied(|| ByteSequences::Runs.encode(state, budget).is_ok())
}

struct Budget {
    pieces: usize,
    bytes: usize,
    stack_start: usize,
}

impl Write for Budget {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pieces += 1;
        self.bytes += bytes.len();

        // LIMIT: the encoder recurses without a limit of its own.
        let is_deep = stack_position().abs_diff(self.stack_start) > MAX_STACK_BYTES;
        if is_deep || self.pieces > MAX_PIECES || self.bytes > MAX_BYTES {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Serialize)]
    struct Marked(#[serde(with = "large_map")] BTreeMap<u32, String>);

    #[test]
    fn many_values_or_many_bytes_are_large_unless_a_map_is_marked() {
        let map = |keys| BTreeMap::from_iter((0..keys).map(|key: u32| (key, key.to_string())));
        assert!(is_small(&map(10_000)));
        assert!(!is_small(&map(100_000)));
        assert!(is_small(&Marked(map(100_000))));
        assert!(!is_small(&"x".repeat(9 << 20)));
    }
}
