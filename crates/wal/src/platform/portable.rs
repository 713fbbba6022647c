//! The portable platform, for any Unix system: buffered writes on threads, followed by a sync.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::BytesMut;
use memmap2::Mmap;
use parking_lot::{Condvar, Mutex};
use rustix::fs::OFlags;
use rustix::io::{Errno, pwritev};

use super::{Platform, WriteQueue};

pub(super) struct Portable;

impl Platform for Portable {
    fn direct_io(&self) -> Option<OFlags> {
        None
    }

    fn write(&self, file: &File, slices: &[IoSlice<'_>], at: u64) -> Result<usize, Errno> {
        pwritev(file, slices, at)
    }

    fn has_dsync(&self) -> bool {
        false
    }

    fn write_dsync(&self, _: &File, _: &[IoSlice<'_>], _: u64) -> Result<usize, Errno> {
        Err(Errno::NOSYS)
    }

    fn write_queue(&self, _: u32) -> io::Result<Box<dyn WriteQueue>> {
        Err(Errno::NOSYS.into())
    }

    fn wait_for_orphaned_writes(&self, _: &File) -> Result<(), Errno> {
        // Only threads write, and their writes complete before their process exits.
        Ok(())
    }

    fn check_reads_reach_device(&self, _: &File) -> io::Result<()> {
        Err(io::Error::new(ErrorKind::Unsupported, "this system has no direct I/O"))
    }

    fn is_mount_root(&self, _: &Path) -> bool {
        false
    }

    fn read_ahead(&self, _: &File, _: Range<u64>) {}

    fn evict(&self, _: &File, _: Range<u64>) {}

    fn populate(&self, file: &File, _: &Mmap, from: usize, bytes: usize) -> io::Result<()> {
        // A read fills the same page cache that the mapping shows.
        file.read_exact_at(&mut vec![0; bytes], from as u64)
    }

    fn allocate(&self, _: &File, _: u64, _: u64) -> Result<(), Errno> {
        Err(Errno::NOSYS)
    }

    fn disable_copy_on_write(&self, _: &File) {}

    fn shared_bytes(&self, _: &File, _: u64) -> Result<u64, Errno> {
        Err(Errno::NOSYS)
    }

    fn has_fast_commit(&self, _: &File) -> Option<bool> {
        Some(false)
    }

    fn use_huge_pages(&self, _: &mut BytesMut) {}

    fn discard(&self, _: &mut [MaybeUninit<u8>]) {}

    fn sleep_while(&self, word: &AtomicU32, seen: u32) {
        let sleepers = Sleepers::of(word);
        let mut guard = sleepers.lock.lock();
        if word.load(Ordering::Acquire) == seen {
            sleepers.changed.wait(&mut guard);
        }
    }

    fn wake_all(&self, word: &AtomicU32) {
        let sleepers = Sleepers::of(word);
        // A thread that has seen the old value holds the lock until it sleeps, so it is woken too.
        drop(sleepers.lock.lock());
        sleepers.changed.notify_all();
    }
}

/// The threads that sleep on the words whose addresses fall into one bucket.
struct Sleepers {
    lock: Mutex<()>,
    changed: Condvar,
}

impl Sleepers {
    fn of(word: &AtomicU32) -> &'static Self {
        // A prime, so that evenly spaced words use all buckets.
        const BUCKETS: usize = 509;
        static ALL: [Sleepers; BUCKETS] =
            [const { Sleepers { lock: Mutex::new(()), changed: Condvar::new() } }; BUCKETS];

        &ALL[word.as_ptr().addr() % BUCKETS]
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use outrigger_testkit::eventually;

    use super::*;

    #[test]
    fn two_threads_that_take_turns_lose_no_wake_up() {
        static TURN: AtomicU32 = AtomicU32::new(0);

        let play = |first: u32| {
            for mine in (first..2_000).step_by(2) {
                while TURN.load(Ordering::Acquire) != mine {
                    Portable.sleep_while(&TURN, mine - 1);
                }
                TURN.store(mine + 1, Ordering::Release);
                Portable.wake_all(&TURN);
            }
        };
        thread::spawn(move || play(0));
        thread::spawn(move || play(1));

        eventually("all turns are taken", || TURN.load(Ordering::Acquire) == 2_000);
    }
}
