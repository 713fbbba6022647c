//! Recovery planning: derives the necessary file changes from the verdict on where the log ends.
//!
//! A log that was closed cleanly needs no changes, unless it is being truncated.

use super::RecoverOptions;
use super::apply_plan::{RecoveryPlan, SegmentRewrite};
use super::directory::{CleanMarkState, LogDirectory};
use super::read::LogBytes;
use super::successor_mark::SuccessorMark;
use super::verdict::Verdict;
use crate::lsn::{Lsn, PAGE_BYTES};

/// Returns the necessary changes to the files.
pub(super) fn plan(
    verdict: &Verdict,
    directory: &LogDirectory,
    bytes: &LogBytes,
    options: &RecoverOptions,
) -> RecoveryPlan {
    let has_clean_mark = directory.clean_mark.valid().is_some();
    let is_clean = has_clean_mark && !verdict.is_truncation;

    // The end of a cleanly closed log was checked. Flipped bits in the zeros after it mean nothing.
    let torn_from = if is_clean { None } else { verdict.tail.torn_from };
    let dirty_padding = if is_clean { &[][..] } else { &verdict.dirty_padding };
    let planner = Planner {
        verdict,
        directory,
        bytes,
        last: bytes.segment(verdict.end),
        has_clean_mark,
        is_clean,
        torn_from,
        dirty_padding,
    };

    let remove = planner.segments_to_remove();
    let mut relink = planner.segments_to_relink();
    relink.retain(|number| !remove.contains(number));

    // The successor mark stays if it can, so that a recovery that fails leaves the log protected.
    // It cannot if the log may end with a complete segment, even for a moment. A replica does not
    // wait for successors at all.
    let keeps_successor_mark = options.is_standalone
        && directory.successor_mark == SuccessorMark::Valid
        && remove.is_empty()
        && !relink.contains(&planner.last);

    let mut plan = RecoveryPlan {
        save: torn_from.is_some().then_some((verdict.end, verdict.tail.torn_to)),
        // A replica is truncated by its protocol, so an administrator may want the bytes back.
        keeps_copy: !(options.is_standalone && verdict.is_truncation),
        remove,
        relink,
        rewrites: bytes.numbers().filter_map(|number| planner.rewrite(number)).collect(),
        zero_ranges: dirty_padding.to_vec(),
        remove_clean_mark: false,
        successor_mark: directory.successor_mark,
        keeps_successor_mark,
        is_standalone: options.is_standalone,
    };
    plan.remove_clean_mark = directory.clean_mark != CleanMarkState::Absent && !plan.is_empty();
    plan
}

struct Planner<'a> {
    verdict: &'a Verdict,
    directory: &'a LogDirectory,
    bytes: &'a LogBytes,
    /// The segment that holds the end of the log.
    last: u64,
    has_clean_mark: bool,
    /// Whether the log was closed cleanly, and is not truncated now.
    is_clean: bool,
    torn_from: Option<Lsn>,
    /// Old bytes after a valid block, which a torn write leaves in a recycled file.
    dirty_padding: &'a [(Lsn, u64)],
}

impl Planner<'_> {
    /// Returns the segments after the end, unless they are all ready for later blocks.
    fn segments_to_remove(&self) -> Vec<u64> {
        let from_last = self.bytes.numbers().filter(|number| *number >= self.last);
        let has_gap = from_last.zip(self.last..).any(|(number, expected)| number != expected);

        let later: Vec<u64> = self.bytes.numbers().filter(|number| *number > self.last).collect();
        let has_short_file = later.iter().any(|number| self.is_short(*number));
        let has_torn_bytes = self.torn_from.is_some()
            && later.iter().any(|number| self.verdict.tail.torn_to > self.start_of(*number));

        if has_gap || has_short_file || has_torn_bytes { later } else { Vec::new() }
    }

    /// Returns the segments that hold no block yet. After a crash, nothing proves that their names
    /// are durable.
    fn segments_to_relink(&self) -> Vec<u64> {
        if self.has_clean_mark {
            return Vec::new();
        }

        let after_first = self.bytes.numbers().skip(1);
        after_first.filter(|number| self.start_of(*number) >= self.verdict.end).collect()
    }

    /// Returns how to make a segment durable, or `None` if it needs no change.
    fn rewrite(&self, number: u64) -> Option<SegmentRewrite> {
        if number > self.last {
            return None;
        }

        let start = self.start_of(number);
        let log_end = self.verdict.end;
        let keep_bytes = log_end.since(start).min(self.bytes.segment_bytes());
        let rewrite = SegmentRewrite { number, keep_bytes, unless_on_device: None };
        if self.must_rewrite(number) {
            return Some(rewrite);
        }

        // Accepted bytes after the durable floor may exist only in the page cache. So may the zeros
        // at the end, and then a block that the device has there would reappear.
        let floor = self.verdict.durable_floor.min(log_end);
        let has_unproven_blocks =
            !self.is_clean && keep_bytes > 0 && start.saturating_add(keep_bytes) > floor;
        let has_unproven_end = number == self.last && !self.has_clean_mark;
        if !has_unproven_blocks && !has_unproven_end {
            return None;
        }

        // The name of a segment is known to be durable if something in the segment is, because
        // blocks are written only after that.
        let is_name_durable = floor > start && !self.directory.has_unsynced_names();
        if has_unproven_blocks && !is_name_durable {
            return Some(rewrite);
        }

        let from = Lsn(floor.max(start).0 / PAGE_BYTES * PAGE_BYTES);
        let to = log_end.saturating_add(PAGE_BYTES).min(self.start_of(number + 1));
        Some(SegmentRewrite { unless_on_device: Some((from, to)), ..rewrite })
    }

    /// Returns whether a segment needs a new file even if the device has all its bytes.
    fn must_rewrite(&self, number: u64) -> bool {
        let is_last = number == self.last;
        let is_torn =
            is_last && self.torn_from.is_some_and(|from| from < self.start_of(number + 1));
        let has_dirty_padding =
            self.dirty_padding.iter().any(|(from, _)| self.bytes.segment(*from) == number);

        // A name that is not durable may lead to the old file again, with its torn tail. Beside a
        // clean-close mark, the marker is only left over from a recovery that has succeeded.
        let has_unsynced_name =
            is_last && !self.has_clean_mark && self.directory.has_unsynced_names();

        // The first segment must not get lost, so it is rewritten to make its name durable.
        let is_empty_log = self.verdict.end == Lsn::ZERO && !self.has_clean_mark;

        is_torn || self.is_short(number) || has_dirty_padding || has_unsynced_name || is_empty_log
    }

    fn is_short(&self, number: u64) -> bool {
        self.directory.segments.get(&number).is_some_and(|len| *len != self.bytes.segment_bytes())
    }

    const fn start_of(&self, number: u64) -> Lsn {
        Lsn(number.saturating_mul(self.bytes.segment_bytes()))
    }
}
