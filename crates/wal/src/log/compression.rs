//! Compression policy: decides which blocks are passed to [`CompressingSealer`].

use crate::format::{Block, BlockBuilder, Compress, CompressingSealer, Seal};

/// Blocks up to this length are never compressed: they save at most a page, and a commit waits for
/// them.
const SMALL_BLOCK_BYTES: u32 = 8 << 10;

/// Seals Data blocks in the configured mode.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Compression {
    mode: Compress,
    sealer: CompressingSealer,
    has_compressed: bool,
}

impl Compression {
    pub(super) fn new(mode: Compress, level: i32) -> Self {
        Self { mode, sealer: CompressingSealer::new(level), has_compressed: false }
    }

    pub(super) fn is_on(&self) -> bool {
        self.mode == Compress::On
    }

    /// Returns whether zstd ran since the last call.
    pub(super) const fn take_has_compressed(&mut self) -> bool {
        std::mem::replace(&mut self.has_compressed, false)
    }

    pub(super) fn seal(&mut self, body: BlockBuilder, seal: &Seal) -> Block {
        if !self.is_on() || body.true_len() <= SMALL_BLOCK_BYTES {
            return body.seal(seal);
        }

        self.has_compressed = true;
        self.sealer.seal(body, seal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{COMPRESSION_NONE, COMPRESSION_ZSTD, RecordFlag};
    use crate::lsn::{LogId, Lsn, RunningHash};

    fn compression_of(mode: Compress, record_bytes: usize) -> u8 {
        let seal = Seal {
            log: LogId(1),
            lsn: Lsn::ZERO,
            epoch: 1,
            hash_before: RunningHash::default(),
            durable: Lsn::ZERO,
            commit: Lsn::ZERO,
            sealed_micros: 0,
        };
        let mut body = BlockBuilder::new();
        body.push(&vec![7; record_bytes], RecordFlag::Record);

        Compression::new(mode, 1).seal(body, &seal).header().compression
    }

    #[test]
    fn compression_is_off_by_default() {
        assert_eq!(compression_of(Compress::default(), 50_000), COMPRESSION_NONE);
    }

    #[test]
    fn mode_on_compresses_only_blocks_above_the_size_limit() {
        // The header and the record's frame take 99 bytes.
        let at_limit = SMALL_BLOCK_BYTES as usize - 99;
        assert_eq!(compression_of(Compress::On, at_limit), COMPRESSION_NONE);
        assert_eq!(compression_of(Compress::On, at_limit + 1), COMPRESSION_ZSTD);
    }
}
