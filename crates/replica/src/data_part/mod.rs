//! Atomic replacement of `wal/` and `store/`, the two *parts* of a data directory.
//!
//! A part may be a *volume*: a mount point or a symbolic link, as `pg_wal` may be in PostgreSQL. A
//! volume cannot be replaced by a rename, and files cannot be renamed across file systems. Files
//! are therefore staged and set aside in the part's *work directory*, which is on the same file
//! system. An ordinary part uses the data directory for this, and a volume uses its own
//! subdirectory `outrigger-volume/`.
//!
//! The files of a volume have to move one by one, so they pass through `in-transit/` in the work
//! directory. Files in `in-transit/` count as belonging to the part: after a crash,
//! [`claim_volumes`] moves them into the part before it is opened. The rename of `in-transit/`
//! itself is thus the commit point, which makes the whole move atomic.

mod ownership;
#[cfg(test)]
mod tests;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use outrigger_wal::internals::disk::{
    VOLUME_DIR, is_log_entry, is_mount_point, is_volume_entry, make_dir, move_to, remove_all,
};
use outrigger_wal::{DiskError, Shortage};

pub(crate) use self::ownership::claim_volumes;
pub use self::ownership::{VolumeError, check_volumes};
use crate::layout::{LOG, STORE};

const TRANSIT_DIR: &str = "in-transit";

/// The log or the store of a data directory.
///
/// A caller that changes files must hold the lock of the directory, and must have called
/// [`Replica::claim_volumes`](crate::Replica::claim_volumes) since it took that lock. All changes
/// are durable when they return.
#[derive(Clone, Copy, Debug)]
pub struct DataPart<'a> {
    data_dir: &'a Path,
    name: &'static str,
}

impl<'a> DataPart<'a> {
    /// Returns `wal/`.
    #[must_use]
    pub const fn log(data_dir: &'a Path) -> Self {
        Self { data_dir, name: LOG }
    }

    /// Returns `store/`.
    #[must_use]
    pub const fn store(data_dir: &'a Path) -> Self {
        Self { data_dir, name: STORE }
    }

    /// Returns the log and the store.
    #[must_use]
    pub const fn both(data_dir: &'a Path) -> [Self; 2] {
        [Self::log(data_dir), Self::store(data_dir)]
    }

    /// Returns the work directories of the volumes that provably belong to a data directory, and
    /// then the data directory. It comes last because its markers have to outlive what they mark.
    #[must_use]
    pub fn work_dirs(data_dir: &'a Path) -> Vec<PathBuf> {
        let volumes = Self::both(data_dir).into_iter().filter(|part| part.is_claimed());
        volumes.map(Self::volume_dir).chain([data_dir.to_owned()]).collect()
    }

    /// Removes the entry `name` from all [work directories](Self::work_dirs).
    pub fn remove_work(data_dir: &'a Path, name: &str) -> Result<(), DiskError> {
        Self::work_dirs(data_dir).iter().try_for_each(|dir| remove_all(&dir.join(name)))
    }

    /// Returns whether an entry of a data directory is a vacant volume or the record of a volume.
    /// Both may be there before the replica is.
    #[must_use]
    pub fn is_preparation(entry: &'a Path) -> bool {
        let Some(data_dir) = entry.parent() else { return false };
        Self::both(data_dir).into_iter().any(|part| {
            entry == part.record_path()
                || entry == part.new_record_path()
                || (entry == part.path() && part.is_vacant())
        })
    }

    /// Returns the directory in which the replica uses this part.
    #[must_use]
    pub fn path(self) -> PathBuf {
        self.data_dir.join(self.name)
    }

    /// Returns whether this part is a mount or a link, or was recorded as one.
    #[must_use]
    pub fn is_volume(self) -> bool {
        let path = self.path();
        path_exists(&self.record_path()) || path.is_symlink() || is_mount_point(&path)
    }

    /// Returns the directory below which files of this part are staged and set aside.
    #[must_use]
    pub fn work_dir(self) -> PathBuf {
        if self.is_volume() { self.volume_dir() } else { self.data_dir.to_owned() }
    }

    /// Returns where the directory `name`, such as `set-aside`, has its version of this part.
    #[must_use]
    pub fn path_in(self, name: impl AsRef<Path>) -> PathBuf {
        self.work_dir().join(name).join(self.name)
    }

    /// Returns whether the part is missing, or is a volume without any of its files.
    #[must_use]
    pub fn is_vacant(self) -> bool {
        if self.is_volume() { self.is_empty() } else { !path_exists(&self.path()) }
    }

    /// Moves the files of this part, if it is not vacant, to their [path in](Self::path_in) the
    /// directory `name`. After a crash either all of them have moved, or none.
    pub fn move_out(self, name: &str) -> Result<(), DiskError> {
        if self.is_vacant() {
            return Ok(());
        }

        self.check_attached()?;
        self.check_replaceable()?;
        make_dir(&self.work_dir().join(name))?;
        self.steps_out(&self.path_in(name))?.iter().try_for_each(Step::run)
    }

