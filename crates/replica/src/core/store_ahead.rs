//! A store that [runs ahead](crate::StateStore::runs_ahead) of the commit LSN on the primary.
//!
//! Such a store learns that its own records are committed only from the LSN up to which it is
//! advanced. Once its epoch has ended, another primary may commit other records at the same LSNs.
//! So S12: the store is advanced no further than its own epoch has committed, and is then reopened
//! from its checkpoint. The log goes on meanwhile, so the replica still counts for commits and
//! elections.
//!
//! The applied LSN does not go back while the store replays. The first block of any later epoch
//! comes after it, so the replica serves again only with a store that has replayed everything.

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
