//! The Linux platform: direct I/O, `RWF_DSYNC`, io_uring, futexes and huge pages.

mod file_system;
mod huge_pages;
mod uring;

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicU32;

use bytes::BytesMut;
use memmap2::Mmap;
use rustix::fs::{
    Advice, AtFlags, CWD, FallocateFlags, OFlags, StatxAttributes, StatxFlags, fadvise, fallocate,
    statx,
};
use rustix::io::{Errno, ReadWriteFlags, pwritev, pwritev2};
use rustix::thread::futex;

use super::{Platform, WriteQueue};
use crate::lsn::PAGE_BYTES;

/// Major number of loop devices: there is another page cache below them.
const LOOP_MAJOR: u32 = 7;

pub(super) struct Linux;

impl Platform for Linux {
    fn direct_io(&self) -> Option<OFlags> {
        Some(OFlags::DIRECT)
    }

    fn write(&self, file: &File, slices: &[IoSlice<'_>], at: u64) -> Result<usize, Errno> {
        pwritev(file, slices, at)
    }

    fn has_dsync(&self) -> bool {
        true
    }

    fn write_dsync(&self, file: &File, slices: &[IoSlice<'_>], at: u64) -> Result<usize, Errno> {
        pwritev2(file, slices, at, ReadWriteFlags::DSYNC)
    }

    fn write_queue(&self, entries: u32) -> io::Result<Box<dyn WriteQueue>> {
        Ok(Box::new(uring::Uring::new(entries)?))
    }

    fn wait_for_orphaned_writes(&self, file: &File) -> Result<(), Errno> {
        // The first byte is allocated already, so this changes nothing. But file systems that
        // support direct I/O wait for such writes first.
        fallocate(file, FallocateFlags::KEEP_SIZE, 0, 1)
    }

    fn check_reads_reach_device(&self, file: &File) -> io::Result<()> {
        let unknown = |cause| Err(io::Error::new(ErrorKind::Unsupported, cause));
        let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)?;

        // A file system can accept `O_DIRECT` and still read through the page cache. ext4 does so
        // for files whose data it journals, and says so only in this field.
        let is_reported =
            StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::DIOALIGN);
        let fits = |align: u32| align > 0 && PAGE_BYTES.is_multiple_of(u64::from(align));
        if !is_reported || !fits(stat.stx_dio_offset_align) || !fits(stat.stx_dio_mem_align) {
            return unknown("the kernel does not report direct I/O support for this file");
        }

        if !file_system::is_ext4_or_xfs(file) {
            return unknown("the behaviour of direct reads on this file system is unknown");
        }
        if stat.stx_dev_major == LOOP_MAJOR {
            return unknown("a loop device has another page cache below it");
        }
        Ok(())
    }

    fn is_mount_root(&self, dir: &Path) -> bool {
        let found = statx(CWD, dir, AtFlags::empty(), StatxFlags::empty());
        found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }

    fn read_ahead(&self, file: &File, range: Range<u64>) {
        advise(file, range, Advice::WillNeed);
    }

    fn evict(&self, file: &File, range: Range<u64>) {
        advise(file, range, Advice::DontNeed);
    }

    fn populate(&self, _: &File, map: &Mmap, from: usize, bytes: usize) -> io::Result<()> {
        map.advise_range(memmap2::Advice::PopulateRead, from, bytes)
    }

    fn allocate(&self, file: &File, at: u64, len: u64) -> Result<(), Errno> {
        fallocate(file, FallocateFlags::empty(), at, len)
    }

    fn disable_copy_on_write(&self, file: &File) {
        file_system::disable_copy_on_write(file);
    }

    fn shared_bytes(&self, file: &File, len: u64) -> Result<u64, Errno> {
        file_system::shared_bytes(file, len)
    }

    fn has_fast_commit(&self, file: &File) -> Option<bool> {
        file_system::has_fast_commit(file)
    }

    fn use_huge_pages(&self, buffer: &mut BytesMut) {
        huge_pages::advise(buffer);
    }

    fn discard(&self, memory: &mut [MaybeUninit<u8>]) {
        huge_pages::discard(memory);
    }

    fn sleep_while(&self, word: &AtomicU32, seen: u32) {
        // The value changed, or a signal or wake-up came. The caller checks its condition anyway.
        let (Ok(()) | Err(_)) = futex::wait(word, futex::Flags::PRIVATE, seen, None);
    }

    fn wake_all(&self, word: &AtomicU32) {
        const ALL: u32 = i32::MAX.unsigned_abs();
        // This fails only for an invalid address.
        let (Ok(_) | Err(_)) = futex::wake(word, futex::Flags::PRIVATE, ALL);
    }
}

fn advise(file: &File, range: Range<u64>, advice: Advice) {
    // The kernel's lengths are signed, and it takes zero for the whole rest of the file.
    let end = range.end.min(i64::MAX.unsigned_abs());
    if let Some(len) = NonZeroU64::new(end.saturating_sub(range.start)) {
        fadvise(file, range.start, Some(len), advice).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_without_a_device_is_an_error() {
        // `/proc` is in memory: it rejects `O_DIRECT`, or does not report its behaviour.
        let file = File::open("/proc/self/stat").unwrap();
        assert!(Linux.check_reads_reach_device(&file).is_err());
    }
}
