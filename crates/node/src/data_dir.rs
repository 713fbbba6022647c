//! Creation of a data directory (`--init`).
//!
//! Existing files are never overwritten, except those of an unfinished `--init`. An interrupted
//! `--init` can be started again at any step. It keeps the instance id, because the coordinator may
//! already know it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use outrigger_replica::control::{ControlError, Identity};
use outrigger_replica::runtime::{Replica, ReplicaError};
use outrigger_wal::InstanceId;
use outrigger_wal::disk::lock::DirLock;
use outrigger_wal::disk::plain::{self, OpenDirectory};

use crate::error::Error;
use crate::ownership::{self, INIT_MARKER, OWNER_MARKER};
use crate::process::replica_error;

/// How often a process checks that its log still exists.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Entries that exist before the control file does. Until then they hold nothing that was
/// acknowledged.
const PARTIAL_ENTRIES: [&str; 3] = ["wal", "store", "control-new"];

/// Returns the identity in a data directory, which must be the one that an agent has assigned.
///
/// # Errors
/// The directory holds no instance, or another one, as after disks were mounted in the wrong order.
pub fn read_identity(dir: &Path, assigned: Identity) -> Result<Identity, Error> {
    let found = Replica::read_identity(dir).map_err(|error| replica_error(dir, error))?;
    if assigned.instance == found.instance {
        return Ok(found);
    }
    Err(Error::path(
        dir,
        format!(
            "holds another instance: {} of content {}, not {} of content {}",
            found.instance, found.shard, assigned.instance, assigned.shard
        ),
        "mount the right disk there; if it is lost, move this directory aside and run \
                     `outrigger recover`",
    )
    .with_kind(crate::ErrorKind::System))
}

/// Creates a replica in a directory that is missing, empty, or has an unfinished creation of the
/// same instance. Nothing happens if the replica exists already.
///
/// # Errors
/// The directory holds other files, is in use, or cannot be created or read.
pub fn create(dir: &Path, identity: Identity) -> Result<(), Error> {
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
    ownership::check_available(dir, ownership::owner(dir))?;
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
            format!("already holds an unfinished `--init` of instance {marker_id}"),
            "remove the directory, or choose another one",
        ));
    }
    for entry in ownership::entries(dir).map_err(unreadable)? {
        let name = entry.file_name();
        let unfinished = marker_id.is_some() && PARTIAL_ENTRIES.iter().any(|ours| name == *ours);
        if !unfinished && !ownership::is_without_data(&entry) {
            return Err(Error::path(
                dir,
                "is not empty",
                "start it without --init, or choose another directory",
            ));
        }
    }
    if marker_id.is_none() {
        return ownership::write_marker(dir, INIT_MARKER, wanted).map(|()| true);
    }
    for path in PARTIAL_ENTRIES.map(|name| dir.join(name)) {
        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        match removed {
            Err(cause) if cause.kind() != ErrorKind::NotFound => {
                return Err(Error::file("cannot be removed", &path, cause));
            }
            _ => {}
        }
    }
    Ok(true)
}

/// Creates a directory with mode 0700, and its parents, durably. Existing directories are left as
/// they are.
pub fn create_dir(dir: &Path) -> Result<(), Error> {
    plain::make_dir(dir).map_err(|fault| {
        Error::system(
            "the directory cannot be created",
            io::Error::other(fault.to_string()),
            "check the path and its permissions",
        )
    })
}

/// Replaces the marker of an unfinished `--init` by that of the owner. The caller must hold the
/// lock of the directory.
pub fn finish(dir: &Path) -> Result<(), Error> {
    if let Some(owner) = ownership::owner(dir)
        && ownership::read_marker(dir, OWNER_MARKER) != Some(owner)
        && let Err(error) = ownership::write_marker(dir, OWNER_MARKER, owner)
    {
        // The control file is proof enough to start, as on a full disk.
        tracing::warn!(%error, "the directory has no marker of its owner; the next start retries");
    }
    let path = dir.join(INIT_MARKER);
    match fs::remove_file(&path).and_then(|()| sync(dir)) {
        Err(cause) if cause.kind() != ErrorKind::NotFound => {
            Err(Error::file("cannot be removed", &path, cause))
        }
        _ => Ok(()),
    }
}

/// Returns when the log of a running process has been deleted or hidden. Its open files would go on
/// accepting writes that nobody can read again.
pub async fn removed(dir: &Path) -> Error {
    let mut log = OpenDirectory::open(&dir.join("wal")).ok();
    while let Some(directory) = log.take() {
        tokio::time::sleep(REMOVAL_CHECK_INTERVAL).await;
        let check = move || {
            let is_gone =
                directory.is_replaced() || matches!(directory.path().try_exists(), Ok(false));
            (!is_gone).then_some(directory)
        };
        log = tokio::task::spawn_blocking(check).await.ok().flatten();
    }
    Error::path(
        dir,
        "was deleted, moved or hidden by a mount while its process ran",
        "put it back, or run `outrigger recover`",
    )
}

/// Returns 128 random bits.
pub fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        Error::system(
            "no random numbers are available",
            io::Error::other(error.to_string()),
            "check the system's random source",
        )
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

/// Makes the entries of a directory durable.
fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
