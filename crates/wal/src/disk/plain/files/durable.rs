//! Durable writes: direct I/O if it is requested and supported, otherwise one file descriptor per
//! parallel write.
//!
//! The kernel reports a failed writeback once per open file description. Two parallel writes
//! through one description could therefore miss an error, or see each other's. So every write
//! through the page cache uses a description that no other write uses at the time. Direct writes
//! report their own errors.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::{Files, Handle, SharedHandle, slices, write};
use crate::disk::method::SyncMode;
use crate::disk::plain::aligned::{AlignedBuffer, are_page_aligned, covers_pages};
use crate::disk::{DiskError, FileId};
use crate::lsn::PAGE_BYTES;
use crate::platform::{is_direct_io_refused, platform};

impl Handle {
    pub(super) fn new(file: File) -> Self {
        Self {
            file,
            unsynced: AtomicBool::new(false),
            direct: OnceLock::new(),
            dsync_files: Mutex::default(),
        }
    }
}

/// File that is open for direct I/O.
pub(in crate::disk::plain) struct DirectFile(SharedHandle);

impl DirectFile {
    /// Keeps the file open until it is synced.
    pub(in crate::disk::plain) fn mark_unsynced(&self) {
        self.0.unsynced.store(true, Ordering::Relaxed);
    }

    /// Returns the file descriptor, which stays open while `self` exists.
    pub(in crate::disk::plain) fn descriptor(&self) -> Option<i32> {
        self.0.direct.get().and_then(Option::as_ref).map(File::as_raw_fd)
    }
}

impl Files {
    pub(super) fn write_durably(
        &self,
        file: FileId,
        handle: &Handle,
        at: u64,
        parts: &[Bytes],
    ) -> io::Result<()> {
        if self.write_direct(file, handle, at, parts, Some(self.method.sync_mode))? {
            return Ok(());
        }
        self.write_cached(file, handle, at, parts)
    }

    /// Writes with direct I/O if it is requested and supported. Returns `false` if nothing was
    /// written.
    pub(super) fn write_direct(
        &self,
        file: FileId,
        handle: &Handle,
        at: u64,
        parts: &[Bytes],
        sync_mode: Option<SyncMode>,
    ) -> io::Result<bool> {
        if !covers_pages(at, parts) {
            return Ok(false);
        }
        let Some(direct) = self.open_direct(file, handle)? else { return Ok(false) };

        let aligned = self.to_aligned(parts);
        let written = match &aligned {
            None => write::write_all(direct, at, &slices(parts), sync_mode),
            Some(aligned) => write::write_all(direct, at, &[aligned.bytes()], sync_mode),
        };

        self.recycle(aligned);
        match written {
            Ok(()) => Ok(true),
            // Rejected before anything was written: the device needs an alignment that is not known
            // here.
            Err(error) if is_direct_io_refused(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn write_cached(
        &self,
        file: FileId,
        handle: &Handle,
        at: u64,
        parts: &[Bytes],
    ) -> io::Result<()> {
        let idle = handle.dsync_files.lock().pop();
        let dsync_file = match idle {
            Some(dsync_file) => dsync_file,
            None => {
                let path = self.path(file)?;
                reopen(&path, OFlags::empty())
                    .map_err(|error| DiskError::of_open(&path, "write", &error))?
            }
        };
        let written =
            write::write_all(&dsync_file, at, &slices(parts), Some(self.method.sync_mode));
        handle.dsync_files.lock().push(dsync_file);
        written
    }

    /// Returns the file opened for direct I/O, if durable writes use it.
    pub(in crate::disk::plain) fn direct_file(
        &self,
        file: FileId,
    ) -> Result<Option<DirectFile>, DiskError> {
        let handle = self.handle(file, "write")?;
        if self.open_direct(file, &handle)?.is_none() {
            return Ok(None);
        }
        Ok(Some(DirectFile(handle)))
    }

    fn open_direct<'a>(
        &self,
        file: FileId,
        handle: &'a Handle,
    ) -> Result<Option<&'a File>, DiskError> {
        let is_log = matches!(file, FileId::Segment(_) | FileId::Prepared(_));
        if !self.method.direct || !is_log {
            return Ok(None);
        }
        if let Some(opened) = handle.direct.get() {
            return Ok(opened.as_ref());
        }

        let Some(direct) = platform().direct_io() else { return Ok(None) };
        let path = self.path(file)?;
        let opened = match reopen(&path, direct) {
            Ok(opened) => Some(opened),
            Err(error) if is_direct_io_refused(&error) => {
                tracing::debug!(
                    %file, %error,
                    "cannot open the file for direct I/O; writing through the page cache"
                );
                None
            }
            // This says nothing about the file system, so it is not remembered.
            Err(error) => return Err(DiskError::of_open(&path, "write", &error)),
        };
        Ok(handle.direct.get_or_init(|| opened).as_ref())
    }

    pub(super) fn direct_for_zeros<'a>(
        &self,
        file: FileId,
        handle: &'a Handle,
        at: u64,
        len: u64,
    ) -> Result<&'a File, DiskError> {
        let is_aligned = at.is_multiple_of(PAGE_BYTES) && len.is_multiple_of(PAGE_BYTES);
        match self.open_direct(file, handle)? {
            Some(direct) if is_aligned => Ok(direct),
            _ => Ok(&handle.file),
        }
    }

    /// Returns the parts in an aligned buffer, or `None` if they are aligned already.
    pub(in crate::disk::plain) fn to_aligned(&self, parts: &[Bytes]) -> Option<AlignedBuffer> {
        if are_page_aligned(parts) {
            return None;
        }
        Some(self.aligned_buffers.gather(parts))
    }

    pub(in crate::disk::plain) fn recycle(&self, aligned: Option<AlignedBuffer>) {
        if let Some(aligned) = aligned {
            self.aligned_buffers.recycle(aligned);
        }
    }
}

fn reopen(path: &Path, extra_flags: OFlags) -> io::Result<File> {
    let flags = OFlags::NOFOLLOW | extra_flags;
    OpenOptions::new().read(true).write(true).custom_flags(flags.bits().cast_signed()).open(path)
}
