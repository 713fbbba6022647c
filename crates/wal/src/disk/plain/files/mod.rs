//! File operations of a [`PlainDisk`](super::PlainDisk), and its cache of open files.
//!
//! A file with unsynced writes stays open until it is synced, because closing the descriptor could
//! lose a writeback error. Files that are never synced are exempt, since they could otherwise
//! exhaust the process's file descriptors.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::retry_on_intr;

use super::PlainOptions;
use super::directory::{OpenDirectory, make_dir};
use crate::disk::lock::LOCK_NAME;
use crate::disk::method::WriteMethod;
use crate::disk::plain::aligned::AlignedBuffers;
use crate::disk::probe::PROBE_NAME;
use crate::disk::volume::{SAVED_NAME, is_volume_entry};
use crate::disk::{Dir, DiskError, DiskOp, DiskOutput, FileId};
use crate::platform::{is_ioctl_refused, is_refused, platform};

mod durable;
mod handles;
mod orphaned_writes;
mod read;
mod write;

pub(in crate::disk::plain) use durable::DirectFile;
use handles::Handles;
#[cfg(test)]
pub(super) use handles::MAX_IDLE_FILES;

/// Zeros are written in pieces of this size.
const ZERO_BYTES: usize = 256 * 1024;
static ZEROS: Zeros = Zeros([0; ZERO_BYTES]);

/// Zeros aligned for direct I/O.
#[repr(align(4096))]
struct Zeros([u8; ZERO_BYTES]);

/// Returns the flag that makes opening a symbolic link fail.
pub(in crate::disk) fn no_follow() -> i32 {
    i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0)
}

/// An open file.
pub(in crate::disk::plain) struct Handle {
    file: File,
    /// Whether there are writes that no sync has covered.
    unsynced: AtomicBool,
    /// The same file opened for direct I/O, once that was tried; `None` if the file system does not
    /// support it.
    direct: OnceLock<Option<File>>,
    /// More descriptors of the same file, for parallel durable writes; those not in use now.
    dsync_files: Mutex<Vec<File>>,
}

/// The directories of one instance, and the open files in them.
pub(in crate::disk::plain) struct Files {
    log_dir: OpenDirectory,
    saved_dir: PathBuf,
    instance_dir: Option<OpenDirectory>,
    open: Mutex<Handles>,
    method: WriteMethod,
    aligned_buffers: AlignedBuffers,
    has_fast_commit: AtomicBool,
}

impl Files {
    pub(super) fn open(options: PlainOptions) -> Result<Self, DiskError> {
        let absolute = |path: PathBuf| {
            std::path::absolute(&path).map_err(|error| DiskError::of_open(&path, "open", &error))
        };
        let log_dir = absolute(options.log_dir)?;
        let saved_dir = log_dir.join(SAVED_NAME);
        let instance_dir = options.instance_dir.map(absolute).transpose()?;

        if options.create {
            for dir in [&log_dir, &saved_dir].into_iter().chain(&instance_dir) {
                make_dir(dir)?;
            }
        }

        Ok(Self {
            log_dir: OpenDirectory::open(&log_dir)?,
            saved_dir,
            instance_dir: instance_dir.as_deref().map(OpenDirectory::open).transpose()?,
            open: Mutex::default(),
            method: options.method,
            aligned_buffers: AlignedBuffers::default(),
            has_fast_commit: AtomicBool::new(false),
        })
    }

    pub(super) fn execute(&self, io: &DiskOp) -> Result<DiskOutput, DiskError> {
        match io {
            DiskOp::Write { file, at, parts, dsync } => {
                self.with_file(*file, "write", |handle| {
                    if *dsync {
                        self.write_durably(*file, handle, *at, parts)
                    } else {
                        self.write_unsynced(*file, handle, *at, parts)
                    }
                })?;
            }
            DiskOp::Zero { file, at, len } => {
                self.with_file(*file, "zero", |handle| {
                    handle.unsynced.store(true, Ordering::Relaxed);
                    zero(self.direct_for_zeros(*file, handle, *at, *len)?, *at, *len)
                })?;
            }
            DiskOp::Allocate { file, at, len } => {
                self.with_file(*file, "allocate", |handle| {
                    handle.unsynced.store(true, Ordering::Relaxed);
                    let file = self.direct_for_zeros(*file, handle, *at, *len)?;
                    if self.must_write_zeros(file) {
                        zero(file, *at, *len)
                    } else {
                        allocate(file, *at, *len)
                    }
                })?;
            }
            DiskOp::Sync(file) => self.with_file(*file, "sync", |handle| {
                // Cleared before the sync, so that a write during the sync leaves its mark behind.
                handle.unsynced.store(false, Ordering::Relaxed);
                let synced = handle.file.sync_data();
                if synced.is_err() {
                    handle.unsynced.store(true, Ordering::Relaxed);
                }
                synced
            })?,
            DiskOp::Read { file, at, len } => {
                return self.read(*file, *at, *len).map(DiskOutput::Bytes);
            }
            DiskOp::ReadDevice { file, at, len } => {
                return self.read_device(*file, *at, *len).map(DiskOutput::Bytes);
            }
            DiskOp::Create(file) => self.create(*file)?,
            DiskOp::Rename(from, to) => self.rename(*from, *to)?,
            DiskOp::Remove(file) => self.remove(*file)?,
            DiskOp::SyncDir(dir) => self.sync_dir(*dir)?,
            DiskOp::Len(file) => return self.len(*file).map(DiskOutput::Len),
            DiskOp::List(dir) => return self.list(*dir),
        }

        Ok(DiskOutput::Done)
    }

