//! What the agent, the coordinator and instances share as processes.

use std::path::Path;
use std::thread::JoinHandle;

use outrigger_replica::runtime::{Replica, ReplicaError};

use crate::error::Error;

/// How long a mirror may make no progress if no coordinator watches its disk.
pub(crate) const UNWATCHED_STALL_MILLIS: u64 = 2_000;

/// Stands for `--init` when an agent starts this program. An option would show in `ps` for the
/// whole life of the process, and from there find its way into service units.
pub const INIT_VARIABLE: &str = "OUTRIGGER_AGENT_CREATES_INSTANCE";

/// How a process treats its data directory at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartMode {
    /// Create the data directory first (`--init`).
    Init,
    /// Use the existing data directory.
    Existing,
}

/// Turns a replica's error into a command's, with advice where there is any.
pub(crate) fn replica_error(dir: &Path, error: ReplicaError) -> Error {
    let path = dir.to_owned();
    match error {
        ReplicaError::Exists { .. } => {
            Error::path(path, "already holds an instance", "start it without --init")
        }
        ReplicaError::Control {
            cause: outrigger_replica::control::ControlError::Missing, ..
        } => Error::path(
            path,
            "holds no instance; if its disk was lost, rebuild the instance instead of \
                    starting it empty",
            "to create a new instance, use --init",
        ),
        ReplicaError::Rebuilding { .. } => Error::path(
            path,
            "a rebuild of this replica was interrupted; a partly rebuilt replica cannot start",
            "run `outrigger rebuild` again to finish it",
        ),
        error => Error::at(path, error),
    }
}

/// Closes the replica of a process. Records in doubt are no failure: no client was told that they
/// are committed.
pub(crate) fn close_replica(dir: &Path, replica: &Replica) -> Result<(), Error> {
    match replica.close() {
        Err(error @ ReplicaError::InDoubt { .. }) => {
            tracing::warn!(
                %error,
                "closed the replica while writes were waiting for another one; their clients must \
                 ask whether they took effect"
            );
            Ok(())
        }
        closed => closed.map_err(|error| replica_error(dir, error)),
    }
}

/// Returns a single-threaded tokio runtime.
pub fn runtime() -> Result<tokio::runtime::Runtime, Error> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|cause| {
        Error::system(
            "the network runtime cannot be started",
            cause,
            "check the limit of open files",
        )
    })
}

/// Locks the directory of a replica for this release.
pub(crate) fn lock_replica(dir: &Path) -> Result<outrigger_wal::disk::lock::DirLock, Error> {
    let lock = Replica::lock(dir).map_err(|error| replica_error(dir, error))?;
    crate::release::check(dir)?;
    // A directory without a replica has to stay empty.
    if Replica::read_identity(dir).is_ok() {
        crate::release::record(dir);
    }
    Ok(lock)
}

/// Starts a named thread.
///
/// # Errors
/// The operating system's.
pub fn spawn_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, Error> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work).map_err(|cause| {
        let what = format!("the thread `{name}` cannot be started");
        Error::system(&what, cause, "check the process limit (ulimit -u)")
    })
}
