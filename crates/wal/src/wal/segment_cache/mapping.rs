//! Memory mapping of a sealed segment. Only this module maps files.
//!
//! The file system could change the bytes of a mapping, but nothing does while the [`Mapping`]
//! lives:
//! - A sealed segment is no longer written.
//! - Recovery and truncation write a changed segment to a new file, and the old file stays as it
//!   was.
//! - The bytes of a deleted file stay until it is unmapped.
//! - A file that is reused for a later segment would change. So each mapping holds a shared lock on
//!   its file, which ends with the mapping or with the process. [`is_mapped`] is checked before a
//!   segment is recycled.
//!
//! [`Mapping::populate`] returns an error if the device cannot read the bytes. The kernel may still
//! drop a page after that. If the device can no longer read it then, an access kills the process
//! with SIGBUS. Recovery, the scrub and replication must survive a faulty device, so they use plain
//! reads.
#![expect(
    unsafe_code,
    reason = "only the argument in the module documentation keeps a mapping from changing"
)]

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use memmap2::{Mmap, MmapOptions};
use rustix::fs::{Mode, OFlags, open};

use crate::disk::Shortage;
use crate::platform::{platform, read_ahead};

/// The kernel reads ahead no more per call than the device takes in one request.
const READ_AHEAD_PIECE_BYTES: u64 = 256 << 10;

/// Read-only mapping of a whole segment.
#[derive(Debug)]
pub(super) struct Mapping {
    map: Mmap,
    /// Holds the shared lock.
    file: File,
}

impl Mapping {
    /// Maps the file, which must be a sealed segment of this size. Afterwards the caller must check
    /// that the segment was not recycled meanwhile.
    ///
    /// # Errors
    /// The file does not exist, is shorter, or cannot be locked or mapped. Plain reads may still
    /// work.
    pub(super) fn new(path: &Path, bytes: usize) -> io::Result<Self> {
        let file = open_file(path, OFlags::RDONLY)?;
        file.try_lock_shared()?;

        // An access to a mapping after the end of its file ends in a signal.
        if file.metadata()?.len() < bytes as u64 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        // SAFETY: the file is a sealed segment, which nothing writes or shortens while this lock is
        // held; see the module documentation.
        let map = unsafe { MmapOptions::new().len(bytes).map(&file)? };
        Ok(Self { map, file })
    }

    /// Reads this part into memory, so that an access does not wait for the device.
    ///
    /// # Errors
    /// Device errors, and Linux before 5.14, which cannot do this.
    pub(super) fn populate(&self, from: usize, bytes: usize) -> io::Result<()> {
        platform().populate(&self.file, &self.map, from, bytes)
    }

    /// Starts to read this part from the device in the background.
    pub(super) fn read_ahead(&self, from: u64, bytes: u64) {
        let end = from.saturating_add(bytes).min(self.map.len() as u64);
        let mut at = from;
        while at < end {
            let piece = READ_AHEAD_PIECE_BYTES.min(end - at);
            // This is only advice. Parts that were not read ahead are read when they are requested.
            read_ahead(&self.file, at..at + piece);
            at += piece;
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // Closing the file would leave the lock to a child process that is being spawned. If
        // unlocking fails, the lock ends when that child calls `exec`.
        self.file.unlock().ok();
    }
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

/// Returns whether any process has the file mapped, including one that had the log open earlier.
pub(super) fn is_mapped(path: &Path) -> bool {
    let file = match open_file(path, OFlags::RDWR) {
        Ok(file) => file,
        // A file that does not exist or cannot be locked cannot be mapped either. A shortage hides
        // the answer, so the file must count as mapped.
        Err(error) => return Shortage::of(&error).is_some(),
    };

    let locked = file.try_lock();
    // As in `Mapping::drop`.
    file.unlock().ok();
    matches!(locked, Err(TryLockError::WouldBlock))
}

fn open_file(path: &Path, access: OFlags) -> io::Result<File> {
    Ok(open(path, access | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_as_mapped_until_the_last_mapping_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        assert!(!is_mapped(&path));

        std::fs::write(&path, [7; 8192]).unwrap();
        assert!(!is_mapped(&path));
        let one = Mapping::new(&path, 8192).unwrap();
        let two = Mapping::new(&path, 8192).unwrap();
        two.populate(4096, 4096).unwrap();
        assert_eq!(two.as_ref(), [7; 8192]);

        drop(two);
        assert!(is_mapped(&path));

        // A child process has such a duplicate between `fork` and `exec`.
        let _inherited = one.file.try_clone().unwrap();
        drop(one);
        assert!(!is_mapped(&path));
    }

    #[test]
    fn a_file_that_is_too_short_is_not_mapped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        std::fs::write(&path, [7; 4096]).unwrap();
        assert_eq!(Mapping::new(&path, 8192).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
