//! Segment files of a log: created before they are needed, and reused after they were recycled.
//!
//! Guarantees:
//! - A segment is written only after its file is complete and its name is durable.
//! - A recycled file is reused before a new one is created. It is written only after the removal of
//!   its old name is durable. A file that shared its space when the log was opened is not reused.
//! - Segments are recycled from the first one on, each durably before the next, so a power cut
//!   leaves no gap, except within a batch.
//! - A full disk shows here, never in the middle of a record, and is retried. Any other error
//!   poisons the log.
//! - A standalone log holds one spare file in *reserve*, and gets no new segment without it.
//!   Recovery deletes that file when it needs room, so a log that has filled its disk can be opened,
//!   which is the only way to recycle it.
//! - A standalone log writes the last block of a segment only when the next segment is durable, and
//!   records that with the *successor mark*. Recovery can then tell that a last segment is lost.
//!
//! A replica that fills small segments quickly prepares and recycles them in *batches*, with one
//! directory fsync per batch. After a power cut, any subset of a batch's renames may have survived.
//! Recovery accepts the resulting gaps, because they lie after the end of the log, or before the
//! retention point in the control file. A standalone log has no control file, so it does not use
//! batches.

mod change;
mod fill_rate;
mod preallocate;
#[cfg(test)]
mod tests;
mod unshare;
mod unwritten;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use super::LogOptions;
use crate::disk::{DiskError, DiskOp, DiskOutput, OpId};
use crate::lsn::{LogId, Lsn, Micros};
use change::{Change, SegmentOp};
use fill_rate::FillRate;
use preallocate::{Preallocation, PreallocationProgress};
use unshare::Unsharing;
use unwritten::Unwritten;

/// Delay before the next attempt after the disk was full.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The most log in one batch, which a link of 10 Gbit/s carries in 27 ms, and the most segments.
const MAX_BATCH_BYTES: u64 = 32 << 20;
const MAX_BATCH_SEGMENTS: u64 = 8;

/// Segment files, spare files, and the operations in progress on them.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(crate) struct Segments {
    log: LogId,
    segment_bytes: u64,
    max_spares: usize,
    may_batch: bool,
    fill_rate: FillRate,
    unwritten: Unwritten,
    unsharing: Unsharing,
    /// Segments whose files must not be reused, because overwriting them takes space.
    shared: BTreeSet<u64>,
    ready: BTreeSet<u64>,
    /// Recycled segments whose files were not reused or deleted yet.
    retired: BTreeSet<u64>,
    /// Complete files that belong to no segment, by the number in their `Prepared` name.
    spares: BTreeSet<u32>,
    keeps_reserve: bool,
    /// A complete file that never becomes a segment.
    reserve: Option<u32>,
    /// `None` in a replica, whose control file shows what its log must hold.
    marking: Option<Marking>,
    /// No number is used twice, because a deleted file may reappear after a power cut.
    next_spare: u32,
    /// Segments that the log needs: from the one of the next write to the one after its end. These
    /// are far apart if the disk was full for a while.
    needed: Option<RangeInclusive<u64>>,
    change: Option<Change>,
    /// Earliest time of the next change, after the disk was full.
    retry_change_at: Option<Micros>,
    preallocation: Option<Preallocation>,
    /// Earliest time of the next new file, after the disk was full.
    retry_preallocation_at: Option<Micros>,
    /// Disk-full error that delays the next segment.
    fault: Option<DiskError>,
}

/// Progress of the successor mark. Each opening creates it, because recovery may have removed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Marking {
    /// Writes wait for the mark, and the mark waits for the segment of the next write.
    Due,
    Running,
    /// The disk was full. The log must still be written and recycled, so it continues without the
    /// mark until it gets another segment.
    Postponed,
    Durable,
}

impl Segments {
    pub(crate) fn new(
        log: LogId,
        segment_bytes: u64,
        ready: impl IntoIterator<Item = u64>,
        spares: impl IntoIterator<Item = u32>,
        options: &LogOptions,
    ) -> Self {
        let mut spares: BTreeSet<u32> = spares.into_iter().collect();
        let next_spare = spares.last().map_or(0, |last| last.wrapping_add(1));
        let reserve = if options.standalone { spares.pop_first() } else { None };

        Self {
            log,
            segment_bytes,
            max_spares: options.spare_segments,
            may_batch: !options.standalone,
            fill_rate: FillRate::default(),
            unwritten: Unwritten::default(),
            unsharing: Unsharing::default(),
            shared: BTreeSet::new(),
            ready: ready.into_iter().collect(),
            retired: BTreeSet::new(),
            spares,
            keeps_reserve: options.standalone,
            reserve,
            marking: options.standalone.then_some(Marking::Due),
            next_spare,
            needed: None,
            change: None,
            retry_change_at: None,
            preallocation: None,
            retry_preallocation_at: None,
            fault: None,
        }
    }

