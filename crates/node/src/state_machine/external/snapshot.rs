//! A snapshot that is a directory: the files that the application has saved, and a manifest.
//!
//! | below `snapshot/` | contents |
//! |---|---|
//! | `snapshot` | the [`Manifest`], as a [`SnapshotFile`], which adds the LSN and the versions |
//! | `files/` | what the application has saved |
//! | `backlog-0` and so on | [records](super::backlog) to apply after the files are restored |
//!
//! A new snapshot is written into `snapshot-new/`, and is read back from the device. Then the current
//! one is renamed to `snapshot-old/`, and the new one takes its name, so that a rebuild finds
//! unchanged files under the same names. After a crash between the two, the old one is put back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use outrigger_replica::internals::is_safe_name;
use outrigger_replica::{FileSource, Snapshot, StoreError, StoreFile};
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::{evict, make_dir, move_to, remove_all};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::InMemorySnapshot;
use crate::state_machine::file_snapshot::{Listing, SnapshotDir};
use crate::state_machine::history::History;
use crate::state_machine::snapshot_file::{self, Checked, SnapshotFile, read_error};
use crate::state_machine::store::{Progress, Saved};

const CURRENT: &str = "snapshot";
const NEW: &str = "snapshot-new";
const OLD: &str = "snapshot-old";
const FILES: &str = "files";
const READ_BYTES: usize = 256 << 10;

#[derive(Clone, Serialize, Deserialize)]
pub(in crate::state_machine) struct Manifest {
    history: History,
    contents: Contents,
}

/// What a snapshot consists of. The names are relative to its directory.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Contents {
    /// A transfer carries only files, so empty directories are created from this list.
    directories: Vec<String>,
    files: BTreeMap<String, Checksum>,
}

impl Contents {
    fn names(&self) -> impl Iterator<Item = &str> {
        self.directories.iter().chain(self.files.keys()).map(String::as_str)
    }

