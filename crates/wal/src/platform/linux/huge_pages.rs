//! Huge pages for buffers, where the system offers them.
//!
//! A write passes each contiguous piece of physical memory to the disk separately. A write of 1 MiB
//! has 256 pieces in scattered pages, but one or two in huge pages. Bare writes to two files
//! reached 0.9 to 1.1 GB/s from huge pages, and 0.65 to 0.75 GB/s from scattered ones.
//!
//! Without huge pages, the result is ordinary memory.
#![expect(unsafe_code, reason = "madvise is called on memory that belongs to the allocator")]

use std::mem::MaybeUninit;

use bytes::BytesMut;
use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

pub(super) fn advise(buffer: &mut BytesMut) {
    let start = buffer.as_mut_ptr().cast();
    let len = buffer.capacity();

    // SAFETY: the range belongs to the buffer, and the advice changes only how memory is backed,
    // never its content.
    let advised = unsafe { madvise(start, len, Advice::LinuxHugepage) };

    // A system without huge pages returns an error, which can be ignored.
    advised.ok();
}

pub(super) fn discard(memory: &mut [MaybeUninit<u8>]) {
    // The kernel rounds a length up to whole pages, which would erase a neighbour's bytes.
    let page = page_size();
    let skip = memory.as_ptr().align_offset(page);
    let pages = memory.get_mut(skip..).unwrap_or_default();
    let len = pages.len() - pages.len() % page;

    // SAFETY: the range is whole pages inside an exclusive borrow, whose bytes may have any value.
    let advised = unsafe { madvise(pages.as_mut_ptr().cast(), len, Advice::LinuxDontNeed) };

    // Locked memory is refused, and then merely stays resident.
    advised.ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_pages_inside_a_range_are_discarded() {
        let page = page_size();
        for (range, discarded) in [
            (0..2 * page, 0..2 * page),
            (1..3 * page - 1, page..2 * page),
            (page - 1..3 * page + 1, page..3 * page),
            (1..page + 1, 0..0),
            (1..2, 0..0),
            (page..page, 0..0),
        ] {
            let mut allocation = vec![MaybeUninit::new(7_u8); 5 * page];
            let skip = allocation.as_ptr().align_offset(page);
            let memory = &mut allocation[skip..];
            discard(&mut memory[range.clone()]);

            for (at, byte) in memory.iter().enumerate() {
                // SAFETY: each byte was initialised above, and a discarded page reads as zeros.
                let byte = unsafe { byte.assume_init() };
                assert_eq!(byte, if discarded.contains(&at) { 0 } else { 7 }, "{range:?} at {at}");
            }
        }
    }
}
