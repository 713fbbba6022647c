//! Concurrent appender: assigns each record its LSN and copies it into the open block.
//!
//! One lock guards the open block, its position and the pending blocks. An append reserves its LSN
//! range and copies its bytes under that lock. If the open block is full, the same thread also
//! computes its checksum, while the bytes are still in the CPU cache. The rest of sealing (header,
//! running hash) happens outside the lock, in [`Log::poll`](crate::log::Log::poll).
//!
//! Guarantees:
//! - An LSN never changes once it was returned.
//! - The blocks from [`Appender::take`] cover the log without a gap. Each segment begins with a
//!   `SegmentHead`, and no block crosses a segment boundary.
//! - A batch lies in one block.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::buffer_pool::BufferPool;
use crate::disk::DiskError;
use crate::error::Error;
use crate::format::{
    BlockBuilder, Compress, EpochBegin, HEADER_BYTES, OpenMark, RecordFlag, record_frame_bytes,
};
use crate::group_commit::{GroupCommit, Successor, WriterRole};
use crate::lsn::{Lsn, Micros, PAGE_BYTES};

/// LSN range of an appended record or batch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[must_use = "the record is not durable until the durable LSN reaches `end`"]
pub struct LsnRange {
    /// Position of the first record; a [`Reader`](crate::Reader) can start here.
    pub start: Lsn,
    /// Position after the last record. The range is durable once the durable LSN has reached `end`.
    pub end: Lsn,
}

/// The end of the range, which is the position to wait for.
impl From<LsnRange> for Lsn {
    fn from(range: LsnRange) -> Self {
        range.end
    }
}

/// LSN range of a record that is durable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct DurableRange(pub(crate) LsnRange);

impl std::ops::Deref for DurableRange {
    type Target = LsnRange;

    fn deref(&self) -> &LsnRange {
        &self.0
    }
}

/// Fencing token of an [`Appender`]: it changes each time the appender is opened for a new epoch.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct AppendEpoch(u64);

/// A block whose position is reserved and whose header is not written yet.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(crate) enum PendingBlock {
    Data { lsn: Lsn, body: BlockBuilder },
    Pad { lsn: Lsn, extent: u32 },
    SegmentHead { lsn: Lsn },
    EpochBegin { lsn: Lsn, begin: EpochBegin },
    Open { lsn: Lsn, open: OpenMark },
    Watermark { lsn: Lsn },
}

impl PendingBlock {
    const fn lsn(&self) -> Lsn {
        match self {
            Self::Data { lsn, .. }
            | Self::Pad { lsn, .. }
            | Self::SegmentHead { lsn }
            | Self::EpochBegin { lsn, .. }
            | Self::Open { lsn, .. }
            | Self::Watermark { lsn } => *lsn,
        }
    }

