//! Allocation of buffers in huge pages, where the system offers them.
//!
//! A write passes each contiguous piece of physical memory to the disk separately. A write of 1 MiB
//! has 256 pieces in scattered pages, but one or two in huge pages. Bare writes to two files
//! reached 0.9 to 1.1 GB/s from huge pages, and 0.65 to 0.75 GB/s from scattered ones.
//!
//! Without huge pages, the result is ordinary memory.
#![expect(unsafe_code, reason = "madvise is called on memory that belongs to the allocator")]

use bytes::BytesMut;
use rustix::mm::{Advice, madvise};

const HUGE_PAGE_BYTES: usize = 2 << 20;

pub(super) fn allocate(bytes: usize) -> BytesMut {
    let buffer = BytesMut::with_capacity(bytes);
    let from = buffer.as_ptr();

    // Cover whole huge pages, including parts that belong to neighbouring allocations.
    let before = from.addr() % HUGE_PAGE_BYTES;
    let len = before.saturating_add(buffer.capacity()).next_multiple_of(HUGE_PAGE_BYTES);
    let start = from.wrapping_sub(before).cast_mut().cast();

    // SAFETY: the advice changes only how memory is backed and never its content, also for memory
    // of other owners. Unmapped parts of the range are skipped.
    let advised = unsafe { madvise(start, len, Advice::LinuxHugepage) };

    // A system without huge pages returns an error, which can be ignored.
    advised.ok();
    buffer
}
