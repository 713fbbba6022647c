//! Proof that a volume belongs to a data directory.
//!
//! The volume and the data directory store the same random id. This keeps an unmounted disk from
//! being mistaken for an empty one, and detects the disk of another replica even though it holds
//! the same log. A copied data directory has the same id, so the volume also stores the path of its
//! owner. The volume accepts an owner at a new path only when the directory at the old path is
//! gone.
//!
//! A volume can be replaced only by an empty disk. A replica that has a control file but no log
//! segments refuses to open, so it has to be rebuilt. The rebuild marks it as lost, which keeps it
//! from counting in elections until it has caught up (S6).

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use outrigger_wal::internals::disk::{
    NEW_DISK_NAME, PROBE_NAME, VOLUME_DIR, make_dir, remove_all, replace, write_private,
};
use outrigger_wal::{DiskError, FileId};

use super::{DataPart, STORE, failed, path_exists, wait_out_refusal};

/// Implements [`Replica::claim_volumes`](crate::Replica::claim_volumes), for a directory whose lock
/// is held.
pub(crate) fn claim_volumes(data_dir: &Path) -> Result<(), VolumeError> {
    check_volumes(data_dir)?;
    volumes(data_dir).try_for_each(DataPart::claim)
}

/// Checks that the volumes of a data directory can be used, and changes nothing.
///
/// # Errors
/// A volume is missing, is another one than was recorded, or cannot be read.
pub fn check_volumes(data_dir: &Path) -> Result<(), VolumeError> {
    volumes(data_dir).try_for_each(|part| part.inspect().map(drop))
}

fn volumes(data_dir: &Path) -> impl Iterator<Item = DataPart<'_>> {
    DataPart::both(data_dir).into_iter().filter(|part| part.is_volume())
}

/// Why `wal/` or `store/` cannot be used as a volume of its own. Each case has its path.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VolumeError {
    /// Its disk is not mounted or was replaced, or its link dangles.
    #[error(
        "{0} is a volume of its own, but is empty or missing; mount its disk. If that is lost, \
         put an empty one there and accept it with `touch {0}/{NEW_DISK_NAME}`; the replica is \
         then rebuilt"
    )]
    Missing(PathBuf),
    /// It belongs to another data directory, or has files but not the recorded id.
    #[error(
        "{0} is not the volume of this replica; mount the right disk. If that is lost, put an \
         empty one there and accept it with `touch {0}/{NEW_DISK_NAME}`; the replica is then \
         rebuilt"
    )]
    Foreign(PathBuf),
    /// The data directory is a copy, whose link still leads to the volume of the original.
    #[error(
        "{volume} belongs to {owner}, of which this data directory is a copy; give the copy a \
         volume of its own, or move the original away if the copy replaces it"
    )]
    Shared {
        /// The link in the copy.
        volume: PathBuf,
        /// The original data directory.
        owner: PathBuf,
    },
    /// The store contains the log or the data directory, which a rebuild would replace with it.
    #[error("{0} contains the log or the data directory; give the store a directory of its own")]
    Overlapping(PathBuf),
    /// A disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// How far a usable volume is recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Claim {
    New,
    /// The volume has its id, but the record does not have its final name.
    Begun,
    Complete,
}

