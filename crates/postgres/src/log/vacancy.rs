//! The role of the group's primary follows the ability to do its work.
//!
//! A primary that fails at a duty opens a *vacancy*. A mirror that could stream claims it, and the
//! group switches over to that mirror. The primary cannot decide this alone, because a server that
//! is down looks the same to it as its own broken link. This way the role stays put while no node
//! could do better, and never goes to a node that is dead, cut off, or a witness.
//!
//! Some failures show only in the role, such as that of the archive. So each node waits longer for
//! each turn that it has had, which lets the others go first and slows a rotation that is in vain.
//!
//! No safety rule depends on this. A switchover at the wrong time only delays commits.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::refusal::Refusal;

/// Each turn multiplies a node's pause by this.
const GROWTH: u32 = 4;
/// With the default `takeover`, the pause stops growing at 12 to 15 minutes.
const MAX_GROWTH_STEPS: u32 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Duty {
    Stream,
    Archive,
}

/// How the group's primary does at a duty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Performance {
    Failing,
    /// It has not failed, but has not yet finished the work that piled up.
    CatchingUp,
    Working,
}

/// Each duty counts its own turns, so that an archive which has failed everywhere for days does not
/// delay the switchover that lets commits go on.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Vacancies {
    stream: Vacancy,
    archive: Vacancy,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Vacancy {
    /// The epoch of the primary that fails. Its successor has to fail for itself.
    open_in: Option<u64>,
    /// How often each node has had the role since the duty last worked.
    turns: BTreeMap<String, u32>,
}

/// Takes effect only if the vacancy is still `seen`, so that one of two simultaneous claims wins.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct VacancyChange {
    duty: Duty,
    seen: Vacancy,
    next: Vacancy,
}

/// What a mirror writes before it takes the role, and how long it waits before it tries to.
pub(crate) struct Claim {
    pub(crate) pause: Duration,
    pub(crate) change: VacancyChange,
}

impl Vacancies {
    pub(crate) const fn of(&self, duty: Duty) -> &Vacancy {
        match duty {
            Duty::Stream => &self.stream,
            Duty::Archive => &self.archive,
        }
    }

    /// Returns whether a primary has failed at this duty, and none has made up for it since.
    pub(crate) fn is_neglected(&self, duty: Duty) -> bool {
        !self.of(duty).turns.is_empty()
    }

    /// Returns what `node`, the primary of `epoch`, has to record about itself, if anything.
    pub(crate) fn announce(
        &self,
        duty: Duty,
        node: &str,
        epoch: u64,
        performance: Performance,
    ) -> Option<VacancyChange> {
        let seen = self.of(duty).clone();
        let mut next = seen.clone();
        match performance {
            Performance::Failing => {
                next.open_in = Some(epoch);
                next.turns.entry(node.to_owned()).or_insert(1);
            }
            Performance::CatchingUp => next.open_in = None,
            Performance::Working => next = Vacancy::default(),
        }

        (next != seen).then_some(VacancyChange { duty, seen, next })
    }

    /// Returns the claim of the mirror `node`, if the primary of `epoch` fails at this duty.
    pub(crate) fn claim(
        &self,
        duty: Duty,
        node: &str,
        epoch: u64,
        shortest_pause: Duration,
    ) -> Option<Claim> {
        let seen = self.of(duty).clone();
        if seen.open_in != Some(epoch) {
            return None;
        }

        // The vacancy stays open, so that another mirror goes on if this switchover fails.
        let turns = seen.turns.get(node).copied().unwrap_or(0);
        let mut next = seen.clone();
        next.turns.insert(node.to_owned(), turns.saturating_add(1));

        // Commits wait for the stream, while the archive can afford a few more attempts.
        let steps = match duty {
            Duty::Stream => turns,
            Duty::Archive => turns.saturating_add(1),
        };
        let mut factor = GROWTH.pow(steps.min(MAX_GROWTH_STEPS));

        // At the longest pause, nodes with fewer turns still have to come first.
        if steps > MAX_GROWTH_STEPS && seen.turns.values().any(|other| *other < turns) {
            factor += factor / GROWTH;
        }

        let pause = shortest_pause * factor;
        Some(Claim { pause, change: VacancyChange { duty, seen, next } })
    }

