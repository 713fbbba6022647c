//! Proof that a volume belongs to a data directory.
//!
//! The volume and the data directory hold the same random id. So a disk that is not mounted is not
//! taken for an empty one, and the disk of another replica is not taken for this one's, although
//! it has the same log.
//!
//! Only an empty disk can replace a recorded one. A log without segments never opens beside a
//! control file, so the replica counts again only after a rebuild, which marks it as lost (S6).

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use outrigger_wal::disk::{
    DiskError, NEW_DISK_NAME, PROBE_NAME, make_dir, remove_all, replace, write_private,
};

use super::{DataPart, STORE, failed, path_exists};

/// Records the new volumes of a data directory, and settles interrupted moves of their files. The
/// caller must hold the lock of the directory, and must know that the directory is its own.
///
/// # Errors
/// As [`check_volumes`], or a disk fails. The call can be repeated.
pub fn claim_volumes(data_dir: &Path) -> Result<(), VolumeError> {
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
    /// The store contains the log or the data directory, which a rebuild would replace with it.
    #[error("{0} contains the log or the data directory; give the store a directory of its own")]
    Overlapping(PathBuf),
    /// A disk failed.
    #[error("{0}")]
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

    pub(super) fn is_claimed(self) -> bool {
        self.is_volume() && matches!(self.inspect(), Ok(Claim::Begun | Claim::Complete))
    }

    pub(super) fn record_path(self) -> PathBuf {
        self.path().with_extension("volume")
    }

    pub(super) fn new_record_path(self) -> PathBuf {
        self.path().with_extension("volume-new")
    }

    pub(super) fn id_path(self) -> PathBuf {
        self.volume_dir().join("id")
    }

    fn claim(self) -> Result<(), VolumeError> {
        let claim = self.inspect()?;
        if claim == Claim::New {
            let id = getrandom::u64().map_err(|error| {
                failed(&self.id_path(), "drawing an id", &io::Error::other(error.to_string()))
            })?;

            // ORDER: the data directory knows the id first, or a crash would leave a volume that
            // seems to be somebody else's.
            write_id(&self.new_record_path(), &self.new_record_path(), id)?;
            make_dir(&self.volume_dir())?;
            write_id(&self.id_path().with_extension("new"), &self.id_path(), id)?;
        }
        if claim != Claim::Complete {
            replace(&self.new_record_path(), &self.record_path())?;
            tracing::info!(path = %self.path().display(), "recorded a volume of this replica");
        }

        remove_all(&self.path().join(NEW_DISK_NAME))?;
        Ok(self.settle()?)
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

        let recorded = read_id(&self.record_path())?;
        let found = read_id(&self.id_path())?;
        match found {
            Some(_) if found == recorded => Ok(Claim::Complete),
            Some(_) if found == read_id(&self.new_record_path())? => Ok(Claim::Begun),
            Some(_) => Err(VolumeError::Foreign(path)),
            None if recorded.is_none() => Ok(Claim::New),
            None if !self.is_empty() => Err(VolumeError::Foreign(path)),
            None if path_exists(&path.join(NEW_DISK_NAME)) => Ok(Claim::New),
            None => Err(VolumeError::Missing(path)),
        }
    }
}

/// Ids are only compared, so they have no format.
fn read_id(path: &Path) -> Result<Option<Vec<u8>>, DiskError> {
    match fs::read(path) {
        Ok(id) => Ok(Some(id)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(path, "read", &error)),
    }
}

/// Writes an id durably to `path` by way of `scratch`. The two may be the same if a torn id does no
/// harm.
fn write_id(scratch: &Path, path: &Path, id: u64) -> Result<(), DiskError> {
    write_private(scratch, format!("{id:016x}\n"))
        .map_err(|error| failed(scratch, "write", &error))?;
    replace(scratch, path)
}
