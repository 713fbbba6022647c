//! Planning of recovery: derives the necessary file changes from the verdict.
//!
//! A log that was closed cleanly and is not truncated needs none.

use super::apply_plan::{RecoveryPlan, SegmentRewrite};
use super::directory::{CleanMarkState, LogDirectory};
use super::read::LogBytes;
use super::verdict::Verdict;
use crate::lsn::{Lsn, PAGE_BYTES};

/// Returns the necessary changes to the files.
pub(super) fn plan(verdict: &Verdict, directory: &LogDirectory, bytes: &LogBytes) -> RecoveryPlan {
    let size = bytes.segment_bytes();
    let end = verdict.end;
    let last = bytes.segment(end);
    let clean = directory.clean_mark.valid().is_some() && !verdict.is_truncation;
    // The end of a cleanly closed log was checked. Flipped bits in the zeros after it mean nothing.
    let torn = verdict.tail.torn_from.filter(|_| !clean);
    let is_short = |number: &u64| directory.segments.get(number).is_some_and(|len| *len != size);
    // Segments after the end stay if they are prepared and continue the others.
    let later: Vec<u64> = bytes.numbers().filter(|number| *number > last).collect();
    let continue_on = bytes
        .numbers()
        .filter(|number| *number >= last)
        .zip(last..)
        .all(|(number, expected)| number == expected);
    let holds_torn_bytes =
        later.iter().any(|number| is_short(number) || verdict.tail.torn_to > Lsn(number * size));
    let remove =
        if continue_on && !(holds_torn_bytes && torn.is_some()) && !later.iter().any(is_short) {
            Vec::new()
        } else {
            later
        };
    // A torn write in a recycled file leaves old bytes after a valid block.
    let dirty_padding = if clean { Vec::new() } else { verdict.dirty_padding.clone() };
    let is_frayed = |number| dirty_padding.iter().any(|(from, _)| bytes.segment(*from) == number);
    // Accepted bytes after the durable floor may exist only in the page cache. So may the zeros at
    // the end, and then a block that the device has there would reappear.
    let durable_up_to = verdict.durable_floor.min(end);
    let checked_end = end.saturating_add(PAGE_BYTES);
    let rewrites = bytes
        .numbers()
        .filter(|number| *number <= last)
        .filter_map(|number| {
            let start = Lsn(number.saturating_mul(size));
            let keep = end.since(start).min(size);
            let is_unproven = !clean && keep > 0 && start.saturating_add(keep) > durable_up_to;
            let tail = torn.is_some_and(|from| number == last && from < start.saturating_add(size));
            // A name that is not durable may lead to the old file again, with its torn tail.
            let renamed = number == last && directory.has_unsynced_names();
            // The first segment must not get lost, so it is rewritten completely to make its name
            // durable.
            let is_empty_log = end == Lsn::ZERO && directory.clean_mark.valid().is_none();
            let must = tail || is_short(&number) || is_frayed(number) || renamed || is_empty_log;
            if !must && !is_unproven && (number != last || directory.clean_mark.valid().is_some()) {
                return None;
            }
            // The name of a segment is known to be durable if something in the segment is, because
            // blocks are written only after that.
            let is_named = !is_unproven || !directory.has_unsynced_names() && durable_up_to > start;
            let from = durable_up_to.max(start).0 / PAGE_BYTES * PAGE_BYTES;
            let to = checked_end.min(start.saturating_add(size));
            let unless = (!must && is_named).then_some((Lsn(from), to));
            Some(SegmentRewrite { number, keep_bytes: keep, unless_on_device: unless })
        })
        .collect();
    // Segments that hold nothing yet: nothing proves that their names are durable.
    let empty = bytes
        .numbers()
        .skip(1)
        .filter(|number| {
            directory.clean_mark.valid().is_none() && number.saturating_mul(size) >= end.0
        })
        .filter(|number| !remove.contains(number))
        .collect();
    let mut plan = RecoveryPlan {
        save: torn.map(|_| (end, verdict.tail.torn_to)),
        remove,
        relink: empty,
        rewrites,
        zero_ranges: dirty_padding,
        remove_clean_mark: false,
    };
    plan.remove_clean_mark = directory.clean_mark != CleanMarkState::Absent && !plan.is_empty();
    plan
}
