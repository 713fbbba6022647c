//! Errors of opening, using and closing a replica.

use std::io;

use outrigger_wal::internals::disk::LockError;
use outrigger_wal::{DiskError, Shortage};

use crate::control::ControlError;
use crate::data_part::VolumeError;
use crate::store::StoreError;

/// Error of a replica.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// This replica is not the serving primary. Append there.
    #[error("this replica does not serve as primary; use the one that its status names")]
    NotPrimary,
    /// Part of the log is corrupt on every replica. Writes are refused until an administrator has
    /// intervened.
    #[error("this replica is read-only: {0}")]
    ReadOnly(String),
    /// The directory already contains an instance.
    #[error("{directory} is not empty; create the instance in an empty directory")]
    Exists {
        /// The path of the replica's directory.
        directory: String,
    },
    /// A rebuild has begun in the directory, and has to be finished before the replica can open.
    #[error(
        "{directory}: the rebuild of this replica is not complete, so it cannot start; run \
         the rebuild again"
    )]
    Rebuilding {
        /// The path of the replica's directory.
        directory: String,
    },
    /// Another process uses the directory.
    #[error("{0}")]
    Locked(String),
    /// The control file is missing or unusable.
    #[error("{directory}: {cause}")]
    Control {
        /// The path of the replica's directory.
        directory: String,
        /// What is wrong with the file.
        cause: ControlError,
    },
    /// The volume of the log or of the store cannot be used.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The log failed.
    #[error("{0}")]
    Log(outrigger_wal::Error),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store is ahead of the log. One of them belongs to another instance or was restored from
    /// an old state.
    #[error(
        "the store has applied records up to {applied}, but the log ends at {end}; rebuild \
         this replica"
    )]
    StoreAhead {
        /// The LSN up to which the store has applied records.
        applied: outrigger_wal::Lsn,
        /// The end of the log.
        end: outrigger_wal::Lsn,
    },
    /// The operating system refused an operation, such as listening or starting a thread.
    #[error("{doing} failed: {cause}")]
    System {
        /// The operation that failed.
        doing: String,
        /// The operating system's error message.
        cause: String,
        /// What the operating system lacked, if that was the cause.
        shortage: Option<Shortage>,
    },
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A read did not reach the requested state in time.
    #[error("the requested state was not applied here within {} ms",  waited.as_millis())]
    Timeout {
        /// The time that the read waited.
        waited: std::time::Duration,
    },
    /// A read refers to a write that was lost in a failover.
    #[error(
        "the write that ended at {end} in epoch {epoch} was lost in a failover; write it again"
    )]
    LostWrite {
        /// The epoch of the write.
        epoch: outrigger_wal::Epoch,
        /// The end of the write.
        end: outrigger_wal::Lsn,
    },
    /// A read refers to a write whose epoch is not in the epoch table.
    #[error(
        "the write that ended at {end} belongs to epoch {epoch}, which is too old to check, or of \
         another cluster, as after a restore; it may well be here, so read without its token"
    )]
    UnknownWrite {
        /// The epoch of the write.
        epoch: outrigger_wal::Epoch,
        /// The end of the write.
        end: outrigger_wal::Lsn,
    },
    /// The replica was closed, but its last records were not committed in time. They are in doubt:
    /// another primary may lack them.
    #[error(
        "the records from {from} to {to} were not committed before the replica was closed; \
         compare the state of the next primary with what they wrote"
    )]
    InDoubt {
        /// The commit LSN.
        from: outrigger_wal::Lsn,
        /// The end of the last record.
        to: outrigger_wal::Lsn,
    },
    /// The replica has failed or was closed.
    #[error("the replica is down: {0}")]
    Down(String),
}

impl ReplicaError {
    pub(crate) fn system(doing: impl Into<String>, cause: &io::Error) -> Self {
        Self::System {
            doing: doing.into(),
            cause: cause.to_string(),
            shortage: Shortage::of(cause),
        }
    }

    pub(crate) fn no_thread(doing: impl Into<String>, cause: &io::Error) -> Self {
        let shortage = Some(Shortage::Threads);
        Self::System { doing: doing.into(), cause: cause.to_string(), shortage }
    }
}

impl From<LockError> for ReplicaError {
    fn from(error: LockError) -> Self {
        match &error {
            LockError::Failed { dir, cause } if Shortage::of(cause).is_some() => {
                Self::system(format!("locking {dir}"), cause)
            }
            _ => Self::Locked(error.to_string()),
        }
    }
}

impl From<outrigger_wal::Error> for ReplicaError {
    fn from(error: outrigger_wal::Error) -> Self {
        Self::Log(error)
    }
}
