//! Compression of data blocks with zstd.
//!
//! Decompression yields exactly the length that the verified header states, or an error. A payload
//! that claims or produces another length is rejected without allocating for it. A block is
//! compressed only if that saves a page. Like every block, it starts at a page boundary in memory
//! and is padded with zeros.

use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CParameter, get_frame_content_size};

use super::block::Block;
use super::builder::{BlockBuilder, PayloadInfo, Seal, finish};
use super::error::BlockError;
use super::header::{COMPRESSION_ZSTD, HEADER_BYTES, Kind};
use crate::buffer_pool::BufferPool;
use crate::lsn::PAGE;

/// Mode of compression for blocks of records, before they are written and sent to the replicas.
/// Readers need no setting, because each block says how it is stored.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Compress {
    /// Never compress.
    #[default]
    Off,
    /// Compress every block of more than 8 KiB that becomes at least a page shorter. Use this for a
    /// slow disk or link, or to store more log on the same disk.
    On,
}

/// Supported compression levels: those of zstd, without the ones that are slower than any disk.
pub(crate) const COMPRESS_LEVELS: RangeInclusive<i32> = 1..=9;

/// Largest number of idle contexts of each kind.
const MAX_IDLE_CONTEXTS: usize = 8;

static COMPRESSORS: Contexts<Compressor<'static>> = Contexts(Mutex::new(Vec::new()));
static DECOMPRESSORS: Contexts<Decompressor<'static>> = Contexts(Mutex::new(Vec::new()));

/// Pool of zstd contexts, one for each thread that is compressing or decompressing. Any of a log's
/// callers may seal a block, and one context for each of hundreds of threads would take a hundred
/// megabytes.
struct Contexts<T>(Mutex<Vec<T>>);

impl<T: Default> Contexts<T> {
    fn with<R>(&self, work: impl FnOnce(&mut T) -> R) -> R {
        let idle = self.0.lock().pop();
        let mut context = idle.unwrap_or_default();
        let result = work(&mut context);
        let mut idle = self.0.lock();
        if idle.len() < MAX_IDLE_CONTEXTS {
            idle.push(context);
        }
        result
    }
}

/// Seals data blocks with compression, in reused memory.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub struct CompressingSealer {
    level: i32,
    pool: BufferPool,
    /// Unused rest of the latest buffer.
    buffer: BytesMut,
}

impl CompressingSealer {
    /// Creates a sealer for this level, limited to [`COMPRESS_LEVELS`].
    #[must_use]
    pub fn new(level: i32) -> Self {
        let level = level.clamp(*COMPRESS_LEVELS.start(), *COMPRESS_LEVELS.end());
        Self { level, pool: BufferPool::default(), buffer: BytesMut::new() }
    }

    /// Seals the block with its records as one zstd frame, or like [`BlockBuilder::seal`] if
    /// compression would not save a page.
    #[must_use]
    pub fn seal(&mut self, block: BlockBuilder, seal: &Seal) -> Block {
        match self.compress(&block) {
            Some((bytes, len)) => {
                let true_len = block.true_len();
                let record_count = block.record_count();
                let info = PayloadInfo { true_len, record_count, payload_crc: None };
                finish(Kind::Data, COMPRESSION_ZSTD, bytes, len, info, seal)
            }
            None => block.seal(seal),
        }
    }

    /// Returns the block's pages with space for the header, and the length of the block in them.
    fn compress(&mut self, block: &BlockBuilder) -> Option<(BytesMut, usize)> {
        let plain = block.payload();
        let plain_pages = plain.len().checked_add(HEADER_BYTES)?.checked_next_multiple_of(PAGE)?;

        // The compressed block must fit into one page less.
        let max_bytes = plain_pages.checked_sub(PAGE).filter(|max_bytes| *max_bytes > 0)?;
        if self.buffer.capacity() < max_bytes {
            let fresh = self.pool.acquire(max_bytes);
            self.pool.release(std::mem::replace(&mut self.buffer, fresh));
        }

        self.buffer.resize(max_bytes, 0);
        let stored = self
            .buffer
            .get_mut(HEADER_BYTES..)
            .and_then(|buffer| compress_into(plain, self.level, buffer))
            .and_then(|stored| stored.checked_add(HEADER_BYTES));

        let Some(len) = stored else {
            self.buffer.clear();
            return None;
        };

        // zstd may have used the space after its output.
        self.buffer.truncate(len);
        self.buffer.resize(len.next_multiple_of(PAGE), 0);
        Some((self.buffer.split(), len))
    }
}

/// Compresses `plain` to the front of `buffer`; `None` if it does not fit.
fn compress_into(plain: &[u8], level: i32, buffer: &mut [u8]) -> Option<usize> {
    COMPRESSORS.with(|context| {
        context.set_parameter(CParameter::CompressionLevel(level)).ok()?;
        context.compress_to_buffer(plain, buffer).ok()
    })
}

/// Decompresses one zstd frame to exactly `plain_len` bytes. The caller has bounded `plain_len`.
pub(super) fn decompress_exact(stored: &[u8], plain_len: usize) -> Result<Bytes, BlockError> {
    // If the frame states another length, nothing is allocated.
    let stated_len = get_frame_content_size(stored).map_err(|_cause| BlockError::Compression)?;
    if stated_len.is_some_and(|stated_len| stated_len != plain_len as u64) {
        return Err(BlockError::Compression);
    }

    // One call with the complete output buffer: zstd then needs no window whose size the payload
    // determines, and fails if the output does not fit.
    let mut plain = Vec::with_capacity(plain_len);
    DECOMPRESSORS
        .with(|context| context.decompress_to_buffer(stored, &mut plain))
        .map_err(|_cause| BlockError::Compression)?;
    if plain.len() == plain_len { Ok(plain.into()) } else { Err(BlockError::Compression) }
}
