//! Handles a store that [runs ahead](crate::StateStore::runs_ahead) of the commit LSN on the
//! primary.
//!
//! Such a store assumes that its own records are committed once the replica advances it past their
//! LSNs. After the epoch has ended, however, another primary may commit different records at the
//! same LSNs. The replica therefore advances the store only as far as its own epoch has committed,
//! and then reopens the store from its checkpoint (S12). Replication continues meanwhile, so the
//! replica still counts for commits and elections.
//!
//! The applied LSN does not decrease while the reopened store replays the log. The first block of
//! any later epoch comes after that LSN, so the replica cannot serve again until the replay is
//! complete.

use outrigger_wal::{Epoch, Lsn};

use super::ReplicaCore;
use super::event::Action;
use crate::rules::Rule;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StorePhase {
    /// The store has only what it was given.
    Replaying,
    /// The store may have records of this epoch that are not committed.
    Ahead {
        epoch: Epoch,
        committed: Lsn,
    },
    /// The store is closed as soon as its last user has left.
    Closing,
    Opening,
}

impl StorePhase {
    /// Returns how much of the log up to `committed` the store may be given.
    pub(super) fn limit(self, committed: Lsn) -> Lsn {
        match self {
            Self::Replaying => committed,
            Self::Ahead { committed: in_own_epoch, .. } => committed.min(in_own_epoch),
            Self::Closing | Self::Opening => Lsn::ZERO,
        }
    }
}

impl ReplicaCore {
    /// Returns how much committed log the store lacks, in bytes; `None` while it is being reopened.
    /// Unlike the applied LSN, this counts the replay after a reopening, and leaves out the records
    /// that a store has written itself.
    #[must_use]
    pub fn unapplied_bytes(&self) -> Option<u64> {
        match self.store_phase {
            StorePhase::Replaying => Some(self.commit.since(self.apply_queue.position())),
            StorePhase::Ahead { .. } if self.committing_epoch().is_some() => Some(0),
            StorePhase::Ahead { .. } | StorePhase::Closing | StorePhase::Opening => None,
        }
    }

    pub(super) fn poll_store_phase(&mut self, out: &mut Vec<Action>) {
        if !self.options.store_runs_ahead || !self.rules.enforces(Rule::S12Reopen) {
            return;
        }

        match (self.committing_epoch(), self.store_phase) {
            (Some(epoch), phase) => {
                debug_assert!(
                    phase == StorePhase::Replaying
                        || matches!(phase, StorePhase::Ahead { epoch: own, .. } if own == epoch),
                    "S12: an epoch serves with the store of an earlier one"
                );
                self.store_phase = StorePhase::Ahead { epoch, committed: self.commit };
            }
            (None, StorePhase::Ahead { committed, .. }) => {
                // ORDER: the store's files may hold all that was committed, so it has to know that
                // LSN in order to tell when its replay is complete.
                if self.apply_queue.applied() >= committed && !self.is_closing {
                    self.store_phase = StorePhase::Closing;
                    out.push(Action::ReopenStore);
                }
            }
            (None, StorePhase::Replaying | StorePhase::Closing | StorePhase::Opening) => {}
        }
    }

    pub(super) fn on_store_closed(&mut self) {
        debug_assert_eq!(self.store_phase, StorePhase::Closing);
        self.store_phase = StorePhase::Opening;
    }

    pub(super) fn on_store_reopened(&mut self, checkpointed: Lsn) {
        debug_assert_eq!(self.store_phase, StorePhase::Opening);
        self.store_phase = StorePhase::Replaying;

        // If the log no longer reaches back that far, the first read there fails and says so.
        self.apply_queue.rewind(self.log.boundary_before(checkpointed).unwrap_or(checkpointed));
    }
}
