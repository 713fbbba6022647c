//! Cache that the readers of a log share: memory-mapped sealed segments, and which of their blocks
//! were verified.
//!
//! - The first reader of a block verifies its checksum, and other readers do not repeat that. This
//!   holds as long as the segment or the run of blocks stays cached ([`block_cache`]). The cache
//!   keeps [`MAX_RECENT_SEGMENTS`] segments, and those in use.
//! - Only sealed segments are mapped, because they are completely durable and no longer written.
//! - A mapped segment is not recycled ([`SegmentCache::recycle_limit`]).
//!
//! The kernel may evict a mapped page and read it from the device again, so the verification of a
//! mapped block expires after [`CHECK_VALIDITY`].

mod block_cache;
mod mapping;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::driver::Shared;
use crate::disk::FileId;
use crate::format::{Block, BlockError};
use crate::lsn::{LogId, Lsn, Micros, PAGE_BYTES};
pub(super) use block_cache::BlockCache;
use mapping::{Mapping, is_mapped};

/// Number of segments that stay mapped for the next reader although no reader uses them.
const MAX_RECENT_SEGMENTS: usize = 4;

/// Time for which a verification in a mapping is valid: long enough for readers that go through the
/// log together.
const CHECK_VALIDITY: Duration = Duration::from_secs(60);

/// Cache of one open log.
#[derive(Debug)]
pub(super) struct SegmentCache {
    dir: PathBuf,
    log: LogId,
    segment_bytes: u64,
    state: Mutex<CacheState>,
    /// Blocks that were read from a segment that is not sealed yet.
    pub(super) block_cache: BlockCache,
    pub(super) counts: Arc<ReadCounts>,
}

/// Cost of reads since the log was opened.
#[derive(Debug, Default)]
pub(super) struct ReadCounts {
    /// File reads, and requests to populate a part of a mapping.
    pub(super) reads: AtomicU64,
    /// Blocks that were verified.
    pub(super) checks: AtomicU64,
}

#[derive(Debug, Default)]
struct CacheState {
    mapped: BTreeMap<u64, Weak<MappedSegment>>,
    /// Segments that were used last.
    recent: VecDeque<Arc<MappedSegment>>,
}

/// A sealed segment in memory.
#[derive(Debug)]
pub(super) struct MappedSegment {
    pub(super) number: u64,
    start: Lsn,
    log: LogId,
    mapping: Arc<Mapping>,
    /// The whole segment. Slices of it never leave the readers, so the mapping ends with them.
    bytes: Bytes,
    /// One bit for each page: whether the block that starts there was verified.
    checked: Box<[AtomicU64]>,
    /// No verification in `checked` is older than this moment.
    checked_since: AtomicU64,
    counts: Arc<ReadCounts>,
}

/// Owner of the memory behind [`Bytes`] slices of a mapping.
struct MappingOwner(Arc<Mapping>);

impl AsRef<[u8]> for MappingOwner {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref().as_ref()
    }
}

impl SegmentCache {
    pub(super) fn new(dir: &Path, log: LogId, segment_bytes: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            log,
            segment_bytes,
            state: Mutex::default(),
            block_cache: BlockCache::default(),
            counts: Arc::default(),
        }
    }

    /// Returns a segment that the caller knows to be sealed. Returns `None` if it cannot be mapped
    /// or is being recycled. A plain read then returns the precise error.
    pub(super) fn get(&self, number: u64, log: &Shared) -> Option<Arc<MappedSegment>> {
        let known = self.state.lock().find(number);
        let mapped = match known {
            Some(known) => known,
            None => self.map(number, log)?,
        };
        let mut state = self.state.lock();

        // Another thread may have mapped the segment first.
        let segment = state.find(number).unwrap_or_else(|| Arc::clone(&mapped));
        let evicted = state.insert(&segment);

        // Unmapping takes time, so it happens without the lock.
        drop(state);
        drop((evicted, mapped));
        Some(segment)
    }

    fn map(&self, number: u64, log: &Shared) -> Option<Arc<MappedSegment>> {
        let segment = match self.try_map(number) {
            Ok(segment) => segment,
            Err(error) => {
                tracing::debug!(
                    segment = number, %error,
                    "cannot map a sealed segment; using plain reads"
                );
                return None;
            }
        };

        // ORDER: the start of the log is queried after the mapping has locked the file. A thread
        // that recycles segments, in this opening of the log or a later one, first looks for that
        // lock. So either it sees the lock, or this thread sees that the start has moved.
        let log_start = log.with_core(|core| core.map(|core| core.log.start()))?;
        if segment.start < log_start {
            return None;
        }
        Some(Arc::new(segment))
    }

    fn try_map(&self, number: u64) -> io::Result<MappedSegment> {
        let bytes = usize::try_from(self.segment_bytes).map_err(io::Error::other)?;
        let mapping = Arc::new(Mapping::new(&self.path(number), bytes)?);
        let pages = self.segment_bytes / PAGE_BYTES;
        Ok(MappedSegment {
            number,
            start: Lsn(number.saturating_mul(self.segment_bytes)),
            log: self.log,
            bytes: Bytes::from_owner(MappingOwner(Arc::clone(&mapping))),
            mapping,
            checked: (0..pages.div_ceil(64)).map(|_| AtomicU64::new(0)).collect(),
            checked_since: AtomicU64::new(0),
            counts: Arc::clone(&self.counts),
        })
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(FileId::Segment(number).name())
    }

    /// Drops the cached segments below `floor` that no reader uses.
    pub(super) fn evict_below(&self, floor: Lsn) {
        let first = self.first_retained(floor);
        let mut state = self.state.lock();
        let all = std::mem::take(&mut state.recent);
        let (evicted, kept): (VecDeque<_>, _) =
            all.into_iter().partition(|segment| segment.number < first);
        state.recent = kept;

        // Unmapping takes time, so it happens without the lock.
        drop(state);
        drop(evicted);
    }

    /// Returns how far a log that begins at `start` may recycle segments for a durable `floor`: up
    /// to the first mapped one. The caller must hold the log until they are recycled.
    pub(super) fn recycle_limit(&self, start: Lsn, floor: Lsn) -> Lsn {
        let mut candidates = start.0 / self.segment_bytes..self.first_retained(floor);
        let mapped = candidates.find(|number| is_mapped(&self.path(*number)));
        // With a floor inside the mapped segment, that segment stays and the ones before it are
        // recycled.
        mapped.map_or(floor, |number| Lsn(number.saturating_mul(self.segment_bytes) + 1))
    }

    /// Returns the first segment that a log with this floor retains: the one with the last byte
    /// below the floor.
    const fn first_retained(&self, floor: Lsn) -> u64 {
        floor.0.saturating_sub(1) / self.segment_bytes
    }
}

