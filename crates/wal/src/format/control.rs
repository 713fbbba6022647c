//! Payloads of the control blocks SegmentHead, EpochBegin and Open, and the entries of an epoch
//! table.
//!
//! Decoding accepts exactly what encoding produces. Each payload fits into one page with its
//! header. A Watermark has no payload.

use bytes::{Buf, BufMut};

use super::block::{Block, checked_payload};
use super::error::BlockError;
use super::header::{BlockHeader, HEADER_BYTES, Kind};
use super::limits::is_segment_bytes;
use crate::lsn::{Epoch, InstanceId, LogId, Lsn, PAGE_BYTES, RunningHash, ShardId};

/// Largest number of epochs in a [`SegmentHead`].
pub(crate) const MAX_EPOCH_ENTRIES: usize = 64;

const EPOCH_BYTES: usize = 24;
const ENTRY_BYTES: usize = 48;
const SEGMENT_HEAD_BYTES: usize = 64;
const EPOCH_BEGIN_BYTES: usize = 72;
const OPEN_BYTES: usize = 40;
const HEADER_LENGTH_AT: usize = 10;

/// Entry of an epoch table: which primary started which epoch where.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EpochEntry {
    /// The epoch.
    pub epoch: Epoch,
    /// Start of the epoch, where the log of the previous epoch ends.
    pub start: Lsn,
    /// The primary of the epoch.
    pub instance: InstanceId,
}

#[doc(hidden)]
impl EpochEntry {
    /// Writes the entry's 48 bytes.
    pub fn put(&self, out: &mut impl BufMut) {
        put_epoch(out, self.epoch);
        out.put_u64_le(self.start.0);
        out.put_u128_le(self.instance.0);
    }

    /// Reads an entry's 48 bytes; `None` if there are fewer.
    #[must_use]
    pub fn take(from: &mut impl Buf) -> Option<Self> {
        if from.remaining() < ENTRY_BYTES {
            return None;
        }

        Some(Self {
            epoch: take_epoch(from),
            start: Lsn(from.get_u64_le()),
            instance: InstanceId(from.get_u128_le()),
        })
    }
}

/// Payload of the first block of each segment: identity of the log, and what precedes the segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentHead {
    /// The log.
    pub log: LogId,
    /// The shard that the log belongs to.
    pub shard: ShardId,
    /// Size of each segment of this log in bytes.
    pub segment_bytes: u64,
    /// Start of the segment.
    pub start: Lsn,
    /// End of the previous segment.
    pub predecessor_end: Lsn,
    /// Running hash at that end.
    pub predecessor_hash: RunningHash,
    /// The latest epochs, at most `MAX_EPOCH_ENTRIES`, oldest first.
    pub epochs: Vec<EpochEntry>,
}

impl SegmentHead {
    /// Returns the epoch that starts with this segment: its primary sealed this head as its first
    /// block, and its `EpochBegin` follows directly.
    #[must_use]
    pub fn starting_epoch(&self) -> Option<&EpochEntry> {
        self.epochs.last().filter(|entry| entry.start == self.start)
    }

    /// Decodes the first page of a segment without knowing the log: takes the log id from the page,
    /// and verifies everything with it. The caller must compare `start` with the page's position.
    ///
    /// # Errors
    /// The reason why the page contains no segment head.
    pub fn peek(page: &[u8]) -> Result<Self, BlockError> {
        let mut length_field = page.get(HEADER_LENGTH_AT..).unwrap_or_default();
        let header_len = length_field.try_get_u16_le().map_or(HEADER_BYTES, usize::from);
        let mut log_field = page.get(header_len..).unwrap_or_default();
        let log = LogId(log_field.try_get_u128_le().unwrap_or_default());

        let header = BlockHeader::decode(page, log)?;
        let payload = checked_payload(&header, page)?;
        if header.kind != Kind::SegmentHead {
            return Err(BlockError::MalformedPayload);
        }
        match Self::take(payload) {
            Some(head) if head.log == log && head.matches_header(&header) => Ok(head),
            _ => Err(BlockError::MalformedPayload),
        }
    }

    pub(super) fn put(&self, out: &mut impl BufMut) {
        let skipped = self.epochs.len().saturating_sub(MAX_EPOCH_ENTRIES);
        let count = u32::try_from(self.epochs.len() - skipped).unwrap_or(u32::MAX);
        out.put_u128_le(self.log.0);
        out.put_u64_le(self.segment_bytes);
        out.put_i32_le(self.shard.0);
        out.put_u32_le(count);
        out.put_u64_le(self.start.0);
        out.put_u64_le(self.predecessor_end.0);
        out.put_u128_le(self.predecessor_hash.0);

        for entry in self.epochs.iter().skip(skipped) {
            entry.put(out);
        }
    }

