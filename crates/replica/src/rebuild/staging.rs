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
//! verified. A [`DataPart`] on a separate volume has its own `rebuilding/` and `set-aside/` on that
//! volume.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrigger_wal::internals::disk::{
    Disk, DiskExt, PlainDisk, PlainOptions, free_bytes, make_dir, move_to, remove_all, replace,
};
use outrigger_wal::{DiskError, FileId};

use super::RebuildError;
use super::file_receiver::StagedFiles;
use super::state_file::{RebuildState, RebuildStep};
use super::store_dir::StoreDir;
use crate::control::ControlFile;
use crate::core::OldStore;
use crate::data_part::{DataPart, VolumeError, claim_volumes, failed, path_exists};
use crate::if_missing::IfMissing;
use crate::layout::{CONTROL, REBUILDING, SET_ASIDE};
use crate::store::{StateStore, StoreError};
use crate::transfer::ListedFile;

const SUSPENDED_MARKER: &str = "suspended-rebuild";

/// Storage of a rebuild. Each call either succeeds or can be repeated, even after a crash.
pub trait Staging {
    /// Returns the disk with the instance's directory.
    fn instance_dir(&mut self) -> &mut dyn Disk;

    /// Returns the disk with the staging directory.
    fn staging_dir(&mut self) -> &mut dyn Disk;

    /// Classifies the old store with [`OldStore::of`]. `control` is the old control file, if that
    /// can be read.
    fn old_store(&mut self, control: Option<&ControlFile>) -> OldStore;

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
    fn room(&mut self) -> Option<Room> {
        None
    }

    /// Moves one part of the old replica aside, or one part of the new replica into place. Returns
    /// `false` once everything is in place.
    fn install_next(&mut self) -> Result<bool, DiskError>;

    /// Deletes the staging directory. Deletes what was set aside, too, unless `keep_old` is true.
    fn clean_up(&mut self, keep_old: bool) -> Result<(), DiskError>;
}

/// The disk space that a new replica may use, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// Log and store are on one disk.
    Shared(u64),
    /// They are on different disks.
    Separate {
        /// The space for the log.
        log: u64,
        /// The space for the store.
        store: u64,
    },
}

