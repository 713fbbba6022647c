//! Durable write-ahead log: append, group commit, read, recover, verify.
// Only modules that share memory with the kernel may contain unsafe code.
#![deny(unsafe_code)]

mod append;
mod buffer_pool;
mod continuity;
mod create;
pub mod disk;
mod error;
pub mod format;
mod index;
mod log;
mod lsn;
pub mod recover;
pub mod salvage;
mod scrub;
mod sync;
pub mod verify;
mod wal;
mod watermark;

pub use append::{AppendEpoch, Appender, DurableRange, LsnRange};
pub use buffer_pool::BufferPool;
pub use create::{CreateOptions, create};
pub use error::Error;
pub use index::BlockIndex;
pub use log::{Compress, Fetch, Log, LogOptions};
pub use lsn::{
    ClusterId, Epoch, InstanceId, InvalidLsn, LogId, Lsn, Micros, PAGE_BYTES, RunningHash, ShardId,
};
pub use scrub::{CorruptRange, Scrub, ScrubStep};
/// Shared with the driver of `outrigger-replica`; no API for embedders.
#[doc(hidden)]
pub use wal::combining_lock::CombiningLock;
pub use wal::{ReadOnlyWal, Reader, Wal, WalOptions};
pub use watermark::{Subscription, Wait, Watermark};
