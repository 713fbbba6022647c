//! Protects retention and point-in-time restore against jumps of the wall clock.
//!
//! A manifest tracks the uptime of the shard's primaries, which a jump hardly advances, and the
//! times that a clock has shown twice. Callers pass in all clock readings.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::target::Time;

/// The largest difference between clocks that counts as skew. Beyond it, one clock is wrong.
pub(crate) const MAX_SKEW: Duration = Duration::from_secs(60);
/// Every window of a timeline is compared with each range of its [`RepeatedTimes`].
const MAX_REPEATED_RANGES: usize = 32;

/// The total time for which the shard has had a primary, accumulated over upload rounds. A clock
/// jump or an outage adds only the length of one round.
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
        self.reading = now;
        self.elapsed = self.elapsed.saturating_add(step);
    }

    /// Returns the uptime that has accumulated since `elapsed` had this value.
    pub(crate) const fn since(&self, earlier: Duration) -> Duration {
        self.elapsed.saturating_sub(earlier)
    }
}

/// The times that occurred twice because a clock was set back. Such a time is ambiguous, so it
/// cannot be restored.
///
/// Only times close to an actual reading are marked, so a host that boots in 1970 does not make all
/// later times unrestorable.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct RepeatedTimes(Vec<RangeInclusive<Time>>);

impl RepeatedTimes {
    /// Marks a clock reading as repeated if the archive has already `reached` a much later time.
    /// The clock is read once per `interval`.
    pub(crate) fn observe(&mut self, reading: Time, reached: Time, interval: Duration) {
        if reached.since(reading) <= MAX_SKEW {
            return;
        }

        let margin = u64::try_from(interval.saturating_add(MAX_SKEW).as_micros()).unwrap_or(0);
        let next_reading = reached.min(Time(reading.0.saturating_add(margin)));
        if self.0.iter().any(|range| range.contains(&reading) && range.contains(&next_reading)) {
            return;
        }

        // The extra margin makes manifest updates rarer, because each one forces a mirror to repeat
        // its upload.
        let from = Time(reading.0.saturating_sub(margin));
        let until = reached.min(Time(next_reading.0.saturating_add(margin)));
        self.0 = merged(self.0.drain(..).chain([from..=until]));

        // Beyond the limit, the moments between the two oldest ranges count as repeated too.
        if !self.is_bounded()
            && let [first, second, ..] = &*self.0
        {
            self.0.splice(..2, [*first.start()..=*second.end()]);
        }
    }

    pub(crate) const fn is_bounded(&self) -> bool {
        self.0.len() <= MAX_REPEATED_RANGES
    }

    /// Returns the parts of a range that were not repeated.
    pub(crate) fn removed_from(&self, range: &RangeInclusive<Time>) -> Vec<RangeInclusive<Time>> {
        let mut from = *range.start();
        let mut parts = Vec::new();
        for repeated in &self.0 {
            if let Some(before) = repeated.start().0.checked_sub(1) {
                parts.push(from..=Time(before).min(*range.end()));
            }
            from = from.max(Time(repeated.end().0.saturating_add(1)));
        }
        merged(parts.into_iter().chain([from..=*range.end()]))
    }
}

/// Returns the times that both lists contain. `sorted` must be a result of [`merged`].
pub(crate) fn intersection(
    ranges: &[RangeInclusive<Time>],
    sorted: &[RangeInclusive<Time>],
) -> Vec<RangeInclusive<Time>> {
    let mut common = Vec::new();
    for range in ranges {
        let first = sorted.partition_point(|other| other.end() < range.start());
        for other in sorted[first..].iter().take_while(|other| other.start() <= range.end()) {
            common.push(*range.start().max(other.start())..=*range.end().min(other.end()));
        }
    }
    merged(common.into_iter())
}

/// Sorts ranges, and joins those that overlap.
pub(crate) fn merged(
    ranges: impl Iterator<Item = RangeInclusive<Time>>,
) -> Vec<RangeInclusive<Time>> {
    let mut ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
    ranges.sort_by_key(|range| *range.start());

    let mut joined: Vec<RangeInclusive<Time>> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.start() <= last.end() => {
                *last = *last.start()..=*range.end().max(last.end());
            }
            _ => joined.push(range),
        }
    }
    joined
}