    /// Returns the log space that the block takes, in bytes.
    fn extent(&self) -> u64 {
        match self {
            Self::Data { body, .. } => u64::from(body.true_len()).next_multiple_of(PAGE_BYTES),
            Self::Pad { extent, .. } => u64::from(*extent),
            _ => PAGE_BYTES,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ControlBlock {
    EpochBegin(EpochBegin),
    Open(OpenMark),
    Watermark,
}

/// Whether appends are accepted, and if not, the reason.
#[derive(Clone, Debug)]
enum Gate {
    Open,
    /// A switchover is in progress: pending records are still sealed, new ones are refused.
    Frozen,
    /// This replica is not the primary.
    Inactive,
    Poisoned(DiskError),
    Closed,
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
struct Inner {
    gate: Gate,
    epoch: AppendEpoch,
    open_block: BlockBuilder,
    /// Position of the open block.
    start: Lsn,
    pending: VecDeque<PendingBlock>,
    buffers: BufferPool,
    flush_state: FlushState,
    group: GroupCommit,
}

/// Whether a thread has to poll the log so that it writes the appended records.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum FlushState {
    /// A write is in flight or due, and its completion continues with the next one.
    #[default]
    InFlight,
    /// The log has taken every record. The next caller that appends or waits must poll it.
    Unclaimed,
    /// As `Unclaimed`, but a timer polls the log soon if no caller waits before.
    Scheduled,
}

/// Condition under which an append tells its caller to poll the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FlushHint {
    /// The first record since the log took everything: poll the log a little later.
    OnFirstAppend,
    /// A block is full and the log could write it: poll the log now.
    WhenBlockFull,
}

/// End of a log, to which many threads append concurrently.
#[derive(Debug)]
pub struct Appender {
    inner: Mutex<Inner>,
    segment_bytes: u64,
    target_block_bytes: u32,
    max_record_bytes: u32,
    max_pending_bytes: u64,
    /// Whether blocks are stored uncompressed. Only then can the appending thread compute their
    /// checksum.
    is_plain: bool,
    /// Durable LSN. The log space after it counts against `max_pending_bytes`.
    durable: AtomicU64,
}

impl Appender {
    pub(crate) fn new(
        segment_bytes: u64,
        max_record_bytes: u32,
        target_block_bytes: u32,
        max_pending_bytes: u64,
        compress: Compress,
    ) -> Self {
        Self {
            inner: Mutex::new(Inner {
                gate: Gate::Inactive,
                epoch: AppendEpoch::default(),
                open_block: BlockBuilder::new(),
                start: Lsn::ZERO,
                pending: VecDeque::new(),
                buffers: BufferPool::default(),
                flush_state: FlushState::default(),
                group: GroupCommit::default(),
            }),
            segment_bytes,
            target_block_bytes,
            max_record_bytes,
            max_pending_bytes,
            is_plain: compress == Compress::Off,
            durable: AtomicU64::new(0),
        }
    }

    /// Appends one record and returns its LSN range at once. An empty record is allowed.
    ///
    /// # Errors
    /// - [`Error::RecordTooLarge`] and [`Error::Full`]: nothing was changed.
    /// - [`Error::NotPrimary`]: this replica is not the primary.
    /// - [`Error::Poisoned`] and [`Error::Closed`]: every later call fails too.
    ///
    /// # Durability
    /// None. Wait until the durable LSN reaches `end`.
    pub fn append(&self, record: &[u8]) -> Result<LsnRange, Error> {
        self.append_batch(&[record])
    }

    /// Appends records that are recovered together or not at all, because they lie in one block.
    ///
    /// # Errors
    /// As [`Appender::append`]. The size limit applies to the whole batch, and an empty batch is an
    /// error.
    pub fn append_batch(&self, records: &[&[u8]]) -> Result<LsnRange, Error> {
        let (range, _) =
            self.append_in(None, FlushHint::OnFirstAppend, records, RecordFlag::Record)?;
        Ok(range)
    }

    /// As [`Appender::append_batch`], for a caller that does not wait, or not yet. If the returned
    /// flag is `true`, the caller must poll the log a little later. That is unnecessary if another
    /// caller claims the flush first ([`Appender::claim_flush`]).
    pub(crate) fn append_batch_with_hint(
        &self,
        records: &[&[u8]],
    ) -> Result<(LsnRange, bool), Error> {
        self.append_in(None, FlushHint::OnFirstAppend, records, RecordFlag::Record)
    }

    /// As [`Appender::append_batch_in`], for a caller that calls [`Appender::claim_flush`] before
    /// it waits. If the returned flag is `true`, a block is full and the caller must poll the log
    /// now.
    ///
    /// # Errors
    /// As [`Appender::append_batch_in`].
    pub fn append_batch_in_with_hint(
        &self,
        epoch: AppendEpoch,
        records: &[&[u8]],
    ) -> Result<(LsnRange, bool), Error> {
        self.append_in(Some(epoch), FlushHint::WhenBlockFull, records, RecordFlag::Record)
    }

    /// As [`Appender::append_batch_in_with_hint`], for one [void](RecordFlag::Void) record. Readers
    /// skip it, so only code that decodes blocks itself sees the body.
    ///
    /// # Errors
    /// As [`Appender::append_batch_in`].
    pub fn append_void_in_with_hint(
        &self,
        epoch: AppendEpoch,
        body: &[u8],
    ) -> Result<(LsnRange, bool), Error> {
        self.append_in(Some(epoch), FlushHint::WhenBlockFull, &[body], RecordFlag::Void)
    }

    /// Returns `true` if the log could write pending records and the caller must poll it. Call this
    /// before waiting for a record.
    #[must_use]
    pub fn claim_flush(&self) -> bool {
        self.inner.lock().claim_flush()
    }

    /// Returns whether the group commit keeps the open block open, although it could be written.
    #[must_use]
    pub fn is_held(&self, now: Micros) -> bool {
        self.inner.lock().is_held(now)
    }

    /// Asks the group commit what a waiting writer does, and claims the flush for it if one is due.
    pub(crate) fn take_writer_role(
        &self,
        ask: impl FnOnce(&mut GroupCommit) -> WriterRole,
    ) -> WriterRole {
        let mut inner = self.inner.lock();
        let writer_role = ask(&mut inner.group);
        let is_due = writer_role.must_poll || !inner.pending.is_empty();
        WriterRole { must_poll: is_due && inner.claim_flush(), ..writer_role }
    }

    pub(crate) fn leave_group(&self, end: Lsn) -> Successor {
        self.inner.lock().group.leave(end)
    }

    pub(crate) fn on_progress(&self, now: Micros, durable: Lsn, commit: Lsn) {
        self.inner.lock().group.on_progress(now, durable, commit);
    }

    /// Returns the current fencing token.
    #[must_use]
    pub fn append_epoch(&self) -> AppendEpoch {
        self.inner.lock().epoch
    }

    /// As [`Appender::append_batch`], but only while `epoch` is the current fencing token. A
    /// delayed producer therefore cannot add records of an earlier epoch to a later one.
    ///
    /// # Errors
    /// As [`Appender::append_batch`]; [`Error::NotPrimary`] if the appender was opened again since.
    pub fn append_batch_in(
        &self,
        epoch: AppendEpoch,
        records: &[&[u8]],
    ) -> Result<LsnRange, Error> {
        let (range, _) =
            self.append_in(Some(epoch), FlushHint::OnFirstAppend, records, RecordFlag::Record)?;
        Ok(range)
    }

    fn append_in(
        &self,
        epoch: Option<AppendEpoch>,
        hint: FlushHint,
        records: &[&[u8]],
        last_flag: RecordFlag,
    ) -> Result<(LsnRange, bool), Error> {
        let Some((last, others)) = records.split_last() else {
            return Err(Error::Config {
                setting: "batch",
                cause: "a batch has at least one record".to_owned(),
            });
        };
        let limit = record_frame_bytes(self.max_record_bytes as usize);
        let framed: u64 = records.iter().map(|record| record_frame_bytes(record.len())).sum();
        if framed > limit {
            // Size and limit must be counted in the same way: a single record without its frame, a
            // batch with it.
            let (found, limit) = match records {
                [record] => (record.len() as u64, u64::from(self.max_record_bytes)),
                _ => (framed, limit),
            };
            return Err(Error::RecordTooLarge { found, limit });
        }

        let mut inner = self.inner.lock();
        inner.check_open()?;
        if epoch.is_some_and(|epoch| epoch != inner.epoch) {
            return Err(Error::NotPrimary);
        }
        let pending = inner.end().since(Lsn(self.durable.load(Ordering::Relaxed)));
        if pending > self.max_pending_bytes {
            return Err(Error::Full { pending, limit: self.max_pending_bytes });
        }
        let grown_bytes = u64::from(inner.open_block.true_len()).saturating_add(framed);
        if !inner.open_block.is_empty() && grown_bytes > u64::from(self.target_block_bytes) {
            if self.is_plain {
                inner.open_block.compute_checksum();
            }
            inner.close_block();
        }
        inner.reserve(framed, self.segment_bytes);
        let block = inner.start;
        let mut start = None;
        for record in others {
            let (at, _) = inner.open_block.push(record, RecordFlag::BatchContinues);
            start.get_or_insert(at);
        }
        let (at, end) = inner.open_block.push(last, last_flag);
        let start = start.unwrap_or(at);
        let appended = LsnRange {
            start: block.saturating_add(u64::from(start)),
            end: block.saturating_add(u64::from(end)),
        };
        let must_poll = inner.assign_flush(hint);
        Ok((appended, must_poll))
    }

    /// Returns the LSN after the last appended record.
    #[must_use]
    pub fn end(&self) -> Lsn {
        self.inner.lock().end()
    }

    /// Returns the size of the largest allowed record, in bytes. A batch may take as much space as
    /// one framed record of that size.
    #[must_use]
    pub const fn max_record_bytes(&self) -> u32 {
        self.max_record_bytes
    }

    /// Returns whether any record or block was not taken yet.
    pub(crate) fn has_pending(&self) -> bool {
        let inner = self.inner.lock();
        !inner.pending.is_empty() || !inner.open_block.is_empty()
    }

    /// Returns whether anything is left to take. If not, the next caller must poll the log.
    pub(crate) fn continue_flush(&self) -> bool {
        let mut inner = self.inner.lock();
        let is_empty = inner.pending.is_empty() && inner.open_block.is_empty();
        inner.flush_state = if is_empty { FlushState::Unclaimed } else { FlushState::InFlight };
        !is_empty
    }

    /// Returns whether a block that accepts no more records was not taken yet.
    pub(crate) fn has_full_block(&self) -> bool {
        !self.inner.lock().pending.is_empty()
    }

    /// Accepts appends from `end` on, which is the end of the sealed log.
    pub(crate) fn open_at(&self, end: Lsn) {
        let mut inner = self.inner.lock();
        inner.gate = Gate::Open;
        inner.epoch = AppendEpoch(inner.epoch.0.wrapping_add(1));
        inner.start = end;
        inner.group = GroupCommit::default();
        inner.open_block = BlockBuilder::new();
        inner.pending.clear();
        self.durable.store(end.0, Ordering::Relaxed);
    }

    /// Refuses appends for now. Pending records can still be taken.
    pub(crate) fn freeze(&self) {
        let mut inner = self.inner.lock();
        if matches!(inner.gate, Gate::Open) {
            inner.gate = Gate::Frozen;
        }
    }

    /// Accepts appends again, with the same fencing token.
    pub(crate) fn thaw(&self) {
        let mut inner = self.inner.lock();
        if matches!(inner.gate, Gate::Frozen) {
            inner.gate = Gate::Open;
        }
    }

    /// Refuses appends and drops all records that were not taken.
    pub(crate) fn deactivate(&self) {
        let mut inner = self.inner.lock();
        if matches!(inner.gate, Gate::Open | Gate::Frozen) {
            inner.gate = Gate::Inactive;
        }
        inner.open_block = BlockBuilder::new();
        inner.pending.clear();
    }

    /// Refuses appends for good. Pending records can still be taken.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        if !matches!(inner.gate, Gate::Poisoned(_)) {
            inner.gate = Gate::Closed;
        }
    }

