//! Storage of a rebuild: the instance's directory, and the staging directory in which the new
//! replica is built.
//!
//! | in the data directory | purpose |
//! |---|---|
//! | `rebuild` | progress of the rebuild; while it exists, the instance does not start |
//! | `rebuilding/` | `wal/`, `store/` and control file of the new replica |
//! | `rebuilding/suspended-rebuild` | proves that a suspended rebuild has left these files |
//! | `set-aside/` | the old `wal/`, `store/` and control file |
//!
//! The old files are never written to. They are moved aside once the new replica is complete and
//! verified.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrigger_wal::disk::{
    Disk, DiskError, DiskExt, FileId, PlainDisk, PlainOptions, free_bytes, make_dir, move_to,
    remove_all, replace,
};

use super::file_receiver::StagedFiles;
use super::state_file::{RebuildState, RebuildStep};
use super::store_dir::StoreDir;
use crate::control::ControlFile;
use crate::if_missing::IfMissing;
use crate::store::{StateStore, StoreError};
use crate::transfer::ListedFile;

/// Parts of a replica, in the order in which they are replaced.
const INSTALLED_PARTS: [&str; 4] = ["control-0", "control-1", "wal", "store"];
const STAGING: &str = "rebuilding";
const SUSPENDED_MARKER: &str = "suspended-rebuild";
const SET_ASIDE: &str = "set-aside";
const STORE: &str = "store";

/// Storage of a rebuild. Each call either succeeds or can be repeated, even after a crash.
pub trait Staging {
    /// Returns the disk with the instance's directory.
    fn instance_dir(&mut self) -> &mut dyn Disk;

    /// Returns the disk with the staging directory.
    fn staging_dir(&mut self) -> &mut dyn Disk;

    /// Empties the staging directory, and deletes what an earlier rebuild has set aside. Files of a
    /// new store may stay, because nothing is taken from them without a comparison.
    fn reset(&mut self) -> Result<(), DiskError>;

    /// Prepares the directory of the new store for these files. What an earlier attempt has left of
    /// them stays, up to their lengths, and everything else is removed.
    ///
    /// # Errors
    /// Returns the error of the disk.
    fn stage_files(&mut self, files: &[ListedFile]) -> Result<Box<dyn StagedFiles>, StoreError>;

    /// Opens the new store, once its files are complete.
    ///
    /// # Errors
    /// Returns the error of the store.
    fn open_staged_store(&mut self) -> Result<Arc<dyn StateStore>, StoreError>;

    /// Returns how many bytes the new replica may use, including what it uses already. `None`, the
    /// default, means that this is not known.
    fn available_bytes(&mut self) -> Option<u64> {
        None
    }

    /// Moves one part of the old replica aside, or one part of the new replica into place. Returns
    /// `false` once everything is in place.
    fn install_next(&mut self) -> Result<bool, DiskError>;

    /// Deletes the staging directory. Deletes what was set aside, too, unless `keep_old` is true.
    fn clean_up(&mut self, keep_old: bool) -> Result<(), DiskError>;
}

type OpenStore = Arc<dyn Fn(&Path) -> Result<Arc<dyn StateStore>, StoreError> + Send + Sync>;

/// Storage of a rebuild in a data directory of plain files. The caller must hold the lock of the
/// directory.
pub struct StagingDir {
    dir: PathBuf,
    instance_disk: PlainDisk,
    staging_disk: PlainDisk,
    open_store: OpenStore,
}

impl std::fmt::Debug for StagingDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StagingDir").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl StagingDir {
    /// Opens the data directory `dir`. `open_store` opens the store in a directory.
    pub fn new(
        dir: &Path,
        open_store: impl Fn(&Path) -> Result<Arc<dyn StateStore>, StoreError> + Send + Sync + 'static,
    ) -> Result<Self, DiskError> {
        make_dir(dir)?;

        // The old log is not read, and may be missing.
        let mut instance_disk = open_disk(dir, dir, IfMissing::Fail)?;
        let step = match RebuildState::read(&mut instance_disk.blocking()) {
            Ok(state) => state.map(|state| state.step),
            Err(error) => {
                tracing::debug!(%error, "cannot read the state of an earlier rebuild");
                None
            }
        };
        let staging_disk = match step {
            Some(step) if step < RebuildStep::Placing => {
                let staging = dir.join(STAGING);
                make_dir(&staging)?;
                open_disk(&staging, &staging.join("wal"), IfMissing::Create)?
            }
            // Either there is no staging directory yet, or its parts are being moved into place. A
            // `wal/` created in it now would be taken for a part of the new replica.
            _ => instance_disk.clone(),
        };

        Ok(Self {
            dir: dir.to_owned(),
            instance_disk,
            staging_disk,
            open_store: Arc::new(open_store),
        })
    }

    /// Returns whether `dir` holds an unfinished rebuild beside a replica that it has not touched.
    #[must_use]
    pub fn has_old_replica(dir: &Path) -> bool {
        if !path_exists(&dir.join(FileId::Rebuild.name())) {
            return false;
        }

        let Ok(mut disk) = open_disk(dir, dir, IfMissing::Fail) else { return false };
        let state = RebuildState::read(&mut disk.blocking());

        matches!(state, Ok(Some(state)) if state.step < RebuildStep::Placing)
            && ControlFile::read(&mut disk.blocking()).is_ok()
    }

    /// Lets the old replica start again, after a rebuild that has not begun to place its result.
    /// The fetched files stay for the next rebuild, or until they are [discarded](Self::discard).
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn suspend(dir: &Path) -> std::io::Result<()> {
        let state = dir.join(FileId::Rebuild.name());
        let staging = dir.join(STAGING);
        if !is_directory(&staging) {
            return remove_all(&state).map_err(std::io::Error::other);
        }

        // The state file becomes the marker, so that a crash never leaves the files without either,
        // and no file has to be created on a disk that the rebuild may have filled.
        replace(&state, &staging.join(SUSPENDED_MARKER)).map_err(std::io::Error::other)
    }

    /// Returns whether `dir` has files of a [suspended](Self::suspend) rebuild.
    #[must_use]
    pub fn is_suspended(dir: &Path) -> bool {
        let staging = dir.join(STAGING);
        is_directory(&staging)
            && path_exists(&staging.join(SUSPENDED_MARKER))
            && !path_exists(&dir.join(FileId::Rebuild.name()))
    }

    /// Deletes the files of a [suspended](Self::suspend) rebuild, if there is one.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn discard(dir: &Path) -> std::io::Result<()> {
        if !Self::is_suspended(dir) {
            return Ok(());
        }

        let staging = dir.join(STAGING);
        for entry in std::fs::read_dir(&staging)? {
            let entry = entry?;
            if entry.file_name() != SUSPENDED_MARKER {
                remove_all(&entry.path()).map_err(std::io::Error::other)?;
            }
        }

        // ORDER: the marker goes last, so that an interrupted removal can be repeated.
        remove_all(&staging).map_err(std::io::Error::other)
    }
}

