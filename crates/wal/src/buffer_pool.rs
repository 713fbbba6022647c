//! Pool of page-aligned buffers in which blocks are built.
//!
//! Guarantees:
//! - A buffer begins at a page boundary, so a block can be written past the page cache without a
//!   copy.
//! - A buffer is reused only after all blocks in it were dropped.
//! - The pool remembers at most [`MAX_RETIRED_BUFFERS`] buffers, and none that was made for a
//!   single large block.
//! - At most a quarter of a shared buffer stays empty.
//! - The first buffer is small, and only later ones use huge pages.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::lsn::PAGE;
use crate::platform::platform;

/// Size of the first buffer, unless a block needs more.
const FIRST_BUFFER_BYTES: usize = 1 << 20;
/// Size of the later buffers.
const BUFFER_BYTES: usize = 4 << 20;
/// The later buffers start at a multiple of this, so that they lie in whole huge pages.
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// A later buffer, and the space that is skipped to align it.
const ALLOCATION_BYTES: usize = BUFFER_BYTES + HUGE_PAGE_BYTES;
/// A larger block gets a dedicated buffer, which is freed together with the block.
const MAX_SHARED_BLOCK_BYTES: usize = BUFFER_BYTES / 4;
const _: () = assert!(MAX_SHARED_BLOCK_BYTES <= FIRST_BUFFER_BYTES);
/// Number of used-up buffers that are remembered until their blocks were dropped. They have to hold
/// more than a busy log keeps in memory, or else each is forgotten before it can be reused.
const MAX_RETIRED_BUFFERS: usize = 16;

/// Pool of page-aligned buffers, each shared by several blocks. Used-up buffers are kept oldest
/// first, because their blocks are dropped in about that order.
#[derive(Debug, Default)]
pub struct BufferPool {
    retired: VecDeque<Bytes>,
    /// Rest of a shared buffer, while a block in a dedicated buffer is open.
    shared_rest: Option<BytesMut>,
    /// Whether the latest buffer is dedicated to one block.
    is_dedicated: bool,
    /// Whether the buffer before the latest one was.
    was_dedicated: bool,
    /// Whether a shared buffer was handed out before.
    has_shared: bool,
    #[cfg(test)]
    pub(crate) allocations: usize,
}

/// The clone starts empty, because only one log may reuse a buffer.
#[cfg(feature = "model")]
impl Clone for BufferPool {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl BufferPool {
    /// Returns an empty buffer with space for at least `bytes` bytes. The caller must then pass the
    /// rest of the previous buffer to [`BufferPool::release`].
    #[must_use]
    pub fn acquire(&mut self, bytes: usize) -> BytesMut {
        self.was_dedicated = self.is_dedicated;
        self.is_dedicated = bytes > MAX_SHARED_BLOCK_BYTES;
        if self.is_dedicated {
            // One spare page holds the header of the next block until the size of that block is
            // known.
            let bytes = bytes.next_multiple_of(PAGE).saturating_add(2 * PAGE);
            return align_to_page(BytesMut::with_capacity(bytes));
        }

        if let Some(rest) = self.shared_rest.take() {
            if rest.capacity() >= bytes.next_multiple_of(PAGE) {
                return rest;
            }
            self.retire(rest);
        }

        if !self.has_shared {
            self.has_shared = true;
            return align_to_page(BytesMut::with_capacity(FIRST_BUFFER_BYTES + PAGE));
        }
        self.reuse().unwrap_or_else(|| {
            #[cfg(test)]
            {
                self.allocations += 1;
            }
            allocate_in_huge_pages()
        })
    }

    /// Frees the buffers that a burst has left unused, except for the next one.
    pub(crate) fn shrink(&mut self) {
        while self.retired.get(1).is_some_and(Bytes::is_unique) {
            self.retired.pop_front();
        }
    }

    /// Takes back the rest of the buffer before the latest one.
    pub fn release(&mut self, rest: BytesMut) {
        if self.was_dedicated {
            // The rest keeps the whole allocation alive. Dropping it lets the buffer go with its
            // block.
            return;
        }

        if self.is_dedicated {
            self.shared_rest = Some(rest);
        } else {
            self.retire(rest);
        }
    }

