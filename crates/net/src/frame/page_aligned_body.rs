//! Page-aligned buffer for the body of a `Data` frame that is still arriving.
//!
//! Each block starts at a page boundary and is padded with zeros to the end of its last page, so a
//! mirror can write it with direct I/O straight from this buffer.
//!
//! A buffer is allocated only for verified lengths, and padding may at most double the size of the
//! body. The buffer is reused once all blocks in it have been dropped.

use bytes::buf::Limit;
use bytes::{Buf, BufMut, BytesMut};
use outrigger_wal::internals::{BufferPool, PAGE_BYTES};

use super::Frame;
use crate::message::{Envelope, Message};

/// Pool of buffers for bodies.
#[derive(Debug, Default)]
pub(crate) struct BodyBuffers {
    pool: BufferPool,
    /// Unused rest of the latest buffer.
    current: BytesMut,
}

impl BodyBuffers {
    /// Returns an empty page-aligned buffer with this capacity.
    fn acquire(&mut self, bytes: usize) -> BytesMut {
        if self.current.capacity() < bytes {
            let buffer = self.pool.acquire(bytes);
            let rest = std::mem::replace(&mut self.current, buffer);
            self.pool.release(rest);
        }
        std::mem::take(&mut self.current)
    }
}

/// An incomplete body.
#[derive(Debug)]
pub(crate) struct PageAlignedBody {
    envelope: Envelope,
    message: Message,
    buffer: BytesMut,
    /// Index of the next block.
    next_block: usize,
    /// Missing bytes of the current block.
    missing: usize,
}

impl PageAlignedBody {
    /// Creates the buffer for a body of which nothing has arrived.
    pub(crate) fn new(envelope: Envelope, message: Message, buffers: &mut BodyBuffers) -> Self {
        let buffer = buffers.acquire(page_aligned_bytes(&message).unwrap_or_default());
        let mut body = Self { envelope, message, buffer, next_block: 0, missing: 0 };
        body.finish_blocks();
        body
    }

    /// Takes bytes that were read already, and returns whether the body is complete.
    pub(crate) fn fill_from(&mut self, read: &mut BytesMut) -> bool {
        loop {
            let bytes = self.missing.min(read.len());
            if bytes == 0 {
                return self.missing == 0;
            }

            self.buffer.extend_from_slice(read.get(..bytes).unwrap_or_default());
            read.advance(bytes);
            if self.advance(bytes) {
                return true;
            }
        }
    }

    /// Returns the place for the next bytes, limited to the missing bytes of the current block.
    pub(crate) fn read_target(&mut self) -> Limit<&mut BytesMut> {
        (&mut self.buffer).limit(self.missing)
    }

    /// Records that `bytes` bytes were put there, and returns whether the body is complete.
    pub(crate) fn advance(&mut self, bytes: usize) -> bool {
        self.missing = self.missing.saturating_sub(bytes);
        self.finish_blocks()
    }

    /// Pads a complete block and starts the next one. Returns whether all blocks are complete.
    fn finish_blocks(&mut self) -> bool {
        while self.missing == 0 {
            let padded_len = self.buffer.len().next_multiple_of(PAGE);
            self.buffer.resize(padded_len, 0);
            let Message::Data { lens, .. } = &self.message else { return true };
            let Some((_, stored_len)) = lens.get(self.next_block) else { return true };
            self.next_block += 1;
            self.missing = usize::try_from(*stored_len).unwrap_or(usize::MAX);
        }
        false
    }

    /// Returns the frame. The body must be complete.
    pub(crate) fn into_frame(mut self, buffers: &mut BodyBuffers) -> Frame {
        buffers.current = self.buffer.split_off(self.buffer.len());
        Frame { envelope: self.envelope, message: self.message, body: self.buffer.freeze() }
    }
}

const PAGE: usize = 4096;
const _: () = assert!(PAGE as u64 == PAGE_BYTES);

/// Returns the length of the body after `message` if each block has its own pages. Returns `None`
/// if there is no body, or if it would take more than twice its length.
pub(crate) fn page_aligned_bytes(message: &Message) -> Option<usize> {
    let Message::Data { lens, .. } = message else { return None };
    let mut stored = 0_usize;
    let mut paged = 0_usize;
    for (_, stored_len) in lens {
        let len = usize::try_from(*stored_len).ok()?;
        stored = stored.checked_add(len)?;
        paged = paged.checked_add(len.checked_next_multiple_of(PAGE)?)?;
    }
    (stored > 0 && paged / 2 <= stored).then_some(paged)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use outrigger_wal::Lsn;

    use super::*;

    fn data(stored: &[u32]) -> Message {
        let lens = stored.iter().map(|len| (*len, *len)).collect();
        Message::Data { start: Lsn(0), commit: Lsn(0), retain_from: Lsn(0), lens }
    }

    fn bytes(len: u32) -> Vec<u8> {
        (0..len).map(|at| (at % 251) as u8 + 1).collect()
    }

    #[test]
    fn each_block_gets_whole_pages_however_its_bytes_arrive() {
        let mut buffers = BodyBuffers::default();
        for (first, piece) in [(0, 1), (5, 700), (9_000, 4096), (20_000, 100_000)] {
            let stored = [5_000, 4096, 17, 30_000];
            let wire: Vec<u8> = stored.iter().flat_map(|len| bytes(*len)).collect();
            let mut paged = PageAlignedBody::new(Envelope::default(), data(&stored), &mut buffers);
            let mut read = BytesMut::from(&wire[..first]);
            assert!(!paged.fill_from(&mut read));
            assert!(read.is_empty());

            let mut rest = &wire[first..];
            loop {
                let mut target = paged.read_target();
                let took = target.remaining_mut().min(piece).min(rest.len());
                target.put_slice(&rest[..took]);
                rest = &rest[took..];
                if paged.advance(took) {
                    break;
                }
            }

            assert!(rest.is_empty());
            let frame = paged.into_frame(&mut buffers);
            assert!(frame.body.as_ptr().addr().is_multiple_of(PAGE));

            let mut body = frame.body;
            for len in stored {
                let pages: Bytes = body.split_to((len as usize).next_multiple_of(PAGE));
                assert_eq!(pages[..len as usize], bytes(len));
                assert!(pages[len as usize..].iter().all(|byte| *byte == 0));
            }
            assert!(body.is_empty());
        }
    }

    #[test]
    fn many_small_blocks_share_pages() {
        assert_eq!(page_aligned_bytes(&data(&[200; 1000])), None);
        assert_eq!(page_aligned_bytes(&data(&[2048, 2048])), Some(8192));
        assert_eq!(page_aligned_bytes(&data(&[])), None);
        assert_eq!(page_aligned_bytes(&Message::Keepalive), None);
    }
}
