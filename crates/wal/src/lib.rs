//! A write-ahead log in segment files.
//!
//! Open a [`Wal`], append records from any number of threads, and read them back with a
//! [`Reader`]. Records that arrive during an fsync share the next one (group commit), so throughput
//! grows with the number of writers, while a lone writer waits for a single fsync.
//!
//! ```
//! use outrigger_wal::{Wal, WalOptions};
//!
//! # let dir = tempfile::tempdir()?;
//! let options = WalOptions::default().with_create(true);
//! let wal = Wal::open(&dir, &options)?;
//!
//! // The record is durable when this returns.
//! let written = wal.append_durable(b"hello")?;
//!
//! let mut reader = wal.reader(written.start)?;
//! assert_eq!(reader.next_blocking()?.body, "hello");
//!
//! wal.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A position in the log is an [`Lsn`]. To continue reading later, save the `end` of the last
//! record that you have processed, and pass it to [`Wal::reader`]. The log grows until you call
//! [`Wal::recycle_below`] with the oldest position that you still need.
//!
//! After a crash, [`Wal::open`] truncates a torn write at the end. If bytes that were already
//! durable fail their checksum, it returns an error instead, because truncating there would
//! silently drop acknowledged records. [`Wal::read_only`] can still verify such a log, and salvage
//! what is left of it.
//!
//! [`Log`] is the same logic without threads or I/O. You need it only to write your own driver.
//!
//! The optional feature `serde` makes LSNs, epochs and ids serializable.

// Only modules that share memory with the kernel may contain unsafe code.
#![deny(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod append;
mod buffer_pool;
mod cluster_id;
mod continuity;
mod create;
pub mod disk;
mod error;
pub mod format;
mod group_commit;
mod group_wait;
mod index;
mod log;
mod lsn;
mod platform;
mod recover;
mod salvage;
mod scrub;
mod setters;
mod sync;
mod verify;
mod wal;
mod watermark;

pub use append::{AppendEpoch, Appender, DurableRange, LsnRange};
pub use buffer_pool::BufferPool;
pub use cluster_id::ClusterId;
pub use create::{CreateOptions, create};
pub use error::Error;
pub use format::compress::Compress;
/// Shared with the driver of `outrigger-replica`; no API for embedders.
#[doc(hidden)]
pub use group_wait::{GroupWait, LogDriver};
pub use index::BlockIndex;
pub use log::{Fetch, Log, LogOptions};
pub use lsn::{
    Epoch, InstanceId, InvalidLsn, LogId, Lsn, Micros, PAGE_BYTES, RunningHash, ShardId,
};
/// Shared with the platform module of `outrigger-net`; no API for embedders.
#[doc(hidden)]
pub use platform::is_portable_forced;
pub use recover::{
    CorruptionPolicy, DurabilityEvidence, DurableMark, RecoverOptions, RecoveredLog, SavedRange,
    recover,
};
pub use salvage::{Continuity, Gap, Part, Run, SalvageReport, salvage};
pub use scrub::{CorruptRange, Scrub, ScrubStep};
pub use verify::{Blocks, Finding, TornTail, VerifyOptions, VerifyReport, scan_blocks, verify};
/// Shared with the driver of `outrigger-replica`; no API for embedders.
#[doc(hidden)]
pub use wal::combining_lock::CombiningLock;
pub use wal::{DurableWait, ReadOnlyWal, Reader, Wal, WalOptions};
pub use watermark::{Subscription, Wait, Watermark};