    /// Makes a directory below the [work directory](Self::work_dir) this part, which must be vacant.
    /// After a crash either all of its files have moved, or none.
    pub fn move_in(self, from: &Path) -> Result<(), DiskError> {
        self.check_attached()?;
        if !self.is_vacant() {
            return Err(failed(&self.path(), "rename", &ErrorKind::AlreadyExists.into()));
        }
        self.steps_in(from)?.iter().try_for_each(Step::run)
    }

    /// Deletes the files of this part, and leaves it vacant. The call can be repeated.
    pub fn clear(self) -> Result<(), DiskError> {
        if !self.is_volume() {
            return remove_all(&self.path());
        }

        self.check_attached()?;
        self.check_replaceable()?;
        for name in self.entries(&self.path())? {
            remove_all(&self.path().join(name))?;
        }
        remove_all(&self.transit_dir())
    }

    fn steps_out(self, to: &Path) -> Result<Vec<Step>, DiskError> {
        let path = self.path();
        if !self.is_volume() {
            return Ok(vec![Step::Rename { from: path, to: to.to_owned() }]);
        }

        let transit = self.transit_dir();
        let mut steps = vec![Step::Create(transit.clone())];
        for name in self.entries(&path)? {
            steps.push(Step::Rename { from: path.join(&name), to: transit.join(name) });
        }
        steps.push(Step::Rename { from: transit, to: to.to_owned() });
        Ok(steps)
    }

    fn steps_in(self, from: &Path) -> Result<Vec<Step>, DiskError> {
        let path = self.path();
        if !self.is_volume() {
            return Ok(vec![Step::Rename { from: from.to_owned(), to: path }]);
        }

        let transit = self.transit_dir();
        let mut steps = Vec::new();
        if from != transit {
            steps.push(Step::Rename { from: from.to_owned(), to: transit.clone() });
        }
        for name in self.entries(from)? {
            steps.push(Step::Rename { from: transit.join(&name), to: path.join(name) });
        }
        steps.push(Step::Remove(transit));
        Ok(steps)
    }

    /// Finishes an interrupted move into a volume, or reverts one out of it.
    fn settle(self) -> Result<(), DiskError> {
        self.steps_in(&self.transit_dir())?.iter().try_for_each(Step::run)
    }

    /// A volume that cannot be listed does not count as empty.
    pub(crate) fn is_empty(self) -> bool {
        !path_exists(&self.transit_dir())
            && wait_out_refusal(|| Ok(self.entries(&self.path())?))
                .is_ok_and(|names| names.is_empty())
    }

    /// Lists what belongs to this part in a directory, which may be missing.
    fn entries(self, dir: &Path) -> Result<Vec<OsString>, DiskError> {
        let unreadable = |error| failed(dir, "list", &error);
        let listing = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            listing => listing.map_err(unreadable)?,
        };

        let mut names = Vec::new();
        for entry in listing {
            names.push(entry.map_err(unreadable)?.file_name());
        }
        names.retain(|name| self.owns(name));
        Ok(names)
    }

    /// The names of a log are known, whereas a store may use any.
    fn owns(self, name: &OsStr) -> bool {
        if self.name == LOG { is_log_entry(name) } else { !is_volume_entry(name) }
    }

    fn volume_dir(self) -> PathBuf {
        self.path().join(VOLUME_DIR)
    }

    fn transit_dir(self) -> PathBuf {
        self.volume_dir().join(TRANSIT_DIR)
    }
}

/// One durable change of a move. Moves are lists of these, so that a test can stop after each.
#[derive(Debug)]
enum Step {
    Create(PathBuf),
    Rename { from: PathBuf, to: PathBuf },
    Remove(PathBuf),
}

impl Step {
    fn run(&self) -> Result<(), DiskError> {
        match self {
            Self::Create(path) => make_dir(path),
            Self::Rename { from, to } => move_to(from, to),
            Self::Remove(path) => remove_all(path),
        }
    }
}

/// Repeats a look at a volume until the operating system no longer refuses it. A guess would not
/// do, because the answer decides which files are preserved and which are deleted.
fn wait_out_refusal<T>(look: impl Fn() -> Result<T, VolumeError>) -> Result<T, VolumeError> {
    loop {
        match look() {
            Err(VolumeError::Disk(DiskError::Refused { .. })) => {
                std::thread::sleep(Shortage::RETRY_DELAY);
            }
            found => return found,
        }
    }
}

pub(crate) fn path_exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

pub(crate) fn failed(path: &Path, operation: &'static str, error: &io::Error) -> DiskError {
    match DiskError::of_open(path, operation, error) {
        // Here a missing file is a failure like any other, and the operation belongs in its message.
        DiskError::NotFound { file } => {
            DiskError::Failed { file, operation, cause: error.to_string() }
        }
        fault => fault,
    }
}
