//! File handling for state machines: snapshot directories, imports, and the marker of a newly
//! created database.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use outrigger_replica::internals::is_safe_name;
use outrigger_replica::{FileSource, Snapshot, StoreError, StoreFile};
use outrigger_wal::internals::disk::{create_private, is_volume_entry, make_dir, remove_all};
use outrigger_wal::{DiskError, Lsn};
use xxhash_rust::xxh3::Xxh3Default;

/// The node's own names in the directory of a state.
const OWN_NAMES: [&str; 6] = [
    LAYOUT_FILE,
    NEW_LAYOUT_FILE,
    SNAPSHOTS_DIR,
    NEW_MARKER,
    outrigger_replica::internals::CORRUPTION_MARKER,
    STATE_MISMATCH_FILE,
];
/// What comparisons have found. It lies here so that a rebuild replaces it together with the state.
pub(crate) const STATE_MISMATCH_FILE: &str = "outrigger-state-mismatch";
/// The order of the fields and variants in commands and replies, and its successor before the rename.
pub(super) const LAYOUT_FILE: &str = "outrigger-layout";
pub(super) const NEW_LAYOUT_FILE: &str = "outrigger-layout-new";
const SNAPSHOTS_DIR: &str = "outrigger-snapshots";
/// The extension of a snapshot's directory that is no longer used, but could not be removed.
const DROPPED: &str = "dropped";
/// Exists while a database is created, and so proves after a crash that it has nobody's rows.
const NEW_MARKER: &str = "outrigger-new";

/// Returns whether the directory is empty, or has a database whose creation was interrupted.
pub(super) fn mark_if_new(dir: &Path) -> Result<bool, StoreError> {
    let marker = dir.join(NEW_MARKER);
    let mut entries = fs::read_dir(dir).map_err(cannot("list", dir))?;
    let holds_no_rows = |name: &OsStr| is_volume_entry(name) || name == LAYOUT_FILE;
    if entries.all(|entry| entry.is_ok_and(|entry| holds_no_rows(&entry.file_name()))) {
        make_dir(&marker)?;
    }
    Ok(marker.exists())
}

pub(super) fn unmark_new(dir: &Path) -> Result<(), StoreError> {
    Ok(remove_all(&dir.join(NEW_MARKER))?)
}

/// The directory of one snapshot, which is removed when this is dropped.
pub(super) struct SnapshotDir(PathBuf);

