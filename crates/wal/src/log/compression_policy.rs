//! Policy that decides which Data blocks are compressed, from the configured mode and from
//! measurements.
//!
//! The policy is deterministic: the same calls give the same answers. With [`Compress::Off`] it
//! never tries to compress. "Compression" in `docs/operations.md` lists all cases.
//! [`CompressingSealer`] does the compression itself.

use crate::format::{Block, BlockBuilder, CompressingSealer, Seal};
use crate::lsn::Micros;

/// Blocks up to this length are never compressed: they save at most a page, and a commit waits for
/// them.
const SMALL_BLOCK_BYTES: u32 = 8 << 10;
/// Assumed speed of zstd, in bytes per microsecond. At level 1, a busy core compressed rows at 70
/// to 190 MB/s. A disk or link that is faster may gain nothing from compression.
pub const ZSTD_BYTES_PER_MICRO: u64 = 100;
/// A smaller write measures the duration of a sync, not the throughput of the disk.
const MIN_SAMPLE_BYTES: u64 = 64 << 10;
/// Maximum number of blocks to skip after one that did not shrink.
const MAX_SKIPPED_BLOCKS: u32 = 64;

/// Mode of compression for blocks of records, before they are written and sent to the replicas.
/// Readers need no setting, because each block says how it is stored.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Compress {
    /// Never compress.
    #[default]
    Off,
    /// Compress every block of more than 8 KiB that becomes at least a page shorter. Use this for a
    /// slow disk or link, or to store more log on the same disk.
    On,
    /// Compress only in time that would otherwise be spent waiting. This requires a full block that
    /// waits for a disk or replica slower than zstd, an idle processor, and recent blocks that
    /// shrank.
    Auto,
}

/// Input to [`Compress::Auto`] from outside the log. The log measures its own disk itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoadHints {
    /// Whether commits wait for a replica that takes less than zstd compresses, because of its link
    /// or its disk.
    pub is_replica_slow: bool,
    /// Whether a processor has nothing else to do.
    pub is_cpu_idle: bool,
}

impl Default for LoadHints {
    /// Without any information, only the log's own disk counts.
    fn default() -> Self {
        Self { is_replica_slow: false, is_cpu_idle: true }
    }
}

/// Saving less than an eighth is not worth the time.
const fn is_worthwhile(plain_bytes: u64, stored_bytes: u64) -> bool {
    stored_bytes <= plain_bytes - plain_bytes / 8
}

/// Configured mode, and measurements so far.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct CompressionPolicy {
    mode: Compress,
    hints: LoadHints,
    sealer: CompressingSealer,
    write_slots: u64,
    /// Latest uncompressed write that was large enough to measure the disk.
    last_plain_write: Option<CompletedWrite>,
    /// Number of blocks to skip before the next attempt.
    blocks_to_skip: u32,
    /// Length of the latest series of skipped blocks.
    last_skip: u32,
    has_compressed: bool,
}

/// A completed write that was durable by itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompletedWrite {
    /// Size of its blocks without compression.
    pub(super) plain_bytes: u64,
    /// Size of its blocks as written.
    pub(super) stored_bytes: u64,
    pub(super) took: Micros,
}

impl CompressionPolicy {
    pub(super) fn new(when: Compress, level: i32, slots: usize) -> Self {
        let sealer = CompressingSealer::new(level);
        Self {
            mode: when,
            hints: LoadHints::default(),
            sealer,
            write_slots: slots as u64,
            last_plain_write: None,
            blocks_to_skip: 0,
            last_skip: 0,
            has_compressed: false,
        }
    }

    pub(super) const fn set_load_hints(&mut self, hints: LoadHints) {
        self.hints = hints;
    }

    /// Returns whether blocks are sealed one at a time. Then zstd delays completions by one block
    /// at most.
    pub(super) fn seals_one_block_at_a_time(&self) -> bool {
        match self.mode {
            Compress::Off => false,
            Compress::On => true,
            // With a slow replica, blocks are compressed even while a write slot is free.
            Compress::Auto => self.hints.is_replica_slow,
        }
    }

    /// Returns whether to seal a full block now, although other blocks still wait to be written.
    pub(super) fn seals_ahead(&self, has_slot: bool) -> bool {
        match self.mode {
            Compress::Off => false,
            Compress::On => true,
            Compress::Auto => {
                let LoadHints { is_replica_slow, is_cpu_idle } = self.hints;
                let is_bottleneck = is_replica_slow || (!has_slot && self.is_disk_slow());
                is_bottleneck && is_cpu_idle && self.blocks_to_skip == 0
            }
        }
    }

