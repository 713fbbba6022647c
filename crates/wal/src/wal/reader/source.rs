//! Supplies a reader with blocks, from the in-memory tail, a memory-mapped segment or a file read.
//!
//! Blocks that are still in memory cost no I/O. Sealed segments are mapped and prefaulted, with
//! read-ahead that continues into the next segment. Both grow with the distance that the reader has
//! come, because it may want only one record. If a segment is still being written or cannot be
//! mapped, the reader falls back to ordinary reads on its own file handle.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};

use crate::disk::{DiskError, FileId};
use crate::error::Error;
use crate::format::{Block, BlockError, MAX_BLOCK_BYTES};
use crate::log::{Fetch, decode_blocks};
use crate::lsn::Lsn;
use crate::wal::Wal;
use crate::wal::segment_cache::MappedSegment;

/// Bytes per fetch, unless a block is larger.
const FETCH_BYTES: u64 = 256 << 10;
/// Bytes of a mapping that are populated at a time: at first enough for a full block of small
/// records, and at most.
const FIRST_WINDOW_BYTES: u64 = 272 << 10;
const WINDOW_BYTES: u64 = 1 << 20;
/// The longest distance that the device reads ahead of the populated part.
const AHEAD_BYTES: u64 = 8 << 20;

/// Returns the blocks of a log one after the other.
pub(super) struct BlockSource {
    pub(super) wal: Wal,
    start: Lsn,
    /// Start of the next block.
    pub(super) at: Lsn,
    /// Blocks from `at` on. The last ones may not be durable yet.
    blocks: VecDeque<Block>,
    window: Option<Window>,
    /// LSN up to which the device was asked to read ahead.
    ahead: Lsn,
    file: Option<(FileId, File)>,
}

/// Part of a mapped segment that is populated.
struct Window {
    segment: Arc<MappedSegment>,
    until: Lsn,
}

impl BlockSource {
    pub(super) const fn new(wal: Wal, at: Lsn) -> Self {
        Self {
            wal,
            start: at,
            at,
            blocks: VecDeque::new(),
            window: None,
            ahead: Lsn::ZERO,
            file: None,
        }
    }

    /// Returns the next block if it is durable. Its bytes may lie in a mapping.
    pub(super) fn next(&mut self, durable: Lsn) -> Result<Option<Block>, Error> {
        // A reader that waits at the end of the log must not retain a segment.
        self.window.take_if(|window| window.segment.end() <= self.at);
        if self.at >= durable {
            return Ok(None);
        }

        if self.blocks.is_empty() {
            let mapped = match self.in_window()? {
                None => self.fetch(durable)?,
                block => block,
            };
            if let Some(block) = mapped {
                self.at = block.end();
                return Ok(Some(block));
            }
        }

        if self.blocks.front().is_none_or(|block| block.end() > durable) {
            return Ok(None);
        }
        let Some(block) = self.blocks.pop_front() else { return Ok(None) };

        self.at = block.end();
        Ok(Some(block))
    }

    pub(super) fn corrupt(&self, lsn: Lsn, cause: String) -> Error {
        let number = lsn.0.checked_div(self.wal.handle.segment_bytes).unwrap_or_default();
        Error::Corrupt {
            file: FileId::Segment(number),
            lsn,
            cause,
            durable: self.wal.durable(),
            evidence: "verified when it was written",
        }
    }

    /// Returns the next block, if all of it lies in the window.
    fn in_window(&self) -> Result<Option<Block>, Error> {
        let window = match &self.window {
            Some(window) if self.at < window.until => window,
            _ => return Ok(None),
        };

        let now = self.wal.shared().timer().now();
        match window.segment.block(now, self.at, window.until) {
            Ok(block) => Ok(Some(block)),
            Err(BlockError::TooShort { .. }) => Ok(None),
            Err(error) => Err(self.corrupt(self.at, error.to_string())),
        }
    }

    /// Fetches more blocks. The blocks of a sealed segment are returned one by one, from its
    /// mapping.
    fn fetch(&mut self, durable: Lsn) -> Result<Option<Block>, Error> {
        let fetch = self
            .wal
            .shared()
            .with_core(|core| core.ok_or(Error::Closed)?.log.fetch(self.at, FETCH_BYTES))?;

        match fetch {
            Fetch::Blocks(found) => self.blocks.extend(found),
            Fetch::AtEnd => {}
            Fetch::Read { file, at, len } => {
                // The longest block may need more than a window.
                let window_bytes = self.distance().clamp(FIRST_WINDOW_BYTES, WINDOW_BYTES);
                for bytes in [window_bytes, 4 * WINDOW_BYTES, u64::from(MAX_BLOCK_BYTES)] {
                    self.move_window(durable, bytes);
                    if let Some(block) = self.in_window()? {
                        return Ok(Some(block));
                    }
                    if self.window.is_none() {
                        break;
                    }
                }

                let run = match self.wal.handle.segment_cache.block_cache.find(self.at) {
                    Some(run) => run,
                    None => self.read_run(durable, file, at, len)?,
                };
                self.blocks.extend(run);
            }
        }

        Ok(None)
    }

