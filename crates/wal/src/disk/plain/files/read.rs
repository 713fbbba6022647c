//! Reads through the page cache, and reads from the device itself.
//!
//! Read buffers are limited to the size of the file, so a corrupt length cannot cause a huge
//! allocation.
//!
//! A device read fails unless the file system is known to have two properties: a direct read writes
//! dirty pages back before it reads the device, and fsync flushes the device's cache even if no
//! page was dirty.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::OFlags;
use rustix::io::{Errno, pread};

use super::Files;
use crate::disk::{DiskError, FileId};
use crate::lsn::{PAGE, PAGE_BYTES};
use crate::platform::platform;

/// Reads up to `len` bytes from offset `at`; fewer at the end of the file.
fn read(file: &File, at: u64, len: u32) -> io::Result<Bytes> {
    // Bounded by the file's size: a corrupt length from the disk must not become an allocation.
    let available = file.metadata()?.len().saturating_sub(at).min(u64::from(len));
    let available = usize::try_from(available).unwrap_or(0);

    // Not zeroed first: recovery reads gigabytes through this function.
    let mut bytes = Vec::with_capacity(available);
    while bytes.len() < available {
        let from = at.saturating_add(bytes.len() as u64);
        match pread(file, spare_capacity(&mut bytes), from) {
            Ok(0) => break,
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }

    bytes.truncate(available);
    Ok(bytes.into())
}

impl Files {
    /// Reads up to `len` bytes from offset `at`, through the page cache.
    pub(super) fn read(&self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        let handle = self.handle(file, "read")?;
        match read(&handle.file, at, len) {
            Ok(bytes) => Ok(bytes),
            Err(error) => Err(DiskError::of_open(&self.path(file)?, "read", &error)),
        }
    }

    /// Reads up to `len` bytes from offset `at`, from the device itself.
    pub(super) fn read_device(&self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        let path = self.path(file)?;
        let flags = OFlags::NOFOLLOW | platform().direct_io().unwrap_or(OFlags::empty());
        let opened =
            OpenOptions::new().read(true).custom_flags(flags.bits().cast_signed()).open(&path);
        let failed = |error| DiskError::of_open(&path, "direct read", &error);
        let opened = opened.map_err(failed)?;
        platform().check_reads_reach_device(&opened).map_err(failed)?;
        read_pages(&opened, at, len).map_err(failed)
    }
}

fn read_pages(file: &File, at: u64, len: u32) -> io::Result<Bytes> {
    if !at.is_multiple_of(PAGE_BYTES) || !u64::from(len).is_multiple_of(PAGE_BYTES) {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "offset and length must be multiples of the page size",
        ));
    }

    let available = file.metadata()?.len().saturating_sub(at).min(u64::from(len));
    let available = usize::try_from(available).unwrap_or(0);
    let mut buffer = vec![0; available.next_multiple_of(PAGE).saturating_add(PAGE)];
    let start = buffer.as_ptr().align_offset(PAGE).min(PAGE);
    let end = start.saturating_add(available.next_multiple_of(PAGE));

    let mut filled = start;
    while filled < end {
        match file.read_at(&mut buffer[filled..end], at.saturating_add((filled - start) as u64)) {
            // A partial page is the end of the file, and no direct read may start after it.
            Ok(got) if !got.is_multiple_of(PAGE) || got == 0 => {
                filled = filled.saturating_add(got);
                break;
            }
            Ok(got) => filled = filled.saturating_add(got),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }

    Ok(Bytes::from(buffer).slice(start..filled))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::path::Path;

    #[test]
    fn reads_stop_at_the_end_of_the_file() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 10_000]).unwrap();
        for (at, len, expected) in
            [(0, 10_000, 10_000), (0, u32::MAX, 10_000), (9_999, 5, 1), (10_000, 5, 0), (3, 4, 4)]
        {
            assert_eq!(read(&file, at, len).unwrap(), vec![7; expected]);
        }
        assert_eq!(read(&file, u64::MAX, 1).unwrap(), "");
    }

    #[test]
    fn page_reads_return_the_written_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pages");
        let bytes: Vec<u8> = (0..5 * PAGE + 100).map(|n| u8::try_from(n % 251).unwrap()).collect();
        std::fs::write(&path, &bytes).unwrap();

        // Reading through the page cache tests the offsets and lengths on any file system.
        assert_page_reads(&File::open(&path).unwrap(), &bytes);

        // Direct reads also need an aligned buffer. They write dirty pages back first, so they
        // return the same bytes.
        match open_direct(&path) {
            Ok(file) => assert_page_reads(&file, &bytes),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}"),
        }
    }

    /// Fails with [`ErrorKind::Unsupported`] if the file system has no usable direct I/O.
    fn open_direct(path: &Path) -> io::Result<File> {
        let flags = platform().direct_io().unwrap_or(OFlags::empty()).bits().cast_signed();
        let file = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
            // Linux refuses `O_DIRECT` with `EINVAL`.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                return Err(ErrorKind::Unsupported.into());
            }
            opened => opened?,
        };

        platform().check_reads_reach_device(&file)?;
        Ok(file)
    }

    #[track_caller]
    fn assert_page_reads(file: &File, bytes: &[u8]) {
        assert_eq!(read_pages(file, 0, 2 * 4096).unwrap(), bytes[..2 * PAGE]);
        assert_eq!(read_pages(file, 4096, 1 << 20).unwrap(), bytes[PAGE..]);
        assert_eq!(read_pages(file, 1 << 20, 4096).unwrap(), "");
        assert_eq!(read_pages(file, 7, 4096).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(read_pages(file, 0, 100).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}