    fn is_disk_slow(&self) -> bool {
        self.last_plain_write.is_some_and(|last| {
            let moved = last.stored_bytes.saturating_mul(self.write_slots);
            moved < last.took.0.saturating_mul(ZSTD_BYTES_PER_MICRO)
        })
    }

    /// Decides whether to compress a block of this length, which is now being sealed.
    fn should_compress(&mut self, true_len: u32, has_slot: bool) -> bool {
        let is_large = true_len > SMALL_BLOCK_BYTES;
        let should_compress = is_large && self.seals_ahead(has_slot);
        self.blocks_to_skip =
            self.blocks_to_skip.saturating_sub(u32::from(is_large && !should_compress));
        should_compress
    }

    /// Records how much a block shrank.
    fn record_attempt(&mut self, plain_bytes: u64, stored_bytes: u64) {
        if !is_worthwhile(plain_bytes, stored_bytes) {
            self.update_backoff(false);
        }
    }

    /// Records a completed write. For a compressed one, checks whether it advanced the log faster
    /// than an uncompressed one.
    pub(super) fn record_write(&mut self, last: CompletedWrite) {
        if last.stored_bytes < last.plain_bytes {
            // If commits wait for a replica, sending less is enough of a gain.
            let is_less = is_worthwhile(last.plain_bytes, last.stored_bytes);
            let paid = (self.hints.is_replica_slow && is_less)
                || self.last_plain_write.is_none_or(|plain| {
                    last.plain_bytes.saturating_mul(plain.took.0)
                        >= plain.plain_bytes.saturating_mul(last.took.0)
                });
            self.update_backoff(paid);
        } else if last.stored_bytes >= MIN_SAMPLE_BYTES {
            self.last_plain_write = Some(last);
        }
    }

    fn update_backoff(&mut self, paid: bool) {
        self.last_skip =
            if paid { 0 } else { self.last_skip.saturating_mul(2).clamp(1, MAX_SKIPPED_BLOCKS) };
        self.blocks_to_skip = self.last_skip;
    }

    /// Returns whether zstd ran since the last call.
    pub(super) const fn take_has_compressed(&mut self) -> bool {
        std::mem::replace(&mut self.has_compressed, false)
    }