impl CacheState {
    fn find(&self, number: u64) -> Option<Arc<MappedSegment>> {
        self.mapped.get(&number)?.upgrade()
    }

    /// Records a segment as the one used last. Returns the segment that leaves the cache for it.
    fn insert(&mut self, segment: &Arc<MappedSegment>) -> Option<Arc<MappedSegment>> {
        self.mapped.retain(|_, other| other.strong_count() > 0);
        self.mapped.insert(segment.number, Arc::downgrade(segment));
        self.recent.retain(|kept| kept.number != segment.number);
        self.recent.push_back(Arc::clone(segment));
        if self.recent.len() > MAX_RECENT_SEGMENTS { self.recent.pop_front() } else { None }
    }
}

impl MappedSegment {
    /// Reads `bytes` bytes from `at` on into memory, at most up to the end of the segment. Returns
    /// the LSN after them.
    ///
    /// # Errors
    /// Device errors; a plain read returns more detail.
    pub(super) fn populate(&self, at: Lsn, bytes: u64) -> io::Result<Lsn> {
        let from = at.since(self.start);
        let bytes = bytes.min((self.bytes.len() as u64).saturating_sub(from));
        let as_len = |bytes| usize::try_from(bytes).map_err(io::Error::other);
        self.counts.reads.fetch_add(1, Ordering::Relaxed);
        self.mapping.populate(as_len(from)?, as_len(bytes)?)?;
        Ok(at.saturating_add(bytes))
    }

    /// Starts to read this range from the device in the background, as far as it is in this
    /// segment.
    pub(super) fn read_ahead(&self, from: Lsn, to: Lsn) {
        let to = to.min(self.end());
        self.mapping.read_ahead(from.since(self.start), to.since(from));
    }

    /// Returns the start of the next segment.
    pub(super) fn end(&self) -> Lsn {
        self.start.saturating_add(self.bytes.len() as u64)
    }

    /// Returns the block at `at`, from the part that is populated up to `until`. Its bytes lie in
    /// the mapping.
    ///
    /// # Errors
    /// [`BlockError::TooShort`] if more must be populated.
    pub(super) fn block(&self, now: Micros, at: Lsn, until: Lsn) -> Result<Block, BlockError> {
        self.expire_checks(now);
        let offset = |lsn: Lsn| {
            usize::try_from(lsn.since(self.start)).unwrap_or(usize::MAX).min(self.bytes.len())
        };
        let stored = self.bytes.slice(offset(at)..offset(until).max(offset(at)));
        let page = at.since(self.start) / PAGE_BYTES;
        let bits = usize::try_from(page / 64).ok().and_then(|word| self.checked.get(word));
        let Some(bits) = bits else { return Block::open(stored, at, self.log) };

        let bit = 1_u64 << (page % 64);
        if bits.load(Ordering::Relaxed) & bit != 0 {
            return Block::open_verified(&stored, at, self.log);
        }

        let block = Block::open(stored, at, self.log)?;
        self.counts.checks.fetch_add(1, Ordering::Relaxed);
        bits.fetch_or(bit, Ordering::Relaxed);
        Ok(block)
    }

    fn expire_checks(&self, now: Micros) {
        let since = Micros(self.checked_since.load(Ordering::Acquire));
        if now.since(since) > CHECK_VALIDITY {
            for bits in &self.checked {
                bits.store(0, Ordering::Relaxed);
            }

            // ORDER: a thread that sees the new time sees no older verification.
            self.checked_since.store(now.0, Ordering::Release);
        }
    }
}
