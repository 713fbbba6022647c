//! The on-disk format of the log, version 1. `docs/design/format.md` describes the layout and the
//! reasons for it.
//!
//! Decoding never panics, never allocates memory for an unverified length, and never accepts zeros
//! as a block. A block that is read at the wrong LSN fails with [`BlockError::Stale`], and a block
//! of another log with [`BlockError::HeaderChecksum`]. Recovery decides whether an invalid block is
//! a torn write or corruption.
//!
//! ```
//! use outrigger_wal::{Block, BlockBuilder, RecordFlag, Seal};
//! use outrigger_wal::{LogId, Lsn, RunningHash};
//!
//! let seal = Seal {
//!     log: LogId(7),
//!     lsn: Lsn(4096),
//!     epoch: 1,
//!     hash_before: RunningHash(0),
//!     durable: Lsn::ZERO,
//!     commit: Lsn::ZERO,
//!     sealed_micros: 0,
//! };
//! let mut open = BlockBuilder::new();
//! let (start, _) = open.push(b"a record", RecordFlag::Record);
//! let sealed = open.seal(&seal);
//!
//! let read = Block::open(sealed.stored().clone(), Lsn(4096), LogId(7))?;
//! let record = read.records()?.next().unwrap()?;
//! assert_eq!(record.lsn, Lsn(4096 + u64::from(start)));
//! assert_eq!(&record.body[..], b"a record");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

mod block;
mod builder;
mod clean;
pub(crate) mod compress;
mod control;
mod error;
mod header;
mod limits;
mod record;
#[cfg(test)]
mod tests;

pub use block::Block;
pub use builder::{BlockBuilder, Seal};
pub(crate) use clean::CleanMarkError;
pub use clean::{CLEAN_MARK_BYTES, CleanMark};
pub(crate) use compress::Compress;
pub use compress::CompressingSealer;
pub(crate) use control::MAX_EPOCH_ENTRIES;
pub use control::{EpochBegin, EpochEntry, OpenMark, SegmentHead};
pub use error::BlockError;
pub(crate) use header::VERSION;
pub use header::{BlockHeader, COMPRESSION_NONE, COMPRESSION_ZSTD, HEADER_BYTES, Kind, MAGIC};
pub use limits::{
    DEFAULT_SEGMENT_BYTES, MAX_BLOCK_BYTES, MAX_RECORD_BYTES, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES,
    is_segment_bytes, max_record_bytes,
};
pub(crate) use record::{Frame, Frames};
pub use record::{Record, RecordError, RecordFlag, RecordRef, Records, record_frame_bytes};
