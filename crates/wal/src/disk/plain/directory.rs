//! Durable creation, renaming and removal of directories and files.
//!
//! When [`make_dir`] returns, the directory's name is durable, and so is every parent that this
//! call created.
//!
//! A function that renames or removes opens the directories first. If it is
//! [refused](DiskError::Refused), it has therefore left no change that only lacks its fsync, and
//! can be called again.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};

use crate::disk::DiskError;

/// An open directory, which notices when its path leads to another one, as after a mount.
#[derive(Debug)]
pub struct OpenDirectory {
    path: PathBuf,
    /// Open, so that the directory keeps its inode number, and no other one gets it.
    file: File,
    /// The kernel reports a failure once per open file, so a parallel sync could miss it.
    syncing: Mutex<()>,
}

impl OpenDirectory {
    /// Opens the directory at `path`.
    ///
    /// # Errors
    /// The error of the operating system, with the path; or it is not a directory.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        let opened = rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let file = opened.map_err(|errno| DiskError::of_open(path, "open", &errno.into()))?.into();
        Ok(Self { path: path.to_owned(), file, syncing: Mutex::default() })
    }

    /// Makes creations, renames and removals in the directory durable.
    ///
    /// # Errors
    /// The error of the operating system, with the path. A later sync may succeed without making
    /// the changes durable.
    pub fn sync(&self) -> Result<(), DiskError> {
        let _syncing = self.syncing.lock();
        let synced = self.file.sync_all();
        synced.map_err(|error| DiskError::of_write(&self.path, "sync of the directory", &error))
    }

    /// Returns the path under which it was opened.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the path leads to another directory now. A missing directory is not
    /// replaced.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        let Ok(own) = self.file.metadata() else {
            return false;
        };
        let Ok(found) = self.path.metadata() else {
            return false;
        };
        (own.dev(), own.ino()) != (found.dev(), found.ino())
    }
}

/// Creates a directory with mode 0700, and its missing parents, durably. An existing directory is
/// not changed, but its name is made durable too. The process that created it may have been killed
/// before its own sync.
///
/// # Errors
/// The error of the operating system, with the path.
pub fn make_dir(path: &Path) -> Result<(), DiskError> {
    make_dir_with(path, &mut |parent| match File::open(parent) {
        Ok(opened) => opened.sync_all(),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error),
        Err(error) => Err(DiskError::of_open(parent, "sync of the directory", &error).into()),
    })
}

/// Renames a file or directory durably, also to another directory of the same file system. The new
/// name must be free.
///
/// # Errors
/// The error of the operating system, with the path. If the new name is taken, nothing has changed.
pub fn move_to(from: &Path, to: &Path) -> Result<(), DiskError> {
    if to.symlink_metadata().is_ok() {
        let taken = io::Error::from(ErrorKind::AlreadyExists);
        return Err(DiskError::of_write(to, "rename", &taken));
    }
    rename(from, to)
}

/// Replaces a file by another one, atomically and durably: a reader always finds one of the two,
/// complete.
///
/// # Errors
/// The error of the operating system, with the path; the name may then belong to either file.
pub fn replace(from: &Path, to: &Path) -> Result<(), DiskError> {
    // ORDER: the new file's bytes are durable before its name is.
    let file = File::open(from).map_err(|error| DiskError::of_open(from, "sync", &error))?;
    file.sync_all().map_err(|error| DiskError::of_write(from, "sync", &error))?;
    drop(file);

    rename(from, to)
}

/// Gives a synced file a second name, durably. Returns `false` if that name is taken. Unlike with
/// [`move_to`], only one of several processes that try this at the same time succeeds.
///
/// # Errors
/// The error of the operating system, with the path.
pub fn link(from: &Path, to: &Path) -> Result<bool, DiskError> {
    let parent = open_parent(to)?;
    let is_new = match std::fs::hard_link(from, to) {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        Err(error) => return Err(DiskError::of_write(to, "link", &error)),
    };

    // The process that took the name may have been killed before its own sync.
    parent.sync()?;
    Ok(is_new)
}

fn rename(from: &Path, to: &Path) -> Result<(), DiskError> {
    let new_parent = open_parent(to)?;
    let old_parent = open_parent(from)?;
    std::fs::rename(from, to).map_err(|error| DiskError::of_write(from, "rename", &error))?;

    // ORDER: the new name is durable before the old one is durably gone.
    new_parent.sync()?;
    old_parent.sync()
}

