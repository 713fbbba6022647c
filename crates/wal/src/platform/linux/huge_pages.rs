//! Huge pages for buffers, where the system offers them.
//!
//! A write passes each contiguous piece of physical memory to the disk separately. A write of 1 MiB
//! has 256 pieces in scattered pages, but one or two in huge pages. Bare writes to two files
//! reached 0.9 to 1.1 GB/s from huge pages, and 0.65 to 0.75 GB/s from scattered ones.
//!
//! Without huge pages, the result is ordinary memory.
#![expect(unsafe_code, reason = "madvise is called on memory that belongs to the allocator")]

use bytes::BytesMut;
use rustix::mm::{Advice, madvise};

pub(super) fn advise(buffer: &mut BytesMut) {
    let start = buffer.as_mut_ptr().cast();
    let len = buffer.capacity();

    // SAFETY: the range belongs to the buffer, and the advice changes only how memory is backed,
    // never its content.
    let advised = unsafe { madvise(start, len, Advice::LinuxHugepage) };

    // A system without huge pages returns an error, which can be ignored.
    advised.ok();
}
