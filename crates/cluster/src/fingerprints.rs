//! The comparison of a mirror's state with its primary's, as the coordinator leads it.
//!
//! The coordinator asks both instances over the connections that they keep to it:
//!
//! 1. Each reports its build. Another build may hash a correct state differently, so the round ends
//!    here unless both run the same one.
//! 2. The primary logs a mark, at which both replicas take a fingerprint.
//! 3. The coordinator asks again until both have finished.
//!
//! An instance of 0.2 ignores these requests, and so is never compared.

use std::fmt;
use std::time::Duration;

use outrigger_net::derive_encoding;
use outrigger_replica::internals::Fingerprint;
use outrigger_wal::{Lsn, Micros};
use serde::{Deserialize, Serialize};

/// How long an instance may take to answer, and a store may stand still before the mark. Hashing
/// has no limit, because a large state may take any time.
const STALL_LIMIT: Duration = Duration::from_secs(30);
/// How long a round is put off while the primary's store is busy. A state in memory that is being
/// saved would be hashed without a clone, which blocks writes.
const BUSY_LIMIT: Duration = Duration::from_secs(600);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// A request of the coordinator to an instance, which answers with a [`FingerprintReport`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FingerprintRequest {
    Report,
    /// Log the mark at which all replicas take a fingerprint.
    Begin,
    /// Write a checkpoint.
    Checkpoint,
}

/// An instance's latest fingerprint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FingerprintReport {
    /// Identifies the instance's program.
    pub build: u64,
    /// Whether its store works on a checkpoint or a copy.
    pub is_busy: bool,
    /// The end of the mark, if [`FingerprintRequest::Begin`] has just logged one.
    pub mark: Option<Lsn>,
    /// The replica had acted on all marks up to this LSN when `fingerprint` was read.
    pub applied: Lsn,
    /// The mark to which `fingerprint` belongs.
    pub at: Lsn,
    pub fingerprint: Fingerprint,
}

derive_encoding!(FingerprintRequest, FingerprintReport);

/// How the state of a mirror compares with that of its primary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StateComparison {
    Equal {
        at: Lsn,
        fingerprint: u64,
    },
    Different {
        at: Lsn,
        /// That of the primary, and that of the mirror.
        fingerprints: [u64; 2],
    },
    /// A store has offered no fingerprint, which is no fault.
    NoFingerprint,
    /// Nothing is known, for this reason.
    NotCompared(String),
}

impl StateComparison {
    pub(crate) fn not_compared(reason: impl fmt::Display) -> Self {
        Self::NotCompared(reason.to_string())
    }
}

/// One comparison. In each array, element 0 belongs to the primary.
#[derive(Debug)]
pub(crate) struct Round {
    began: Micros,
    /// For how long after `began` a replica was seen to be hashing.
    cost: Duration,
    phase: Phase,
    exchange: Exchange,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Preparing,
    Beginning,
    Hashing {
        mark: Lsn,
        /// How far both stores have applied the log.
        applied: Lsn,
        last_progress: Micros,
    },
}

#[derive(Debug)]
enum Exchange {
    Paused { until: Micros },
    Asked { at: Micros, reports: [Option<FingerprintReport>; 2] },
}

/// What the coordinator does next for a [`Round`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RoundStep {
    Ask([FingerprintRequest; 2]),
    Wait,
    Done(StateComparison),
}

impl Round {
    pub(crate) const fn new(now: Micros) -> Self {
        Self {
            began: now,
            cost: Duration::ZERO,
            phase: Phase::Preparing,
            exchange: Exchange::Paused { until: now },
        }
    }

    /// Takes the answer of the primary (0) or the mirror (1).
    pub(crate) fn receive(&mut self, replica: usize, report: FingerprintReport) {
        if let Exchange::Asked { reports, .. } = &mut self.exchange
            && let Some(slot) = reports.get_mut(replica)
        {
            *slot = Some(report);
        }
    }

    pub(crate) fn step(&mut self, now: Micros) -> RoundStep {
        if let Exchange::Asked { reports: [Some(primary), Some(mirror)], .. } = &self.exchange {
            if let Some(outcome) = self.phase.advance([primary, mirror], self.began, now) {
                return RoundStep::Done(outcome);
            }

            if is_hashing(primary, mirror) {
                self.cost = now.since(self.began);
            }

            // A small state is done at once, and a large one is not asked about all the time.
            let pause = (now.since(self.began) / 4).min(LONGEST_PAUSE);
            self.exchange = Exchange::Paused { until: now.plus(pause) };
        }

        if now < self.deadline() {
            return RoundStep::Wait;
        }
        if let Exchange::Asked { .. } = self.exchange {
            let reason = "a replica does not answer, perhaps because it runs an older release";
            return RoundStep::Done(StateComparison::not_compared(reason));
        }

        self.exchange = Exchange::Asked { at: now, reports: [None, None] };
        RoundStep::Ask(match self.phase {
            Phase::Beginning => [FingerprintRequest::Begin, FingerprintRequest::Report],
            Phase::Preparing | Phase::Hashing { .. } => [FingerprintRequest::Report; 2],
        })
    }

