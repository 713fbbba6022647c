//! Errors of archiving and restoring.

use std::path::Path;

use outrigger_replica::{ReplicaError, StoreError, VolumeError};
use outrigger_wal::DiskError;
use outrigger_wal::internals::disk::LockError;

pub(crate) type Result<T> = std::result::Result<T, ArchiveError>;

pub(crate) const COLD: &str =
    "is in cold storage (restore it there, and remove the lifecycle rule that moved it)";

/// An error of archiving or restoring.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// A URL, a key file or a name is not usable.
    #[error("{0}")]
    Config(String),
    /// The URL names an object store, and this build has no clients for those.
    #[error("{url} needs the feature `cloud`, which this program was built without")]
    NeedsCloud {
        /// The URL of the archive.
        url: String,
    },
    /// A request failed. A write may still take effect.
    #[error("the archive is not available: {0}; check its address, credentials and free space")]
    Unavailable(String),
    /// Retention cannot delete what has expired. Uploads do not depend on that.
    #[error("only retention fails, because expired objects cannot be deleted: {0}")]
    Undeletable(String),
    /// The location has no archive.
    #[error(
        "there is no archive at this location; check the URL, and mount a directory on all hosts"
    )]
    NoArchive,
    /// The archive at this location has disappeared. It is not recreated automatically.
    #[error("the archive has vanished; mount it again, or archive to another URL")]
    Vanished,
    /// Another cluster writes to this archive.
    #[error("the archive belongs to another cluster; give each cluster a URL of its own")]
    Foreign,
    /// A later generation of this cluster writes to the archive.
    #[error(
        "a later generation of this cluster writes to the archive, so this host was named as lost; \
         stop its processes, and recover its replicas from the new generation"
    )]
    Superseded,
    /// The archive belongs to this shard, but holds a different history.
    #[error(
        "the archive has commits that this primary lacks: a copy of the cluster's disks runs, or \
         they went back in time. Stop the copy; if this error stays, archive to another URL"
    )]
    Diverged,
    /// An object is intact, but none of the given keys decrypts it.
    #[error("wrong key: {0}")]
    WrongKey(String),
    /// An object is missing, or is not what was written.
    #[error(
        "the archive is corrupt: {object} {cause}; a verification of the archive shows what is left"
    )]
    Corrupt {
        /// Its name below the archive's URL.
        object: String,
        /// What is wrong with it.
        cause: String,
    },
    /// The archive does not contain the requested state.
    #[error("{0}")]
    NotRestorable(String),
    /// The local log or local files cannot be used.
    #[error("{0}")]
    Local(String),
    /// The operating system lacked the descriptors, the memory or a thread for local work.
    #[error(transparent)]
    Refused(DiskError),
    /// The local store has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An object is intact, but has a format that this release does not read.
    #[error("the archive's object {object} {cause}; use the release that wrote it")]
    UnknownFormat {
        /// Its name below the archive's URL.
        object: String,
        /// What is known about its format.
        cause: String,
    },
    /// An object is in cold storage, from which it has to be restored before it can be read.
    #[error("the archive is not available: {object} {COLD}")]
    Cold {
        /// Its name below the archive's URL.
        object: String,
    },
    /// A group has no archive at its location, and creates one only when it is told to.
    #[error(
        "the archive is missing; mount it on this host, and check the URL. If it is new, or was \
         deleted on purpose, create it with the command `group begin-archive`"
    )]
    Missing,
}

impl ArchiveError {
    /// Returns the name of the object that is missing or corrupt.
    pub(crate) fn object(&self) -> Option<&str> {
        if let Self::Corrupt { object, .. } = self { Some(object) } else { None }
    }

    pub(crate) fn corrupt(object: &str, cause: impl Into<String>) -> Self {
        Self::Corrupt { object: object.to_owned(), cause: cause.into() }
    }

    pub(crate) fn local(cause: impl std::fmt::Display) -> Self {
        Self::Local(cause.to_string())
    }

    pub(crate) fn file(path: &Path) -> impl Fn(std::io::Error) -> Self {
        move |cause| match DiskError::of_open(path, "using it", &cause) {
            refused @ DiskError::Refused { .. } => Self::Refused(refused),
            _ => Self::Local(format!("{}: {cause}; check the path and the disk", path.display())),
        }
    }

    pub(crate) fn disk(fault: DiskError) -> Self {
        match fault {
            DiskError::Refused { .. } => Self::Refused(fault),
            _ => Self::local(fault),
        }
    }

    pub(crate) fn lock(error: LockError) -> Self {
        match error {
            LockError::Failed { dir, cause } => Self::file(Path::new(&dir))(cause),
            error => Self::local(error),
        }
    }

    pub(crate) fn volume(error: VolumeError) -> Self {
        match error {
            VolumeError::Disk(fault) => Self::disk(fault),
            error => Self::local(error),
        }
    }

    pub(crate) fn replica(error: ReplicaError) -> Self {
        match error {
            ReplicaError::Disk(fault)
            | ReplicaError::Control { cause: outrigger_replica::ControlError::Io(fault), .. } => {
                Self::disk(fault)
            }
            error => Self::local(error),
        }
    }
}
