//! Analysis of acknowledgement times: how long each shard was interrupted, and how long its writers
//! waited. All functions are pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_wal::ShardId;

/// An acknowledged write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct AckSample {
    pub(super) shard: ShardId,
    /// Since the load began.
    pub(super) acked_at: Duration,
    pub(super) latency: Duration,
}

/// Period since the load began.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TimeSpan {
    pub(super) from: Duration,
    pub(super) to: Duration,
}

/// Returns the longest time between two acknowledgements of the same shard, over these shards. Only
/// gaps that overlap the span count. `None` if a shard has no such gap.
pub(super) fn longest_gap(
    samples: &[AckSample],
    shards: &BTreeSet<ShardId>,
    span: TimeSpan,
) -> Option<Duration> {
    let mut by_shard: BTreeMap<ShardId, Vec<Duration>> = BTreeMap::new();
    for sample in samples.iter().filter(|sample| shards.contains(&sample.shard)) {
        by_shard.entry(sample.shard).or_default().push(sample.acked_at);
    }
    let longest = |shard: &ShardId| {
        let times = by_shard.get_mut(shard)?;
        times.sort_unstable();
        let pairs = times.iter().zip(times.iter().skip(1));
        let within = pairs.filter(|(begin, end)| **end > span.from && **begin < span.to);
        within.map(|(begin, end)| end.saturating_sub(*begin)).max()
    };
    let gaps: Option<Vec<_>> = shards.iter().map(longest).collect();
    gaps?.into_iter().max()
}

/// Returns the 99th percentile of the latencies of writes to these shards that were acknowledged
/// within the span.
pub(super) fn p99(
    samples: &[AckSample],
    shards: &BTreeSet<ShardId>,
    span: TimeSpan,
) -> Option<Duration> {
    let within = |sample: &&AckSample| {
        shards.contains(&sample.shard) && sample.acked_at > span.from && sample.acked_at <= span.to
    };
    let mut times: Vec<_> = samples.iter().filter(within).map(|sample| sample.latency).collect();
    times.sort_unstable();
    let rank = (times.len() * 99).div_ceil(100);
    times.get(rank.checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn samples(shard: i32, times: &[u32]) -> Vec<AckSample> {
        let sample =
            |at: &u32| AckSample { shard: ShardId(shard), acked_at: *at * MS, latency: *at * MS };
        times.iter().map(sample).collect()
    }

    fn two_shards() -> BTreeSet<ShardId> {
        [ShardId(0), ShardId(1)].into()
    }

    fn span(from: u32, to: u32) -> TimeSpan {
        TimeSpan { from: from * MS, to: to * MS }
    }

    #[test]
    fn a_gap_runs_from_the_last_ack_before_the_kill_to_the_first_after_it() {
        let mut all = samples(0, &[0, 900, 990, 1100, 1110]);
        all.extend(samples(1, &[980, 1020, 1030, 1040]));
        // The kill is at 1000. The gap of 900 ms lies before it, and the other shard was
        // interrupted for less.
        assert_eq!(longest_gap(&all, &two_shards(), span(1000, 3000)), Some(110 * MS));
    }

    #[test]
    fn acks_just_after_the_kill_do_not_shorten_a_gap() {
        let mut all = samples(0, &[990, 1001, 1500, 1510]);
        all.extend(samples(1, &[990, 1001, 1002]));
        assert_eq!(longest_gap(&all, &two_shards(), span(1000, 3000)), Some(499 * MS));
    }

    #[test]
    fn a_shard_that_never_recovers_makes_the_gap_unknown() {
        let mut all = samples(0, &[990, 1100]);
        all.extend(samples(1, &[980, 990]));
        assert_eq!(longest_gap(&all, &two_shards(), span(1000, 3000)), None);
    }

    #[test]
    fn the_99th_percentile_skips_the_slowest_of_100() {
        let times: Vec<u32> = (1..=100).collect();
        assert_eq!(p99(&samples(0, &times), &two_shards(), span(0, 100)), Some(99 * MS));
        assert_eq!(p99(&samples(0, &[7]), &two_shards(), span(0, 100)), Some(7 * MS));
        assert_eq!(p99(&samples(0, &[7]), &two_shards(), span(7, 100)), None);
    }
}
