//! Checks that a process runs on the directory of the instance that its agent has assigned.

use std::path::Path;
use std::time::Duration;

use outrigger_node::internals::{ReplicaDir, replica_error};
use outrigger_node::{Error, ErrorKind};
use outrigger_replica::internals::DataPart;
use outrigger_replica::{Identity, Replica};
use outrigger_wal::ClusterId;
use outrigger_wal::internals::disk::OpenDirectory;

/// How often a process checks that its log still exists.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the identity in a data directory, which must be the one that an agent has assigned.
///
/// # Errors
/// The directory holds no instance, or another one, as after disks were mounted in the wrong order.
pub(super) fn read_identity(dir: &Path, assigned: Identity) -> Result<Identity, Error> {
    let found = Replica::read_identity(dir).map_err(|error| replica_error(dir, error))?;
    if found.instance != assigned.instance {
        let cause = format!(
            "holds another instance: {} of content {}, not {} of content {}",
            found.instance, found.shard, assigned.instance, assigned.shard
        );
        let advice = "mount the right disk there; if it is lost, move this directory aside and run \
                      `outrigger recover`";
        return Err(wrong_directory(dir, &cause, advice));
    }

    if is_other_generation(found, assigned) {
        let cause = format!(
            "belongs to generation {} of the cluster, not to generation {}",
            found.cluster, assigned.cluster
        );
        return Err(wrong_directory(dir, &cause, "run `outrigger recover`"));
    }
    Ok(found)
}

/// The kind of this error tells the agent that the files are not at fault, and must not be
/// replaced.
fn wrong_directory(dir: &Path, cause: &str, advice: &str) -> Error {
    Error::path(dir, cause, advice).with_kind(ErrorKind::System)
}

/// Returns the generation of the assigned instance's files, if that is not the assigned one.
pub(super) fn other_generation(dir: &Path, assigned: Identity) -> Option<ClusterId> {
    let found = Replica::read_identity(dir).ok()?;
    let is_own = found.instance == assigned.instance;
    (is_own && is_other_generation(found, assigned)).then_some(found.cluster)
}

/// S11: sets the assigned instance's files aside if they are of another generation, because they
/// may hold the last copy of commits.
///
/// # Errors
/// The directory is locked, or a file cannot be moved. The call can be repeated.
pub(super) fn set_other_generation_aside(dir: &Path, assigned: Identity) -> Result<(), Error> {
    let Some(found) = other_generation(dir, assigned) else { return Ok(()) };
    ReplicaDir::lock(dir)?.set_generation_aside(found)
}

fn is_other_generation(found: Identity, assigned: Identity) -> bool {
    found.cluster != assigned.cluster && found.cluster.is_same_cluster(assigned.cluster)
}

/// Returns when the log of a running process, or the volume of its store, has been deleted or
/// hidden. Its open files would go on accepting writes that nobody can read again.
pub(super) async fn removed(dir: &Path) -> Error {
    let [log, store] = DataPart::both(dir);
    tokio::select! {
        error = part_removed(dir, log) => error,
        error = part_removed(dir, store), if store.is_volume() => error,
    }
}

async fn part_removed(dir: &Path, part: DataPart<'_>) -> Error {
    // A directory that cannot even be opened counts as removed.
    let mut watched = OpenDirectory::open(&part.path()).ok();
    while let Some(directory) = watched.take() {
        tokio::time::sleep(REMOVAL_CHECK_INTERVAL).await;

        // The check may wait for the disk, so it must not run on the thread of the event loop.
        let check =
            tokio::task::spawn_blocking(move || (!is_gone(&directory)).then_some(directory));
        watched = check.await.unwrap_or(None);
    }

    Error::path(
        dir,
        "was deleted, moved or hidden by a mount while its process ran",
        "put it back, or run `outrigger recover`",
    )
}

fn is_gone(directory: &OpenDirectory) -> bool {
    directory.is_replaced() || matches!(directory.path().try_exists(), Ok(false))
}
