//! Writes through io_uring, with as many in flight as requested.
//!
//! The kernel reads from memory that is never freed, so a run that fails may leave writes behind.
#![expect(unsafe_code, reason = "the kernel reads memory through a pointer")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use io_uring::{IoUring, opcode, types};
use rustix::io::ReadWriteFlags;

pub(super) struct Ring(IoUring);

impl Ring {
    /// Creates a ring for one thread.
    ///
    /// # Errors
    /// If the system does not support io_uring, or forbids it.
    pub(super) fn new(in_flight: usize) -> io::Result<Self> {
        let entries = u32::try_from(in_flight.max(1).next_power_of_two()).unwrap_or(1024);
        let mut builder = IoUring::builder();
        let ring = builder.setup_single_issuer().setup_defer_taskrun().build(entries);
        // Kernels before 6.1 do not know these flags.
        Ok(Self(ring.or_else(|_| IoUring::new(entries))?))
    }

    /// Writes `data` at each offset that `next` returns, and returns how long each write took.
    pub(super) fn write(
        &mut self,
        file: &File,
        data: &'static [u8],
        dsync: bool,
        in_flight: usize,
        mut next: impl FnMut() -> Option<u64>,
    ) -> io::Result<Vec<Duration>> {
        let len = u32::try_from(data.len()).map_err(io::Error::other)?;
        let flags = if dsync { ReadWriteFlags::DSYNC.bits().cast_signed() } else { 0 };
        let mut latencies = Vec::new();
        let mut began = vec![None; in_flight];

        loop {
            for (slot, began) in began.iter_mut().enumerate().filter(|(_, began)| began.is_none()) {
                let Some(at) = next() else { break };
                let write = opcode::Write::new(types::Fd(file.as_raw_fd()), data.as_ptr(), len);
                let write = write.offset(at).rw_flags(flags).build().user_data(slot as u64);
                // SAFETY: `data` is never freed. `file` is open until the kernel has taken the
                // entry, which happens in the next call below.
                unsafe { self.0.submission().push(&write) }.map_err(io::Error::other)?;
                *began = Some(Instant::now());
            }

            if began.iter().all(Option::is_none) {
                return Ok(latencies);
            }

            match self.0.submit_and_wait(1) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }

            for completion in self.0.completion() {
                if completion.result() != len.cast_signed() {
                    let error = io::Error::from_raw_os_error(-completion.result().min(0));
                    return Err(error);
                }

                let slot = usize::try_from(completion.user_data()).unwrap_or(usize::MAX);
                if let Some(began) = began.get_mut(slot).and_then(Option::take) {
                    latencies.push(began.elapsed());
                }
            }
        }
    }
}
