//! Reader of a log: starts at any record and follows the tail.
//!
//! A reader returns each durable record once, in LSN order, and skips void records, which hold no
//! user data. The log never waits for a reader. [`source`] provides the blocks.

mod source;
#[cfg(test)]
mod tests;

use std::fmt;

use bytes::Bytes;

use super::Wal;
use crate::error::Error;
use crate::format::{Block, Frame, Frames, Kind, Record, RecordFlag, RecordRef};
use crate::lsn::Lsn;
use source::BlockSource;
pub(super) use source::{block_containing, read_at};

/// Reads records one by one, and keeps its log open.
///
/// [`Reader::next_ref`] returns a borrowed record, which is the fastest way through a log.
/// [`Reader::next`] returns a copy, which takes only its own size in memory.
///
/// Records that the log still has in memory cost no disk read. Older records are read through
/// memory mappings of their segments. [`Wal::recycle_below`] retains such a segment until the
/// reader has left it or is dropped.
pub struct Reader {
    source: BlockSource,
    /// Requested start, until it is found.
    seek: Option<Lsn>,
    /// Unread records of the block before `source.at`.
    open: Option<OpenBlock>,
}

/// A block whose records are being read.
struct OpenBlock {
    lsn: Lsn,
    /// Part of a large buffer or of a mapping. No slice of it leaves the reader, because a kept
    /// record would retain the whole buffer, or keep the segment from being recycled.
    plain: Bytes,
    frames: Frames,
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader")
            .field("wal", &self.source.wal)
            .field("at", &self.source.at)
            .finish_non_exhaustive()
    }
}

impl Reader {
    pub(super) fn new(wal: Wal, from: Lsn) -> Result<Self, Error> {
        let durable = wal.durable();
        let at = wal.shared().with_core(|core| {
            let log = &core.ok_or(Error::Closed)?.log;
            if from < log.start() {
                return Err(Error::Recycled { lsn: from, start: log.start() });
            }

            // A position that is not durable may not even be sealed. The reader searches for it
            // once it is durable.
            if from >= durable {
                return Ok(durable);
            }
            Ok(log.boundary_before(from).unwrap_or(log.start()))
        })?;

        let mut reader = Self { source: BlockSource::new(wal, at), seek: Some(from), open: None };
        reader.seek(durable)?;
        Ok(reader)
    }