    pub(crate) const fn began(&self) -> Micros {
        self.began
    }

    pub(crate) const fn cost(&self) -> Duration {
        self.cost
    }

    /// Returns when [`Self::step`] must be called if no answer arrives.
    pub(crate) fn deadline(&self) -> Micros {
        match self.exchange {
            Exchange::Paused { until } => until,
            Exchange::Asked { at, .. } => at.plus(STALL_LIMIT),
        }
    }
}

impl Phase {
    /// Takes a pair of reports, and returns the outcome once there is one.
    fn advance(
        &mut self,
        [primary, mirror]: [&FingerprintReport; 2],
        began: Micros,
        now: Micros,
    ) -> Option<StateComparison> {
        if primary.build != mirror.build {
            return Some(StateComparison::not_compared("they run different builds of the program"));
        }

        let is_hashing = is_hashing(primary, mirror);
        match self {
            Self::Preparing => {
                // A replica that is still hashing would miss the mark.
                let is_put_off = primary.is_busy && now.since(began) < BUSY_LIMIT;
                if !is_hashing && !is_put_off {
                    *self = Self::Beginning;
                }
            }
            Self::Beginning => {
                let Some(mark) = primary.mark else {
                    return Some(StateComparison::not_compared("the primary accepts no writes"));
                };
                *self = Self::Hashing { mark, applied: Lsn::ZERO, last_progress: now };
            }
            Self::Hashing { mark, applied, last_progress } => {
                let both_applied = primary.applied.min(mirror.applied);
                if !is_hashing && both_applied >= *mark {
                    return Some(compare(*mark, primary, mirror));
                }

                if is_hashing || both_applied > *applied {
                    *applied = both_applied;
                    *last_progress = now;
                } else if now.since(*last_progress) >= STALL_LIMIT {
                    return Some(StateComparison::not_compared("a store applies no records"));
                }
            }
        }
        None
    }
}

fn is_hashing(primary: &FingerprintReport, mirror: &FingerprintReport) -> bool {
    primary.fingerprint == Fingerprint::Running || mirror.fingerprint == Fingerprint::Running
}

/// Compares the reports of two replicas that have passed the mark, and are not hashing.
fn compare(at: Lsn, primary: &FingerprintReport, mirror: &FingerprintReport) -> StateComparison {
    if primary.at != at || mirror.at != at {
        return StateComparison::not_compared("a replica was busy with another comparison");
    }

    match (&primary.fingerprint, &mirror.fingerprint) {
        (Fingerprint::Failed(cause), _) | (_, Fingerprint::Failed(cause)) => {
            StateComparison::NotCompared(format!("a store cannot compute a fingerprint: {cause}"))
        }
        (&Fingerprint::Taken(fingerprint), &Fingerprint::Taken(other)) => {
            if fingerprint == other {
                StateComparison::Equal { at, fingerprint }
            } else {
                StateComparison::Different { at, fingerprints: [fingerprint, other] }
            }
        }
        _ => StateComparison::NoFingerprint,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARK: Lsn = Lsn(100);

    fn report(applied: Lsn, at: Lsn, fingerprint: Fingerprint) -> FingerprintReport {
        FingerprintReport { build: 1, is_busy: false, mark: Some(MARK), applied, at, fingerprint }
    }

    /// Runs a round whose primary has the fingerprint 1. Returns its outcome, and its duration in
    /// seconds. Until the mark is logged, the mirror has no fingerprint.
    fn run(mirror: impl Fn(u64) -> FingerprintReport) -> (StateComparison, u64) {
        let mut round = Round::new(Micros(0));
        let mut has_begun = false;
        for second in 0.. {
            match round.step(Micros(second * 1_000_000)) {
                RoundStep::Done(outcome) => return (outcome, second),
                RoundStep::Wait => {}
                RoundStep::Ask([request, _]) => {
                    has_begun |= request == FingerprintRequest::Begin;
                    let before = report(Lsn::ZERO, Lsn::ZERO, Fingerprint::Declined);
                    round.receive(0, report(MARK, MARK, Fingerprint::Taken(1)));
                    round.receive(1, if has_begun { mirror(second) } else { before });
                }
            }
        }
        unreachable!()
    }

    #[test]
    fn hashing_may_take_any_time() {
        let (outcome, seconds) = run(|second| {
            let is_done = second >= 10_000;
            report(MARK, MARK, if is_done { Fingerprint::Taken(2) } else { Fingerprint::Running })
        });
        assert_eq!(outcome, StateComparison::Different { at: MARK, fingerprints: [1, 2] });
        assert!(seconds >= 10_000);
    }

    #[test]
    fn a_fingerprint_of_another_mark_is_not_compared() {
        for (applied, at, reason) in [
            (Lsn(50), Lsn(50), "a store applies no records"),
            (MARK, Lsn(50), "a replica was busy with another comparison"),
            (Lsn(200), Lsn(200), "a replica was busy with another comparison"),
        ] {
            let (outcome, _) = run(|_| report(applied, at, Fingerprint::Taken(2)));
            assert_eq!(outcome, StateComparison::not_compared(reason));
        }
    }
}
