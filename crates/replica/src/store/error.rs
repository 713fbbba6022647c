//! Errors of a store.
//!
//! Errors can be cloned, so that a failed store can return the same error from every later call.

use std::path::{Path, PathBuf};

use outrigger_net::CodecError;
use outrigger_wal::{DiskError, Lsn, Shortage};

use crate::panic::{Panic, catch_panic};

/// An error of a [`StateStore`](super::StateStore).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The caller's run of records breaks the contract. Nothing of it was applied.
    #[error("invalid run of records at LSN {lsn}: {fault}; nothing was applied")]
    InvalidRun {
        /// Start of the record where the violation was found.
        lsn: Lsn,
        /// The violation.
        fault: RunError,
    },
    /// The disk or the files of the store failed.
    #[error(
        "{path}: {operation} failed: {cause}; the store accepts no more changes: restart the \
         instance (it replays the log from the last checkpoint), or rebuild this replica if the \
         files are corrupt"
    )]
    Io {
        /// Directory of the store.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// Message of the underlying error.
        cause: String,
    },
    /// The store's disk is full. No data is lost, and the same call succeeds once there is space.
    #[error("{path}: {operation} failed because the disk is full ({cause}); free some space")]
    DiskFull {
        /// Directory of the store.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// Message of the underlying error.
        cause: String,
    },
    /// The operating system lacks descriptors, memory or threads for the moment. The call is
    /// repeated, as after [`Self::DiskFull`].
    ///
    /// Return this only if repeating the call is safe: never after a failed write or fsync, or with
    /// a record applied in part. [`Shortage::of`] recognizes the errors of the operating system.
    #[error("{path}: {operation} has to wait, because {shortage}")]
    TryAgain {
        /// The file, or the directory of the store.
        path: PathBuf,
        /// The operation that was refused.
        operation: &'static str,
        /// What was lacking.
        shortage: Shortage,
    },
    /// A newer release wrote the store's directory.
    #[error(
        "{path}: store format {found} is newer than this release supports; upgrade this replica"
    )]
    NewerFormat {
        /// Directory of the store.
        path: PathBuf,
        /// Format version of the directory.
        found: u16,
    },
    /// A newer release of the embedder's program wrote the state, in a shape that this one might
    /// misread.
    #[error(
        "{path}: the state has version {found}, but this program reads only up to version \
         {supported}; run a newer release of the program"
    )]
    NewerState {
        /// The snapshot, or the directory of the store.
        path: PathBuf,
        /// The version of the stored state.
        found: u32,
        /// The version that this program declares.
        supported: u32,
    },
    /// This kind of store does not support the operation.
    #[error("this store cannot {what}")]
    Unsupported {
        /// The unsupported operation, as a verb phrase.
        what: &'static str,
    },
    /// Data of the store is corrupt.
    #[error("{place} is corrupt: {what}; rebuild this replica")]
    Corrupt {
        /// The corrupt file or directory, or the origin of the corrupt data.
        place: String,
        /// Description of the corruption.
        what: String,
    },
    /// The state was encoded, but the result does not decode to the same state. The store is
    /// unchanged and remains usable, with its previous checkpoint.
    #[error(
        "a snapshot of the state cannot be read back: {reason}; the previous snapshot and the log \
         after it are kept, and the log grows until the state or its encoding is corrected"
    )]
    UnreadableSnapshot {
        /// What went wrong when the state was encoded or decoded.
        reason: String,
    },
    /// The directory of a state machine has a database that no node has created. None of its rows
    /// were changed.
    #[error(
        "{path}: the database was not created by a node, so other replicas would lack its rows; \
         move it away, and import it when you bootstrap the group"
    )]
    ForeignDatabase {
        /// Directory of the store.
        path: PathBuf,
    },
    /// The value of an external state machine has data that this node has not put there. The value
    /// is unchanged.
    #[error(
        "the state machine is not empty, and this node has no record of having filled it; if its \
         data is a copy that the other replicas have too, as after this node's directory was \
         wiped, empty it; otherwise bootstrap a new group from it with `import_value`"
    )]
    ForeignValue,
    /// An external state machine could not be restored or reset. It may hold a part of the state.
    #[error("the state machine cannot be restored: {cause}")]
    RestoreFailed {
        /// The message of its error or panic.
        cause: String,
    },
    /// A command cannot be decoded, or applying it has failed or panicked.
    #[error("cannot apply the record at LSN {lsn}: {cause}")]
    Command {
        /// Start of the command's record.
        lsn: Lsn,
        /// What went wrong.
        cause: String,
    },
    /// A [`FingerprintJob`](super::FingerprintJob) was stopped, because nobody needs its result.
    #[error("the fingerprint was cancelled")]
    Cancelled,
    /// The store is closed for the moment, which is no fault of its own.
    #[error("the store is being reopened, because its epoch has ended")]
    Reopening,
    /// A call of the store has panicked.
    #[error("the store panicked: {0}")]
    Panicked(Panic),
    /// An error of an embedder's own store.
    #[error("{cause}")]
    Other {
        /// Message that says what failed, where and why.
        cause: String,
    },
    /// Data is intact, but has a format that this release does not read. Unlike [`Self::Corrupt`],
    /// this never causes a rebuild.
    #[error("{place} is intact, but cannot be read: {what}; run the release that wrote it")]
    UnknownFormat {
        /// The file, directory or record.
        place: String,
        /// What is known about its format.
        what: String,
    },
    /// The node holds back a command that has failed before. Nothing of the run was applied, and the
    /// call is repeated.
    #[error("it has stopped before the failing command at LSN {lsn}")]
    Held {
        /// Start of the command's record.
        lsn: Lsn,
    },
    /// A slow read is using the state, which is no fault. Nothing of the run was applied, and `apply`
    /// is called again shortly. A node admits no new read meanwhile.
    #[doc(hidden)]
    #[error("commands wait for a read of the state")]
    BeingRead,
}

