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
//! Records are stored and replicated in [`Block`]s. You need those only for the replication stream of
//! `outrigger-net`.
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
mod disk;
mod error;
mod format;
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

pub use append::{DurableRange, LsnRange};
pub use cluster_id::ClusterId;
pub use disk::{
    Backend, Dir, DiskError, FileId, MethodConstraints, Shortage, SyncMode, UnknownBackend,
    WriteMethod,
};
pub use error::Error;
pub use format::compress::Compress;
pub use format::{
    Block, BlockBuilder, BlockError, EpochEntry, MIN_SEGMENT_BYTES, Record, RecordError,
    RecordFlag, RecordRef, Records, Seal,
};
pub use log::LogOptions;
pub use lsn::{Epoch, InstanceId, InvalidLsn, LogId, Lsn, Micros, RunningHash, ShardId};
pub use recover::{DurableMark, RecoveredLog, SavedRange};
pub use salvage::{Continuity, Gap, Part, Run, SalvageReport};
pub use scrub::CorruptRange;
pub use verify::{Finding, TornTail, VerifyReport};
pub use wal::{DurableWait, ReadOnlyWal, Reader, Wal, WalOptions};
pub use watermark::Subscription;

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    pub use crate::append::{AppendEpoch, Appender};
    pub use crate::buffer_pool::BufferPool;
    pub use crate::create::{CreateOptions, create};
    pub use crate::group_wait::{GroupWait, LogDriver};
    pub use crate::index::BlockIndex;
    pub use crate::log::{Fetch, Log, decode_blocks};
    pub use crate::lsn::PAGE_BYTES;
    pub use crate::platform::is_portable_forced;
    pub use crate::recover::{
        CorruptionPolicy, DurabilityEvidence, KnownLog, RecoverOptions, recover,
    };
    pub use crate::salvage::salvage;
    pub use crate::scrub::{Scrub, ScrubStep};
    pub use crate::verify::{VerifyOptions, scan_blocks, verify};
    pub use crate::wal::combining_lock::CombiningLock;
    pub use crate::watermark::{Wait, Watermark};

    pub mod disk {
        pub use crate::disk::{
            BlockingDisk, CONTROL_NAMES, CONTROL_NEW_NAME, DirLock, Disk, DiskExt, DiskOp,
            DiskOutput, InlineDisk, LOCK_NAME, LockError, NEW_DISK_NAME, OpId, OpenDirectory,
            PROBE_NAME, PlainDisk, PlainOptions, Probe, REBUILD_NAME, REBUILD_NEW_NAME, Retries,
            VOLUME_DIR, check_key, choose_method, create_private, evict, free_bytes, is_log_entry,
            is_mount_point, is_volume_entry, link, make_dir, move_to, private_options, read_ahead,
            remove_all, replace, write_private,
        };
        #[cfg(feature = "testing")]
        pub use crate::disk::{MemoryDisk, Page, SparseBytes};
    }

    pub mod format {
        pub use crate::format::{
            BlockHeader, CLEAN_MARK_BYTES, COMPRESSION_NONE, COMPRESSION_ZSTD, CleanMark,
            CompressingSealer, DEFAULT_SEGMENT_BYTES, EpochBegin, HEADER_BYTES, Kind, MAGIC,
            MAX_BLOCK_BYTES, MAX_RECORD_BYTES, MAX_SEGMENT_BYTES, OpenMark, SegmentHead,
            is_segment_bytes, max_record_bytes, record_frame_bytes,
        };
    }
}
