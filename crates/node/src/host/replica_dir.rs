//! The locked data directory of a replica that is not open.
//!
//! Whatever changes the files of a closed replica is a method of [`ReplicaDir`], so it cannot run
//! without the lock. The methods are in the modules that they belong to: `data_dir` creates the
//! replica, `rebuild` replaces it, and `generation` applies a forced recovery.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrigger_replica::internals::layout::{OWNER_MARKER, STORE};
use outrigger_replica::{ControlError, Identity, Replica, ReplicaError};
use outrigger_wal::InstanceId;
use outrigger_wal::internals::disk::DirLock;

use super::data_dir::create_dir;
use super::ownership;
use crate::error::Error;
use crate::process::replica_error;
use crate::release::check_release;

/// The locked data directory of a replica that is not open. Dropping it releases the lock.
///
/// A [`MirroredLog`](crate::MirroredLog), a node of a group and an instance of a cluster all begin
/// here. They create, rebuild or fence the replica as they need, and then give the directory up to
/// [`into_replica`](Self::into_replica), so that none of this can happen to an open replica.
#[derive(Debug)]
pub struct ReplicaDir {
    pub(super) lock: Arc<DirLock>,
}

impl ReplicaDir {
    /// Locks a directory that exists, and that the caller knows to be its own.
    ///
    /// # Errors
    /// The directory is in use, or was used by a newer release.
    pub fn lock(dir: &Path) -> Result<Self, Error> {
        let locked = Self::lock_any_release(dir)?;
        check_release(locked.path())?;
        Ok(locked)
    }

    /// Like [`lock`](Self::lock), but accepts a directory that a newer release has used. This is
    /// for a [fence](Self::fence) by another program, because a replica that is left out of a
    /// forced recovery may have the only copy of commits.
    ///
    /// # Errors
    /// The directory is in use.
    pub fn lock_any_release(dir: &Path) -> Result<Self, Error> {
        Ok(Self { lock: Arc::new(DirLock::acquire(dir)?) })
    }

    /// Locks a directory that is empty or belongs to some replica, and creates it if it is missing.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or the directory holds unrelated files.
    pub fn lock_or_create(dir: &Path) -> Result<Self, Error> {
        create_dir(dir)?;

        // ORDER: not even the lock file is written into a directory of unrelated files.
        ownership::check_available(dir, ownership::directory_owner(dir))?;
        Self::lock(dir)
    }

    /// Locks the directory of `instance` for a [rebuild](Self::rebuild), and creates it if it is
    /// missing.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or the directory holds files of somebody else.
    pub fn claim(dir: &Path, instance: InstanceId) -> Result<Self, Error> {
        // A rebuild replaces `wal/` and `store/`, so they must be this instance's.
        ownership::check_available(dir, Some(instance))?;
        create_dir(dir)?;
        let locked = Self::lock(dir)?;

        // ORDER: the marker is durable before the rebuild writes anything that it must cover.
        if ownership::directory_owner(dir) != Some(instance) {
            ownership::write_owner_marker(dir, OWNER_MARKER, instance)?;
        }
        Ok(locked)
    }

    /// Returns the absolute path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.lock.dir()
    }

    /// Returns the directory of the store.
    #[must_use]
    pub fn store_dir(&self) -> PathBuf {
        self.path().join(STORE)
    }

    /// Records new volumes, and settles interrupted moves of their files. This must happen before
    /// the log or the store is touched.
    pub(super) fn claim_volumes(&self) -> Result<(), Error> {
        Ok(Replica::claim_volumes(&self.lock)?)
    }

    /// Returns the identity of a replica whose store may be opened now.
    pub(super) fn complete_replica(&self) -> Result<Identity, Error> {
        let dir = self.path();

        // ORDER: without a control file, nothing proves that the volumes are a replica's.
        let identity = Replica::read_identity(dir).map_err(|error| replica_error(dir, error))?;
        self.claim_volumes()?;
        Ok(identity)
    }
}

/// Returns the identity of the replica in a directory, or `None` if there is no control file.
pub(crate) fn read_identity(dir: &Path) -> Result<Option<Identity>, Error> {
    match Replica::read_identity(dir) {
        Ok(identity) => Ok(Some(identity)),
        Err(ReplicaError::Control { cause: ControlError::Missing, .. }) => Ok(None),
        Err(error) => Err(replica_error(dir, error)),
    }
}
