//! Health probe of a directory's disk: writes one page with direct I/O and syncs it.
//!
//! The probe overwrites the same page, so it also succeeds on a full disk. A lack of space shows
//! when the log creates a segment. On file systems without `O_DIRECT` the probe writes through the
//! page cache and syncs.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

use super::plain::no_follow;
use super::private::create_private;
use crate::lsn::PAGE;
use crate::platform::{is_direct_io_refused, is_refused, platform};

/// Name of the probe's file. [`super::DiskOp::List`] does not report it as a foreign file.
pub const PROBE_NAME: &str = "probe";

/// One page in a directory that is written repeatedly.
#[derive(Debug)]
pub struct Probe {
    file: File,
    is_direct: bool,
    /// Two pages long, so that it contains one aligned page.
    buffer: Vec<u8>,
    written: u64,
}

impl Probe {
    /// Opens or creates the probe's file in `dir` and writes it once.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join(PROBE_NAME);
        match Self::open_with(&path, platform().direct_io().unwrap_or(OFlags::empty())) {
            // No `O_DIRECT` here: some file systems report that at the open, others at the first
            // write.
            Err(error) if is_direct_io_refused(&error) => Self::open_with(&path, OFlags::empty()),
            opened => opened,
        }
    }

    fn open_with(path: &Path, flags: OFlags) -> io::Result<Self> {
        let direct = i32::try_from(flags.bits()).map_err(io::Error::other)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(no_follow() | direct)
            .open(path)?;
        platform().disable_copy_on_write(&file);

        let buffer = vec![0; PAGE.saturating_mul(2)];
        let mut probe = Self { file, is_direct: !flags.is_empty(), buffer, written: 0 };
        probe.write()?;
        Ok(probe)
    }

    /// Writes the page and waits until it is durable, however long that takes.
    pub fn write(&mut self) -> io::Result<()> {
        self.written = self.written.wrapping_add(1);
        let start = self.buffer.as_ptr().align_offset(PAGE);
        let page = self.buffer.get_mut(start..start.saturating_add(PAGE));
        let page = page.ok_or_else(|| io::Error::other("no aligned page in memory"))?;

        // Every write differs from the last one, so a device that deduplicates must still write it.
        for (to, from) in page.iter_mut().zip(self.written.to_le_bytes()) {
            *to = from;
        }

        self.file.write_all_at(page, 0)?;
        self.file.sync_data()
    }

    /// Whether the probe bypasses the page cache.
    #[must_use]
    pub const fn is_direct(&self) -> bool {
        self.is_direct
    }
}

/// Tries a direct write to a new file at this path, and removes the file. Only a refusal counts, so
/// that a log which opens on a full disk does not stay slow afterwards.
pub(super) fn supports_direct_io(scratch: &Path) -> bool {
    let Some(direct) = platform().direct_io() else { return false };

    let tried = Probe::open_with(scratch, direct);
    // The file does not exist if the probe could not even create it.
    std::fs::remove_file(scratch).ok();
    !tried.is_err_and(|error| is_direct_io_refused(&error))
}

/// Tries the wait for the writes of a killed process on a new file at this path, and removes the
/// file.
pub(super) fn can_wait_for_orphaned_writes(scratch: &Path) -> bool {
    let tried = create_private(scratch).map(|file| platform().wait_for_orphaned_writes(&file));
    std::fs::remove_file(scratch).ok();
    !matches!(tried, Ok(Err(errno)) if is_refused(errno))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_same_page_is_written_each_time() {
        let dir = tempfile::tempdir().unwrap();
        let mut probe = Probe::open(dir.path()).unwrap();
        for _ in 0..3 {
            probe.write().unwrap();
        }

        let path = dir.path().join(PROBE_NAME);
        let meta = std::fs::metadata(&path).unwrap();
        assert_eq!((meta.len(), meta.permissions().mode() & 0o777), (PAGE as u64, 0o600));
        assert_eq!(std::fs::read(&path).unwrap()[..8], 4_u64.to_le_bytes());

        // A restart reuses the existing file.
        drop(probe);
        Probe::open(dir.path()).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().len(), PAGE as u64);
    }

    #[test]
    fn a_file_system_without_o_direct_is_probed_through_the_page_cache() {
        let dir = tempfile::tempdir().unwrap();
        let mut probe = Probe::open_with(&dir.path().join(PROBE_NAME), OFlags::empty()).unwrap();
        assert!(!probe.is_direct());
        probe.write().unwrap();
    }

    #[test]
    fn a_directory_that_cannot_be_written_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            Probe::open(&dir.path().join("no")).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );

        // A symbolic link is not followed: the probe would overwrite another file.
        let other_file = dir.path().join("aside");
        std::fs::write(&other_file, "mine").unwrap();
        std::os::unix::fs::symlink(&other_file, dir.path().join(PROBE_NAME)).unwrap();
        Probe::open(dir.path()).unwrap_err();
        assert_eq!(std::fs::read(&other_file).unwrap(), b"mine");
    }
}