    pub(super) fn take(mut from: &[u8]) -> Option<Self> {
        if from.len() < SEGMENT_HEAD_BYTES {
            return None;
        }

        let log = LogId(from.get_u128_le());
        let segment_bytes = from.get_u64_le();
        let shard = ShardId(from.get_i32_le());
        let count = usize::try_from(from.get_u32_le()).ok()?;
        let start = Lsn(from.get_u64_le());
        let predecessor_end = Lsn(from.get_u64_le());
        let predecessor_hash = RunningHash(from.get_u128_le());

        if count > MAX_EPOCH_ENTRIES || from.len() != count * ENTRY_BYTES {
            return None;
        }

        let mut epochs = Vec::with_capacity(count);
        while let Some(entry) = EpochEntry::take(&mut from) {
            epochs.push(entry);
        }
        Some(Self { log, shard, segment_bytes, start, predecessor_end, predecessor_hash, epochs })
    }

    /// Whether this payload fits the block's header, and the block starts a segment.
    const fn matches_header(&self, header: &BlockHeader) -> bool {
        is_segment_bytes(self.segment_bytes)
            && self.start.0 == header.lsn.0
            && self.start.0.is_multiple_of(self.segment_bytes)
    }
}

/// Payload of the first block of an epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochBegin {
    /// The epoch that starts.
    pub epoch: Epoch,
    /// Its primary.
    pub instance: InstanceId,
    /// Start of the epoch, where the log of the previous epoch ends.
    pub from: Lsn,
    /// The previous epoch.
    pub previous: Epoch,
}

impl EpochBegin {
    /// Whether the block may be at `lsn`: at the start of its epoch, or directly after the segment
    /// head that the epoch starts with.
    fn fits_at(&self, lsn: Lsn) -> bool {
        self.from == lsn || self.from.checked_add(PAGE_BYTES) == Some(lsn)
    }

    pub(super) fn put(&self, out: &mut impl BufMut) {
        put_epoch(out, self.epoch);
        out.put_u128_le(self.instance.0);
        out.put_u64_le(self.from.0);
        put_epoch(out, self.previous);
    }

    pub(super) fn take(mut from: &[u8]) -> Option<Self> {
        if from.len() != EPOCH_BEGIN_BYTES {
            return None;
        }

        Some(Self {
            epoch: take_epoch(&mut from),
            instance: InstanceId(from.get_u128_le()),
            from: Lsn(from.get_u64_le()),
            previous: take_epoch(&mut from),
        })
    }
}

/// Payload of the block that marks an open for append: from here on, this instance seals blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenMark {
    /// The epoch in which the log was opened.
    pub epoch: Epoch,
    /// The instance that opened it.
    pub instance: InstanceId,
}

impl OpenMark {
    pub(super) fn put(&self, out: &mut impl BufMut) {
        put_epoch(out, self.epoch);
        out.put_u128_le(self.instance.0);
    }

    pub(super) fn take(mut from: &[u8]) -> Option<Self> {
        if from.len() != OPEN_BYTES {
            return None;
        }
        Some(Self { epoch: take_epoch(&mut from), instance: InstanceId(from.get_u128_le()) })
    }
}

/// Checks that a control block's payload is valid for its kind and agrees with the header.
pub(super) fn check(block: &Block, log: LogId) -> Result<(), BlockError> {
    let header = block.header();
    let is_valid = match header.kind {
        Kind::Data => true,
        Kind::Pad | Kind::Watermark => block.stored().len() == HEADER_BYTES,
        Kind::SegmentHead => block
            .segment_head_entry()
            .is_some_and(|head| head.log == log && head.matches_header(header)),
        Kind::EpochBegin => block
            .epoch_begin_entry()
            .is_some_and(|begin| begin.fits_at(header.lsn) && begin.epoch.number == header.epoch),
        Kind::Open => block.open_entry().is_some_and(|open| open.epoch.number == header.epoch),
    };
    if is_valid { Ok(()) } else { Err(BlockError::MalformedPayload) }
}

fn put_epoch(out: &mut impl BufMut, epoch: Epoch) {
    out.put_u64_le(epoch.number);
    out.put_u128_le(epoch.nonce);
}

/// The caller has checked that there are `EPOCH_BYTES` bytes.
fn take_epoch(from: &mut impl Buf) -> Epoch {
    debug_assert!(from.remaining() >= EPOCH_BYTES, "an epoch is {EPOCH_BYTES} bytes");
    Epoch { number: from.get_u64_le(), nonce: from.get_u128_le() }
}
