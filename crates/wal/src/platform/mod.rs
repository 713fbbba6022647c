//! Platform abstraction: the system calls that differ between Linux and other Unix systems, such as
//! macOS.
//!
//! The platform is a value and not only a `cfg`, so that the tests can run the portable code on
//! Linux without a second build.
//!
//! Syncing needs no abstraction, because [`File::sync_data`] and [`File::sync_all`] are durable
//! everywhere. On macOS both use `F_FULLFSYNC`, since `fsync` and `O_DSYNC` leave the data in the
//! drive's cache there.

#[cfg(target_os = "linux")]
mod linux;
mod portable;

use std::fs::File;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU32;

use bytes::BytesMut;
use memmap2::Mmap;
use rustix::fs::OFlags;
use rustix::io::Errno;

pub(crate) fn platform() -> &'static dyn Platform {
    #[cfg(target_os = "linux")]
    if !is_portable_forced() {
        return &linux::Linux;
    }
    &portable::Portable
}

/// Returns whether `OUTRIGGER_PORTABLE` is set, in a build with debug assertions.
#[must_use]
pub fn is_portable_forced() -> bool {
    static IS_SET: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("OUTRIGGER_PORTABLE").is_some());
    cfg!(debug_assertions) && *IS_SET
}

/// Asks the system to read these bytes of a file into the page cache, without waiting for it.
///
/// This is a hint, which only Linux takes.
pub fn read_ahead(file: &File, range: Range<u64>) {
    platform().read_ahead(file, range);
}

/// Asks the system to drop these bytes of a file from the page cache. Pages that are not on the
/// device yet stay, but their write-back starts, so that a later sync waits less. The range may
/// extend past the end of the file.
///
/// This is a hint, which only Linux takes.
pub fn evict(file: &File, range: Range<u64>) {
    platform().evict(file, range);
}

pub(crate) trait Platform {
    /// Returns the flag that opens a file for direct I/O, if there is one. A file system may still
    /// reject it.
    fn direct_io(&self) -> Option<OFlags>;

    /// Makes one vectored write, which may be short.
    fn write(&self, file: &File, slices: &[IoSlice<'_>], at: u64) -> Result<usize, Errno>;

    /// Returns whether [`Platform::write_dsync`] is worth trying.
    fn has_dsync(&self) -> bool;

    /// Makes one vectored write that is durable when it returns. Where there is no such call, this
    /// writes nothing and fails with an error for which [`is_refused`] holds.
    fn write_dsync(&self, file: &File, slices: &[IoSlice<'_>], at: u64) -> Result<usize, Errno>;

    /// Creates a queue with room for this many writes, which belongs to the calling thread.
    fn write_queue(&self, entries: u32) -> io::Result<Box<dyn WriteQueue>>;

    /// Returns when no write from the [`WriteQueue`] of a dead process is on its way to the file.
    fn wait_for_orphaned_writes(&self, file: &File) -> Result<(), Errno>;

    /// Fails unless a direct read of the file is known to return the bytes of the device.
    fn check_reads_reach_device(&self, file: &File) -> io::Result<()>;

    /// Returns whether the system reports a directory as the root of a mount.
    fn is_mount_root(&self, dir: &Path) -> bool;

    fn read_ahead(&self, file: &File, range: Range<u64>);

    fn evict(&self, file: &File, range: Range<u64>);

    /// Reads a part of a mapped file into memory, so that a fault of the device is an error here
    /// and not a signal later.
    fn populate(&self, file: &File, map: &Mmap, from: usize, bytes: usize) -> io::Result<()>;

    /// Reserves space in a file, and extends the file. Where there is no such call, this fails with
    /// an error for which [`is_refused`] holds.
    fn allocate(&self, file: &File, at: u64, len: u64) -> Result<(), Errno>;

    /// Lets an empty file be overwritten in place, on a file system that would copy on write.
    fn disable_copy_on_write(&self, file: &File);

    /// See [`Disk::shared_bytes`](crate::disk::Disk::shared_bytes). `len` is the file's length.
    /// Where extents cannot be listed, this fails with an error for which [`is_ioctl_refused`]
    /// holds.
    fn shared_bytes(&self, file: &File, len: u64) -> Result<u64, Errno>;

    /// Returns whether a file or directory is on ext4 with the feature `fast_commit`, or `None` if
    /// it is on ext4 and the system does not say.
    fn has_fast_commit(&self, file: &File) -> Option<bool>;

    /// Asks for huge pages behind a buffer that starts at such a page.
    fn use_huge_pages(&self, buffer: &mut BytesMut);

    /// Lets the system take back the pages that lie wholly in `memory`, until they are written.
    fn discard(&self, memory: &mut [MaybeUninit<u8>]);

    /// Sleeps while `word` holds `seen`. It may return early.
    fn sleep_while(&self, word: &AtomicU32, seen: u32);

    /// Wakes all threads that sleep on `word`, which the caller has changed.
    fn wake_all(&self, word: &AtomicU32);
}

/// A queue in the kernel for writes, for which no thread blocks: an io_uring.
///
/// It belongs to the thread that created it. Other threads may call only [`WriteQueue::wake`].
pub(crate) trait WriteQueue: Send + Sync {
    /// Adds a write, which the next [`WriteQueue::submit`] or [`WriteQueue::wait`] starts. The
    /// caller keeps the file open, and `iovecs` and their memory unchanged, until the completion
    /// with `user_data` has arrived.
    fn push(&self, descriptor: i32, iovecs: &[IoVec], at: u64, dsync: bool, user_data: u64);

    /// Starts the pushed writes. The next [`WriteQueue::wait`] reports a failure.
    fn submit(&self);

    /// Starts the pushed writes, and waits for a completion. It may return without one.
    ///
    /// # Errors
    /// The queue has stopped working for good. Its writes may or may not land.
    fn wait(&self, into: &mut Vec<CompletionEntry>) -> Result<(), Errno>;

    /// Makes the current or the next [`WriteQueue::wait`] return.
    fn wake(&self);
}

/// A memory range in the kernel's layout (`struct iovec`).
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(crate) struct IoVec {
    pub(crate) base: usize,
    pub(crate) len: usize,
}

/// Completion of one entry of a [`WriteQueue`].
#[derive(Debug)]
pub(crate) struct CompletionEntry {
    /// Value that the entry was submitted with.
    pub(crate) user_data: u64,
    /// Number of bytes written.
    pub(crate) result: Result<u32, Errno>,
}

/// Returns whether the kernel, the file system or a seccomp filter does not offer a call, so that
/// its fallback should be used. The call has then changed nothing.
pub(crate) const fn is_refused(errno: Errno) -> bool {
    matches!(errno, Errno::NOSYS | Errno::OPNOTSUPP | Errno::INVAL | Errno::PERM)
}

/// As [`is_refused`], for an ioctl. A file system that does not know the request answers `ENOTTY`,
/// and a security module such as SELinux forbids it with `EACCES`.
pub(crate) const fn is_ioctl_refused(errno: Errno) -> bool {
    is_refused(errno) || matches!(errno, Errno::NOTTY | Errno::ACCESS)
}

/// Returns whether an open, read or write with [`Platform::direct_io`] should go through the page
/// cache instead, because the file system has no direct I/O or needs another alignment.
pub(crate) fn is_direct_io_refused(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(is_refused)
}
