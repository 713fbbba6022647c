//! The methods of `PrimaryGuard` for engines: access to the store, appending redo, and confirming
//! reads.

use outrigger_replica::{PendingCommit, ReadLevel, Replica, ReplicaError, StateStore};

use super::PrimaryGuard;
use crate::engine::{Engine, StoreRef};
use crate::{Error, ErrorKind, WriteError};

impl<S: StateStore + 'static> PrimaryGuard<Engine<S>> {
    /// Returns the store, to execute a transaction in it. It has replayed the whole log of the
    /// earlier epochs. Unless it [runs ahead](StateStore::runs_ahead), it gets a record of this
    /// epoch only some time after its commit, which [`PendingCommit::applied`] waits for.
    ///
    /// # Errors
    /// [`WriteError::EpochEnded`].
    pub fn store(&self) -> Result<StoreRef<S>, WriteError> {
        Ok(self.store_and_replica()?.0)
    }

    /// Appends a record of any size, and returns its LSNs without waiting for a disk or a mirror.
    /// A store replays all of it or nothing.
    ///
    /// Records keep the order of the calls, and those that commit are always the first ones of the
    /// epoch: none is refused while a later one could be accepted. Instead this blocks the thread
    /// while the log's buffer is full, and during a switchover.
    ///
    /// # Errors
    /// [`WriteError::EpochEnded`]. The record will never be replayed, and every later call fails too.
    /// If the shard is read-only because its log is corrupt on every replica, this call fails the
    /// node, since the store may already hold a change that the log cannot take.
    ///
    /// # Durability
    /// None, until [`PendingCommit::committed`] or [`PendingCommit::wait`] says so. Release the
    /// engine's locks before that wait, so that the next transactions share the same sync.
    pub fn append(&self, record: impl AsRef<[u8]>) -> Result<PendingCommit, WriteError> {
        let (store, replica) = self.store_and_replica()?;
        StoreRef::append_to(&store, &replica, self.epoch, record.as_ref())
            .ok_or(WriteError::EpochEnded)
    }

    /// Waits until the engine may answer with what it has read from [`Self::store`]: everything
    /// that was appended so far is committed, and a majority has confirmed that this replica is
    /// still the primary. A transaction that appends a record needs only the commit of that record.
    ///
    /// # Errors
    /// What was read must not be revealed after any of these:
    /// - [`ErrorKind::NotPrimary`] if the epoch has ended
    /// - [`ErrorKind::Timeout`] after the [time limit](super::StateHandle#time-limit)
    /// - [`ErrorKind::Refused`] if the store does not [run ahead](StateStore::runs_ahead). It may
    ///   have lacked acknowledged commits when it was read, which no later wait can make up for.
    ///   Read such a store with [`StateHandle::read`](super::StateHandle::read).
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn confirm_read(&self) -> Result<(), Error> {
        let ended = || Error::new(ErrorKind::NotPrimary, "the epoch of this guard has ended");
        let owner = &self.handle.owner;
        let (store, replica) = self.store_and_replica().map_err(|_| ended())?;
        if !store.runs_ahead() {
            let message = "cannot confirm a read of a store that does not run ahead, because it \
                           may have lacked acknowledged commits";
            return Err(
                Error::new(ErrorKind::Refused, message).with_advice("use `StateHandle::read`")
            );
        }

        let seen = StoreRef::seen(&store, &replica);
        drop(store);

        let limit = owner.timeout();
        let confirmed = async {
            match replica.readable(ReadLevel::Linearizable, limit).await {
                Ok(_) if replica.serving_epoch() == Some(self.epoch) => Ok(()),
                Err(error @ ReplicaError::Timeout { .. }) => Err(Error::from(error)),
                _ => Err(ended()),
            }
        };
        tokio::try_join!(owner.settle(seen), confirmed)?;
        Ok(())
    }

    pub(crate) fn store_and_replica(&self) -> Result<(StoreRef<S>, Replica), WriteError> {
        let state = self.state.upgrade().ok_or(WriteError::EpochEnded)?;
        let replica = &state.replica;
        let store = state.store.for_primary(self.epoch, || replica.serving_epoch());
        Ok((store.ok_or(WriteError::EpochEnded)?, replica.clone()))
    }
}