    /// Fails every later call with `cause`.
    pub(crate) fn poison(&self, cause: &DiskError) {
        let mut inner = self.inner.lock();
        inner.gate = Gate::Poisoned(cause.clone());
        inner.open_block = BlockBuilder::new();
        inner.pending.clear();
    }

    pub(crate) fn free_unused_buffers(&self) {
        self.inner.lock().buffers.shrink();
    }

    pub(crate) fn set_durable(&self, durable: Lsn) {
        self.durable.store(durable.0, Ordering::Relaxed);
    }

    /// Returns an independent appender in the same state.
    #[cfg(feature = "model")]
    pub(crate) fn detached_clone(&self) -> Self {
        Self {
            inner: Mutex::new(self.inner.lock().clone()),
            durable: AtomicU64::new(self.durable.load(Ordering::Relaxed)),
            ..*self
        }
    }

    /// Hashes everything that decides the appender's behaviour. Of pending blocks, only their
    /// number and end count.
    #[cfg(feature = "model")]
    pub(crate) fn fingerprint<H: std::hash::Hasher>(&self, into: &mut H) {
        use std::hash::Hash;
        let inner = self.inner.lock();
        std::mem::discriminant(&inner.gate).hash(into);
        (inner.start, inner.open_block.true_len(), inner.pending.len()).hash(into);
    }

