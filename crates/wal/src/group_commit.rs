//! Group commit: concurrent writers share one block, and so one fsync.
//!
//! A block costs an fsync on every replica, however few records it has. The writers of a committed
//! block resume one after the other, and most of them write again. If the first to resume started
//! the next write, that fsync would cover only its record, and the other writers would have to wait
//! for another. The open block is therefore *held* until the writers of the previous block have
//! resumed, whether or not they write again. A full block is never held, and neither is the block
//! of a lone writer.
//!
//! Hundreds of writers take longer to resume than a block takes to commit, and the disk should not
//! idle meanwhile. So after the commit, the hold lasts at most as long as that commit took.
//!
//! [`GroupCommit`] makes these decisions under the lock of the [`Appender`](crate::append::Appender).
//! Writers take part through [`GroupWait`](crate::group_wait::GroupWait), both in a [`Wal`](crate::Wal) and in
//! a replica.

use std::task::Waker;
use std::time::Duration;

use crate::lsn::{Lsn, Micros};

/// The longest wait for the mirrors, and again for the writers. Over a longer link, overlapping the
/// blocks gains more, and a task that is not polled must not stop the others.
pub(crate) const MAX_HOLD: Duration = Duration::from_millis(2);

/// The writers that wait for the latest sealed blocks, and those that wait for later ones.
#[derive(Clone, Default, Debug)]
pub(crate) struct GroupCommit {
    /// Where the records of the writers after `sealed_to` end.
    unsealed: Vec<Lsn>,
    /// The one among them that starts the write when the hold ends.
    leader: Option<Leader>,
    /// The number of writers after `sealed_from` and up to `sealed_to`. They hold the open block.
    holders: usize,
    sealed_from: Lsn,
    sealed_to: Lsn,
    sealed_at: Micros,
    stage: Stage,
}

#[derive(Clone, Debug)]
struct Leader {
    end: Lsn,
    waker: Waker,
}

/// How far the latest sealed blocks are.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Stage {
    Syncing,
    Replicating {
        since: Micros,
    },
    Committed {
        since: Micros,
    },
    #[default]
    NothingSealed,
}

/// What a waiting writer has to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WriterRole {
    /// It has to poll the log, which then starts the write or sets a deadline for the hold.
    pub(crate) must_poll: bool,
    /// It has to ask again when its waker is woken.
    pub(crate) is_leader: bool,
}

/// Who starts the next write after a writer has left.
pub(crate) enum Successor {
    Nobody,
    /// The one that leaves does not start it, because its own next record would just miss it.
    Leader(Waker),
    /// No writer leads, but records that nobody waits for may have been held.
    LeavingWriter,
}

impl GroupCommit {
    /// Adds a writer whose records end at `end`.
    pub(crate) fn join(&mut self, end: Lsn) {
        if end > self.sealed_to {
            self.unsealed.push(end);
        } else if end > self.sealed_from {
            self.holders += 1;
        }
    }

    /// Returns what a writer that has joined does next.
    pub(crate) fn writer_role(
        &mut self,
        now: Micros,
        end: Lsn,
        waker: impl FnOnce() -> Waker,
    ) -> WriterRole {
        let is_unsealed = end > self.sealed_to;
        if !is_unsealed || !self.is_held(now) {
            return WriterRole { must_poll: is_unsealed, is_leader: false };
        }

        let is_leader = self.leader.as_ref().is_none_or(|leader| leader.end == end);
        if is_leader {
            self.leader = Some(Leader { end, waker: waker() });
        }

        // The completion of an fsync polls the log anyway.
        WriterRole { must_poll: is_leader && self.stage != Stage::Syncing, is_leader }
    }

    /// Removes a writer whose wait has ended or was cancelled.
    pub(crate) fn leave(&mut self, end: Lsn) -> Successor {
        if end > self.sealed_to {
            if let Some(at) = self.unsealed.iter().position(|other| *other == end) {
                self.unsealed.swap_remove(at);
            }
            self.leader.take_if(|leader| leader.end == end);
            return Successor::Nobody;
        }
        if end <= self.sealed_from {
            return Successor::Nobody;
        }

        // A writer of an earlier epoch may not have been counted.
        self.holders = self.holders.saturating_sub(1);
        if self.holders > 0 {
            return Successor::Nobody;
        }
        self.leader
            .take()
            .map_or(Successor::LeavingWriter, |leader| Successor::Leader(leader.waker))
    }

    /// Notes that the log is sealed up to `end`.
    pub(crate) fn on_sealed(&mut self, now: Micros, end: Lsn) {
        self.sealed_from = std::mem::replace(&mut self.sealed_to, end);
        self.sealed_at = now;
        self.stage = Stage::Syncing;
        self.holders = self.unsealed.extract_if(.., |writer| *writer <= end).count();
        self.leader.take_if(|leader| leader.end <= end);
    }

    /// Notes how far the log is durable here, and how far it is committed.
    pub(crate) fn on_progress(&mut self, now: Micros, durable: Lsn, commit: Lsn) {
        if self.stage == Stage::Syncing && durable >= self.sealed_to {
            self.stage = Stage::Replicating { since: now };
        }
        if matches!(self.stage, Stage::Replicating { .. }) && commit >= self.sealed_to {
            self.stage = Stage::Committed { since: now };
        }
    }

    pub(crate) const fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    pub(crate) fn is_held(&self, now: Micros) -> bool {
        let is_in_time = match self.stage {
            Stage::Syncing => true,
            Stage::Replicating { since } => now.since(since) < MAX_HOLD,
            Stage::Committed { since } => {
                now.since(since) < since.since(self.sealed_at).min(MAX_HOLD)
            }
            Stage::NothingSealed => false,
        };
        is_in_time && self.holders > 0
    }

    /// Returns when a held block is written at the latest. An arriving writer notices an earlier end
    /// of the hold by itself, whereas a timer for it would cost two thread switches for each block.
    pub(crate) fn deadline(&self, now: Micros) -> Option<Micros> {
        match self.stage {
            Stage::Replicating { since } | Stage::Committed { since } if self.is_held(now) => {
                Some(since.plus(MAX_HOLD))
            }
            _ => None,
        }
    }
}