    pub(super) fn shared_bytes(&self, file: FileId) -> Result<u64, DiskError> {
        let operation = "inspection";
        let handle = self.handle(file, operation)?;
        let path = self.path(file)?;
        // The inspection changes nothing, so it can be repeated after a shortage.
        let fault = |error: io::Error| DiskError::of_open(&path, operation, &error);

        let len = handle.file.metadata().map_err(fault)?.len();
        match platform().shared_bytes(&handle.file, len) {
            // File systems that cannot list their extents, such as tmpfs, refuse the call.
            Err(errno) if is_ioctl_refused(errno) => Ok(0),
            shared => shared.map_err(|errno| fault(errno.into())),
        }
    }

    #[cfg(test)]
    pub(super) fn open_count(&self) -> usize {
        self.open.lock().count()
    }

    /// On ext4 with `fast_commit`, power cuts have lost synced writes to space that was only
    /// allocated. The feature may show only after some syncs, so only a yes is remembered.
    fn must_write_zeros(&self, file: &File) -> bool {
        if platform().has_fast_commit(file) == Some(true) {
            self.has_fast_commit.store(true, Ordering::Relaxed);
        }
        self.has_fast_commit.load(Ordering::Relaxed)
    }

    /// Returns the path of a directory; `None` if the disk was opened without the instance's
    /// directory.
    fn dir(&self, dir: Dir) -> Option<&Path> {
        match dir {
            Dir::Log => Some(self.log_dir.path()),
            Dir::Saved => Some(&self.saved_dir),
            Dir::Instance => self.instance_dir.as_ref().map(OpenDirectory::path),
        }
    }

    /// Fails if another directory has taken the place of the file's own. Half of a log would go
    /// there, and its files would be overwritten.
    fn path(&self, file: FileId) -> Result<PathBuf, DiskError> {
        let directory = match file.dir() {
            Dir::Log | Dir::Saved => Some(&self.log_dir),
            Dir::Instance => self.instance_dir.as_ref(),
        };
        if let Some(directory) = directory
            && directory.is_replaced()
        {
            let cause = "another directory was moved or mounted to its place".to_owned();
            return Err(failed(directory.path(), "open", cause));
        }

        match self.dir(file.dir()) {
            Some(dir) => Ok(dir.join(file.name())),
            None => Err(DiskError::NotFound { file: file.name() }),
        }
    }

    /// Calls `act` with the open file.
    fn with_file<T>(
        &self,
        file: FileId,
        operation: &'static str,
        act: impl FnOnce(&Handle) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let handle = self.handle(file, operation)?;
        act(&handle).map_err(|error| self.disk_error(file, operation, &error))
    }

    fn handle(&self, file: FileId, operation: &'static str) -> Result<SharedHandle, DiskError> {
        let cached = self.open.lock().find(file);
        if let Some(handle) = cached {
            return Ok(handle);
        }
        let path = self.path(file)?;
        let opened =
            open_file(&path).map_err(|error| DiskError::of_open(&path, operation, &error))?;
        Ok(self.open.lock().insert(file, opened))
    }

    pub(in crate::disk::plain) fn disk_error(
        &self,
        file: FileId,
        operation: &'static str,
        error: &io::Error,
    ) -> DiskError {
        match self.path(file) {
            Ok(path) => DiskError::of_write(&path, operation, error),
            Err(fault) => fault,
        }
    }

    fn write_unsynced(
        &self,
        file: FileId,
        handle: &Handle,
        at: u64,
        parts: &[Bytes],
    ) -> io::Result<()> {
        handle.unsynced.store(true, Ordering::Relaxed);
        if self.write_direct(file, handle, at, parts, None)? {
            return Ok(());
        }

        write::write_all(&handle.file, at, &slices(parts), None)?;
        write::start_writeback(&handle.file, at, parts);
        Ok(())
    }