    /// Reserves the position of a control block after all appended records.
    pub(crate) fn append_control(&self, control: ControlBlock) -> Lsn {
        let mut inner = self.inner.lock();
        inner.close_block();
        inner.reserve_in_segment(0, self.segment_bytes);

        let lsn = inner.start;
        let block = match control {
            ControlBlock::EpochBegin(begin) => PendingBlock::EpochBegin { lsn, begin },
            ControlBlock::Open(open) => PendingBlock::Open { lsn, open },
            ControlBlock::Watermark => PendingBlock::Watermark { lsn },
        };
        inner.push(block);
        lsn
    }

    /// Takes pending blocks in order: at least one, and up to `max_bytes` of log space. Closes the
    /// open block if no other block is pending, unless the group commit holds it. If there is nothing to
    /// take, the next caller must poll the log.
    ///
    /// Returns when the log must be polled again for records that are held.
    pub(crate) fn take(
        &self,
        now: Micros,
        max_bytes: u64,
        taken: &mut Vec<PendingBlock>,
    ) -> Option<Micros> {
        let mut inner = self.inner.lock();

        // Holding the open block would save no fsync if other blocks are written anyway.
        if inner.pending.is_empty() && inner.is_held(now) {
            inner.flush_state = FlushState::Unclaimed;
            let is_awaited = !inner.open_block.is_empty() || inner.group.has_leader();
            return inner.group.deadline(now).filter(|_| is_awaited);
        }

        let mut bytes = 0u64;
        loop {
            if inner.pending.is_empty() {
                inner.close_block();
            }

            let Some(extent) = inner.pending.front().map(PendingBlock::extent) else { break };
            bytes = bytes.saturating_add(extent);
            if bytes > max_bytes && bytes > extent {
                break;
            }
            taken.extend(inner.pending.pop_front());
        }

        if bytes > 0 {
            let end = inner.pending.front().map_or(inner.start, PendingBlock::lsn);
            inner.group.on_sealed(now, end);
        }
        inner.flush_state =
            if taken.is_empty() { FlushState::Unclaimed } else { FlushState::InFlight };
        None
    }
}