impl DataPart<'_> {
    /// Deletes the files on a volume if it provably belongs to the data directory, and frees it for
    /// another one. The mount or link stays, and so does what is left in the work directory. The
    /// call can be repeated.
    pub fn release_volume(self) -> Result<(), DiskError> {
        if self.is_claimed() {
            self.clear()?;
            remove_all(&self.volume_dir().join(PROBE_NAME))?;
            remove_all(&self.owner_path())?;

            // ORDER: the proof goes last.
            remove_all(&self.id_path())?;
            // This fails if data was set aside there.
            fs::remove_dir(self.volume_dir()).ok();
        }

        remove_all(&self.new_record_path())?;
        remove_all(&self.record_path())
    }

    /// Fails for a volume that was unmounted since it was claimed, and so only seems to be empty.
    pub(crate) fn check_attached(self) -> Result<(), DiskError> {
        if self.is_volume() && !self.is_claimed() {
            let cause = io::Error::other("it is not the recorded one; mount its disk");
            return Err(failed(&self.path(), "check of the volume", &cause));
        }
        Ok(())
    }

    /// Fails if another replica was placed on the volume of this store. A store may use any name,
    /// so moving or deleting its files would take that replica along.
    pub fn check_replaceable(self) -> Result<(), DiskError> {
        if self.name != STORE || !self.is_claimed() {
            return Ok(());
        }

        for name in self.entries(&self.path())? {
            let path = self.path().join(name);
            let found = find_replica(&path).map_err(|error| failed(&path, "list", &error))?;
            if let Some(other) = found {
                let cause = "it belongs to another replica; move it out of this store's volume";
                return Err(failed(&other, "check of the volume", &io::Error::other(cause)));
            }
        }
        Ok(())
    }

    pub(super) fn is_claimed(self) -> bool {
        self.is_volume()
            && matches!(wait_out_refusal(|| self.inspect()), Ok(Claim::Begun | Claim::Complete))
    }

    pub(super) fn record_path(self) -> PathBuf {
        self.data_dir.join(crate::layout::volume_record(self.name))
    }

    pub(super) fn new_record_path(self) -> PathBuf {
        self.data_dir.join(crate::layout::new_volume_record(self.name))
    }

    pub(super) fn id_path(self) -> PathBuf {
        self.volume_dir().join("id")
    }

    fn owner_path(self) -> PathBuf {
        self.volume_dir().join("owner")
    }

    fn claim(self) -> Result<(), VolumeError> {
        let claim = self.inspect()?;
        if claim == Claim::New {
            let id = getrandom::u64().map_err(|error| {
                failed(&self.id_path(), "drawing an id", &io::Error::other(error.to_string()))
            })?;
            let id = format!("{id:016x}\n").into_bytes();

            // ORDER: the data directory knows the id first, or a crash would leave a volume that
            // seems to be somebody else's.
            write_proof(&self.new_record_path(), &self.new_record_path(), &id)?;
            make_dir(&self.volume_dir())?;
            write_proof(&self.id_path().with_extension("new"), &self.id_path(), &id)?;
        }
        if claim != Claim::Complete {
            replace(&self.new_record_path(), &self.record_path())?;
            tracing::info!(path = %self.path().display(), "recorded a volume of this replica");
        }

        self.record_owner()?;
        remove_all(&self.path().join(NEW_DISK_NAME))?;
        Ok(self.settle()?)
    }

    fn record_owner(self) -> Result<(), DiskError> {
        let unreadable = |error| failed(self.data_dir, "open", &error);
        let data_dir = self.data_dir.canonicalize().map_err(unreadable)?;
        let owner = data_dir.as_os_str().as_bytes();

        let path = self.owner_path();
        if read_proof(&path)?.as_deref() != Some(owner) {
            write_proof(&path.with_extension("new"), &path, owner)?;
        }
        Ok(())
    }

    /// Fails if the recorded owner is another data directory, which still leads to this volume.
    fn check_owner(self) -> Result<(), VolumeError> {
        let Some(owner) = read_proof(&self.owner_path())? else { return Ok(()) };
        let owner = PathBuf::from(OsString::from_vec(owner));

        let is_used = is_same_dir(&owner.join(self.name), &self.path())?;
        if is_used && !is_same_dir(&owner, self.data_dir)? {
            return Err(VolumeError::Shared { volume: self.path(), owner });
        }
        Ok(())
    }

    fn inspect(self) -> Result<Claim, VolumeError> {
        let path = self.path();
        let resolved = match path.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(VolumeError::Missing(path));
            }
            resolved => resolved.map_err(|error| failed(&path, "open", &error))?,
        };

        let contains = |dir: &Path| dir.canonicalize().is_ok_and(|dir| dir.starts_with(&resolved));
        let log = DataPart::log(self.data_dir).path();
        if self.name == STORE && (contains(self.data_dir) || contains(&log)) {
            return Err(VolumeError::Overlapping(path));
        }

        let recorded = read_proof(&self.record_path())?;
        let found = read_proof(&self.id_path())?;
        match found {
            Some(_) if found == recorded => self.check_owner().map(|()| Claim::Complete),
            Some(_) if found == read_proof(&self.new_record_path())? => Ok(Claim::Begun),
            Some(_) => Err(VolumeError::Foreign(path)),
            None if recorded.is_none() => Ok(Claim::New),
            None if !self.is_empty() => Err(VolumeError::Foreign(path)),
            None if path_exists(&path.join(NEW_DISK_NAME)) => Ok(Claim::New),
            None => Err(VolumeError::Missing(path)),
        }
    }
}

/// Compares inodes, because a bind mount gives a directory a second canonical path.
fn is_same_dir(recorded: &Path, own: &Path) -> Result<bool, DiskError> {
    let recorded = match recorded.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        found => found.map_err(|error| failed(recorded, "check of the volume's owner", &error))?,
    };
    let own = own.metadata().map_err(|error| failed(own, "open", &error))?;
    Ok(recorded.dev() == own.dev() && recorded.ino() == own.ino())
}

/// Returns a data directory or a volume at or below `path`. It follows no link, as a removal does not.
fn find_replica(path: &Path) -> io::Result<Option<PathBuf>> {
    // The store may still be running, and remove its files meanwhile.
    if !path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(None);
    }
    if path_exists(&path.join(VOLUME_DIR)) || path_exists(&path.join(FileId::Control(0).name())) {
        return Ok(Some(path.to_owned()));
    }

    let listing = match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        listing => listing?,
    };
    for entry in listing {
        if let Some(found) = find_replica(&entry?.path())? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Reads an id or the path of an owner. Neither has a format that could be invalid.
fn read_proof(path: &Path) -> Result<Option<Vec<u8>>, DiskError> {
    match fs::read(path) {
        Ok(id) => Ok(Some(id)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(path, "read", &error)),
    }
}

/// Writes an id or a path durably to `path` by way of `scratch`. The two may be the same if a torn
/// file does no harm.
fn write_proof(scratch: &Path, path: &Path, proof: &[u8]) -> Result<(), DiskError> {
    write_private(scratch, proof).map_err(|error| failed(scratch, "write", &error))?;
    replace(scratch, path)
}
