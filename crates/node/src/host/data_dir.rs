//! Creation of a data directory.
//!
//! Creation never overwrites existing files, except those left by an interrupted creation, which
//! can be retried after any step. A retry keeps the instance id, because other processes may
//! already know it.

use std::fs::DirEntry;
use std::path::Path;

use outrigger_replica::{ControlError, DataPart, Identity, Replica, ReplicaError, claim_volumes};
use outrigger_wal::InstanceId;
use outrigger_wal::disk::{DirLock, DiskError, make_dir, remove_all};

use super::ownership::{self, INIT_MARKER, OWNER_MARKER};
use crate::error::Error;
use crate::process::replica_error;

/// The beginning of the name under which the files of an earlier generation are kept.
pub(crate) const SET_ASIDE_PREFIX: &str = "set-aside.";

/// Entries that exist before the control file does. Until then they hold nothing that was
/// acknowledged.
const PARTIAL_ENTRIES: [&str; 3] = ["wal", "store", "control-new"];

/// Creates a replica in a directory that is missing, empty, or has an unfinished creation of the
/// same instance. Nothing happens if the replica exists already.
///
/// # Errors
/// The directory holds other files, is in use, or cannot be created or read.
pub fn create_data_dir(dir: &Path, identity: Identity) -> Result<(), Error> {
    if prepare(dir, identity.instance)? {
        Replica::init(dir, identity).map_err(|error| replica_error(dir, error))?;
    }
    Ok(())
}

/// Marks and empties the directory. Returns `false` if it already holds the replica.
fn prepare(dir: &Path, wanted: InstanceId) -> Result<bool, Error> {
    create_dir(dir)?;
    let unreadable = |cause| Error::file("cannot be read", dir, cause);

    // Not even the lock file is written into a directory of unrelated files.
    ownership::check_available(dir, ownership::directory_owner(dir))?;
    let _lock = DirLock::acquire(dir)?;
    let marker_id = ownership::read_marker(dir, INIT_MARKER);
    if marker_id.is_some() && has_control_file(dir)? {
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
        |entry: &DirEntry| entry.file_name().to_string_lossy().starts_with(SET_ASIDE_PREFIX);
    let is_successor = ownership::directory_owner(dir) == Some(wanted)
        && entries.iter().any(is_set_aside)
        && (marker_id.is_some() || DataPart::log(dir).is_vacant());

    for entry in entries {
        let name = entry.file_name();
        let unfinished = marker_id.is_some() && PARTIAL_ENTRIES.iter().any(|ours| name == *ours);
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

    claim_volumes(dir)?;
    for part in DataPart::both(dir) {
        part.clear().map_err(removal_error)?;
    }
    remove_entry(&dir.join("control-new"))?;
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

/// Replaces the marker of an unfinished `--init` by that of the owner. The caller must hold the
/// lock of the directory.
pub fn finish_data_dir(dir: &Path) -> Result<(), Error> {
    if let Some(owner) = ownership::directory_owner(dir)
        && ownership::read_marker(dir, OWNER_MARKER) != Some(owner)
        && let Err(error) = ownership::write_owner_marker(dir, OWNER_MARKER, owner)
    {
        // The control file is proof enough to start, as on a full disk.
        tracing::warn!(%error, "the directory has no marker of its owner; the next start retries");
    }
    remove_entry(&dir.join(INIT_MARKER))
}

/// Returns 128 random bits.
pub fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        let cause = error.to_string();
        Error::system("no random numbers are available", cause, "check the system's random source")
    })?;
    Ok(u128::from_le_bytes(bytes))
}

fn has_control_file(dir: &Path) -> Result<bool, Error> {
    match Replica::read_identity(dir) {
        Err(ReplicaError::Control { cause: ControlError::Missing, .. }) => Ok(false),
        Err(error) => Err(replica_error(dir, error)),
        Ok(_) => Ok(true),
    }
}
