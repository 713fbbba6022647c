//! Work that only the primary may do, fenced by its epoch.

use outrigger_wal::{ClusterId, Epoch};
use tokio::time::sleep;

use super::{Node, NodeRole, RETRY_INTERVAL, WriteError, WriteOptions, Written};
use crate::Error;
use crate::state_machine::ReplicatedState;

/// One epoch in which a node is the primary, from [`Node::primary`].
///
/// A primary that is cut off learns late that it was replaced, so two nodes can have a guard at the
/// same time. Only the newer one can [`write`](Self::write). Give other systems the
/// [`group`](Self::group) and the [`epoch`](Self::epoch), so that they can refuse the older one, too.
///
/// Like a clone of its node, a guard keeps the node open. Dropping it changes no role.
pub struct PrimaryGuard<S: ReplicatedState> {
    pub(super) node: Node<S>,
    pub(super) epoch: Epoch,
    group: ClusterId,
}

impl<S: ReplicatedState> Clone for PrimaryGuard<S> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), epoch: self.epoch, group: self.group }
    }
}

impl<S: ReplicatedState> std::fmt::Debug for PrimaryGuard<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PrimaryGuard").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl<S: ReplicatedState> Node<S> {
    /// Waits, without a time limit, until this node is the primary. Its state then has every
    /// command of the earlier epochs.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`](crate::ErrorKind::Closed) once the node has failed or is shut down.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn primary(&self) -> Result<PrimaryGuard<S>, Error> {
        let mut status = self.status();
        loop {
            self.shared.check_open()?;
            if let Some(guard) = self.try_primary() {
                return Ok(guard);
            }

            let role = status.borrow().role;
            if role == NodeRole::Primary {
                sleep(RETRY_INTERVAL).await;
            } else {
                self.shared.unless_closed(status.changed()).await;
            }
        }
    }

    /// As [`Node::primary`], but returns `None` instead of waiting.
    #[must_use]
    pub fn try_primary(&self) -> Option<PrimaryGuard<S>> {
        let epoch = self.shared.serving_epoch()?;

        // The status follows the replica a moment later. It has to show the epoch first, because
        // `ended` waits for it to change.
        let status = self.shared.local.status.borrow();
        let is_shown = status.role == NodeRole::Primary && status.epoch == epoch.number;
        let group = status.group?;
        is_shown.then(|| PrimaryGuard { node: self.clone(), epoch, group })
    }
}

impl<S: ReplicatedState> PrimaryGuard<S> {
    /// Returns the id of the group with its generation, which is greater after each
    /// [forced recovery](Node::force_primary).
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

    /// Waits until the node has stopped serving in this epoch.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn ended(&self) {
        let (shared, mut status) = (&self.node.shared, self.node.status());
        while shared.check_open().is_ok() && shared.serving_epoch() == Some(self.epoch) {
            shared.unless_closed(status.changed()).await;
        }
    }

    /// As [`Node::write`], but the command is written in this epoch or not at all.
    ///
    /// # Errors
    /// As [`Node::write`], or [`WriteError::EpochEnded`], even if the node is the primary again.
    pub async fn write(&self, command: S::Command) -> Result<S::Reply, WriteError> {
        Ok(self.write_with(command, WriteOptions::new()).await?.reply)
    }

    /// As [`Node::write_with`], but the command is written in this epoch or not at all.
    ///
    /// # Errors
    /// As [`Node::write_with`], or [`WriteError::EpochEnded`]. A named write that is waiting for its
    /// commit when the epoch ends is in doubt, because it cannot be repeated in the next one.
    pub async fn write_with(
        &self,
        command: S::Command,
        options: WriteOptions,
    ) -> Result<Written<S::Reply>, WriteError> {
        self.node.shared.write(command, options, Some(self.epoch)).await
    }
}
