//! How long writers had to wait, judged by the times of their acknowledgements.

use std::ops::Range;
use std::time::Duration;

/// Returns the longest time between two consecutive acknowledgements, among the gaps that overlap
/// `span`. `None` if there is no such gap, as when nothing was acknowledged after the span began.
pub fn longest_pause(
    acked_at: impl Iterator<Item = Duration>,
    span: Range<Duration>,
) -> Option<Duration> {
    let mut times: Vec<_> = acked_at.collect();
    times.sort_unstable();
    let gaps = times.iter().zip(times.iter().skip(1));
    let overlapping = gaps.filter(|(from, to)| **to > span.start && **from < span.end);
    overlapping.map(|(from, to)| *to - *from).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pause around a kill at 1,000 ms.
    fn pause(millis: &[u64]) -> Option<u128> {
        let span = Duration::from_secs(1)..Duration::from_secs(3);
        longest_pause(millis.iter().copied().map(Duration::from_millis), span)
            .map(|pause| pause.as_millis())
    }

    #[test]
    fn a_pause_runs_from_the_last_ack_before_the_kill_to_the_first_after_it() {
        assert_eq!(pause(&[0, 900, 990, 1100, 1110]), Some(110));
    }

    #[test]
    fn acks_just_after_the_kill_do_not_shorten_a_pause() {
        assert_eq!(pause(&[990, 1001, 1500, 1510]), Some(499));
    }

    #[test]
    fn the_pause_of_a_shard_that_never_recovers_is_unknown() {
        assert_eq!(pause(&[980, 990]), None);
    }
}
