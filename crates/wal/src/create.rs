//! Creation of an empty log.
//!
//! The first segment is created atomically, and an existing log is never overwritten.

use crate::disk::{Dir, Disk, DiskExt, DiskOp, FileId};
use crate::error::Error;
use crate::format::{Block, is_segment_bytes};
use crate::lsn::{LogId, ShardId};

/// Properties of a new log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CreateOptions {
    /// Id of the log: random, and never used before.
    pub log: LogId,
    /// Shard that the log belongs to.
    pub shard: ShardId,
    /// Segment size, in bytes: a power of two from 1 MiB to 1 GiB.
    pub segment_bytes: u64,
}

impl CreateOptions {
    /// Returns the options of a log with this id, shard and segment size.
    #[must_use]
    pub const fn new(log: LogId, shard: ShardId, segment_bytes: u64) -> Self {
        Self { log, shard, segment_bytes }
    }
}

/// Creates an empty log: one segment of zeros.
///
/// The first block of a log stores its id. Until that block is written, only the caller's own
/// records (the control file) identify the log.
///
/// # Durability
/// The segment and its name are durable when this returns.
///
/// # Errors
/// - [`Error::Config`]: the segment size is invalid.
/// - [`Error::Foreign`]: the directory already holds a log.
/// - Disk errors.
pub fn create(disk: &mut dyn Disk, options: &CreateOptions) -> Result<(), Error> {
    create_with_blocks(disk, options, &[])
}

/// As [`create`], but writes the first blocks before the segment gets its name. An existing log
/// therefore always identifies itself.
pub(crate) fn create_with_blocks(
    disk: &mut dyn Disk,
    options: &CreateOptions,
    first: &[Block],
) -> Result<(), Error> {
    let segment_bytes = options.segment_bytes;
    if !is_segment_bytes(segment_bytes) {
        return Err(Error::Config {
            setting: "segment_bytes",
            cause: format!("{segment_bytes} is not a power of two from 1 MiB to 1 GiB"),
        });
    }

    let mut disk = disk.blocking();
    let (ours, _) = disk.list(Dir::Log)?;
    for file in ours {
        // A prepared file is left over from an interrupted creation.
        if !matches!(file, FileId::Prepared(_)) {
            return Err(Error::Foreign {
                name: file.name(),
                cause: "the directory of a new log must be empty".to_owned(),
            });
        }
    }

    let prepared = FileId::Prepared(0);
    disk.run(DiskOp::Create(prepared))?;
    disk.run(DiskOp::Zero { file: prepared, at: 0, len: segment_bytes })?;

    for block in first {
        let parts = vec![block.stored().clone()];
        disk.run(DiskOp::Write { file: prepared, at: block.lsn().0, parts, dsync: false })?;
    }

    // ORDER: the zeros and the file length are durable before the name marks the file as a segment.
    disk.publish(prepared, FileId::Segment(0))?;
    tracing::info!(log = %options.log, shard = %options.shard, segment_bytes, "created a log");
    Ok(())
}
