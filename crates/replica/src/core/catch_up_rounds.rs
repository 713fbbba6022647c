//! Decides whether a mirror has caught up with its primary.
//!
//! Under load a mirror may always trail the commit LSN, and no lag limit in bytes suits every link.
//! Lag is therefore measured in rounds, as in section 4.2.1 of Ongaro's dissertation. A round ends
//! when the mirror holds everything that was committed at the start of the round, and the mirror
//! has caught up when its rounds are short. Safety does not depend on this estimate.

use std::time::Duration;

use outrigger_wal::{Lsn, Micros};

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct CatchUpRounds {
    /// `None` while the mirror holds everything committed.
    round: Option<Round>,
    last_round: Option<Duration>,
    /// Whether the last round was shorter than the one before it.
    is_gaining: bool,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    target: Lsn,
    since: Micros,
}

impl CatchUpRounds {
    /// Takes note of what is `durable` at the mirror, and of what is `committed`.
    pub(super) fn observe(&mut self, now: Micros, durable: Lsn, committed: Lsn) {
        if durable >= committed {
            *self = Self { round: None, last_round: Some(Duration::ZERO), is_gaining: false };
            return;
        }

        if let Some(round) = self.round.take_if(|round| durable >= round.target) {
            let duration = now.since(round.since);
            self.is_gaining = self.last_round.is_none_or(|last| duration < last);
            self.last_round = Some(duration);
        }
        self.round.get_or_insert(Round { target: committed, since: now });
    }

    /// Returns whether neither the last round nor the current one has taken longer than `limit`.
    pub(super) fn is_caught_up(&self, now: Micros, limit: Duration) -> bool {
        self.last_round.is_some_and(|last| last <= limit)
            && self.round.is_none_or(|round| now.since(round.since) <= limit)
    }

    /// Returns whether the mirror has caught up, and comes no closer. Commits that begin to wait
    /// for it then pause as briefly as its link allows.
    pub(super) fn has_settled(&self, now: Micros, limit: Duration) -> bool {
        self.is_caught_up(now, limit) && !self.is_gaining
    }

    #[cfg(feature = "model")]
    pub(super) fn fingerprint(&self) -> (Option<Lsn>, bool, bool) {
        (self.round.map(|round| round.target), self.last_round.is_some(), self.is_gaining)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(500);

    /// Returns for each of these rounds whether the mirror has settled at its end. One more record
    /// is committed in each, so the mirror never holds them all.
    fn settled_after<const N: usize>(round_millis: [u64; N]) -> [bool; N] {
        let mut catch_up_rounds = CatchUpRounds::default();
        let mut now = Micros(0);
        let mut durable = Lsn(0);
        catch_up_rounds.observe(now, durable, Lsn(1));

        round_millis.map(|millis| {
            now = now.plus(Duration::from_millis(millis));
            durable = durable.saturating_add(1);
            catch_up_rounds.observe(now, durable, durable.saturating_add(1));
            catch_up_rounds.has_settled(now, LIMIT)
        })
    }

    #[test]
    fn a_distant_mirror_settles_when_its_rounds_get_no_shorter() {
        assert_eq!(settled_after([900, 300, 150, 150]), [false, false, false, true]);
    }

    #[test]
    fn a_mirror_that_is_slower_than_the_writes_never_settles() {
        assert_eq!(settled_after([600, 700, 800]), [false; 3]);
    }

    #[test]
    fn a_mirror_that_stops_is_behind_once_a_commit_has_waited_for_the_limit() {
        let mut catch_up_rounds = CatchUpRounds::default();
        catch_up_rounds.observe(Micros(0), Lsn(5), Lsn(5));
        let much_later = Micros::from_elapsed(100 * LIMIT);
        assert!(catch_up_rounds.is_caught_up(much_later, LIMIT), "nothing was committed meanwhile");

        catch_up_rounds.observe(much_later, Lsn(5), Lsn(6));
        assert!(catch_up_rounds.is_caught_up(much_later.plus(LIMIT), LIMIT));
        assert!(!catch_up_rounds.is_caught_up(much_later.plus(2 * LIMIT), LIMIT));
    }
}
