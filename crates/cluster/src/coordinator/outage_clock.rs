//! Measures the outages of instances, to compare them with `short_outage`.
//!
//! A coordinator that is cut off or suspended cannot see an instance return. So a period in which
//! it hears nobody is a *gap*, and is subtracted from every outage. This clock only decides whether
//! a replica rejoins by itself, or a cluster without mirrors shuts down. It never delays a
//! failover.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use outrigger_wal::{InstanceId, Micros};

use crate::failover::detect::{FailureReason, Health};

/// Older gaps are forgotten, which can only make an outage seem longer.
const MAX_GAPS: usize = 64;
/// An idle agent answers once a second, so a shorter silence of the agents means nothing.
const MIN_GAP_OF_AGENTS: Duration = Duration::from_secs(2);
/// Each stall of a disk holds up commits, so only this many in a series count as short outages.
const MAX_STALLS: u32 = 4;
/// A disk that has worked for this long begins a new series, so regular snapshots never add up.
const SERIES_END: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct OutageClock {
    /// The instances whose answers show that the coordinator is not cut off.
    remote: BTreeSet<InstanceId>,
    last_heard: Micros,
    /// The latest periods in which the coordinator heard nobody, oldest first.
    gaps: VecDeque<Range<Micros>>,
    /// The beginning of the outage of each instance that was declared dead, and is not back yet.
    began: BTreeMap<InstanceId, Micros>,
    stalls: BTreeMap<InstanceId, Stalls>,
}

/// A series of stalls of one disk.
#[derive(Clone, Copy, Debug)]
struct Stalls {
    count: u32,
    last: Micros,
}

impl OutageClock {
    pub(super) const fn new(now: Micros) -> Self {
        Self {
            remote: BTreeSet::new(),
            last_heard: now,
            gaps: VecDeque::new(),
            began: BTreeMap::new(),
            stalls: BTreeMap::new(),
        }
    }

    /// Takes the watched instances that are not on the coordinator's host, each with its host.
    pub(super) fn set_remote(&mut self, instances: &[(InstanceId, &str)]) {
        // If there is only one other host, its silence is the very outage that is measured.
        self.remote.clear();
        if instances.windows(2).any(|pair| pair[0].1 != pair[1].1) {
            self.remote.extend(instances.iter().map(|(instance, _)| *instance));
        }
    }

    /// Records that the coordinator runs, and has perhaps heard the host of an instance. A silence
    /// of at least `min_gap` before that is a gap.
    pub(super) fn advance(&mut self, heard: Option<InstanceId>, now: Micros, min_gap: Duration) {
        let is_remote = heard.is_some_and(|instance| self.remote.contains(&instance));
        if is_remote || self.remote.is_empty() {
            self.end_silence(now, min_gap);
        }
    }

    /// Records that the agent of another host has answered. The coordinator is not cut off then,
    /// even if every instance hangs.
    pub(super) fn record_agent(&mut self, now: Micros, min_gap: Duration) {
        self.end_silence(now, min_gap.max(MIN_GAP_OF_AGENTS));
    }

    fn end_silence(&mut self, now: Micros, min_gap: Duration) {
        if now.since(self.last_heard) >= min_gap {
            if self.gaps.len() == MAX_GAPS {
                self.gaps.pop_front();
            }
            self.gaps.push_back(self.last_heard..now);
        }
        self.last_heard = now;
    }

    pub(super) fn record_health(&mut self, instance: InstanceId, health: Health, now: Micros) {
        match health {
            // One outage may have several reasons in turn.
            Health::Dead { since, .. } => {
                let began = self.began.entry(instance).or_insert(since);
                *began = since.min(*began);
            }
            Health::Suspect { .. } => {}
            Health::Up | Health::Recovering { .. } => {
                self.began.remove(&instance);
            }
        }

        if matches!(health, Health::Dead { reason: FailureReason::Disk, .. }) {
            let count = self.stalls_in_series(instance, now).saturating_add(1);
            self.stalls.insert(instance, Stalls { count, last: now });
        }
    }

    pub(super) fn forget(&mut self, instance: InstanceId) {
        self.began.remove(&instance);
        self.forget_stalls(instance);
    }

    pub(super) fn forget_stalls(&mut self, instance: InstanceId) {
        self.stalls.remove(&instance);
    }

    /// Returns the length of the present outage of an instance; zero if it has none.
    pub(super) fn outage(&self, instance: InstanceId, now: Micros) -> Duration {
        let began = self.began.get(&instance);
        began.map_or(Duration::ZERO, |began| self.without_gaps(now.since(*began), now))
    }

    /// Returns the length of the `span` that ends now, less the gaps in it.
    pub(super) fn without_gaps(&self, span: Duration, now: Micros) -> Duration {
        let mut counted = span;
        for gap in &self.gaps {
            counted -= now.since(gap.start).min(span) - now.since(gap.end).min(span);
        }

        // The time since the last answer may turn out to be a gap too.
        counted - now.since(self.last_heard).min(span)
    }

    pub(super) fn keeps_stalling(&self, instance: InstanceId, now: Micros) -> bool {
        self.stalls_in_series(instance, now) > MAX_STALLS
    }

    fn stalls_in_series(&self, instance: InstanceId, now: Micros) -> u32 {
        let series =
            self.stalls.get(&instance).filter(|series| now.since(series.last) < SERIES_END);
        series.map_or(0, |series| series.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INSTANCE: InstanceId = InstanceId(1);

    #[test]
    fn the_stalls_of_regular_snapshots_never_add_up() {
        for (minutes, adds_up) in [(9, true), (10, false)] {
            let mut now = Micros(0);
            let mut clock = OutageClock::new(now);
            for _ in 0..100 {
                now = now.plus(Duration::from_secs(60 * minutes));
                let stalled = Health::Dead { reason: FailureReason::Disk, since: now };
                clock.record_health(INSTANCE, stalled, now);
                clock.record_health(INSTANCE, Health::Up, now);
            }
            assert_eq!(clock.keeps_stalling(INSTANCE, now), adds_up);
        }
    }

    #[test]
    fn with_one_other_host_only_a_suspension_of_the_coordinator_is_left_out() {
        let second = Duration::from_secs(1);
        let mut clock = OutageClock::new(Micros(0));
        clock.set_remote(&[(INSTANCE, "sdw2"), (InstanceId(2), "sdw2")]);
        let silent = Health::Dead { reason: FailureReason::Silent, since: Micros(0) };
        clock.record_health(INSTANCE, silent, Micros(0));

        let mut now = Micros(0);
        for pause in [1, 1, 60, 1] {
            now = now.plus(second * pause);
            clock.advance(None, now, second * 2);
        }
        assert_eq!(clock.outage(INSTANCE, now), second * 3);
    }
}
