//! Errors of the log.
//!
//! [`crate::format::BlockError`] describes an invalid block, and [`DiskError`] a failed disk
//! operation. The errors in this module describe what such a failure means for the log as a whole.

use crate::disk::method_choice::BACKEND_VARIABLE;
use crate::disk::{DiskError, FileId, UnknownBackend};
use crate::lsn::{Epoch, LogId, Lsn, RunningHash, ShardId};

/// Error of an operation on the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A disk operation failed.
    #[error(transparent)]
    Io(#[from] DiskError),
    /// An earlier write or sync failed, so the log accepts no more writes. Reopen it. Records that
    /// callers were waiting for may or may not be durable.
    #[error("an earlier disk error stopped the log; reopen it: {cause}")]
    Poisoned {
        /// The first error.
        cause: DiskError,
    },
    /// Bytes that were durable are corrupt. Nothing was changed; repair them from another replica.
    #[error(
        "{file} is corrupt at LSN {lsn}: {cause}. The log was durable up to {durable} \
         ({evidence}), so nothing was truncated; repair it from another replica, or restore a \
         backup"
    )]
    Corrupt {
        /// Segment file with the corrupt bytes.
        file: FileId,
        /// Start of the corrupt bytes.
        lsn: Lsn,
        /// Failed check, in words.
        cause: String,
        /// LSN up to which the log was durable.
        durable: Lsn,
        /// Source of `durable`, in words.
        evidence: &'static str,
    },
    /// A file does not belong in a log directory.
    #[error("{name} does not belong in a log directory: {cause}; move it away")]
    Foreign {
        /// File name.
        name: String,
        /// Reason, in words.
        cause: String,
    },
    /// A segment or clean-close mark belongs to another log.
    #[error(
        "{file} belongs to log {found}, not to {expected}; check whether a directory was copied \
         or swapped"
    )]
    WrongLog {
        /// File that names the other log.
        file: FileId,
        /// Expected log.
        expected: LogId,
        /// Log that the file names.
        found: LogId,
    },
    /// The log belongs to another shard.
    #[error(
        "this log belongs to shard {found}, not to shard {expected}; check whether a \
         directory was copied or swapped"
    )]
    WrongShard {
        /// Expected shard.
        expected: ShardId,
        /// Shard that the log names.
        found: ShardId,
    },
    /// The log belongs to a replica, and only the replica may write it. Nothing was changed.
    #[error(
        "{file} was written by a replica, so this log is not a standalone one; open it with \
         `Replica::open`, or read it with `Wal::read_only`"
    )]
    ReplicaLog {
        /// Segment that the replica wrote.
        file: FileId,
    },
    /// The log was written by a newer version of this program.
    #[error(
        "{file} has format version {found} at LSN {lsn}, which is newer than this release \
         supports ({known}); upgrade this program"
    )]
    NewerFormat {
        /// Segment file or clean-close mark.
        file: FileId,
        /// Start of the block.
        lsn: Lsn,
        /// Its format version.
        found: u16,
        /// Newest version that this program can read.
        known: u16,
    },
    /// A block or the clean-close mark uses a feature that this program does not know.
    #[error(
        "{file} at LSN {lsn}: {cause}; it was written by a newer release; upgrade this program"
    )]
    UnknownFeature {
        /// Segment file or clean-close mark.
        file: FileId,
        /// Start of the block.
        lsn: Lsn,
        /// Unknown feature, in words.
        cause: String,
    },
    /// A setting is invalid, or does not fit the existing log.
    #[error("{setting}: {cause}")]
    Config {
        /// Name of the setting.
        setting: &'static str,
        /// Problem, in words.
        cause: String,
    },
    /// The directory holds no log, and the caller did not ask to create one.
    #[error(
        "{directory} holds no log; check that its disk is mounted, or create the log explicitly"
    )]
    NoLog {
        /// Path of the directory.
        directory: String,
    },
    /// The record or batch is larger than the limit.
    #[error(
        "the record, or the batch with its framing, has {found} bytes; the limit of this log is \
         {limit} (a quarter of a segment, at most 16 MiB)"
    )]
    RecordTooLarge {
        /// Size in bytes; for a batch, with the framing of its records.
        found: u64,
        /// Limit in bytes, counted in the same way.
        limit: u64,
    },
    /// Too many appended bytes are not durable yet.
    #[error(
        "{pending} appended bytes are not durable yet, the limit is {limit}; wait and try again"
    )]
    Full {
        /// Appended bytes that are not durable yet.
        pending: u64,
        /// Limit in bytes.
        limit: u64,
    },
    /// The position is before the start of the log, because its segment was recycled.
    #[error("LSN {lsn} was recycled; the log starts at {start}")]
    Recycled {
        /// Requested position.
        lsn: Lsn,
        /// Start of the log.
        start: Lsn,
    },
    /// The position is neither the start nor the end of a record or block.
    #[error("LSN {lsn} is not the start of a {what}")]
    NotABoundary {
        /// Requested position.
        lsn: Lsn,
        /// Expected item: `record` or `block`.
        what: &'static str,
    },
    /// The truncation point lies among the records of one block, or after the end of the log.
    #[error("cannot truncate the log at {to}: {}", describe_nearest(*before, *after))]
    CannotTruncate {
        /// Requested truncation point.
        to: Lsn,
        /// Nearest earlier position that works; `None` if the records before `to` are committed.
        before: Option<Lsn>,
        /// Nearest later position that works; `None` if `to` is after the end of the log.
        after: Option<Lsn>,
    },
    /// The truncation would remove committed records.
    #[error("cannot truncate the log at {to}: it is committed up to {commit}")]
    BelowCommit {
        /// Requested truncation point.
        to: Lsn,
        /// Commit LSN of the log.
        commit: Lsn,
    },
    /// The running hash at the truncation point differs from the expected one, so the log holds
    /// another history.
    #[error(
        "cannot truncate the log at {lsn}: its running hash there is {found}, not \
         {expected}, so it holds another history"
    )]
    DivergedHistory {
        /// Requested truncation point.
        lsn: Lsn,
        /// Running hash at that position.
        found: RunningHash,
        /// Expected running hash.
        expected: RunningHash,
    },
    /// A received block does not continue the log.
    #[error("the block at {lsn} does not continue the log at {end} (epoch {epoch}): {cause}")]
    OutOfOrder {
        /// Start of the block.
        lsn: Lsn,
        /// End of the log.
        end: Lsn,
        /// Epoch of the log.
        epoch: Epoch,
        /// Reason, in words.
        cause: String,
    },
    /// This replica is not the primary, so nothing can be appended here.
    #[error("this replica is not the primary; append to the primary instead")]
    NotPrimary,
    /// The log is closed.
    #[error("the log is closed")]
    Closed,
    /// Another process has the directory open.
    #[error("{directory} is in use by another process{holder}; only one process may open it")]
    Locked {
        /// Path of the directory.
        directory: String,
        /// Process id as ` (1234)`, or empty if unknown.
        holder: String,
    },
}

fn describe_nearest(before: Option<Lsn>, after: Option<Lsn>) -> String {
    let cause = match after {
        Some(_) => "that would split records that were written together",
        None => "the log ends before that",
    };
    let nearest: Vec<String> = before.iter().chain(&after).map(Lsn::to_string).collect();
    format!("{cause}; truncate it at {}", nearest.join(" or "))
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

impl From<UnknownBackend> for Error {
    fn from(error: UnknownBackend) -> Self {
        Self::Config { setting: BACKEND_VARIABLE, cause: error.to_string() }
    }
}

impl Error {
    /// Returns whether the same call may succeed later without a repair.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Full { .. } => true,
            Self::Io(fault) => fault.shortage().is_some(),
            _ => false,
        }
    }

    /// Returns whether durable bytes are corrupt.
    #[must_use]
    pub const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. })
    }
}