    /// Returns how far the reader has come beyond what finding its first record may take.
    fn distance(&self) -> u64 {
        self.at.since(self.start).saturating_sub(FIRST_WINDOW_BYTES)
    }

    /// Moves the window to `at`, if that lies in a sealed segment that can be mapped.
    fn move_window(&mut self, durable: Lsn, bytes: u64) {
        let before = self.window.take();
        let cache = &self.wal.handle.segment_cache;
        let segment_bytes = self.wal.handle.segment_bytes;
        let number = self.at.0.checked_div(segment_bytes).unwrap_or_default();
        let is_sealed =
            |number: u64| Lsn(number.saturating_add(1).saturating_mul(segment_bytes)) <= durable;
        if !is_sealed(number) {
            return;
        }

        let known = before.map(|before| before.segment).filter(|known| known.number == number);
        let Some(segment) = known.or_else(|| cache.get(number, self.wal.shared())) else {
            return;
        };

        // ORDER: the device starts to read the next part, even if it is in the next segment, before
        // this thread waits for the current part.
        let from = self.ahead.max(self.at);
        let to = self.at.saturating_add(bytes + self.distance().saturating_mul(4).min(AHEAD_BYTES));
        segment.read_ahead(from, to);

        let is_near_end = to > segment.end() && is_sealed(number + 1);
        if is_near_end && let Some(next) = cache.get(number + 1, self.wal.shared()) {
            next.read_ahead(from.max(segment.end()), to);
        }

        self.ahead = to;
        match segment.populate(self.at, bytes) {
            Ok(until) => self.window = Some(Window { segment, until }),
            Err(error) => {
                tracing::debug!(
                    segment = number, %error,
                    "cannot populate a mapped segment; using plain reads"
                );
            }
        }
    }

    fn read_run(
        &mut self,
        durable: Lsn,
        file: FileId,
        at: u64,
        len: u32,
    ) -> Result<Vec<Block>, Error> {
        let mut run = Vec::new();
        let bytes = self.read(file, at, len)?;
        if let Some(need) = self.decode(durable, len, &bytes, &mut run)? {
            let bytes = self.read(file, at, need)?;
            self.decode(durable, need, &bytes, &mut run)?;
        }

        let cache = &self.wal.handle.segment_cache;
        cache.counts.checks.fetch_add(run.len() as u64, Ordering::Relaxed);
        cache.block_cache.insert(&run);
        Ok(run)
    }

    fn decode(
        &self,
        durable: Lsn,
        requested: u32,
        bytes: &Bytes,
        blocks: &mut Vec<Block>,
    ) -> Result<Option<u32>, Error> {
        let handle = &self.wal.handle;
        let decoded = decode_blocks(
            handle.log,
            handle.segment_bytes,
            self.at,
            durable,
            requested,
            bytes,
            blocks,
        );

        // The file may have been recycled and reused between the lookup and the read.
        if decoded.is_err() {
            self.check_not_recycled()?;
        }
        decoded
    }

    fn read(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, Error> {
        self.wal.handle.segment_cache.counts.reads.fetch_add(1, Ordering::Relaxed);
        match self.try_read(file, at, len) {
            Ok(bytes) => Ok(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.check_not_recycled()?;
                Err(DiskError::NotFound { file: file.name() }.into())
            }
            Err(error) => Err(DiskError::of_open(Path::new(&file.name()), "read", &error).into()),
        }
    }

    /// Reads up to `len` bytes, and keeps the file open for the next read.
    fn try_read(&mut self, file: FileId, at: u64, len: u32) -> io::Result<Bytes> {
        let opened = match self.file.take() {
            Some((id, opened)) if id == file => opened,
            _ => File::open(self.wal.handle.dir.join(file.name()))?,
        };

        // The log limits `len`: the range lies within a segment, or the length comes from a
        // verified header.
        let mut bytes = BytesMut::zeroed(usize::try_from(len).unwrap_or_default());
        let filled = read_at(&opened, &mut bytes, at)?;
        bytes.truncate(filled);

        self.file = Some((file, opened));
        Ok(bytes.freeze())
    }

    /// Returns an error if the log now starts after `at`.
    fn check_not_recycled(&self) -> Result<(), Error> {
        let start = self.wal.start_lsn()?;
        if self.at < start {
            return Err(Error::Recycled { lsn: self.at, start });
        }
        Ok(())
    }
}

/// Returns the block whose extent contains `lsn`, which lies before the durable LSN.
pub(in crate::wal) fn block_containing(wal: &Wal, lsn: Lsn) -> Result<Block, Error> {
    let from = wal.shared().with_core(|core| {
        let log = &core.ok_or(Error::Closed)?.log;
        if lsn < log.start() {
            return Err(Error::Recycled { lsn, start: log.start() });
        }
        Ok(log.boundary_before(lsn).unwrap_or(log.start()))
    })?;

    let mut source = BlockSource::new(wal.clone(), from);
    while let Some(block) = source.next(wal.durable())? {
        if block.end() > lsn {
            return Ok(block);
        }
    }
    Err(source.corrupt(source.at, "a durable block cannot be read".to_owned()))
}

/// Fills the buffer, unless the file ends first. Returns the number of bytes that were read.
pub(in crate::wal) fn read_at(file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], at.saturating_add(filled as u64)) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}
