//! Work that only the primary may do, fenced by its epoch.

use outrigger_wal::Epoch;
use tokio::time::sleep;

use super::{Node, NodeRole, RETRY_INTERVAL, WriteError};
use crate::Error;
use crate::state_machine::ReplicatedState;
use crate::state_machine::write::Execution;

/// One epoch in which a node is the primary, from [`Node::primary`].
///
/// A primary that is cut off learns late that it was replaced, so two nodes can have a guard at the
/// same time. Only the newer one can [`write`](Self::write). Give other systems the
/// [`epoch`](Self::epoch), so that they can refuse the older one, too.
///
/// Like a clone of its node, a guard keeps the node open. Dropping it changes no role.
pub struct PrimaryGuard<S: ReplicatedState> {
    node: Node<S>,
    epoch: Epoch,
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
            // The status follows the replica a moment later. It has to show the epoch first,
            // because `ended` waits for it to change.
            let (role, shown) = {
                let status = status.borrow();
                (status.role, status.epoch)
            };
            match self.shared.serving_epoch() {
                _ if role != NodeRole::Primary => {
                    self.shared.unless_closed(status.changed()).await;
                }
                Some(epoch) if epoch.number == shown => {
                    return Ok(PrimaryGuard { node: self.clone(), epoch });
                }
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}

impl<S: ReplicatedState> PrimaryGuard<S> {
    /// Returns the number of the epoch. Every later primary of the group has a larger one.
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
        Ok(self.node.shared.write(None, Some(self.epoch), command, Execution::Background).await?.0)
    }

    /// As [`Self::write`], with less latency, for a task that has a thread to itself.
    ///
    /// If the command is small and the local disk is idle, the polling thread syncs the log and
    /// calls `apply`, instead of waking the node's threads for that. So it blocks, and if the disk
    /// or `apply` hangs, it does so beyond `write_timeout`; the node steps down all the same. It
    /// does not block while it waits for mirrors. `apply` must not enter an async runtime, or need
    /// a lock that the task holds.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_inline(&self, command: S::Command) -> Result<S::Reply, WriteError> {
        Ok(self.node.shared.write(None, Some(self.epoch), command, Execution::Inline).await?.0)
    }

    /// As [`Self::write`], for threads without a runtime. It panics in an async task.
    pub fn write_blocking(&self, command: S::Command) -> Result<S::Reply, WriteError> {
        self.node.block_on(self.write(command))
    }
}