impl Room {
    /// Describes what does not fit, if anything.
    pub(super) fn shortage(self, log_bytes: u64, store_bytes: u64) -> Option<String> {
        let (what, needed, free) = match self {
            Self::Shared(free) => ("replica", log_bytes.saturating_add(store_bytes), free),
            Self::Separate { log, .. } if log < log_bytes => ("log", log_bytes, log),
            Self::Separate { store, .. } => ("store", store_bytes, store),
        };
        if needed <= free {
            return None;
        }

        Some(format!(
            "the new {what} needs about {needed} bytes beside the old one, but its disk has room \
             for {free}; free some space"
        ))
    }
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
    ) -> Result<Self, VolumeError> {
        make_dir(dir)?;
        claim_volumes(dir)?;
        DataPart::store(dir).check_replaceable()?;

        // This disk does not include the old log, which may be missing.
        let mut instance_disk = open_disk(dir, dir, IfMissing::Fail)?;
        let step = match RebuildState::read(&mut instance_disk.blocking()) {
            Ok(state) => state.map(|state| state.step),
            // The next read may succeed, and would continue the rebuild on the wrong disk.
            Err(RebuildError::Io(fault @ DiskError::Refused { .. })) => return Err(fault.into()),
            Err(error) => {
                tracing::debug!(%error, "cannot read the state of an earlier rebuild");
                None
            }
        };
        let staging_disk = match step {
            Some(step) if step < RebuildStep::Placing => open_staging(dir)?,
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
        let staging = dir.join(REBUILDING);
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
        let staging = dir.join(REBUILDING);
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

        for work_dir in DataPart::work_dirs(dir).iter().filter(|work_dir| *work_dir != dir) {
            remove_all(&work_dir.join(REBUILDING)).map_err(std::io::Error::other)?;
        }

        let staging = dir.join(REBUILDING);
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

/// Opens the staging directory, and creates what is missing of it.
fn open_staging(dir: &Path) -> Result<PlainDisk, DiskError> {
    let staging = dir.join(REBUILDING);
    make_dir(&staging)?;

    for part in DataPart::both(dir) {
        if let Some(stranded) = stranded_files(dir, part) {
            remove_all(&stranded)?;
        }
    }
    open_disk(&staging, &DataPart::log(dir).path_in(REBUILDING), IfMissing::Create)
}

/// Returns what was staged for a part before it became a volume, and cannot be renamed into it.
fn stranded_files(dir: &Path, part: DataPart<'_>) -> Option<PathBuf> {
    let path = dir.join(REBUILDING).join(part.path().file_name()?);
    (part.is_volume() && path_exists(&path)).then_some(path)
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

impl Staging for StagingDir {
    fn instance_dir(&mut self) -> &mut dyn Disk {
        &mut self.instance_disk
    }

    fn staging_dir(&mut self) -> &mut dyn Disk {
        &mut self.staging_disk
    }

    fn old_store(&mut self, control: Option<&ControlFile>) -> OldStore {
        let has_files = !DataPart::store(&self.dir).is_empty();
        match open_disk(&self.dir, &DataPart::log(&self.dir).path(), IfMissing::Fail) {
            Ok(mut old_log) => OldStore::of(&mut old_log, control, has_files),
            Err(_) if has_files => OldStore::Existing,
            Err(_) => OldStore::Empty,
        }
    }

    fn reset(&mut self) -> Result<(), DiskError> {
        let staging = self.dir.join(REBUILDING);
        let [log, store] = DataPart::both(&self.dir);
        if is_directory(&staging) && is_directory(&store.path_in(REBUILDING)) {
            remove_all(&staging.join(SUSPENDED_MARKER))?;
            for name in CONTROL {
                remove_all(&staging.join(name))?;
            }
            remove_all(&log.path_in(REBUILDING))?;
        } else {
            DataPart::remove_work(&self.dir, REBUILDING)?;
        }

        DataPart::remove_work(&self.dir, SET_ASIDE)?;
        self.staging_disk = open_staging(&self.dir)?;
        Ok(())
    }

    fn stage_files(&mut self, files: &[ListedFile]) -> Result<Box<dyn StagedFiles>, StoreError> {
        let store = DataPart::store(&self.dir);
        Ok(Box::new(StoreDir::new(store.path_in(REBUILDING), store.path(), files)?))
    }

    fn open_staged_store(&mut self) -> Result<Arc<dyn StateStore>, StoreError> {
        (self.open_store)(&DataPart::store(&self.dir).path_in(REBUILDING))
    }

    fn room(&mut self) -> Option<Room> {
        // The files that an earlier rebuild has set aside are deleted when this one begins.
        let has_begun = path_exists(&self.dir.join(FileId::Rebuild.name()));
        let reusable = |part: DataPart<'_>| {
            let aside = if has_begun { 0 } else { disk_usage(&part.path_in(SET_ASIDE)) };
            disk_usage(&part.path_in(REBUILDING)).saturating_add(aside)
        };
        let room =
            |part: DataPart<'_>| Some(free_bytes(&part.work_dir())?.saturating_add(reusable(part)));
        let device = |part: DataPart<'_>| Some(part.work_dir().metadata().ok()?.dev());

        let [log, store] = DataPart::both(&self.dir);
        if device(log)? == device(store)? {
            return Some(Room::Shared(room(log)?.saturating_add(reusable(store))));
        }
        Some(Room::Separate { log: room(log)?, store: room(store)? })
    }

    fn install_next(&mut self) -> Result<bool, DiskError> {
        let aside = self.dir.join(SET_ASIDE);
        make_dir(&aside)?;

        // ORDER: each old file or part moves aside first, so that nothing is ever overwritten.
        for name in CONTROL {
            let new = self.dir.join(REBUILDING).join(name);
            let installed = self.dir.join(name);
            if !path_exists(&new) {
                continue;
            }

            if path_exists(&installed) {
                move_to(&installed, &aside.join(name))?;
            } else {
                move_to(&new, &installed)?;
            }
            return Ok(true);
        }

        for part in DataPart::both(&self.dir) {
            // A new part that is merely out of sight must not count as installed.
            let new = part.path_in(REBUILDING);
            part.check_attached()?;
            if let Some(stranded) = stranded_files(&self.dir, part) {
                let cause = format!("it is not on its volume; move it to {}", new.display());
                return Err(failed(&stranded, "rename", &std::io::Error::other(cause)));
            }
            if !path_exists(&new) {
                continue;
            }

            if part.is_vacant() {
                part.move_in(&new)?;
            } else {
                part.move_out(SET_ASIDE)?;
            }
            return Ok(true);
        }

        Ok(false)
    }

    fn clean_up(&mut self, keep_old: bool) -> Result<(), DiskError> {
        DataPart::remove_work(&self.dir, REBUILDING)?;
        if keep_old { Ok(()) } else { DataPart::remove_work(&self.dir, SET_ASIDE) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_has_to_fit_on_its_own_disk() {
        let room = Room::Separate { log: 10, store: 100 };
        assert_eq!(room.shortage(10, 100), None);
        assert!(room.shortage(11, 1).unwrap().contains("new log"));
        assert!(room.shortage(1, 101).unwrap().contains("new store"));
        assert!(Room::Shared(100).shortage(10, 100).is_some());
    }
}
