//! `PrimaryGuard`, which ties work to one epoch of a primary, so that a deposed primary cannot
//! commit it.
//!
//! A guard asks only its replica whether the epoch has ended, and so do reads. A node gives up its
//! replica a moment before that replica stops serving. If the guard asked the node, it could refuse
//! an append while a read still trusted the epoch, and returned the change that was never logged.

use std::sync::{Arc, Weak};

use outrigger_wal::{ClusterId, Epoch};

use super::{OpenState, StateHandle, WriteOptions, Written};
use crate::process::on_runtime;
use crate::state_machine::ReplicatedState;
use crate::{Error, WriteError};

/// One epoch in which a node or an instance is the primary, from [`StateHandle::primary`].
///
/// A primary that is cut off learns late that it was replaced, so two replicas can have a guard at
/// the same time. Only the newer one can [`write`](Self::write). Give other systems the
/// [`group`](Self::group) and the [`epoch`](Self::epoch), so that they can refuse the older one, too.
///
/// Like a clone of its node, a guard keeps the node open. Dropping it changes no role.
pub struct PrimaryGuard<S: ReplicatedState> {
    pub(super) handle: StateHandle<S>,
    /// Weak, because a rebuild waits for the holders of the store.
    pub(super) state: Weak<OpenState<S>>,
    pub(crate) epoch: Epoch,
    group: ClusterId,
}

impl<S: ReplicatedState> Clone for PrimaryGuard<S> {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone(), state: Weak::clone(&self.state), ..*self }
    }
}

impl<S: ReplicatedState> std::fmt::Debug for PrimaryGuard<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PrimaryGuard").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl<S: ReplicatedState> StateHandle<S> {
    /// Waits, without a time limit, until this replica is the primary. Its state then has every
    /// command of the earlier epochs.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`](crate::ErrorKind::Closed) once the replica has failed or is shut down.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn primary(&self) -> Result<PrimaryGuard<S>, Error> {
        let is_decided = || self.owner.check_open().is_err() || self.try_primary().is_some();
        loop {
            self.owner.check_open()?;
            if let Some(guard) = self.try_primary() {
                return Ok(guard);
            }
            self.owner.until(&is_decided).await;
        }
    }

    /// As [`Self::primary`], but returns `None` instead of waiting.
    #[must_use]
    pub fn try_primary(&self) -> Option<PrimaryGuard<S>> {
        let state = self.owner.open_state()?;
        let epoch = state.replica.serving_epoch()?;
        let group = state.replica.identity().cluster;
        if !self.owner.shows_primary(epoch) {
            return None;
        }
        Some(PrimaryGuard { handle: self.clone(), state: Arc::downgrade(&state), epoch, group })
    }
}

impl<S: ReplicatedState> PrimaryGuard<S> {
    /// Returns the id of the group or cluster with its generation, which is greater after each
    /// [forced recovery](crate::Node::force_primary).
    #[must_use]
    pub const fn group(&self) -> ClusterId {
        self.group
    }

    /// Returns the number of the epoch. Every later primary of the same generation has a larger one.
    ///
    /// The survivors of a forced recovery may have missed epochs, and then use their numbers again.
    /// So a fencing token is the pair of [`group`](Self::group) and epoch, compared in that order.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch.number
    }

    /// Waits until the replica has stopped serving in this epoch.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn ended(&self) {
        let Some(replica) = self.state.upgrade().map(|state| state.replica.clone()) else { return };

        // An error means that the replica has stopped, which ends the epoch too.
        replica.until_role(|status| status.serving_epoch != Some(self.epoch)).await.ok();
    }

    /// Ends this epoch, unless it has ended already. Writes that are not committed yet are then in
    /// doubt. This replica or another one begins the next epoch, as after a restart.
    ///
    /// An engine that [runs ahead](outrigger_replica::StateStore::runs_ahead) calls this when it has
    /// made a change that it can neither log nor undo, before it releases its lock. No later append
    /// succeeds, no read that may have seen the change is answered, and the store is reopened from
    /// its checkpoint. The WAL rule still applies to that change.
    ///
    /// It waits for neither a disk nor the store.
    pub fn step_down(&self) {
        if let Some(state) = self.state.upgrade() {
            state.replica.abandon_epoch(self.epoch);
        }
    }

    /// Returns the handle from which this guard was taken.
    #[must_use]
    pub const fn handle(&self) -> &StateHandle<S> {
        &self.handle
    }

    /// As [`Node::write`], but the command is written in this epoch or not at all.
    ///
    /// # Errors
    /// As [`Node::write`], or [`WriteError::EpochEnded`], even if the node is the primary again.
    ///
    /// [`Node::write`]: crate::Node::write
    pub async fn write(&self, command: S::Command) -> Result<S::Reply, WriteError> {
        Ok(self.write_with(command, WriteOptions::new()).await?.reply)
    }

    /// As [`Node::write_with`], but the command is written in this epoch or not at all.
    ///
    /// # Errors
    /// As [`Node::write_with`], or [`WriteError::EpochEnded`]. A named write that is waiting for its
    /// commit when the epoch ends is in doubt, because it cannot be repeated in the next one.
    ///
    /// [`Node::write_with`]: crate::Node::write_with
    pub async fn write_with(
        &self,
        command: S::Command,
        options: WriteOptions,
    ) -> Result<Written<S::Reply>, WriteError> {
        let owner = &self.handle.owner;
        on_runtime(owner.runtime(), owner.write_in(self.epoch, command, options)).await
    }
}
