//! Repair of a corrupt log, with blocks from another replica.
//!
//! A corrupt range is fetched block by block. The running hash must lead over it: from the block
//! before it, if that can be read, to the block after it, always. So a primary and a mirror can
//! both send the blocks, and the repaired range is exactly what was there before. Nothing after
//! the last intact block is repaired, because nothing proves what it was.
//!
//! The new segment is written beside the old one, synced, and renamed. A crash at any step leaves
//! the old segment or the new one. [`outrigger_wal::Scrub`] and recovery find corruption.

mod job;
mod ranges;

pub use job::{RepairError, RepairJob};
pub use ranges::find_corrupt_ranges;