    fn remove(&self, file: FileId) -> Result<(), DiskError> {
        self.open.lock().remove(file);

        let path = self.path(file)?;
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.map_err(|error| DiskError::of_write(&path, "remove", &error)),
        }
    }

    fn create(&self, file: FileId) -> Result<(), DiskError> {
        let path = self.path(file)?;
        if file.dir() == Dir::Saved {
            make_dir(&self.saved_dir)?;
        }

        self.open.lock().remove(file);
        let opened = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .custom_flags(no_follow())
            .open(&path)
            .map_err(|error| DiskError::of_open(&path, "create", &error))?;
        platform().disable_copy_on_write(&opened);
        self.open.lock().insert(file, opened);
        Ok(())
    }

    fn rename(&self, from: FileId, to: FileId) -> Result<(), DiskError> {
        let old = self.path(from)?;
        let new = self.path(to)?;
        if from.dir() != to.dir() {
            let cause = format!("{to} is in another directory");
            return Err(failed(&old, "rename", cause));
        }

        std::fs::rename(&old, &new).map_err(|error| DiskError::of_write(&old, "rename", &error))?;
        self.open.lock().rename(from, to);
        Ok(())
    }

    fn sync_dir(&self, dir: Dir) -> Result<(), DiskError> {
        match dir {
            Dir::Log => self.log_dir.sync(),
            Dir::Instance => self.instance_dir.as_ref().map_or(Ok(()), OpenDirectory::sync),
            Dir::Saved => match OpenDirectory::open(&self.saved_dir) {
                // Nothing was ever saved, so there is no name to make durable.
                Err(DiskError::NotFound { .. }) => Ok(()),
                opened => opened?.sync(),
            },
        }
    }

    fn len(&self, file: FileId) -> Result<Option<u64>, DiskError> {
        let Ok(path) = self.path(file) else {
            return Ok(None);
        };

        match std::fs::symlink_metadata(&path) {
            Ok(meta) => Ok(Some(meta.len())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(DiskError::of_open(&path, "size", &error)),
        }
    }

    fn list(&self, dir: Dir) -> Result<DiskOutput, DiskError> {
        let mut ours = Vec::new();
        let mut foreign = Vec::new();
        let Some(path) = self.dir(dir) else {
            return Ok(DiskOutput::Files { ours, foreign });
        };

        let entries = match std::fs::read_dir(path) {
            Err(error) if dir == Dir::Saved && error.kind() == ErrorKind::NotFound => {
                return Ok(DiskOutput::Files { ours, foreign });
            }
            result => result.map_err(|error| DiskError::of_open(path, "list", &error))?,
        };

        for entry in entries {
            let entry = entry.map_err(|error| DiskError::of_open(path, "list", &error))?;
            let kind =
                entry.file_type().map_err(|error| DiskError::of_open(path, "list", &error))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // Subdirectories of the instance are its log and its store; `saved` belongs to the log.
            let may_be_directory = dir == Dir::Instance || (dir == Dir::Log && name == SAVED_NAME);
            let is_known_file =
                [LOCK_NAME, PROBE_NAME].contains(&name.as_str()) || is_volume_entry(name.as_ref());
            if is_known_file || (kind.is_dir() && may_be_directory) {
                continue;
            }

            match FileId::parse(dir, &name) {
                Some(file) if kind.is_file() => ours.push(file),
                _ => foreign.push(name),
            }
        }

        ours.sort_unstable();
        foreign.sort_unstable();
        Ok(DiskOutput::Files { ours, foreign })
    }
}

/// Opens a file for reading and writing, or only for reading where writing is not permitted.
fn open_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(no_follow());
    match options.clone().write(true).open(path) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            options.open(path)
        }
        opened => opened,
    }
}

/// Returns the end of a write, and fails if it is not a valid offset. The kernel takes the
/// largest `u64` as an offset for "the current file position".
fn end_of_write(at: u64, len: u64) -> io::Result<u64> {
    at.checked_add(len)
        .filter(|end| i64::try_from(*end).is_ok())
        .ok_or_else(|| io::Error::from(ErrorKind::FileTooLarge))
}

fn allocate(file: &File, at: u64, len: u64) -> io::Result<()> {
    end_of_write(at, len)?;
    match retry_on_intr(|| platform().allocate(file, at, len)) {
        // A sparse file would not do, because a full disk would then show in the middle of a record.
        Err(errno) if is_refused(errno) => zero(file, at, len),
        result => Ok(result?),
    }
}

fn zero(file: &File, at: u64, len: u64) -> io::Result<()> {
    end_of_write(at, len)?;
    let mut at = at;
    let mut left = len;
    while left > 0 {
        let piece = ZERO_BYTES.min(usize::try_from(left).unwrap_or(ZERO_BYTES));
        file.write_all_at(&ZEROS.0[..piece], at)?;
        at += piece as u64;
        left -= piece as u64;
    }
    Ok(())
}

fn failed(path: &Path, operation: &'static str, cause: String) -> DiskError {
    DiskError::Failed { file: path.display().to_string(), operation, cause }
}

fn slices(parts: &[Bytes]) -> Vec<&[u8]> {
    parts.iter().map(Bytes::as_ref).collect()
}

/// Shared by the cache and the operations that use the file.
pub(in crate::disk::plain) type SharedHandle = Arc<Handle>;