impl SnapshotDir {
    pub(super) fn create(store: &Path) -> Result<Self, StoreError> {
        let parent = store.join(SNAPSHOTS_DIR);
        for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|extension| extension == DROPPED) {
                // The next snapshot tries again.
                fs::remove_dir_all(entry.path()).ok();
            }
        }

        let name = getrandom::u64().map_err(StoreError::other)?.to_string();
        let dir = Self(parent.join(name));
        make_dir(dir.path())?;
        Ok(dir)
    }

    /// Removes the snapshots of a process that was killed.
    pub(super) fn remove_abandoned(store: &Path) -> Result<(), StoreError> {
        Ok(remove_all(&store.join(SNAPSHOTS_DIR))?)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Gives a file a second name in this directory, and returns its path. The name is not synced,
    /// because it is deleted after a crash.
    pub(super) fn link(&self, original: &Path, name: &str) -> Result<PathBuf, StoreError> {
        let path = self.0.join(name);

        // Some file systems have no hard links. NFS may report an error for a link that it has
        // made, and copying to that would truncate the original.
        if fs::hard_link(original, &path).is_err() {
            remove_all(&path)?;
            fs::copy(original, &path)
                .map_err(|cause| StoreError::io(original, "copying the snapshot", &cause))?;
        }
        Ok(path)
    }

    /// Returns the snapshot of all files in this directory, unless `is_wanted` ends their hashing.
    pub(super) fn into_hashed_files(
        self,
        at: Lsn,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Snapshot, StoreError> {
        let file = |name: PathBuf| match name.to_str().filter(|name| is_safe_name(name)) {
            Some(name) => {
                let path = self.0.join(name);
                let hash = Some(hash_file(&path, &is_wanted)?);
                let source = FileSource::OnDisk { path, hash };
                Ok(StoreFile { name: name.to_owned(), source })
            }
            None => Err(StoreError::other(format_args!(
                "the name {name:?} in a snapshot is too long, or has other characters than ASCII \
                 letters, digits, `.`, `_` and `-`"
            ))),
        };
        let names = Listing::of(&self.0)?.files;
        let files = names.into_iter().map(file).collect::<Result<Vec<_>, _>>()?;
        if files.is_empty() {
            return Err(StoreError::other("`copy_to` has written no files into its directory"));
        }
        Ok(Snapshot::new(at, files, self))
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        // Unlike removing a directory, renaming it needs no file descriptor. If that fails too, the
        // next start removes what is left.
        if fs::remove_dir_all(&self.0).is_err() {
            fs::rename(&self.0, self.0.with_extension(DROPPED)).ok();
        }
    }
}

fn hash_file(path: &Path, is_wanted: impl Fn() -> bool) -> Result<u128, StoreError> {
    let file = File::open(path).map_err(cannot("read", path))?;
    let mut reader = BufReader::with_capacity(256 << 10, file);
    let mut hasher = Xxh3Default::new();

    while is_wanted() {
        let bytes = reader.fill_buf().map_err(cannot("read", path))?.len();
        if bytes == 0 {
            return Ok(hasher.digest128());
        }
        hasher.update(reader.buffer());
        reader.consume(bytes);
    }
    Err(StoreError::Cancelled)
}

/// Refuses the imported files in `dir` if a store would not find its data among them, and so would
/// begin empty. `create` makes an empty store in a directory, which shows what names it uses.
pub(crate) fn check_import(
    dir: &Path,
    create: impl FnOnce(&Path) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let empty = SnapshotDir::create(dir)?;
    create(empty.path())?;
    let expected = Listing::of(empty.path())?.files;
    drop(empty);
    SnapshotDir::remove_abandoned(dir)?;

    // A store that creates its files only later gives no clue.
    let has_data = |name: &PathBuf| dir.join(name).metadata().is_ok_and(|file| file.len() > 0);
    match expected.first() {
        Some(name) if !expected.iter().any(has_data) => Err(StoreError::other(format_args!(
            "it has no data in {}, so the group would begin empty; give the directory that holds \
             this file",
            name.display()
        ))),
        _ => Ok(()),
    }
}

/// Copies the embedder's files from one directory into another, durably.
pub(crate) fn copy_files(from: &Path, to: &Path) -> Result<(), StoreError> {
    let Listing { files, directories } = Listing::of(from)?;
    if files.is_empty() {
        return Err(StoreError::other("the directory has no files"));
    }

    make_dir(to)?;
    for name in directories {
        make_dir(&to.join(name))?;
    }

    for name in files {
        let source = from.join(&name);
        let target = to.join(&name);
        let parent = target.parent().unwrap_or(to);
        let copied = create_private(&target).and_then(|mut file| {
            io::copy(&mut File::open(&source)?, &mut file)?;
            file.sync_all()?;
            File::open(parent)?.sync_all()
        });
        copied.map_err(cannot("copy", &source))?;
    }
    Ok(())
}

/// The relative paths of the embedder's files and directories below a root, in order.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) files: Vec<PathBuf>,
    pub(crate) directories: Vec<PathBuf>,
}

impl Listing {
    /// Follows symbolic links.
    pub(crate) fn of(root: &Path) -> Result<Self, StoreError> {
        Self::walk(root, Path::is_dir)
    }

    /// Lists a symbolic link as a file, so that the walk stays below `root`.
    pub(super) fn within(root: &Path) -> Result<Self, StoreError> {
        Self::walk(root, |path| path.symlink_metadata().is_ok_and(|found| found.is_dir()))
    }

    fn walk(root: &Path, is_dir: fn(&Path) -> bool) -> Result<Self, StoreError> {
        let mut listing = Self::default();
        let mut unlisted = vec![PathBuf::new()];
        while let Some(directory) = unlisted.pop() {
            let path = root.join(&directory);
            for entry in fs::read_dir(&path).map_err(cannot("list", &path))? {
                let name = directory.join(entry.map_err(cannot("list", &path))?.file_name());
                if OWN_NAMES.iter().any(|own| name == Path::new(own))
                    || is_volume_entry(name.as_os_str())
                {
                    continue;
                }

                if is_dir(&root.join(&name)) {
                    listing.directories.push(name.clone());
                    unlisted.push(name);
                } else {
                    listing.files.push(name);
                }
            }
        }

        listing.files.sort();
        listing.directories.sort();
        Ok(listing)
    }
}

fn cannot(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    move |error| match DiskError::of_open(path, verb, &error) {
        refused @ DiskError::Refused { .. } => refused.into(),
        _ => StoreError::other(format_args!("cannot {verb} {}: {error}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_out_only_the_nodes_own_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in OWN_NAMES.into_iter().chain(["outrigger-app.db"]) {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(Listing::of(dir.path()).unwrap().files, [Path::new("outrigger-app.db")]);
    }
}
