//! Errors of a rebuild.

use outrigger_net::CodecError;
use outrigger_wal::{DiskError, Epoch};

use crate::control::{ControlError, Identity};
use crate::store::StoreError;

/// Why a rebuild ended. Everything that was fetched stays, and the next attempt continues with it.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RebuildError {
    /// The disk failed.
    #[error(transparent)]
    Io(#[from] DiskError),
    /// A store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The fetched log is invalid.
    #[error("the fetched log is invalid: {0}")]
    Log(outrigger_wal::Error),
    /// The control file failed.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// A response of the source cannot be decoded.
    #[error("invalid response from the source: {0}")]
    Protocol(CodecError),
    /// The source refuses permanently.
    #[error("the source refuses the base backup: {0}")]
    Refused(String),
    /// A response of the source is inconsistent or was not requested.
    #[error("unexpected response from the source: {0}")]
    InvalidResponse(String),
    /// Fetched data repeatedly does not match its digest.
    #[error(
        "the fetched data repeatedly fails verification ({0}); check the disk of the source and \
         the network"
    )]
    ChecksumMismatch(String),
    /// The file of this name no longer has the hash with which the source's store wrote it.
    #[error("the file {0} of the source's store is corrupt: its checksum is wrong")]
    CorruptSourceFile(String),
    /// Two primaries have used the same epoch number.
    #[error(
        "ALARM: the source serves in epoch {theirs}, but this replica has accepted {ours}: two \
         primaries have used the same epoch number"
    )]
    EpochConflict {
        /// The epoch that this replica has accepted.
        ours: Epoch,
        /// The epoch of the source.
        theirs: Epoch,
    },
    /// The source is not the primary of [`RebuildPlan::source_epoch`](super::RebuildPlan).
    #[error("the source serves in epoch {found}, but the replica was compared with {expected}")]
    OtherEpoch {
        /// The epoch of the plan.
        expected: Epoch,
        /// The epoch of the source.
        found: Epoch,
    },
    /// The directory belongs to another replica.
    #[error(
        "the directory belongs to instance {} of shard {}, log {}, not to instance {} of shard \
         {}, log {}; check its path",
        found.instance, found.shard, found.log, expected.instance, expected.shard, expected.log
    )]
    IdentityMismatch {
        /// Identity of the directory.
        found: Box<Identity>,
        /// Identity of the replica that is to be rebuilt.
        expected: Box<Identity>,
    },
    /// The file with the progress of the rebuild is corrupt.
    #[error(
        "the file `rebuild` is corrupt, so the progress of the rebuild is unknown; if the \
         control file, `wal/` and `store/` all exist, or none of them does, delete the file and \
         start the rebuild again"
    )]
    CorruptStateFile,
    /// Another release began the rebuild, and wrote its file with this version.
    #[error(
        "the file `rebuild` was written by a newer or an older release, with version {0}; finish \
         the rebuild with that release"
    )]
    UnknownStateFile(u16),
}

impl From<outrigger_wal::Error> for RebuildError {
    fn from(error: outrigger_wal::Error) -> Self {
        Self::Log(error)
    }
}

impl From<CodecError> for RebuildError {
    fn from(error: CodecError) -> Self {
        Self::Protocol(error)
    }
}
