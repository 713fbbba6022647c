//! Repair of a corrupt log, with blocks from another replica.
//!
//! A corrupt range is fetched block by block. The running hash of the fetched blocks must match the
//! intact block after the range, and also the block before the range if that is readable. This
//! proves that the repair restores the original data, so any replica can supply the blocks.
//! Corruption after the last intact block is not repaired, because there is no hash to verify it
//! against.
//!
//! The new segment is written beside the old one, synced, and renamed. A crash at any step leaves
//! the old segment or the new one. [`outrigger_wal::internals::Scrub`] and recovery find corruption.

mod job;
mod ranges;

pub use job::{RepairError, RepairJob};
pub use ranges::find_corrupt_ranges;