    /// Makes `root` have these directories, and nothing that is not listed. `restore` would read
    /// such a file unchecked, as one that a backup has left when it was copied over a newer snapshot.
    fn remove_unlisted(&self, root: &Path) -> Result<(), StoreError> {
        let listed = BTreeSet::from_iter(self.names().chain([snapshot_file::FILE]).map(Path::new));
        let Listing { files, directories } = Listing::within(root)?;
        for name in files.iter().chain(&directories) {
            if !listed.contains(name.as_path()) {
                let path = root.join(name);
                tracing::warn!(path = %path.display(), "removing what is no part of the snapshot");
                remove_all(&path)?;
            }
        }

        for directory in self.directories.iter().map(|name| root.join(name)) {
            if !directory.is_dir() {
                make_dir(&directory)?;
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Checksum {
    bytes: u64,
    /// XXH3-128.
    hash: u128,
}

/// A snapshot whose manifest is durable.
#[derive(Clone)]
struct Complete {
    at: Lsn,
    contents: Contents,
    manifest: Checksum,
}

impl Complete {
    const fn new(Checked { at, bytes, hash, .. }: Checked, contents: Contents) -> Self {
        Self { at, contents, manifest: Checksum { bytes, hash } }
    }

    fn files(&self) -> impl Iterator<Item = (&str, Checksum)> {
        let files = self.contents.files.iter().map(|(name, sum)| (name.as_str(), *sum));
        files.chain([(snapshot_file::FILE, self.manifest)])
    }

    fn checksum(&self, name: &str) -> Option<Checksum> {
        if name == snapshot_file::FILE {
            return Some(self.manifest);
        }
        self.contents.files.get(name).copied()
    }

    fn backlog_files(&self) -> usize {
        (0..).take_while(|index| self.contents.files.contains_key(&backlog_name(*index))).count()
    }

    /// `shared_bytes` are in files that the previous snapshot had too.
    fn saved(&self, shared_bytes: u64) -> Saved {
        let bytes = self.files().map(|(_, sum)| sum.bytes).fold(0, u64::saturating_add);
        Saved { at: self.at, bytes, written_bytes: bytes.saturating_sub(shared_bytes) }
    }
}

pub(super) struct SnapshotFiles {
    dir: PathBuf,
    state_version: u32,
    /// Locked while a path below [`CURRENT`] is opened, and while that directory is replaced.
    current: Mutex<Option<Complete>>,
}

impl SnapshotFiles {
    /// Opens the directory of a store, and verifies its snapshot. Creates the directory if it does
    /// not exist. If the snapshot is that of an in-memory state, `convert` writes its files first.
    pub(super) fn open(
        dir: &Path,
        state_version: u32,
        convert: impl FnOnce(&mut InMemorySnapshot, &Path) -> Result<(), StoreError>,
    ) -> Result<(Self, History, Saved), StoreError> {
        make_dir(dir)?;
        SnapshotDir::remove_abandoned(dir)?;

        let files = Self { dir: dir.to_owned(), state_version, current: Mutex::default() };

        // ORDER: a file whose conversion was interrupted is put back first.
        drop(files.lock()?);
        if files.root().is_file() {
            let mut earlier = InMemorySnapshot::open(dir, state_version)?;
            files.replace(|new| {
                convert(&mut earlier, new)?;
                earlier.finish(dir)
            })?;
        }

        let (history, saved) = files.load()?.unwrap_or_default();
        files.remove_leftovers()?;
        Ok((files, history, saved))
    }

    fn load(&self) -> Result<Option<(History, Saved)>, StoreError> {
        let mut current = self.lock()?;
        let root = self.root();
        if !exists(&root)? {
            return Ok(None);
        }

        let manifest_path = root.join(snapshot_file::FILE);
        let loaded = SnapshotFile::open(&root, self.state_version)?.load()?;
        let (checked, Manifest { history, contents }) =
            loaded.ok_or_else(|| corrupt(&manifest_path, "it is missing"))?;
        if !contents.names().all(is_safe_name) {
            return Err(corrupt(&manifest_path, "it has an invalid name"));
        }

        let saved = current.insert(Complete::new(checked, contents.clone())).saved(0);
        drop(current);

        // ORDER: the files of a corrupt snapshot stay as they are.
        self.verify(&mut |_| true)?;
        contents.remove_unlisted(&root)?;
        Ok(Some((history, saved)))
    }

    pub(super) fn root(&self) -> PathBuf {
        self.dir.join(CURRENT)
    }

    /// Returns the directory of the application's files, if there is a snapshot.
    pub(super) fn saved_dir(&self) -> Option<PathBuf> {
        self.current.lock().is_some().then(|| self.root().join(FILES))
    }

    /// Returns the files of the backlog, in order.
    pub(super) fn backlog(&self) -> Vec<PathBuf> {
        let count = self.current.lock().as_ref().map_or(0, Complete::backlog_files);
        (0..count).map(|index| self.root().join(backlog_name(index))).collect()
    }

    /// Returns the path of the file by which [`Self::extend`] would extend the backlog.
    pub(super) fn next_backlog_file(&self) -> Result<PathBuf, StoreError> {
        let count = self.current.lock().as_ref().ok_or(NO_SNAPSHOT)?.backlog_files();
        Ok(self.root().join(backlog_name(count)))
    }

    /// Durably adds the next file to the backlog, and moves the snapshot to `applied`.
    pub(super) fn extend(&self, progress: Progress) -> Result<Saved, StoreError> {
        let mut current = self.lock()?;
        let complete = current.as_mut().ok_or(NO_SNAPSHOT)?;

        let root = self.root();
        let name = backlog_name(complete.backlog_files());
        let checksum = sync_and_read_back(&root.join(&name))?;
        sync_directory(&root)?;

        let mut contents = complete.contents.clone();
        contents.files.insert(name, checksum);
        *complete = self.write_manifest(&root, progress, contents)?;
        Ok(complete.saved(0))
    }

    /// Lets `write` fill an empty directory, which replaces the snapshot once it is durable and was
    /// read back. `write` returns the commands that its files contain.
    pub(super) fn replace(
        &self,
        write: impl FnOnce(&Path) -> Result<Progress, StoreError>,
    ) -> Result<Saved, StoreError> {
        self.remove_leftovers()?;

        let new = self.dir.join(NEW);
        let (complete, saved) = self.write_new(&new, write).inspect_err(|_| {
            // Files that stay only take space, and the caller needs the first error.
            fs::remove_dir_all(&new).ok();
        })?;
        self.swap_with(&new, complete)?;

        // The next snapshot tries again, and reports the error.
        remove_all(&self.dir.join(OLD)).ok();
        Ok(saved)
    }

    /// Verifies the checksums, as [`StateStore::verify`](outrigger_replica::StateStore::verify).
    ///
    /// The snapshot may be replaced meanwhile. Each name is then looked up in the new one, so that
    /// a slow pass still reaches the files that many snapshots share.
    pub(super) fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        let current = self.lock()?;
        let files = current.iter().flat_map(Complete::files);
        let names = Vec::from_iter(files.map(|(name, _)| name.to_owned()));
        drop(current);

        for name in names {
            let current = self.lock()?;
            let Some(expected) = current.as_ref().and_then(|it| it.checksum(&name)) else {
                continue;
            };

            let path = self.root().join(name);
            let file = match File::open(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    return Err(corrupt(&path, "it is missing"));
                }
                opened => opened.map_err(read_error(&path))?,
            };
            drop(current);

            match checksum(file, keep_going).map_err(read_error(&path))? {
                Some(found) if found == expected => {}
                Some(_) => return Err(corrupt(&path, "its checksum does not match")),
                None => return Ok(()),
            }
        }
        Ok(())
    }

    /// Returns the snapshot under second names, which outlive its replacement by the next one;
    /// `None` if there is no intact snapshot.
    pub(super) fn share(&self) -> Result<Option<Snapshot>, StoreError> {
        match self.verify(&mut |_| true) {
            Err(StoreError::Corrupt { place, what }) => {
                tracing::warn!(path = place, "the snapshot is corrupt: {what}");
                return Ok(None);
            }
            verified => verified?,
        }

        let current = self.lock()?;
        let Some(complete) = &*current else { return Ok(None) };
        let dir = SnapshotDir::create(&self.dir)?;

        let mut files = Vec::new();
        for (name, Checksum { hash, .. }) in complete.files() {
            let path = dir.link(&self.root().join(name), &files.len().to_string())?;
            let source = FileSource::OnDisk { path, hash: Some(hash) };
            files.push(StoreFile { name: name_in_store(name), source });
        }
        Ok(Some(Snapshot::new(complete.at, files, dir)))
    }

    /// Locks the snapshot, after putting it back if its replacement was interrupted.
    fn lock(&self) -> Result<MutexGuard<'_, Option<Complete>>, StoreError> {
        let current = self.current.lock();
        let old = self.dir.join(OLD);
        if !exists(&self.root())? && exists(&old)? {
            move_to(&old, &self.root())?;
        }
        Ok(current)
    }

    fn remove_leftovers(&self) -> Result<(), StoreError> {
        // ORDER: the old snapshot is put back first, if it is the only one.
        drop(self.lock()?);
        remove_all(&self.dir.join(NEW))?;
        Ok(remove_all(&self.dir.join(OLD))?)
    }

    fn write_new(
        &self,
        root: &Path,
        write: impl FnOnce(&Path) -> Result<Progress, StoreError>,
    ) -> Result<(Complete, Saved), StoreError> {
        make_dir(&root.join(FILES))?;
        let progress = write(&root.join(FILES))?;

        let listing = Listing::within(root)?;
        let mut contents = Contents::default();
        let mut shared_bytes = 0_u64;
        for path in &listing.files {
            let name = valid_name(root, path)?;
            let checksum = match self.shared_checksum(&name, &root.join(path))? {
                Some(checksum) => {
                    shared_bytes = shared_bytes.saturating_add(checksum.bytes);
                    checksum
                }
                None => sync_and_read_back(&root.join(path))?,
            };
            contents.files.insert(name, checksum);
        }

        for path in &listing.directories {
            contents.directories.push(valid_name(root, path)?);
            sync_directory(&root.join(path))?;
        }

        let complete = self.write_manifest(root, progress, contents)?;
        let saved = complete.saved(shared_bytes);
        Ok((complete, saved))
    }

    /// Returns the checksum of a file that is a hard link to one of the current snapshot. Computing
    /// it again would read a whole database for each snapshot, and would accept a file that has
    /// rotted since.
    fn shared_checksum(&self, name: &str, path: &Path) -> Result<Option<Checksum>, StoreError> {
        let current = self.lock()?;
        let Some(checksum) = current.as_ref().and_then(|it| it.checksum(name)) else {
            return Ok(None);
        };

        let new = path.metadata().map_err(read_error(path))?;
        let old = self.root().join(name).metadata();
        if !old.is_ok_and(|old| (old.dev(), old.ino()) == (new.dev(), new.ino())) {
            return Ok(None);
        }

        if new.len() != checksum.bytes {
            return Err(unreadable(path, "is a hard link to a file that has changed"));
        }
        Ok(Some(checksum))
    }

    fn write_manifest(
        &self,
        root: &Path,
        Progress { history, applied }: Progress,
        contents: Contents,
    ) -> Result<Complete, StoreError> {
        let manifest = Manifest { history, contents: contents.clone() };
        let checked = SnapshotFile::open(root, self.state_version)?.save(applied, manifest)?;
        Ok(Complete::new(checked, contents))
    }

    fn swap_with(&self, new: &Path, complete: Complete) -> Result<(), StoreError> {
        let mut current = self.lock()?;
        let root = self.root();
        if exists(&root)? {
            move_to(&root, &self.dir.join(OLD))?;
        }

        // Even if the sync of the rename fails, the name now belongs to the new files.
        let moved = move_to(new, &root);
        if moved.is_ok() || root.exists() {
            *current = Some(complete);
        }
        Ok(moved?)
    }
}

const NO_SNAPSHOT: StoreError =
    StoreError::Unsupported { what: "take commands with neither its value nor a snapshot" };

fn backlog_name(index: usize) -> String {
    format!("backlog-{index}")
}

fn name_in_store(name: &str) -> String {
    format!("{CURRENT}/{name}")
}

/// Refuses an entry of a new snapshot that another replica could not receive.
fn valid_name(root: &Path, relative: &Path) -> Result<String, StoreError> {
    let path = root.join(relative);
    let kind = path.symlink_metadata().map_err(read_error(&path))?.file_type();
    if !kind.is_file() && !kind.is_dir() {
        return Err(unreadable(&path, "is neither a file nor a directory"));
    }

    match relative.to_str().filter(|name| is_safe_name(&name_in_store(name))) {
        Some(name) => Ok(name.to_owned()),
        None => Err(unreadable(
            &path,
            "is too long, or has other characters than ASCII letters, digits, `.`, `_` and `-`",
        )),
    }
}

/// Makes a file durable, and returns its checksum if the device returns what was written.
fn sync_and_read_back(path: &Path) -> Result<Checksum, StoreError> {
    let open = || File::open(path).map_err(read_error(path));
    let written = checksum(open()?, &mut |_| true).map_err(read_error(path))?;

    // ORDER: only pages that were written to the device can be evicted.
    let file = open()?;
    file.sync_all().map_err(|cause| StoreError::io(path, "syncing the snapshot", &cause))?;
    evict(&file, 0..written.map_or(0, |written| written.bytes));

    let read_back = checksum(file, &mut |_| true).map_err(read_error(path))?;
    written
        .filter(|_| read_back == written)
        .ok_or_else(|| unreadable(path, "has other bytes on the disk than were just written"))
}

fn sync_directory(path: &Path) -> Result<(), StoreError> {
    let directory = File::open(path).map_err(read_error(path))?;
    directory.sync_all().map_err(|cause| StoreError::io(path, "syncing the snapshot", &cause))
}

/// Returns `None` if `keep_going` has ended the read.
fn checksum(file: File, keep_going: &mut dyn FnMut(u64) -> bool) -> io::Result<Option<Checksum>> {
    let mut file = BufReader::with_capacity(READ_BYTES, file);
    let mut hasher = Xxh3::new();
    let mut bytes = 0;
    loop {
        let chunk = file.fill_buf()?;
        let length = chunk.len();
        if length == 0 {
            return Ok(Some(Checksum { bytes, hash: hasher.digest128() }));
        }

        hasher.update(chunk);
        file.consume(length);
        bytes += length as u64;
        if !keep_going(length as u64) {
            return Ok(None);
        }
    }
}

fn exists(path: &Path) -> Result<bool, StoreError> {
    path.try_exists().map_err(read_error(path))
}

pub(super) fn corrupt(path: &Path, what: &str) -> StoreError {
    StoreError::Corrupt { place: path.display().to_string(), what: what.to_owned() }
}

fn unreadable(path: &Path, predicate: &str) -> StoreError {
    StoreError::UnreadableSnapshot { reason: format!("{} {predicate}", path.display()) }
}
