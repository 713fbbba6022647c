//! Bootstraps a group from existing data.
//!
//! As with a restore, only the first peer reads the data, and the other nodes fetch the state from
//! it. The import works on a copy, so the original is never modified. The exception is a value that
//! the application owns: it becomes the node's, but only once its copy is the state of a group.

use std::path::{Path, PathBuf};

use outrigger_replica::Identity;
use outrigger_replica::internals::{DataPart, seeded_log_start};
use outrigger_wal::internals::disk::remove_all;
use outrigger_wal::{DiskError, Lsn};

use super::directory::bootstrap_dir;
use crate::error::Error;
use crate::host::ReplicaDir;
use crate::state_machine::ReplicatedState;
use crate::state_machine::external::markers::Markers;

/// The LSN of an imported state.
const START: Lsn = seeded_log_start(Lsn::ZERO);

/// Returns the directory that holds the copy. It remains after the store has been moved out of it,
/// so that a node that crashes then still knows that its log must begin at [`START`].
pub(crate) fn staging(dir: &Path) -> PathBuf {
    bootstrap_dir(dir).join("import")
}

/// Copies the initial state of a new group. After an interruption, the next call starts over.
pub(crate) fn stage<S: ReplicatedState>(
    from: &Path,
    dir: &Path,
    options: &S::Options,
) -> Result<(), Error> {
    clear_staging(dir)?;
    S::import(from, &staging(dir).join("store"), START, options).map_err(|error| {
        Error::path(from, format_args!("cannot be imported: {error}"), "").with_inner(error)
    })
}

/// As [`stage`], with the application's value as the initial state.
pub(crate) fn stage_value<S: ReplicatedState>(dir: &Path, value: &S::Options) -> Result<(), Error> {
    clear_staging(dir)?;
    S::import_value(&staging(dir), START, value).map_err(|error| {
        Error::path(dir, format_args!("the value cannot be imported: {error}"), "")
            .with_inner(error)
    })
}

fn clear_staging(dir: &Path) -> Result<(), Error> {
    if !DataPart::store(dir).is_vacant() {
        let advice = "an import overwrites nothing, so choose an empty directory";
        return Err(Error::path(dir, "has a store from a start without `import`", advice));
    }
    remove_all(&staging(dir)).map_err(disk_error)
}

/// Creates the replica of the first primary from what [`stage`] has copied. Returns `false` if
/// there is no import. The call can be repeated after a crash.
pub(crate) fn create_replica(locked: &mut ReplicaDir, identity: Identity) -> Result<bool, Error> {
    let dir = &locked.path().to_owned();
    if !staging(dir).exists() {
        return Ok(false);
    }

    // After a crash, the store may already have been moved.
    let store = staging(dir).join("store");
    if store.exists() {
        DataPart::store(dir).move_in(&store).map_err(disk_error)?;
    }

    // ORDER: once the log exists, nobody looks at the staging directory again.
    Markers::new(dir).adopt(&Markers::new(&staging(dir)))?;

    locked.init_imported(identity, START)?;
    remove_all(&bootstrap_dir(dir)).map_err(disk_error)?;
    Ok(true)
}

fn disk_error(error: DiskError) -> Error {
    Error::system("the imported state cannot be put in place", error, "check the disk")
}