impl Inner {
    /// A block that accepts no more records has nothing to wait for.
    fn is_held(&self, now: Micros) -> bool {
        matches!(self.gate, Gate::Open) && self.group.is_held(now)
    }

    fn claim_flush(&mut self) -> bool {
        std::mem::take(&mut self.flush_state) != FlushState::InFlight
    }

    fn check_open(&self) -> Result<(), Error> {
        match &self.gate {
            Gate::Open => Ok(()),
            Gate::Frozen | Gate::Inactive => Err(Error::NotPrimary),
            Gate::Poisoned(cause) => Err(Error::Poisoned { cause: cause.clone() }),
            Gate::Closed => Err(Error::Closed),
        }
    }

    fn end(&self) -> Lsn {
        let open =
            if self.open_block.is_empty() { 0 } else { u64::from(self.open_block.true_len()) };
        self.start.saturating_add(open)
    }

    /// Returns whether the appending caller must poll the log, and records that it will.
    #[inline]
    fn assign_flush(&mut self, hint: FlushHint) -> bool {
        self.flush_state = match (hint, self.flush_state) {
            (_, FlushState::InFlight) => return false,
            (FlushHint::OnFirstAppend, FlushState::Unclaimed) => FlushState::Scheduled,
            (FlushHint::WhenBlockFull, _) if !self.pending.is_empty() => FlushState::InFlight,
            _ => return false,
        };
        true
    }

    fn push(&mut self, block: PendingBlock) {
        self.start = self.start.saturating_add(block.extent());
        self.pending.push_back(block);
    }

    fn close_block(&mut self) {
        if !self.open_block.is_empty() {
            let rest = self.open_block.close();
            let body = std::mem::replace(&mut self.open_block, BlockBuilder::in_buffer(rest));
            self.push(PendingBlock::Data { lsn: self.start, body });
        }
    }

    /// Ensures that the open block has space for `framed` more bytes, in its buffer and in its
    /// segment.
    fn reserve(&mut self, framed: u64, segment_bytes: u64) {
        loop {
            self.reserve_in_segment(framed, segment_bytes);
            if self.open_block.has_space_for(framed) {
                return;
            }

            self.close_block();
            let need = usize::try_from(framed).unwrap_or(usize::MAX).saturating_add(HEADER_BYTES);
            let empty_block = BlockBuilder::in_buffer(self.buffers.acquire(need));
            let rest = std::mem::replace(&mut self.open_block, empty_block).into_buffer();
            self.buffers.release(rest);
        }
    }