/// Removes a file, or a directory with everything in it, durably. Succeeds if there is none.
///
/// # Errors
/// The error of the operating system, with the path; a part may be gone then.
pub fn remove_all(path: &Path) -> Result<(), DiskError> {
    let found = match path.symlink_metadata() {
        Ok(found) => found,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(DiskError::of_open(path, "remove", &error)),
    };

    let parent = open_parent(path)?;
    let removed =
        if found.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };

    match removed {
        Ok(()) => parent.sync(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        // Removing a tree opens its directories, and another call removes what is left.
        Err(error) => Err(DiskError::of_open(path, "remove", &error)),
    }
}

/// Returns how many bytes an unprivileged process can still write on the file system of `path`;
/// `None` if the system does not say.
#[must_use]
pub fn free_bytes(path: &Path) -> Option<u64> {
    let found = rustix::fs::statvfs(path).ok()?;
    Some(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Opens the directory that holds this name.
fn open_parent(path: &Path) -> Result<OpenDirectory, DiskError> {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => OpenDirectory::open(parent),
        _ => OpenDirectory::open(Path::new(".")),
    }
}

/// Implements [`make_dir`]; `sync` syncs a directory.
fn make_dir_with(
    path: &Path,
    sync: &mut impl FnMut(&Path) -> io::Result<()>,
) -> Result<(), DiskError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    let exists = path.is_dir();
    if !exists {
        if parent != Path::new(".") {
            make_dir_with(parent, sync)?;
        }
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => {}
            made => made
                .map_err(|error| DiskError::of_write(path, "creation of the directory", &error))?,
        }
    }

    if exists && is_mount(path, parent) {
        return Ok(());
    }

    // ORDER: the directory's own name is durable before anything in it claims to be.
    match sync(parent) {
        // Directories that this call created have readable parents. So another process created this
        // one, and its parent cannot be opened for a sync.
        Err(error) if exists && error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => {
            synced.map_err(|error| DiskError::of_write(parent, "sync of the directory", &error))
        }
    }
}

/// Whether another file system is mounted at `path`: a mount point's name is no directory entry
/// that could be lost.
fn is_mount(path: &Path, parent: &Path) -> bool {
    let device = |path: &Path| path.metadata().map(|meta| meta.dev()).ok();
    device(path) != device(parent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    /// Creates the directory and returns which directories were synced, in order.
    fn synced(path: &Path) -> Vec<PathBuf> {
        let mut seen = Vec::new();
        make_dir_with(path, &mut |parent| {
            seen.push(parent.to_owned());
            Ok(())
        })
        .unwrap();
        assert!(path.is_dir());
        seen
    }

    #[test]
    fn each_directory_name_is_durable_before_its_child_is_made() {
        let home = tempfile::tempdir().unwrap();
        let one = home.path().join("one");
        let two = one.join("two");
        let mut seen = Vec::new();
        make_dir_with(&two.join("three"), &mut |parent| {
            seen.push((parent.to_owned(), two.exists()));
            Ok(())
        })
        .unwrap();

        let above = home.path().parent().unwrap().to_owned();
        seen.retain(|(parent, _)| *parent != above);
        assert_eq!(seen, [(home.path().to_owned(), false), (one, true), (two, true)]);
    }

    #[test]
    fn an_existing_directory_is_made_durable_too() {
        // The process that created it may have been killed before it synced the parent.
        let home = tempfile::tempdir().unwrap();
        let data = home.path().join("data");
        std::fs::create_dir(&data).unwrap();
        assert_eq!(synced(&data), [home.path()]);
    }

    #[test]
    fn a_parent_that_cannot_be_synced_is_an_error_that_names_it() {
        let home = tempfile::tempdir().unwrap();
        let data = home.path().join("data");

        // The second time, the directory exists and is still not durable.
        for _ in 0..2 {
            let full = |parent: &Path| match parent == home.path() {
                true => Err(ErrorKind::StorageFull.into()),
                false => Ok(()),
            };
            let error = make_dir_with(&data, &mut { full }).unwrap_err().to_string();
            assert!(error.contains(&home.path().display().to_string()), "{error}");
        }
    }

    #[test]
    fn a_directory_below_an_unreadable_parent_can_be_used() {
        let home = tempfile::tempdir().unwrap();
        make_dir_with(home.path(), &mut |_| Err(ErrorKind::PermissionDenied.into())).unwrap();
        let new = home.path().join("new");
        make_dir_with(&new, &mut |_| Err(ErrorKind::PermissionDenied.into())).unwrap_err();
    }
}