fn open_disk(dir: &Path, log: &Path, if_missing: IfMissing) -> Result<PlainDisk, DiskError> {
    let mut options = PlainOptions::new(log);
    options.instance_dir = Some(dir.to_owned());
    options.threads = 1;
    options.create = if_missing == IfMissing::Create;
    PlainDisk::open(options)
}

/// Returns the disk usage of the files below a directory. Unreadable files count as 0.
fn disk_usage(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        Ok(metadata) => metadata.blocks().saturating_mul(512),
        // The sum is an estimate, and the file may have been removed meanwhile.
        Err(_) => 0,
    });
    sizes.fold(0, u64::saturating_add)
}

/// Does not follow a link, because files below these directories are overwritten and deleted.
fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

fn path_exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

impl Staging for StagingDir {
    fn instance_dir(&mut self) -> &mut dyn Disk {
        &mut self.instance_disk
    }

    fn staging_dir(&mut self) -> &mut dyn Disk {
        &mut self.staging_disk
    }

    fn reset(&mut self) -> Result<(), DiskError> {
        let staging = self.dir.join(STAGING);
        if is_directory(&staging) && is_directory(&staging.join(STORE)) {
            remove_all(&staging.join(SUSPENDED_MARKER))?;
            for part in INSTALLED_PARTS.into_iter().filter(|part| *part != STORE) {
                remove_all(&staging.join(part))?;
            }
        } else {
            remove_all(&staging)?;
        }

        remove_all(&self.dir.join(SET_ASIDE))?;
        make_dir(&staging)?;
        self.staging_disk = open_disk(&staging, &staging.join("wal"), IfMissing::Create)?;
        Ok(())
    }

    fn stage_files(&mut self, files: &[ListedFile]) -> Result<Box<dyn StagedFiles>, StoreError> {
        let path = self.dir.join(STAGING).join(STORE);
        Ok(Box::new(StoreDir::new(path, self.dir.join(STORE), files)?))
    }

    fn open_staged_store(&mut self) -> Result<Arc<dyn StateStore>, StoreError> {
        (self.open_store)(&self.dir.join(STAGING).join(STORE))
    }

    fn available_bytes(&mut self) -> Option<u64> {
        let free = free_bytes(&self.dir)?.saturating_add(disk_usage(&self.dir.join(STAGING)));
        // The files that an earlier rebuild has set aside are deleted when this one begins.
        let begun = path_exists(&self.dir.join(FileId::Rebuild.name()));
        let aside = if begun { 0 } else { disk_usage(&self.dir.join(SET_ASIDE)) };
        Some(free.saturating_add(aside))
    }

    fn install_next(&mut self) -> Result<bool, DiskError> {
        let staging = self.dir.join(STAGING);
        let aside = self.dir.join(SET_ASIDE);
        make_dir(&aside)?;

        for part in INSTALLED_PARTS {
            let new = staging.join(part);
            let old = aside.join(part);
            let installed = self.dir.join(part);
            if !path_exists(&new) {
                continue;
            }

            // ORDER: the old part moves aside first, so that nothing is ever overwritten.
            if path_exists(&installed) {
                move_to(&installed, &old)?;
            } else {
                move_to(&new, &installed)?;
            }
            return Ok(true);
        }

        Ok(false)
    }

    fn clean_up(&mut self, keep_old: bool) -> Result<(), DiskError> {
        remove_all(&self.dir.join(STAGING))?;
        if keep_old { Ok(()) } else { remove_all(&self.dir.join(SET_ASIDE)) }
    }
}