    /// Ensures that the segment has space for `framed` more bytes, and starts the next segment if
    /// not.
    fn reserve_in_segment(&mut self, framed: u64, segment_bytes: u64) {
        if self.start.0.is_multiple_of(segment_bytes) && self.open_block.is_empty() {
            self.push(PendingBlock::SegmentHead { lsn: self.start });
        }

        let left = segment_bytes.saturating_sub(self.start.0 % segment_bytes);
        let fill = u64::from(self.open_block.true_len()).max(HEADER_BYTES as u64);
        if fill.saturating_add(framed) <= left {
            return;
        }

        self.close_block();
        let left = segment_bytes.saturating_sub(self.start.0 % segment_bytes);

        // A block that ended exactly at the segment's end leaves nothing to pad.
        if left < segment_bytes {
            let extent = u32::try_from(left).unwrap_or(u32::MAX);
            self.push(PendingBlock::Pad { lsn: self.start, extent });
        }
        self.push(PendingBlock::SegmentHead { lsn: self.start });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_appender_refuses_appends_and_resumes_in_the_same_epoch() {
        let appender = Appender::new(1 << 20, 1 << 16, 1 << 16, 1 << 20, Compress::Off);
        appender.freeze();
        appender.thaw();
        assert!(
            matches!(appender.append(b"shut"), Err(Error::NotPrimary)),
            "the appender was never opened"
        );

        appender.open_at(Lsn(4096));
        let epoch = appender.append_epoch();
        assert!(appender.append_batch_in(epoch, &[b"first"]).is_ok());

        let end = appender.end();
        appender.freeze();
        let refused = appender.append_batch_in(epoch, &[b"frozen"]);
        assert!(matches!(refused, Err(Error::NotPrimary)), "{refused:?}");
        assert_eq!(appender.end(), end);

        let mut taken = Vec::new();
        appender.take(Micros(0), u64::MAX, &mut taken);
        assert_eq!(taken.len(), 1, "records appended before the freeze are still taken");

        appender.thaw();
        assert!(appender.append_batch_in(epoch, &[b"second"]).is_ok());
        appender.freeze();
        appender.deactivate();
        appender.thaw();
        assert!(matches!(appender.append(b"late"), Err(Error::NotPrimary)));
    }

    /// Small records fill a buffer up to its last page.
    #[test]
    fn a_steady_log_allocates_no_buffers() {
        let appender = Appender::new(1 << 30, 1 << 16, 256 << 10, u64::MAX, Compress::Off);
        appender.open_at(Lsn(4096));
        let mut tail = VecDeque::new();
        let mut allocations_after = |mebibytes: u64| {
            while appender.end().0 < mebibytes << 20 {
                (0..1000).for_each(|_| assert!(appender.append(&[7; 1000]).is_ok()));
                let mut blocks = Vec::new();
                appender.take(Micros(0), u64::MAX, &mut blocks);
                tail.push_front(blocks);
                tail.truncate(6);
            }
            appender.inner.lock().buffers.allocations
        };

        assert_eq!(allocations_after(24), allocations_after(64));
    }

    #[test]
    fn appends_of_an_earlier_epoch_are_refused() {
        let appender = Appender::new(1 << 20, 1 << 16, 1 << 16, 1 << 20, Compress::Off);
        appender.open_at(Lsn(4096));
        let epoch = appender.append_epoch();
        assert!(appender.append_batch_in(epoch, &[b"first"]).is_ok());

        appender.deactivate();
        let refused = appender.append_batch_in(epoch, &[b"late"]);
        assert!(matches!(refused, Err(Error::NotPrimary)), "{refused:?}");

        appender.open_at(Lsn(4096));
        let refused = appender.append_batch_in(epoch, &[b"late"]);
        assert!(matches!(refused, Err(Error::NotPrimary)), "{refused:?}");
        assert!(appender.append_batch_in(appender.append_epoch(), &[b"new"]).is_ok());
    }
}
