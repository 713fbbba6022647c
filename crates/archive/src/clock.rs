//! The defences of a manifest against clocks that jump. This file reads no clock.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::target::Time;

/// Clocks that differ by more are not skewed: one of them is wrong.
pub(crate) const MAX_SKEW: Duration = Duration::from_secs(60);
/// Every window of a timeline is compared with each range of its [`RepeatedTimes`].
const MAX_REPEATED_RANGES: usize = 32;

/// The time that primaries have seen pass, round by round. A jump or an outage counts as one round.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Uptime {
    reading: Time,
    pub(crate) elapsed: Duration,
}

impl Uptime {
    pub(crate) const fn new(now: Time) -> Self {
        Self { reading: now, elapsed: Duration::ZERO }
    }

    pub(crate) fn advance(&mut self, now: Time, interval: Duration) {
        let step = now.since(self.reading).min(interval.saturating_add(MAX_SKEW));
        (self.reading, self.elapsed) = (now, self.elapsed.saturating_add(step));
    }

    /// Returns what has passed since `elapsed` had this value.
    pub(crate) const fn since(&self, earlier: Duration) -> Duration {
        self.elapsed.saturating_sub(earlier)
    }
}

/// The times that a clock has shown twice. Such a time names two states, so it is not restorable.
///
/// Only the times near a reading count. So a host that boots in 1970 takes no moment away.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct RepeatedTimes(Vec<RangeInclusive<Time>>);

impl RepeatedTimes {
    /// Records a reading of a clock, if the archive had `reached` a much later time before. The
    /// clock is read once in each `interval`.
    pub(crate) fn observe(&mut self, reading: Time, reached: Time, interval: Duration) {
        let margin = u64::try_from(interval.saturating_add(MAX_SKEW).as_micros()).unwrap_or(0);
        let from = Time(reading.0.saturating_sub(margin));
        let until =
            |margins| reached.min(Time(reading.0.saturating_add(margin.saturating_mul(margins))));
        let is_known = |it: &RangeInclusive<Time>| it.contains(&reading) && it.contains(&until(1));
        if reached.since(reading) > MAX_SKEW && !self.0.iter().any(is_known) {
            // The second margin saves changes, each of which makes a mirror repeat its upload.
            self.0 = merged(self.0.drain(..).chain([from..=until(2)]));
            // Beyond the limit, the moments between the two oldest ranges are given up too.
            if let [first, second, ..] = &*self.0
                && !self.is_bounded()
            {
                self.0.splice(..2, [*first.start()..=*second.end()]);
            }
        }
    }

    pub(crate) const fn is_bounded(&self) -> bool {
        self.0.len() <= MAX_REPEATED_RANGES
    }

    /// Returns the parts of a range that were not repeated.
    pub(crate) fn removed_from(&self, range: &RangeInclusive<Time>) -> Vec<RangeInclusive<Time>> {
        let (mut from, mut parts) = (*range.start(), Vec::new());
        for repeated in &self.0 {
            let before = repeated.start().0.checked_sub(1).map(Time);
            parts.extend(before.map(|before| from..=before.min(*range.end())));
            from = from.max(Time(repeated.end().0.saturating_add(1)));
        }
        merged(parts.into_iter().chain([from..=*range.end()]))
    }
}

/// Sorts ranges, and joins those that overlap.
pub(crate) fn merged(
    ranges: impl Iterator<Item = RangeInclusive<Time>>,
) -> Vec<RangeInclusive<Time>> {
    let mut ranges: Vec<_> = ranges.filter(|it| !it.is_empty()).collect();
    ranges.sort_by_key(|it| *it.start());
    ranges.dedup_by(|next, last| {
        let overlaps = next.start() <= last.end();
        if overlaps {
            *last = *last.start()..=*next.end().max(last.end());
        }
        overlaps
    });
    ranges
}
