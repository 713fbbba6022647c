//! Thin wrapper around the io_uring: submits entries and reaps completions, for one thread.
//!
//! All unsafe io_uring code is in this module. The caller must keep the buffers of a submitted
//! entry alive and in place until its completion has been reaped.
#![expect(
    unsafe_code,
    reason = "the kernel reads and writes memory that it shares with this process"
)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::thread;
use std::time::Duration;

use io_uring::{IoUring, opcode, squeue, types};
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, PollFlags, eventfd};
use rustix::io::{Errno, ReadWriteFlags};

use crate::platform::{CompletionEntry, IoVec, WriteQueue, is_refused};

/// `user_data` of the entry that polls the eventfd.
const WAKE: u64 = u64::MAX;

/// Pause before another attempt, while the kernel has no memory for a request.
const NO_MEMORY_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct Uring {
    /// Only the thread that created the ring takes this lock.
    state: Mutex<State>,
    /// An eventfd, through which other threads end a wait without entering the ring.
    waker: OwnedFd,
}

struct State {
    ring: IoUring,
    /// Whether the ring holds the entry that polls the eventfd.
    is_polling: bool,
    /// The ring is never entered again after a failure, because that could start writes that were
    /// reported as failed.
    failure: Option<Errno>,
}

impl Uring {
    pub(super) fn new(writes: u32) -> io::Result<Self> {
        let entries = writes.saturating_add(1);

        // With these flags the kernel refuses every other thread, and finishes writes only while
        // this one waits for them. So it does not even interrupt a callback that runs here.
        let deferring =
            IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(entries);
        let ring = match deferring {
            // Linux before 6.1 does not know the flags.
            Err(error) if is_refused(errno_of(&error)) => IoUring::new(entries)?,
            ring => ring?,
        };

        // A seccomp filter may allow a ring to be created, and forbid its use.
        ring.submit()?;

        Ok(Self {
            state: Mutex::new(State { ring, is_polling: false, failure: None }),
            waker: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }
}

impl WriteQueue for Uring {
    fn push(&self, descriptor: i32, iovecs: &[IoVec], at: u64, dsync: bool, user_data: u64) {
        let count = u32::try_from(iovecs.len()).unwrap_or(u32::MAX).min(1024);

        // One write with `RWF_DSYNC` is faster than separate entries for write and sync.
        let flags = if dsync { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
        let entry = opcode::Writev::new(types::Fd(descriptor), iovecs.as_ptr().cast(), count)
            .offset(at)
            .rw_flags(flags.bits().cast_signed())
            .build()
            .user_data(user_data);
        self.state.lock().push(&entry);
    }

    fn submit(&self) {
        self.state.lock().enter(0);
    }

    fn wait(&self, into: &mut Vec<CompletionEntry>) -> Result<(), Errno> {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_polling, true) {
            let waker = types::Fd(self.waker.as_raw_fd());
            let poll = opcode::PollAdd::new(waker, PollFlags::IN.bits().into());
            state.push(&poll.build().user_data(WAKE));
        }
        state.enter(1);

        let State { ring, is_polling, failure } = &mut *state;
        for completion in ring.completion() {
            let user_data = completion.user_data();
            let result = u32::try_from(completion.result())
                .map_err(|_| Errno::from_raw_os_error(-completion.result()));

            if user_data == WAKE {
                *is_polling = false;
                // The read resets the counter, and fails if it is zero already.
                rustix::io::read(&self.waker, &mut [0; 8]).ok();
            } else {
                into.push(CompletionEntry { user_data, result });
            }
        }
        failure.map_or(Ok(()), Err)
    }

    fn wake(&self) {
        // If this fails, the wait still ends with the next completion.
        rustix::io::write(&self.waker, &1_u64.to_ne_bytes()).ok();
    }
}

impl State {
    fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: the entry of a write points to iovecs and buffers that the write owns, and the
        // caller keeps the write in place until its completion has arrived. The entry that polls
        // points to no memory.
        let pushed = unsafe { self.ring.submission().push(entry) };
        if pushed.is_err() {
            self.failure.get_or_insert(Errno::NOBUFS);
        }
    }

    /// Submits the pushed entries, and waits for this many completions. Entries that the kernel
    /// does not take now stay in the queue for the next call.
    fn enter(&mut self, completions: usize) {
        if self.failure.is_some() {
            return;
        }

        match self.ring.submit_and_wait(completions).map_err(|error| errno_of(&error)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => thread::sleep(NO_MEMORY_PAUSE),
            Err(errno) => self.failure = Some(errno),
        }
    }
}

fn errno_of(error: &io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::IO)
}