    fn retire(&mut self, rest: BytesMut) {
        self.retired.push_back(rest.freeze());
        if self.retired.len() > MAX_RETIRED_BUFFERS {
            self.retired.pop_front();
        }
    }

    /// Returns a used-up buffer whose blocks were all dropped.
    fn reuse(&mut self) -> Option<BytesMut> {
        let at = self.retired.iter().position(Bytes::is_unique)?;
        let mut buffer = self.retired.remove(at)?.try_into_mut().ok()?;
        buffer.clear();
        if buffer.try_reclaim(ALLOCATION_BYTES) {
            return Some(align(buffer, HUGE_PAGE_BYTES));
        }

        // The small first buffer is reused only if it is the only one.
        let is_reused = self.retired.is_empty() && buffer.try_reclaim(FIRST_BUFFER_BYTES + PAGE);
        is_reused.then(|| align_to_page(buffer))
    }
}

/// Returns a new buffer of [`BUFFER_BYTES`].
fn allocate_in_huge_pages() -> BytesMut {
    let mut allocation = BytesMut::with_capacity(ALLOCATION_BYTES);
    let start = allocation.as_ptr().align_offset(HUGE_PAGE_BYTES).min(HUGE_PAGE_BYTES);

    // An allocator hands out pages that were used before. Those that the alignment skips would stay
    // resident for as long as the buffer lives.
    for skipped in [0..start, start + BUFFER_BYTES..ALLOCATION_BYTES] {
        platform().discard(allocation.spare_capacity_mut().get_mut(skipped).unwrap_or_default());
    }

    let mut buffer = align(allocation, HUGE_PAGE_BYTES);
    platform().use_huge_pages(&mut buffer);
    buffer
}

/// Returns a copy in whole pages, padded with zeros.
pub(crate) fn copy_to_pages(bytes: &[u8]) -> Bytes {
    let len = bytes.len().next_multiple_of(PAGE);
    let mut pages = align_to_page(BytesMut::with_capacity(len + PAGE));
    pages.extend_from_slice(bytes);
    pages.resize(len, 0);
    pages.freeze()
}

/// Returns zeros that are aligned for direct I/O.
pub(crate) fn zeroed_pages(bytes: u64) -> Bytes {
    let len = usize::try_from(bytes).unwrap_or_default();
    let mut pages = align_to_page(BytesMut::with_capacity(len + PAGE));
    pages.resize(len, 0);
    pages.freeze()
}

fn align_to_page(buffer: BytesMut) -> BytesMut {
    align(buffer, PAGE)
}

/// Returns the buffer from the first multiple of `boundary` on.
fn align(mut buffer: BytesMut, boundary: usize) -> BytesMut {
    let skip = buffer.as_ptr().align_offset(boundary).min(boundary);
    // The capacity decides where blocks end, so it must not depend on the address. Otherwise one
    // seed of the simulator would have several runs.
    let capacity = buffer.capacity().saturating_sub(boundary);
    let mut aligned = buffer.split_off(skip);
    drop(aligned.split_off(capacity));
    aligned
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(buffer: &BytesMut) -> usize {
        buffer.as_ptr().addr()
    }

    #[test]
    fn the_capacity_of_a_buffer_does_not_depend_on_its_address() {
        for offset in [0, 16, PAGE - 16] {
            let mut memory = align_to_page(BytesMut::with_capacity(8 * PAGE)).split_off(offset);
            drop(memory.split_off(3 * PAGE));
            assert_eq!(align_to_page(memory).capacity(), 2 * PAGE, "at {offset}");
        }
    }

    #[test]
    fn buffers_are_page_aligned_and_large_enough() {
        let mut pool = BufferPool::default();
        for bytes in [0, 1, PAGE, BUFFER_BYTES, BUFFER_BYTES + 1, 5 * BUFFER_BYTES + 7] {
            let buffer = pool.acquire(bytes);
            assert!(address(&buffer).is_multiple_of(PAGE));
            assert!(buffer.is_empty());
            assert!(buffer.capacity() >= bytes);
        }
    }

    #[test]
    fn large_block_gets_a_dedicated_buffer_and_the_shared_one_stays_in_use() {
        let mut pool = BufferPool::default();
        let mut shared = pool.acquire(0);
        shared.extend_from_slice(&[7; PAGE]);

        let rest = shared.split_off(PAGE);
        let left = rest.capacity();
        let there = address(&rest);
        let mut large = pool.acquire(MAX_SHARED_BLOCK_BYTES + 1);
        pool.release(rest);
        assert!(large.capacity() <= MAX_SHARED_BLOCK_BYTES + 3 * PAGE, "no more than it needs");

        large.extend_from_slice(&[7; MAX_SHARED_BLOCK_BYTES + 1]);
        let rest = large.split_off(MAX_SHARED_BLOCK_BYTES + PAGE);
        let again = pool.acquire(0);
        pool.release(rest);
        assert_eq!((address(&again), again.capacity()), (there, left));
        assert!(pool.retired.is_empty(), "a dedicated buffer must not be retired");
    }

    #[test]
    fn buffer_is_reused_only_after_its_blocks_are_dropped() {
        let mut pool = BufferPool::default();
        let mut buffer = pool.acquire(0);
        let first = address(&buffer);
        buffer.extend_from_slice(&[7; 2 * PAGE]);

        let rest = buffer.split_off(2 * PAGE);
        let block = buffer.freeze();
        pool.release(rest);
        assert_ne!(address(&pool.acquire(0)), first, "its block is still in use");
        assert_eq!(block, [7; 2 * PAGE][..]);

        drop(block);
        assert_eq!(address(&pool.acquire(0)), first);
    }

    #[test]
    fn buffers_are_larger_under_load_and_are_reused() {
        let mut pool = BufferPool::default();
        let mut places = Vec::new();
        for _ in 0..3 {
            let mut held = Vec::new();
            for turn in 0..4 {
                let mut buffer = pool.acquire(0);
                let is_first = places.is_empty() && turn == 0;
                assert!(
                    buffer.capacity() >= if is_first { FIRST_BUFFER_BYTES } else { BUFFER_BYTES }
                );

                buffer.extend_from_slice(&[7; PAGE]);
                let rest = buffer.split_off(PAGE);
                held.push((address(&buffer), buffer.freeze()));
                pool.release(rest);
            }

            places.push(held.iter().map(|(place, _)| *place).collect::<Vec<_>>());
        }

        assert_eq!(places[1], places[2]);
        assert!(places[2].iter().all(|place| place.is_multiple_of(HUGE_PAGE_BYTES)));

        pool.shrink();
        assert_eq!(pool.retired.len(), 1);
    }

    #[test]
    fn buffers_are_reused_under_the_largest_default_backlog() {
        let backlog = usize::try_from(crate::LogOptions::default().max_pending_bytes).unwrap();
        let mut pool = BufferPool::default();
        let mut blocks = VecDeque::new();
        for _ in 0..100 {
            let mut buffer = pool.acquire(0);
            buffer.extend_from_slice(&[7; PAGE]);
            pool.release(buffer.split_off(PAGE));
            blocks.push_front(buffer.freeze());
            blocks.truncate(backlog / BUFFER_BYTES);
        }

        assert!(pool.reuse().is_some());
    }

    #[test]
    fn retired_buffers_are_limited_in_number() {
        let mut pool = BufferPool::default();
        let held: Vec<Bytes> = (0..3 * MAX_RETIRED_BUFFERS)
            .map(|_| {
                let mut buffer = pool.acquire(0);
                buffer.extend_from_slice(b"held");
                let rest = buffer.split_off(4);
                pool.release(rest);
                buffer.freeze()
            })
            .collect();
        assert_eq!(pool.retired.len(), MAX_RETIRED_BUFFERS);
        assert!(held.iter().all(|block| block == "held"));
    }
}
