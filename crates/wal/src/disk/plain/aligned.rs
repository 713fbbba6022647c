//! Page-aligned buffers for direct I/O.
//!
//! Direct I/O requires the file offset, the length and the memory address to be multiples of the
//! page size. Data that is already aligned is written without a copy. Other data is copied once,
//! into a pooled buffer.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::lsn::{PAGE, PAGE_BYTES};

/// How many idle buffers are kept for reuse, and the largest size of one.
const MAX_IDLE_BUFFERS: usize = 4;
const MAX_IDLE_BUFFER_BYTES: usize = 2 << 20;

/// Whether a write of `parts` at offset `at` covers whole pages of the file.
pub(super) fn covers_pages(at: u64, parts: &[Bytes]) -> bool {
    let total = parts.iter().fold(0_u64, |sum, part| sum.saturating_add(part.len() as u64));
    at.is_multiple_of(PAGE_BYTES) && total.is_multiple_of(PAGE_BYTES) && total > 0
}

/// Whether each part consists of whole pages in memory.
pub(super) fn are_page_aligned(parts: &[Bytes]) -> bool {
    parts
        .iter()
        .all(|part| part.as_ptr().addr().is_multiple_of(PAGE) && part.len().is_multiple_of(PAGE))
}

/// Pool of page-aligned buffers.
#[derive(Debug, Default)]
pub(super) struct AlignedBuffers {
    idle: Mutex<Vec<Vec<u8>>>,
}

/// Contiguous bytes that start at a page boundary.
#[derive(Debug)]
pub(super) struct AlignedBuffer {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    pub(super) fn bytes(&self) -> &[u8] {
        self.memory.get(self.start..).and_then(|rest| rest.get(..self.len)).unwrap_or_default()
    }
}

impl AlignedBuffers {
    /// Copies the parts into one buffer, one after the other.
    pub(super) fn gather(&self, parts: &[Bytes]) -> AlignedBuffer {
        let mut memory = self.idle.lock().pop().unwrap_or_default();
        let len: usize = parts.iter().map(Bytes::len).sum();
        memory.clear();
        memory.reserve(len.saturating_add(PAGE));

        let start = memory.as_ptr().align_offset(PAGE).min(PAGE);
        memory.resize(start, 0);
        for part in parts {
            memory.extend_from_slice(part);
        }
        AlignedBuffer { memory, start, len }
    }

    /// Returns a buffer to the pool.
    pub(super) fn recycle(&self, aligned: AlignedBuffer) {
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_BUFFERS && aligned.memory.capacity() <= MAX_IDLE_BUFFER_BYTES {
            idle.push(aligned.memory);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligned_buffers_hold_all_parts_after_reuse() {
        let buffers = AlignedBuffers::default();
        for round in 0..3_u8 {
            let parts = [Bytes::from(vec![round; 100]), Bytes::from(vec![round + 1; PAGE - 100])];
            assert!(covers_pages(2 * PAGE_BYTES, &parts));
            assert!(!covers_pages(7, &parts));
            assert!(!are_page_aligned(&parts));
            let aligned = buffers.gather(&parts);
            assert!(aligned.bytes().as_ptr().addr().is_multiple_of(PAGE));
            assert_eq!(aligned.bytes(), parts.concat());
            buffers.recycle(aligned);
        }
        assert!(!covers_pages(0, &[]));
    }
}