    /// Returns the next record, or `None` if there is no durable one yet. Reads from the disk if
    /// the record is no longer in memory.
    ///
    /// # Errors
    /// - [`Error::Recycled`]: the position was recycled meanwhile.
    /// - [`Error::NotABoundary`]: the requested start was not durable yet when the reader was
    ///   created, and no record starts or ends there.
    /// - An error that [is retryable](Error::is_retryable): the segment cannot be opened for the
    ///   moment. The reader keeps its position.
    /// - [`Error::Closed`], [`Error::Corrupt`], and disk errors.
    #[expect(
        clippy::should_implement_trait,
        reason = "not an iterator: `None` does not mean the end"
    )]
    pub fn next(&mut self) -> Result<Option<Record>, Error> {
        let Some(RecordRef { lsn, end, flag, body }) = self.next_ref()? else { return Ok(None) };
        Ok(Some(Record { lsn, end, flag, body: Bytes::copy_from_slice(body) }))
    }

    /// As [`Reader::next`], but borrows the record until the next call. This saves an allocation
    /// and a copy for each record.
    ///
    /// ```
    /// # use outrigger_wal::{Wal, WalOptions};
    /// # let dir = tempfile::tempdir()?;
    /// # let wal = Wal::open(dir.path(), &WalOptions::default().with_create(true))?;
    /// for word in ["one", "two", "three"] {
    ///     wal.append_durable(word.as_bytes())?;
    /// }
    /// let mut reader = wal.reader(wal.start_lsn()?)?;
    /// let mut letters = 0;
    /// while let Some(record) = reader.next_ref()? {
    ///     letters += record.body.len();
    /// }
    /// assert_eq!(letters, 11);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As [`Reader::next`].
    pub fn next_ref(&mut self) -> Result<Option<RecordRef<'_>>, Error> {
        let Some(Frame { lsn, end, flag, body }) = self.advance()? else { return Ok(None) };
        let plain = self.open.as_ref().map_or(&[][..], |open| &open.plain);
        Ok(Some(RecordRef { lsn, end, flag, body: plain.get(body).unwrap_or_default() }))
    }

    /// Returns the records up to the current durable end, as an iterator. The reader can go on
    /// after them later.
    ///
    /// # Errors
    /// As [`Reader::next`]. Nothing follows an error.
    pub fn durable(&mut self) -> impl Iterator<Item = Result<Record, Error>> {
        let mut has_failed = false;
        std::iter::from_fn(move || {
            if has_failed {
                return None;
            }
            let next = self.next().transpose();
            has_failed = matches!(next, Some(Err(_)));
            next
        })
    }

    /// Returns the next record, and waits until there is a durable one.
    ///
    /// # Errors
    /// As [`Reader::next`]; [`Error::Poisoned`] and [`Error::Closed`] if there will be none.
    ///
    /// # Cancel safety
    /// No record is lost.
    pub async fn next_durable(&mut self) -> Result<Record, Error> {
        loop {
            if let Some(record) = self.next()? {
                return Ok(record);
            }
            self.source.wal.wait_durable(self.wait_target()).await?;
        }
    }

    /// As [`Reader::next_durable`], but blocks the current thread.
    ///
    /// # Errors
    /// As [`Reader::next_durable`].
    pub fn next_blocking(&mut self) -> Result<Record, Error> {
        loop {
            if let Some(record) = self.next()? {
                return Ok(record);
            }
            self.source.wal.wait_durable(self.wait_target()).blocking()?;
        }
    }

    fn wait_target(&self) -> Lsn {
        let at = self.source.at;
        self.seek.map_or(at, |from| from.max(at)).saturating_add(1)
    }

    /// Advances to the next durable record that is not a void. Its bytes lie in `open`.
    fn advance(&mut self) -> Result<Option<Frame>, Error> {
        loop {
            if let Some(frame) = self.next_frame()? {
                if frame.flag != RecordFlag::Void {
                    return Ok(Some(frame));
                }
                continue;
            }

            let durable = self.source.wal.durable();
            let has_advanced =
                if self.seek.is_some() { self.seek(durable)? } else { self.next_block(durable)? };
            if !has_advanced {
                return Ok(None);
            }
        }
    }

    /// Advances to the requested start. Returns `false` while that is not durable yet.
    fn seek(&mut self, durable: Lsn) -> Result<bool, Error> {
        let Some(from) = self.seek else { return Ok(true) };

        while self.source.at < from {
            if !self.next_block(durable)? {
                return Ok(false);
            }
            if self.source.at <= from {
                self.open = None;
            }
        }

        if self.source.at > from && !self.seek_in_block(from)? {
            return Err(Error::NotABoundary { lsn: from, what: "record" });
        }

        self.seek = None;
        Ok(true)
    }

    /// Advances to `from` in the open block. Returns `false` if no record starts or ends there.
    fn seek_in_block(&mut self, from: Lsn) -> Result<bool, Error> {
        while let Some(open) = &self.open {
            let before = open.frames.clone();
            let Some(frame) = self.next_frame()? else { break };

            if frame.end == from {
                return Ok(true);
            }
            if frame.lsn == from
                && let Some(open) = &mut self.open
            {
                // Step back, so that this record is read next.
                open.frames = before;
                return Ok(true);
            }
        }

        Ok(false)
    }

    fn next_frame(&mut self) -> Result<Option<Frame>, Error> {
        let Some(open) = &mut self.open else { return Ok(None) };
        match open.frames.next(&open.plain) {
            Ok(Some(frame)) => Ok(Some(frame)),
            Ok(None) => {
                self.open = None;
                Ok(None)
            }
            Err(error) => Err(self.source.corrupt(open.lsn, error.to_string())),
        }
    }

    /// Opens the next block if it is durable. Returns `false` if not.
    fn next_block(&mut self, durable: Lsn) -> Result<bool, Error> {
        self.open = None;
        let Some(block) = self.source.next(durable)? else { return Ok(false) };
        self.open = self.open_block(&block)?;
        Ok(true)
    }

    fn open_block(&self, block: &Block) -> Result<Option<OpenBlock>, Error> {
        if block.kind() != Kind::Data {
            return Ok(None);
        }

        let plain =
            block.plain().map_err(|error| self.source.corrupt(block.lsn(), error.to_string()))?;
        Ok(Some(OpenBlock { lsn: block.lsn(), plain, frames: block.frames() }))
    }
}
