//! Reads of the log by LSN, across its segment files.
//!
//! A read never goes past the end of a segment. A missing file reads as empty. A block is returned
//! as one slice of one buffer.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::disk::{BlockingDisk, DiskError, FileId};
use crate::lsn::{Lsn, PAGE_BYTES};

/// Bytes per read, unless a block is larger. This is little enough that the bytes are still in the
/// CPU cache when they are checked.
const WINDOW_BYTES: u64 = 256 << 10;

/// Reader of the segments of a log, one window at a time.
pub(crate) struct LogBytes {
    segment_bytes: u64,
    /// Length of each segment file, by segment number.
    files: BTreeMap<u64, u64>,
    at: Lsn,
    window: Bytes,
}

impl LogBytes {
    pub(crate) const fn new(segment_bytes: u64, files: BTreeMap<u64, u64>) -> Self {
        Self { segment_bytes, files, at: Lsn::ZERO, window: Bytes::new() }
    }

    pub(crate) const fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the number of the segment that holds `lsn`.
    pub(crate) const fn segment(&self, lsn: Lsn) -> u64 {
        lsn.0 / self.segment_bytes
    }

    /// Returns the file that holds `lsn`.
    pub(crate) const fn file(&self, lsn: Lsn) -> FileId {
        FileId::Segment(self.segment(lsn))
    }

    /// Returns the end of the segment that holds `lsn`.
    pub(crate) const fn segment_end(&self, lsn: Lsn) -> Lsn {
        Lsn((self.segment(lsn) + 1).saturating_mul(self.segment_bytes))
    }

    /// Returns the length of the file that holds `lsn`, if it exists.
    pub(crate) fn file_len(&self, lsn: Lsn) -> Option<u64> {
        self.files.get(&self.segment(lsn)).copied()
    }

    /// Returns the first segment that has no file, from the one that holds `from` up to the one
    /// before that which holds `to`.
    pub(crate) fn first_missing(&self, from: Lsn, to: Lsn) -> Option<u64> {
        (self.segment(from)..self.segment(to)).find(|number| !self.files.contains_key(number))
    }

    /// Returns the numbers of the segment files, ascending.
    pub(crate) fn numbers(&self) -> impl DoubleEndedIterator<Item = u64> + '_ {
        self.files.keys().copied()
    }

    /// Reads up to `len` bytes from `lsn`. Returns fewer where the file or the segment ends.
    pub(crate) fn at(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        lsn: Lsn,
        len: u64,
    ) -> Result<Bytes, DiskError> {
        let Some(file_len) = self.file_len(lsn) else {
            return Ok(Bytes::new());
        };

        let offset = lsn.0 % self.segment_bytes;
        let available = file_len.min(self.segment_bytes).saturating_sub(offset);
        let len = len.min(available);
        if len == 0 {
            return Ok(Bytes::new());
        }
        if let Some(found) = self.in_window(lsn, len) {
            return Ok(found);
        }

        // Read as many blocks of this size as fit, and the next header, so that blocks of equal
        // size are read only once.
        let extent = len.next_multiple_of(PAGE_BYTES).max(PAGE_BYTES);
        let blocks = (WINDOW_BYTES / extent).max(1);
        let window_len = blocks.saturating_mul(extent).saturating_add(PAGE_BYTES).min(available);
        let to_u32 = |len: u64| u32::try_from(len).unwrap_or(u32::MAX);
        self.window = match disk.read(self.file(lsn), offset, to_u32(window_len)) {
            // The device may fail to read bytes that were not requested yet, so read only the
            // requested ones.
            Err(_) if window_len > len => disk.read(self.file(lsn), offset, to_u32(len))?,
            read => read?,
        };

        self.at = lsn;
        let whole = self.window.len() as u64;
        Ok(self.in_window(lsn, len.min(whole)).unwrap_or_default())
    }

    /// Reads the page at `lsn`.
    pub(crate) fn page(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        lsn: Lsn,
    ) -> Result<Bytes, DiskError> {
        self.at(disk, lsn, PAGE_BYTES)
    }

    fn in_window(&self, lsn: Lsn, len: u64) -> Option<Bytes> {
        // A window never reaches past its segment, so comparing LSNs is enough.
        let from = usize::try_from(lsn.0.checked_sub(self.at.0)?).ok()?;
        let to = from.checked_add(usize::try_from(len).ok()?)?;
        if to > self.window.len() {
            return None;
        }
        Some(self.window.slice(from..to))
    }
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.get(..chunk.len()) == Some(chunk))
}