    /// Notes the segments that share their space, in a log that ends at `end`.
    pub(crate) fn with_shared(mut self, shared: &BTreeMap<u64, u64>, end: Lsn) -> Self {
        self.unsharing = Unsharing::new(shared, self.segment_bytes, end);
        self.shared = shared.keys().copied().collect();
        self
    }

    pub(crate) fn check_invariants(&self) {
        if let (Some(retired), Some(first)) = (self.retired.last(), self.ready.first()) {
            assert!(retired < first, "segment {retired} is recycled, but {first} is still in use");
        }
        assert!(!self.lacks_reserve() || self.spares.is_empty(), "a spare is not held in reserve");
    }

    pub(crate) const fn set_max_spares(&mut self, max_spares: usize) {
        self.max_spares = max_spares;
    }

    pub(crate) fn is_ready(&self, segment: u64) -> bool {
        self.ready.contains(&segment) && !self.unsharing.delays(segment)
    }

    /// Returns whether a block of `segment` that ends at `end` may be written now.
    pub(crate) fn may_write(&self, segment: u64, end: Lsn) -> bool {
        match self.marking {
            None => self.is_ready(segment),
            Some(Marking::Due | Marking::Running) => false,
            // ORDER: the next segment is durable before the last block of this one is written. A
            // log whose last segment is complete would look as if it had lost the next one.
            Some(Marking::Postponed | Marking::Durable) => {
                self.is_ready(segment) && self.ready.contains(&(end.0 / self.segment_bytes))
            }
        }
    }

    /// Returns the number of complete files that are ready, after the segment that holds `end`.
    pub(crate) fn ready_after(&self, end: Lsn) -> usize {
        let current = end.0.checked_div(self.segment_bytes).unwrap_or_default();
        self.ready.range(current.saturating_add(1)..).count().saturating_add(self.spares.len())
    }

    /// See [`Unwritten::zeros_after`].
    pub(crate) fn zeros_after(&mut self, segment: u64, write: Range<u64>) -> u64 {
        self.unwritten.zeros_after(segment, write)
    }

    pub(crate) fn first(&self) -> Option<u64> {
        self.ready.first().copied()
    }

