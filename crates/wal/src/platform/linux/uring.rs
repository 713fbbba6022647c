//! Thin wrapper around the io_uring: submits entries and reaps completions.
//!
//! All unsafe io_uring code is in this module. The caller must keep the buffers of a submitted
//! entry alive and in place until its completion has been reaped.
#![expect(
    unsafe_code,
    reason = "the kernel reads and writes memory that it shares with this process"
)]

use std::io;

use io_uring::{IoUring, opcode, types};
use parking_lot::Mutex;
use rustix::io::ReadWriteFlags;

use crate::platform::{CompletionEntry, IoVec, WriteQueue, is_interrupted};

pub(super) struct Uring {
    ring: IoUring,
    /// Held by the thread that reaps completions.
    reap_lock: Mutex<()>,
}

impl Uring {
    pub(super) fn new(entries: u32) -> io::Result<Self> {
        // Without cooperative task running: the kernel completes a write in the context of the
        // submitting thread. If that thread computes, nobody would see the completion before the
        // next timer tick.
        Ok(Self { ring: IoUring::new(entries)?, reap_lock: Mutex::default() })
    }

    fn push(&self, entry: &io_uring::squeue::Entry) -> io::Result<()> {
        {
            // SAFETY: the caller's lock allows one submitter at a time, so this is the only view of
            // the queue.
            let mut queue = unsafe { self.ring.submission_shared() };
            // SAFETY: the entry points to a descriptor, iovecs and buffers that the write owns. The
            // caller keeps the write in place until its completion has arrived.
            unsafe { queue.push(entry) }.map_err(io::Error::other)?;
        }

        loop {
            match self.ring.submit() {
                Ok(_) => return Ok(()),
                // The entry stays in the queue; this call or the next one submits it.
                Err(error) if is_interrupted(&error) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "io_uring delays an accepted write; the next submission retries it"
                    );
                    return Ok(());
                }
            }
        }
    }
}

impl WriteQueue for Uring {
    fn write(
        &self,
        descriptor: i32,
        iovecs: &[IoVec],
        at: u64,
        dsync: bool,
        user_data: u64,
    ) -> io::Result<()> {
        let count = u32::try_from(iovecs.len()).map_err(io::Error::other)?;

        // One write with `RWF_DSYNC` is faster than separate entries for write and sync.
        let flags = if dsync { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
        let entry =
            opcode::Writev::new(types::Fd(descriptor), iovecs.as_ptr().cast(), count.min(1024))
                .offset(at)
                .rw_flags(flags.bits().cast_signed())
                .build()
                .user_data(user_data);
        self.push(&entry)
    }

    fn wake(&self, user_data: u64) -> io::Result<()> {
        self.push(&opcode::Nop::new().build().user_data(user_data))
    }

    fn reap(&self, into: &mut Vec<CompletionEntry>) {
        let _guard = self.reap_lock.lock();

        // SAFETY: the lock allows one reaper at a time, so this is the only view of the queue.
        let queue = unsafe { self.ring.completion_shared() };
        into.extend(queue.map(|completion| {
            CompletionEntry {
                user_data: completion.user_data(),
                result: u32::try_from(completion.result())
                    .map_err(|_| io::Error::from_raw_os_error(-completion.result())),
            }
        }));
    }

    fn wait(&self, into: &mut Vec<CompletionEntry>) -> io::Result<()> {
        const GETEVENTS: u32 = 1;

        loop {
            self.reap(into);
            if !into.is_empty() {
                return Ok(());
            }

            let submitter = self.ring.submitter();
            // SAFETY: no signal mask is passed; the call only waits.
            let waited = unsafe { submitter.enter::<()>(0, 1, GETEVENTS, None) };
            match waited {
                Ok(_) => {}
                Err(error) if is_interrupted(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
}
