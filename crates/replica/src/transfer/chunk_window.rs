//! Window of chunks that are ready to be sent, prepared before they are requested. Its size is
//! limited, in bytes and in chunks.

use super::chunk::{Chunk, ChunkSource};
use super::protocol::PART_BYTES;
use crate::store::StoreError;

const MAX_RANGES: usize = 64;

#[derive(Default)]
pub(super) struct ChunkWindow {
    pub(super) chunks: Vec<Chunk>,
    bytes: u64,
    /// Approximate size of the list of their keys, in bytes.
    list_bytes: usize,
}

impl ChunkWindow {
    /// Adds a chunk. Returns `false` if the window is full, or if there are no more chunks.
    pub(super) fn grow(
        &mut self,
        ranges: &mut dyn ChunkSource,
        chunk_bytes: usize,
        limit: u64,
    ) -> Result<bool, StoreError> {
        if self.bytes >= limit || self.chunks.len() >= MAX_RANGES || self.list_bytes >= PART_BYTES {
            return Ok(false);
        }
        let Some(chunk) = ranges.next_chunk(chunk_bytes)? else { return Ok(false) };

        self.bytes = self.bytes.saturating_add(chunk.digest.bytes);
        let range = &chunk.digest.range;
        let keys = range.from.len() + range.to.as_ref().map_or(0, bytes::Bytes::len);
        self.list_bytes = self.list_bytes.saturating_add(keys);
        self.chunks.push(chunk);
        Ok(true)
    }
}
