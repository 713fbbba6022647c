//! Keeps concurrent writers together in one block.
//!
//! A block costs a sync on every replica and a dozen thread switches, however few records it has.
//! Writers whose block was applied resume one after the other, and most of them write again. If the
//! first one started the next write, it would travel alone, and the others would wait for it.
//! So the open block is held until all writers of the previous one have resumed. Nobody waits for a
//! write that may never come, and a lone writer is never held.

use std::task::Waker;
use std::time::Duration;

use outrigger_wal::{Lsn, Micros};

/// How long after a block was sealed the next one may still be held. Beyond that, overlapping the
/// blocks gains more, and a writer that is not polled must not stop the others.
const MAX_HOLD: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct Convoy {
    /// Where the records of the writers in the open block end.
    unsealed: Vec<Lsn>,
    /// The number of writers after `holding_after` and up to `sealed`, who hold the open block.
    holding: usize,
    holding_after: Lsn,
    sealed: Lsn,
    deadline: Option<Micros>,
    /// A writer in the open block, which starts its write when the hold ends.
    starter: Option<Waker>,
}

impl Convoy {
    pub(super) fn join(&mut self, end: Lsn) {
        if end > self.sealed {
            self.unsealed.push(end);
        } else if end > self.holding_after {
            self.holding += 1;
        }
    }

    /// Returns whether this writer should start the write now.
    pub(super) fn should_start(&mut self, end: Lsn, waker: &Waker) -> bool {
        if end <= self.sealed {
            return false;
        }

        let is_held = self.is_held();
        if is_held {
            self.starter.get_or_insert_with(|| waker.clone());
        }
        !is_held
    }

    /// Removes a writer, and returns whom to wake if that ends the hold. The one that leaves does
    /// not start the write itself, because its next record would just miss it.
    pub(super) fn leave(&mut self, end: Lsn) -> Option<Waker> {
        if end > self.sealed {
            self.unsealed.retain(|other| *other != end);
        } else if end > self.holding_after {
            self.holding = self.holding.saturating_sub(1);
        }
        if self.is_held() { None } else { self.starter.take() }
    }

    /// Returns whether a step that begins now has to hold the open block.
    pub(super) fn before_step(&mut self, now: Micros) -> bool {
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            self.deadline = None;
        }
        self.is_held()
    }

    /// Takes note of the end of the sealed log, and returns the latest time for the next step.
    pub(super) fn after_step(&mut self, now: Micros, sealed: Lsn) -> Option<Micros> {
        if sealed > self.sealed {
            self.holding_after = std::mem::replace(&mut self.sealed, sealed);
            self.holding = self.unsealed.extract_if(.., |end| *end <= sealed).count();
            self.deadline = if self.holding > 0 { Some(now.plus(MAX_HOLD)) } else { None };
            self.starter = None;
        }
        self.deadline
    }

    pub(super) const fn is_held(&self) -> bool {
        self.deadline.is_some() && self.holding > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a convoy with the writers 1 and 2 in a sealed block, and 11 in the open one.
    fn held() -> Convoy {
        let mut convoy = Convoy::default();
        convoy.join(Lsn(1));
        assert!(convoy.should_start(Lsn(1), Waker::noop()));
        assert_eq!(convoy.after_step(Micros(0), Lsn(10)), Some(Micros::from_elapsed(MAX_HOLD)));

        convoy.join(Lsn(2));
        convoy.join(Lsn(11));
        assert!(!convoy.should_start(Lsn(11), Waker::noop()));
        convoy
    }

    #[test]
    fn the_open_block_is_held_until_the_last_writer_of_the_previous_one_has_resumed() {
        let mut convoy = held();
        assert!(convoy.leave(Lsn(2)).is_none());
        assert!(convoy.before_step(Micros(1)));
        assert!(convoy.leave(Lsn(1)).is_some());
        assert!(!convoy.before_step(Micros(1)));
        assert!(convoy.should_start(Lsn(11), Waker::noop()));
    }

    #[test]
    fn a_writer_that_never_resumes_delays_only_one_block() {
        let mut convoy = held();
        let now = Micros::from_elapsed(MAX_HOLD);
        assert!(!convoy.before_step(now));
        convoy.after_step(now, Lsn(20));
        convoy.leave(Lsn(11));
        assert!(convoy.should_start(Lsn(21), Waker::noop()));
    }
}