    /// Returns when [`Segments::prepare`] must be called again if nothing else happens.
    pub(crate) fn deadline(&self) -> Option<Micros> {
        let paced = match &self.preallocation {
            Some(file)
                if self.retry_preallocation_at.is_none() && self.segment_to_create().is_some() =>
            {
                file.deadline()
            }
            _ => None,
        };
        let last_batch = self.batch().and(self.fill_rate.fast_until());
        [
            self.retry_change_at,
            self.retry_preallocation_at,
            paced,
            last_batch,
            self.unsharing.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The log retries twice per second, and one warning is enough.
    fn warn_once(&self, fault: &DiskError) {
        if self.fault.is_none() {
            tracing::warn!(
                %fault,
                "the log's disk is full, so records that no longer fit wait; free some space, and \
                 they are written"
            );
        }
    }

    pub(crate) const fn fault(&self) -> Option<&DiskError> {
        match self.unsharing.fault() {
            Some(fault) => Some(fault),
            None => self.fault.as_ref(),
        }
    }

    /// Returns whether no operation is in flight and no change is half done.
    pub(crate) fn is_idle(&self) -> bool {
        let is_preallocating = self.preallocation.as_ref().is_some_and(Preallocation::is_busy);
        self.change.is_none() && !is_preallocating && !self.unsharing.is_busy()
    }

    /// Continues everything that is due. `first` is the segment of the next write, and `end` is the
    /// end of the log.
    pub(crate) fn prepare(
        &mut self,
        now: Micros,
        first: u64,
        end: Lsn,
        mut next_op: impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) {
        self.retry_change_at.take_if(|at| now >= *at);
        self.retry_preallocation_at.take_if(|at| now >= *at);
        let last = end.0.checked_div(self.segment_bytes).unwrap_or_default();
        self.needed = Some(first..=last.saturating_add(1));
        self.fill_rate.observe(now, last);

        self.unsharing.advance(now, &mut next_op, out);
        self.start_change(&mut next_op, out);
        self.continue_preallocation(now, end, next_op, out);
    }

    /// Processes a completion, or returns `None` if the operation was not started here. Errors
    /// other than a full disk are returned, and nothing is retried after them.
    pub(crate) fn complete(
        &mut self,
        now: Micros,
        op: OpId,
        result: &Result<DiskOutput, DiskError>,
        mut next_op: impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) -> Option<Result<(), DiskError>> {
        if self.unsharing.reap(op) {
            return Some(self.unsharing.complete(now, result));
        }
        if self.preallocation.as_ref().is_some_and(|file| file.awaits(op)) {
            return Some(self.complete_preallocation(now, result));
        }

        let change = self.change.as_mut()?;
        if !change.reap(op) {
            return None;
        }

        let advanced = change.advance(self.log, self.segment_bytes, result, &mut next_op, out);
        if let Some(change) = self.change.take_if(|change| change.is_idle())
            && advanced.is_ok()
        {
            self.finish_change(now, change);
            self.start_change(&mut next_op, out);
        }
        Some(advanced)
    }

    /// Discards a completion, because the log is poisoned. Returns `false` if the operation was not
    /// started here.
    pub(crate) fn abandon(&mut self, op: OpId) -> bool {
        let is_of_change = self.change.as_mut().is_some_and(|change| change.reap(op));
        self.change.take_if(|change| change.is_idle());
        is_of_change
            || self.unsharing.reap(op)
            || self.preallocation.take_if(|file| file.awaits(op)).is_some()
    }

    /// Recycles the segments below `first`: their files are reused for later segments, or deleted.
    pub(crate) fn retire_below(
        &mut self,
        first: u64,
        mut next_op: impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) {
        let retained = self.ready.split_off(&first);
        self.retired.append(&mut self.ready);
        self.ready = retained;
        self.start_change(&mut next_op, out);
    }

    /// Returns the number of segments in a batch, or `None` if they are handled one by one. Up to two
    /// batches are prepared ahead, so a log that may keep few spare files has small ones.
    fn batch(&self) -> Option<usize> {
        let most = (MAX_BATCH_BYTES / self.segment_bytes).min(MAX_BATCH_SEGMENTS);
        let batch = usize::try_from(most).ok()?.min(self.max_spares / 2);
        (self.may_batch && batch > 1 && self.fill_rate.fast_until().is_some()).then_some(batch)
    }

    /// Returns the segments that do not exist, among the needed ones and this many batches after them.
    fn missing(&self, batches: usize) -> impl Iterator<Item = u64> {
        let ahead = (batches * self.batch().unwrap_or(0)) as u64;
        let wanted = self
            .needed
            .iter()
            .flat_map(move |needed| *needed.start()..=needed.end().saturating_add(ahead));
        wanted.filter(|segment| !self.ready.contains(segment))
    }

    const fn lacks_reserve(&self) -> bool {
        self.keeps_reserve && self.reserve.is_none()
    }

    /// Returns the first segment that needs a file beyond those that can be reused. The reserve is
    /// needed already for the segment of the next write, so it is allocated at once.
    fn segment_to_create(&self) -> Option<u64> {
        let files = self.spares.len() + self.retired.len();
        match files.checked_sub(usize::from(self.lacks_reserve())) {
            Some(reusable) => self.missing(2).nth(reusable),
            None => self.needed.as_ref().map(|needed| *needed.start()),
        }
    }

    fn add_spare(&mut self, spare: u32) {
        if !self.lacks_reserve() {
            self.spares.insert(spare);
            return;
        }

        self.reserve = Some(spare);
        if self.missing(0).next().is_none() {
            self.fault = None;
        }
    }

    /// Reports a full disk, unless it only prevents work ahead.
    fn on_no_space(&mut self, fault: DiskError) {
        if self.lacks_reserve() || self.missing(0).next().is_some() {
            self.warn_once(&fault);
            self.fault = Some(fault);
        } else {
            self.fault = None;
        }
    }

    const fn new_spare(&mut self) -> u32 {
        let number = self.next_spare;
        self.next_spare = number.wrapping_add(1);
        number
    }

    fn start_change(&mut self, next_op: &mut impl FnMut() -> OpId, out: &mut Vec<(OpId, DiskOp)>) {
        if self.change.is_some() || self.retry_change_at.is_some() {
            return;
        }

        let segment_ops = self.next_change();
        if !segment_ops.is_empty() {
            self.change = Some(Change::start(segment_ops, next_op(), out));
        }
    }

    /// Returns the operations that are due. Their files count as before until the change is durable.
    fn next_change(&mut self) -> Vec<SegmentOp> {
        // ORDER: the segment in which the log ends is durable before the mark says that it exists.
        let has_segment =
            self.needed.as_ref().is_some_and(|needed| self.ready.contains(needed.start()));
        if self.marking == Some(Marking::Due) && has_segment {
            self.marking = Some(Marking::Running);
            return vec![SegmentOp::Mark];
        }

        let is_batch_due = |batch| self.retired.len() >= batch || self.missing(1).next().is_some();
        if !self.batch().is_none_or(is_batch_due) {
            return Vec::new();
        }

        let limit = self.batch().unwrap_or(1);
        let links = self.missing(2).zip(&self.spares).take(limit);
        let mut segment_ops: Vec<_> =
            links.map(|(segment, &spare)| SegmentOp::Link { spare, segment }).collect();

        // A segment that is needed now must not wait for the recycling.
        if segment_ops.is_empty() || self.missing(0).next().is_none() {
            self.add_recycling(limit, &mut segment_ops);
        }
        if segment_ops.is_empty() && self.spares.len() > self.max_spares {
            segment_ops.extend(self.spares.last().copied().map(SegmentOp::Discard));
        }
        segment_ops
    }

    fn add_recycling(&mut self, limit: usize, segment_ops: &mut Vec<SegmentOp>) {
        // A file that is needed now does not count as a spare.
        let needed_files = self.missing(2).count() + usize::from(self.lacks_reserve());
        let wanted_files = self.max_spares.saturating_add(needed_files);
        let retired: Vec<u64> = self.retired.iter().copied().take(limit).collect();

        for (files, segment) in (self.spares.len()..).zip(retired) {
            segment_ops.push(if files < wanted_files && !self.shared.contains(&segment) {
                SegmentOp::Recycle { segment, spare: self.new_spare() }
            } else {
                SegmentOp::Remove(segment)
            });
        }
    }

    fn finish_change(&mut self, now: Micros, change: Change) {
        for segment_op in change.segment_ops {
            match segment_op {
                SegmentOp::Link { spare, segment } => {
                    self.spares.remove(&spare);
                    self.ready.insert(segment);
                    self.unwritten.link(spare, segment);
                    if self.marking == Some(Marking::Postponed) {
                        self.marking = Some(Marking::Due);
                    }
                    if self.fault.take().is_some() {
                        tracing::info!("the log's disk has space again; writing continues");
                    }
                }
                SegmentOp::Recycle { segment, spare } => {
                    self.retired.remove(&segment);
                    self.add_spare(spare);
                }
                SegmentOp::Remove(segment) => {
                    self.shared.remove(&segment);
                    self.retired.remove(&segment);
                }
                SegmentOp::Discard(spare) => {
                    self.spares.remove(&spare);
                    self.unwritten.discard(spare);
                }
                SegmentOp::Mark => self.marking = Some(Marking::Durable),
            }
        }

        let Some(fault) = change.no_space else { return };
        if self.marking == Some(Marking::Running) {
            self.marking = Some(Marking::Postponed);
            tracing::warn!(
                %fault,
                "cannot create the successor mark; until the log gets another segment, the loss of \
                 its last segment may go unnoticed after a crash"
            );
            return;
        }

        self.retry_change_at = Some(now.plus(RETRY_DELAY));
        self.on_no_space(fault);
    }

    fn continue_preallocation(
        &mut self,
        now: Micros,
        end: Lsn,
        next_op: impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) {
        if self.retry_preallocation_at.is_some() {
            return;
        }

        // A new segment must not take the room that the existing ones need.
        let may_begin = self.unsharing.is_finished() || self.lacks_reserve();
        let segment = self.segment_to_create();
        if self.preallocation.is_none() && segment.is_some() && may_begin {
            self.preallocation =
                Some(Preallocation::new(self.new_spare(), self.segment_bytes, end));
        }

        if let Some(preallocation) = &mut self.preallocation {
            let needed_at = segment.map(|number| Lsn(number.saturating_mul(self.segment_bytes)));
            let headroom = needed_at.map(|lsn| lsn.since(end));
            preallocation.advance(now, end, headroom, next_op, out);
        }
    }

    fn complete_preallocation(
        &mut self,
        now: Micros,
        result: &Result<DiskOutput, DiskError>,
    ) -> Result<(), DiskError> {
        let Some(preallocation) = &mut self.preallocation else { return Ok(()) };
        match preallocation.complete(result)? {
            PreallocationProgress::InProgress => {}
            PreallocationProgress::Complete { spare, zeroed_bytes } => {
                self.add_spare(spare);
                self.unwritten.add(spare, zeroed_bytes..self.segment_bytes);
                self.preallocation = None;
            }
            PreallocationProgress::NoSpace(fault) => self.on_no_space(fault),
            PreallocationProgress::Removed => {
                self.preallocation = None;
                self.retry_preallocation_at = Some(now.plus(RETRY_DELAY));
            }
        }

        Ok(())
    }
}
