//! How long a mirror has delayed commits, and when it may return after it was removed for that.
//!
//! A commit waits for every in-sync replica, so the slowest one would set the pace. A mirror is
//! compared with the other replicas and not with a deadline, because a disk or a network that is
//! slow for all of them is no reason to remove one. None of this matters for safety.

use std::time::Duration;

use outrigger_net::Backoff;
use outrigger_wal::{Lsn, Micros};

/// Each delay is forgiven up to this fraction of the limit, and so is this fraction of the time in
/// which the mirror keeps up. Under load some mirror is always a little behind the others.
const TOLERANCE_DIVISOR: u64 = 10;
/// With the default limit, a mirror that never recovers costs about one percent of the time.
const REJOIN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
/// After this time without a removal, the next one counts as the first.
const FORGET_AFTER: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Lag {
    /// What enough other replicas have held since `since`, and this mirror still lacks.
    awaited: Option<Lsn>,
    since: Micros,
    /// Earlier delays that are not forgiven yet.
    debt: Duration,
    recent_removals: u32,
    rejoin_at: Micros,
}

impl Lag {
    /// Takes note of what is `durable` at the mirror, and of what could commit without it.
    pub(super) fn observe(&mut self, now: Micros, durable: Lsn, committable: Lsn, limit: Duration) {
        if self.awaited.take_if(|awaited| durable >= *awaited).is_some() {
            let debt = self.debt.saturating_add(now.since(self.since));
            self.debt = debt.saturating_sub(forgiven_part(limit)).min(limit);
            self.since = now;
        }

        if self.awaited.is_none() && durable < committable {
            self.debt = self.debt.saturating_sub(forgiven_part(now.since(self.since)));
            self.awaited = Some(committable);
            self.since = now;
        }
    }

    /// Returns when the mirror exceeds the limit, unless it catches up before.
    pub(super) fn overdue_at(&self, limit: Duration) -> Option<Micros> {
        self.awaited.map(|_| self.since.plus(limit.saturating_sub(self.debt)))
    }

    /// Forgets the delays of a mirror for which commits no longer wait.
    pub(super) const fn reset(&mut self) {
        self.awaited = None;
        self.debt = Duration::ZERO;
    }

    /// Keeps the mirror out for twice as long as the last time.
    pub(super) fn defer_rejoin(&mut self, now: Micros) {
        if now.since(self.rejoin_at) >= FORGET_AFTER {
            self.recent_removals = 0;
        }

        self.rejoin_at = now.plus(REJOIN_BACKOFF.delay(self.recent_removals));
        self.recent_removals = self.recent_removals.saturating_add(1);
    }

    pub(super) fn may_rejoin(&self, now: Micros) -> bool {
        now >= self.rejoin_at
    }

    #[cfg(feature = "model")]
    pub(super) const fn end_rejoin_delay(&mut self) {
        self.rejoin_at = Micros(0);
    }
}

/// Returns the part of `span` that is forgiven, in the whole microseconds that the clock counts.
const fn forgiven_part(span: Duration) -> Duration {
    Duration::from_micros(Micros::from_elapsed(span).0 / TOLERANCE_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    /// Returns the first commit at which a mirror that is always this late exceeds the limit.
    fn first_overdue(late: Duration) -> Option<u64> {
        let mut lag = Lag::default();
        (1..10_000).find(|commit| {
            let now = Micros::from_elapsed(late * u32::try_from(*commit).unwrap());
            lag.observe(now, Lsn(commit - 1), Lsn(*commit), LIMIT);
            lag.overdue_at(LIMIT).is_some_and(|at| at <= now.plus(late))
        })
    }

    #[test]
    fn long_delays_add_up_and_short_ones_do_not() {
        assert_eq!(
            [Duration::from_millis(5), Duration::from_millis(40), LIMIT].map(first_overdue),
            [None, Some(3), Some(1)]
        );
    }

    #[test]
    fn the_delay_of_a_rejoin_doubles_up_to_a_limit_and_is_forgotten() {
        let mut lag = Lag::default();
        let mut times_in_sync = [Duration::ZERO; 8];
        times_in_sync[7] = FORGET_AFTER;
        let delays = times_in_sync.map(|in_sync_for| {
            let now = lag.rejoin_at.plus(in_sync_for);
            lag.defer_rejoin(now);
            lag.rejoin_at.since(now).as_millis()
        });
        assert_eq!(delays, [250, 500, 1_000, 2_000, 4_000, 8_000, 8_000, 250]);
    }
}