    /// Seals a Data block, compressed or not as this policy decides.
    pub(super) fn seal(&mut self, body: BlockBuilder, seal: &Seal, has_slot: bool) -> Block {
        if !self.should_compress(body.true_len(), has_slot) {
            return body.seal(seal);
        }
        self.has_compressed = true;
        let block = self.sealer.seal(body, seal);
        self.record_attempt(u64::from(block.header().true_len), block.stored().len() as u64);
        block
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{COMPRESSION_NONE, COMPRESSION_ZSTD, RecordFlag};
    use crate::lsn::{LogId, Lsn, RunningHash};

    const FULL: u32 = 256 << 10;

    fn plain_write(bytes: u64, micros: u64) -> CompletedWrite {
        CompletedWrite { plain_bytes: bytes, stored_bytes: bytes, took: Micros(micros) }
    }

    /// Returns a policy with two write slots and a disk that writes 52 bytes per microsecond with
    /// them.
    fn policy_for_a_slow_disk(when: Compress) -> CompressionPolicy {
        let mut policy = CompressionPolicy::new(when, 1, 2);
        policy.record_write(plain_write(1 << 20, 40_000));
        policy
    }

    #[test]
    fn compression_is_off_by_default() {
        let mut off = policy_for_a_slow_disk(Compress::default());
        for has_slot in [true, false] {
            assert!(
                !off.seals_ahead(has_slot)
                    && !off.seals_one_block_at_a_time()
                    && !off.should_compress(FULL, has_slot)
            );
        }
    }

    #[test]
    fn mode_on_compresses_every_block_above_the_size_limit() {
        let mut on = CompressionPolicy::new(Compress::On, 1, 2);
        assert!(on.seals_one_block_at_a_time());
        for has_slot in [true, false] {
            assert!(!on.should_compress(SMALL_BLOCK_BYTES, has_slot));
            assert!(on.should_compress(SMALL_BLOCK_BYTES + 1, has_slot));
            on.record_attempt(u64::from(FULL), u64::from(FULL));
            assert!(on.should_compress(FULL, has_slot) && on.seals_ahead(has_slot));
        }
    }

    #[test]
    fn auto_compresses_only_while_a_slow_disk_is_busy() {
        let mut unknown = CompressionPolicy::new(Compress::Auto, 1, 2);
        assert!(!unknown.seals_ahead(false) && !unknown.should_compress(FULL, false));
        let mut auto = policy_for_a_slow_disk(Compress::Auto);
        assert!(
            auto.seals_ahead(false)
                && auto.should_compress(FULL, false)
                && !auto.seals_one_block_at_a_time()
        );
        assert!(!auto.should_compress(SMALL_BLOCK_BYTES, false));
        assert!(
            !auto.seals_ahead(true) && !auto.should_compress(FULL, true),
            "a commit would wait for zstd"
        );
        auto.record_write(plain_write(MIN_SAMPLE_BYTES - 1, 1));
        assert!(auto.seals_ahead(false), "a small write does not measure the disk");
        auto.record_write(plain_write(1 << 20, 1_000));
        assert!(
            !auto.seals_ahead(false) && !auto.should_compress(FULL, false),
            "the disk is faster than zstd"
        );
    }

    #[test]
    fn auto_compresses_for_a_slow_replica_with_a_fast_disk() {
        let mut auto = CompressionPolicy::new(Compress::Auto, 1, 2);
        auto.record_write(plain_write(1 << 20, 1_000));
        assert!(!auto.seals_ahead(true) && !auto.seals_ahead(false));
        auto.set_load_hints(LoadHints { is_replica_slow: true, ..LoadHints::default() });
        assert!(
            auto.seals_ahead(true) && auto.seals_ahead(false) && auto.should_compress(FULL, true)
        );
        // The block shrank, but the disk took no less time for it.
        auto.record_attempt(u64::from(FULL), u64::from(FULL) / 4);
        auto.record_write(CompletedWrite { stored_bytes: 1 << 18, ..plain_write(1 << 20, 1_001) });
        assert!(auto.should_compress(FULL, true), "the replica receives less");
        auto.record_attempt(u64::from(FULL), u64::from(FULL));
        assert!(!auto.should_compress(FULL, true), "the block did not shrink");
    }

    #[test]
    fn auto_does_not_compress_without_an_idle_processor() {
        let mut auto = policy_for_a_slow_disk(Compress::Auto);
        for is_replica_slow in [false, true] {
            auto.set_load_hints(LoadHints { is_replica_slow, is_cpu_idle: false });
            assert!(!auto.seals_ahead(false) && !auto.should_compress(FULL, false));
        }
        auto.set_load_hints(LoadHints::default());
        assert!(auto.seals_ahead(false));
    }

    #[test]
    fn useless_attempts_back_off_exponentially() {
        let full = u64::from(FULL);
        let shrinks_too_little: fn(&mut CompressionPolicy, u64) =
            |auto, full| auto.record_attempt(full, full - full / 8 + 1);
        // 256 KiB in slightly more time than the disk needs for them without compression.
        let is_written_no_faster: fn(&mut CompressionPolicy, u64) = |auto, full| {
            auto.record_attempt(full, full / 4);
            auto.record_write(CompletedWrite {
                stored_bytes: full / 4,
                ..plain_write(full, 10_001)
            });
        };
        for does_not_pay in [shrinks_too_little, is_written_no_faster] {
            let mut auto = policy_for_a_slow_disk(Compress::Auto);
            let mut seen = Vec::new();
            for _ in 0..9 {
                assert!(auto.should_compress(FULL, false));
                does_not_pay(&mut auto, full);
                let mut passed = 0;
                while !auto.seals_ahead(false) {
                    assert!(!auto.should_compress(FULL, true));
                    passed += 1;
                }
                seen.push(passed);
            }
            assert_eq!(seen, [1, 2, 4, 8, 16, 32, 64, 64, 64]);
            assert!(auto.should_compress(FULL, false));
            auto.record_attempt(full, full - full / 8);
            auto.record_write(CompletedWrite {
                stored_bytes: full / 2,
                ..plain_write(full, 10_000)
            });
            assert!(auto.should_compress(FULL, false));
            does_not_pay(&mut auto, full);
            assert_eq!(auto.blocks_to_skip, 1, "the backoff starts again");
        }
    }

    #[test]
    fn sealed_block_uses_the_chosen_compression() {
        let seal = Seal {
            log: LogId(1),
            lsn: Lsn::ZERO,
            epoch: 1,
            hash_before: RunningHash::default(),
            durable: Lsn::ZERO,
            commit: Lsn::ZERO,
            sealed_micros: 0,
        };
        for (when, expected) in
            [(Compress::Off, COMPRESSION_NONE), (Compress::On, COMPRESSION_ZSTD)]
        {
            let mut body = BlockBuilder::new();
            body.push(&[7; 50_000], RecordFlag::Record);
            let block = CompressionPolicy::new(when, 1, 2).seal(body, &seal, true);
            assert_eq!(block.header().compression, expected);
        }
    }
}
