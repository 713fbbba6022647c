//! Watches for a store that is slow or faulty, but has not failed.
//!
//! The node reports a lasting delay in its status. If the store of a primary is faulty, the node
//! tries to switch over to a replica whose store is sound. If there is none, it says what an
//! administrator can do.

use std::time::Duration;

use outrigger_replica::StoreFault;
use outrigger_replica::internals::{CORRUPTION_MARKER, ServingBlocker};
use outrigger_wal::Micros;

use super::NodeCore;
use super::conditions::{Waiting, WaitingFor};
use super::switchover::Urgency;

/// The pause between two attempts to switch over, each of which may hold up writes for a moment.
const SWITCHOVER_PAUSE: Duration = Duration::from_secs(10);
/// A switchover or a rebuild has normally begun this long after a corruption was found.
const CORRUPTION_PATIENCE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct StoreWatch {
    held_up_since: Option<Micros>,
    /// Since when the replica has served or followed with a corrupt store.
    corrupt_since: Option<Micros>,
    next_switchover: Micros,
}

impl NodeCore {
    pub(super) fn watch_store(&mut self) {
        let Some(open) = &mut self.open_replica else { return };
        let Some(replica) = &self.seen else { return };

        let watch = &mut open.store;
        if replica.serving_blocker.is_some() {
            watch.held_up_since.get_or_insert(self.now);
        } else {
            watch.held_up_since = None;
        }

        let awaits_rebuild =
            replica.rebuild_need.as_ref().is_some_and(|it| it.epoch == replica.epoch);
        if replica.is_store_corrupt() && !awaits_rebuild {
            watch.corrupt_since.get_or_insert(self.now);
        } else {
            watch.corrupt_since = None;
        }

        let is_unfit = replica.store_fault.as_ref().is_some_and(StoreFault::calls_for_switchover);
        if is_unfit && replica.is_serving && watch.next_switchover <= self.now {
            watch.next_switchover = self.now.plus(SWITCHOVER_PAUSE);
            self.begin_outgoing_switchover(Urgency::MayStay);
        }
    }

    /// Returns the advice for a corrupt store that neither a switchover nor a rebuild has replaced.
    pub(super) fn lasting_corruption(&self) -> Option<Waiting> {
        let since = self.open_replica.as_ref()?.store.corrupt_since?;
        if self.now.since(since) < CORRUPTION_PATIENCE {
            return None;
        }

        let reason = format!(
            "the store of this node is corrupt, and is kept because no replica with a sound store \
             is the primary; start such a replica, or restore a backup, or else stop one node, \
             repair its store and delete `store/{CORRUPTION_MARKER}` in its directory"
        );
        Some(Waiting { on: WaitingFor::State, reason })
    }

    /// Returns what the replica waits for, unless it is as brief as in every change of primary.
    pub(super) fn lasting_serving_blocker(&self) -> Option<Waiting> {
        let since = self.open_replica.as_ref()?.store.held_up_since?;
        if self.now.since(since) < self.options.takeover {
            return None;
        }

        let serving_blocker = self.replica()?.serving_blocker?;
        let on = if serving_blocker == ServingBlocker::Log {
            WaitingFor::Log
        } else {
            WaitingFor::Store
        };
        Some(Waiting {
            on,
            reason: format!("this node cannot serve as the primary yet: {serving_blocker}"),
        })
    }
}