impl StoreError {
    /// Returns the error for data whose format version is not the `known` one.
    #[doc(hidden)]
    #[must_use]
    pub fn other_version(path: &Path, found: u8, known: u8) -> Self {
        if found > known {
            return Self::NewerFormat { path: path.to_owned(), found: found.into() };
        }

        let what = CodecError::UnknownVersion { found, known }.to_string();
        Self::UnknownFormat { place: path.display().to_string(), what }
    }

    /// Wraps the error of a storage that the engine does not know.
    ///
    /// Only the message is kept. It is formatted with `{:#}`, so that an error of `anyhow` or
    /// `eyre` includes its causes.
    pub fn other(error: impl std::fmt::Display) -> Self {
        Self::Other { cause: format!("{error:#}") }
    }

    /// Wraps the error of a file, as [`Self::DiskFull`] if there was no space, as
    /// [`Self::TryAgain`] if there was no free descriptor, and as [`Self::Corrupt`] if its data was
    /// invalid or too short.
    ///
    /// A lack of memory becomes [`Self::Io`], because the error may be that of a write or an fsync.
    /// If it is that of an open, return [`Self::TryAgain`] yourself.
    pub fn io(path: &Path, operation: &'static str, error: &std::io::Error) -> Self {
        use std::io::ErrorKind::{InvalidData, QuotaExceeded, StorageFull, UnexpectedEof};

        if let Some(fault) = error.get_ref().and_then(|inner| inner.downcast_ref::<DiskError>()) {
            return fault.clone().into();
        }

        let path = path.to_owned();
        if let Some(shortage @ Shortage::Descriptors) = Shortage::of(error) {
            return Self::TryAgain { path, operation, shortage };
        }

        let cause = error.to_string();
        match error.kind() {
            StorageFull | QuotaExceeded => Self::DiskFull { path, operation, cause },
            InvalidData | UnexpectedEof => {
                Self::Corrupt { place: path.display().to_string(), what: cause }
            }
            _ => Self::Io { path, operation, cause },
        }
    }

    /// Calls a store, and turns a panic into [`Self::Panicked`].
    ///
    /// # Errors
    /// `call` has failed or panicked.
    #[doc(hidden)]
    pub fn catch<T, E: From<Self>>(call: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        catch_panic(call).map_err(Self::Panicked)?
    }

    /// Returns whether the caller's run was invalid. The store is unchanged in that case.
    #[must_use]
    pub const fn is_invalid_run(&self) -> bool {
        matches!(self, Self::InvalidRun { .. })
    }

    /// Returns whether a replica repeats the call of `apply` that has ended with this error.
    pub(crate) const fn is_temporary(&self) -> bool {
        self.shortage().is_some() || matches!(self, Self::Held { .. })
    }

    /// Returns what the operating system lacked, if that was the cause. The store is intact then,
    /// and the call is repeated.
    #[must_use]
    pub const fn shortage(&self) -> Option<Shortage> {
        match self {
            Self::DiskFull { .. } => Some(Shortage::DiskSpace),
            Self::TryAgain { shortage, .. } => Some(*shortage),
            _ => None,
        }
    }
}

impl From<DiskError> for StoreError {
    fn from(fault: DiskError) -> Self {
        match fault {
            DiskError::Refused { file, operation, shortage } => {
                Self::TryAgain { path: file.into(), operation, shortage }
            }
            DiskError::NoSpace { file, operation } => {
                let cause = "no space is left".to_owned();
                Self::DiskFull { path: file.into(), operation, cause }
            }
            DiskError::Failed { file, operation, cause } => {
                Self::Io { path: file.into(), operation, cause }
            }
            fault => Self::other(fault),
        }
    }
}

/// How a run of records breaks the contract of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The run contains a void record, which the caller must leave out.
    #[error("it contains a void record")]
    Void,
    /// Records overlap or are out of order.
    #[error("its records are not in LSN order")]
    Order,
    /// The last batch is incomplete.
    #[error("it ends inside a batch")]
    IncompleteBatch,
    /// A batch of the run is already applied in part.
    #[error("it contains a batch that is already applied in part")]
    PartlyAppliedBatch,
    /// An LSN exceeds 2^62, the largest that a store supports.
    #[error(
        "it contains an LSN that is larger than a store supports (at most {})",
        super::run::MAX_LSN
    )]
    LsnTooLarge,
}