    pub(super) fn apply(&mut self, change: &VacancyChange) -> Result<(), Refusal> {
        let vacancy = match change.duty {
            Duty::Stream => &mut self.stream,
            Duty::Archive => &mut self.archive,
        };
        if *vacancy != change.seen {
            return Err(Refusal::Stale);
        }

        vacancy.clone_from(&change.next);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [&str; 3] = ["a", "b", "c"];

    #[derive(Default)]
    struct Group {
        vacancies: Vacancies,
        primary: usize,
        epoch: u64,
    }

    impl Group {
        fn announce(&mut self, duty: Duty, performance: Performance) {
            let node = NODES[self.primary];
            if let Some(change) = self.vacancies.announce(duty, node, self.epoch, performance) {
                self.vacancies.apply(&change).unwrap();
            }
        }

        fn claim(&self, duty: Duty, node: usize) -> Option<Claim> {
            self.vacancies.claim(duty, NODES[node], self.epoch, Duration::from_secs(1))
        }

        /// Lets the primary fail, and returns its successor with the seconds that it has waited.
        fn fail(&mut self, duty: Duty) -> (usize, u64) {
            self.announce(duty, Performance::Failing);
            let (node, claim) = (0..NODES.len())
                .filter(|node| *node != self.primary)
                .map(|node| (node, self.claim(duty, node).unwrap()))
                .min_by_key(|(_, claim)| claim.pause)
                .unwrap();

            self.vacancies.apply(&claim.change).unwrap();
            self.primary = node;
            self.epoch += 1;
            (node, claim.pause.as_secs())
        }
    }

    #[test]
    fn the_role_goes_round_with_a_growing_pause_until_the_duty_works() {
        let mut group = Group::default();
        let turns = [(); 6].map(|()| group.fail(Duty::Stream));
        assert_eq!(turns, [(1, 1), (2, 1), (0, 4), (1, 4), (2, 4), (0, 16)]);

        group.announce(Duty::Stream, Performance::Working);
        assert_eq!(group.fail(Duty::Stream), (1, 1));
    }

    #[test]
    fn every_node_keeps_getting_turns_at_the_longest_pause() {
        let mut group = Group::default();
        let turns = [(); 60].map(|()| group.fail(Duty::Archive));

        let latest = &turns[57..];
        assert!((0..3).all(|node| latest.iter().any(|turn| turn.0 == node)), "{latest:?}");
        assert!(latest.iter().all(|turn| turn.1 == 1024), "{latest:?}");
    }

    #[test]
    fn an_archive_that_fails_everywhere_does_not_delay_help_for_the_stream() {
        let mut group = Group::default();
        for _ in 0..5 {
            group.fail(Duty::Archive);
            group.announce(Duty::Archive, Performance::CatchingUp);
        }

        assert_eq!(group.fail(Duty::Archive).1, 64);
        assert_eq!(group.fail(Duty::Stream).1, 1);
    }

    #[test]
    fn a_successor_keeps_the_role_until_it_fails_itself() {
        let mut group = Group::default();
        group.fail(Duty::Stream);
        assert!(group.claim(Duty::Stream, 2).is_none());
    }

    #[test]
    fn one_of_two_claims_wins_and_the_other_mirror_is_next_if_that_switchover_fails() {
        let mut group = Group::default();
        group.announce(Duty::Stream, Performance::Failing);

        let [first, second] = [1, 2].map(|node| group.claim(Duty::Stream, node).unwrap());
        group.vacancies.apply(&first.change).unwrap();
        assert_eq!(group.vacancies.apply(&second.change), Err(Refusal::Stale));
        assert_eq!(group.fail(Duty::Stream), (2, 1));
    }
}
