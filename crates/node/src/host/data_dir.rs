//! Creation of a data directory.
//!
//! Creation never overwrites existing files, except those left by an interrupted creation, which
//! can be retried after any step. A retry keeps the instance id, because other processes may
//! already know it.

use std::fs::DirEntry;
use std::path::Path;

use outrigger_replica::internals::layout::{Cleanup, INIT_MARKER, KEPT_PREFIX, OWNER_MARKER};
use outrigger_replica::internals::{DataPart, create_seeded_log};
use outrigger_replica::{Identity, Replica};
use outrigger_wal::internals::disk::{make_dir, remove_all};
use outrigger_wal::{DiskError, InstanceId, Lsn, RunningHash};

use super::ownership;
use super::replica_dir::{ReplicaDir, read_identity};
use crate::error::Error;
use crate::process::replica_error;

impl ReplicaDir {
    /// Creates a replica, if the directory is empty or has an unfinished creation of the same
    /// instance. Nothing happens if the replica exists already.
    ///
    /// # Errors
    /// The directory holds other files, or cannot be read or written.
    pub fn init(&mut self, identity: Identity) -> Result<(), Error> {
        if prepare(self, identity.instance)? {
            self.init_in_place(identity)?;
        }
        Ok(())
    }

    /// Creates a replica beside whatever else the directory holds. Only a blank log is replaced, so
    /// the call can be repeated after a crash, and refuses a replica that has lost its control file.
    ///
    /// A node needs no more than this, because its vote proves that the directory is its own. The
    /// marker of [`init`](Self::init) would allow the next start to delete the log and the store.
    pub(crate) fn init_in_place(&mut self, identity: Identity) -> Result<(), Error> {
        Replica::init_locked(&self.lock, identity)
            .map_err(|error| replica_error(self.path(), error))
    }

    /// Creates a replica around an imported store that is durable at `start`. The directory must
    /// have no control file. The call can be repeated after a crash.
    pub(crate) fn init_imported(&mut self, identity: Identity, start: Lsn) -> Result<(), Error> {
        create_seeded_log(&self.lock, identity, start, RunningHash(identity.log.0 | 1))
            .map_err(|error| replica_error(self.path(), error))
    }

    /// Creates a replica around the store that a restore has staged in the directory. The call can
    /// be repeated after a crash.
    ///
    /// Needs the feature `archive`.
    ///
    /// # Errors
    /// Nothing is staged, or the disk fails.
    #[cfg(feature = "archive")]
    pub fn init_restored(&mut self, identity: Identity) -> Result<(), Error> {
        Ok(outrigger_archive::internals::restore::create_replica(&self.lock, identity)?)
    }

    /// Replaces the marker of an unfinished creation by that of the owner.
    pub(super) fn finish_init(&mut self) -> Result<(), Error> {
        // The control file is proof enough to start, as on a full disk.
        if let Err(error) = self.record_owner() {
            tracing::warn!(%error, "the directory has no marker of its owner; the next start retries");
        }
        remove_entry(&self.path().join(INIT_MARKER))
    }

    /// Writes the marker of the owner, unless it is there.
    pub(super) fn record_owner(&mut self) -> Result<(), Error> {
        let dir = self.path();
        match ownership::directory_owner(dir) {
            Some(owner) if ownership::read_marker(dir, OWNER_MARKER) != Some(owner) => {
                ownership::write_owner_marker(dir, OWNER_MARKER, owner)
            }
            _ => Ok(()),
        }
    }
}

/// Marks and empties the directory. Returns `false` if it already holds the replica.
fn prepare(locked: &ReplicaDir, wanted: InstanceId) -> Result<bool, Error> {
    let dir = locked.path();
    let unreadable = |cause| Error::file("cannot be read", dir, cause);

    let marker_id = ownership::read_marker(dir, INIT_MARKER);
    if marker_id.is_some() && read_identity(dir)?.is_some() {
        return Ok(false);
    }

    // An agent repeats `--init` at each start until the replica is in sync.
    if Replica::read_identity(dir).is_ok_and(|found| found.instance == wanted) {
        return Ok(false);
    }
    if let Some(marker_id) = marker_id
        && wanted != marker_id
    {
        return Err(Error::path(
            dir,
            format!("already holds an unfinished initialisation of instance {marker_id}"),
            "remove the directory, or choose another one",
        ));
    }

    // What stays when an earlier generation is set aside belongs to the same instance.
    let entries = ownership::directory_entries(dir).map_err(unreadable)?;
    let is_set_aside =
        |entry: &DirEntry| entry.file_name().to_string_lossy().starts_with(KEPT_PREFIX);
    let is_successor = ownership::directory_owner(dir) == Some(wanted)
        && entries.iter().any(is_set_aside)
        && (marker_id.is_some() || DataPart::log(dir).is_vacant());

    for entry in entries {
        let name = entry.file_name();
        let is_partial = name.to_str().is_some_and(|name| Cleanup::RepeatedCreation.covers(name));
        let unfinished = marker_id.is_some() && is_partial;
        if !unfinished && !ownership::is_without_data(&entry) && !is_successor {
            return Err(Error::path(
                dir,
                "is not empty",
                "open it without initialising it, or choose another directory",
            ));
        }
    }

    if marker_id.is_none() {
        ownership::write_owner_marker(dir, INIT_MARKER, wanted)?;
        return Ok(true);
    }

    locked.claim_volumes()?;
    for part in DataPart::both(dir) {
        part.clear().map_err(removal_error)?;
    }
    for name in Cleanup::RepeatedCreation.after_parts() {
        remove_entry(&dir.join(name))?;
    }
    Ok(true)
}

/// Durably removes a file or a directory, if it exists. The caller must know that it owns it.
pub fn remove_entry(path: &Path) -> Result<(), Error> {
    remove_all(path).map_err(removal_error)
}

fn removal_error(cause: DiskError) -> Error {
    Error::system("cannot remove a file", cause, "check its owner and disk")
}

/// Creates a directory with mode 0700, and its parents, durably. Existing directories are left as
/// they are.
pub fn create_dir(dir: &Path) -> Result<(), Error> {
    make_dir(dir).map_err(|error| {
        Error::system(
            "the directory cannot be created",
            error,
            "check the path and its permissions",
        )
    })
}
