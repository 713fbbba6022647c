//! The interface to the replica that is archived.

use outrigger_replica::{Identity, Snapshot, StateStore};
use outrigger_wal::{Block, Lsn};

use crate::error::Result;
use crate::target::Time;
use crate::timeline::Position;

/// The log and the role of a replica at one moment.
#[derive(Clone, Copy, Debug)]
pub struct View {
    /// The oldest LSN that is not recycled.
    pub start: Lsn,
    /// The commit LSN, as far as the replica knows it and holds the log.
    pub commit: Lsn,
    /// The store may already contain parts of the records up to this LSN, because before a restart
    /// the replica knew of later commits than it does now.
    pub fuzzy_until: Lsn,
    /// Whether it should upload: it is the first mirror in sync, or a primary without one.
    pub is_preferred: bool,
    /// The epoch that began with the last accepted loss of data; 0 if there was none.
    pub accepted_loss_epoch: u64,
}

/// A replica, with the clock of its host.
pub trait Source {
    /// Returns the ids of the replica and of its log.
    fn identity(&self) -> Identity;

    /// Reads the wall clock.
    fn now(&self) -> Time;

    /// Returns the present extent of the replica's log, and its role.
    fn view(&self) -> View;

    /// Returns the position at a committed LSN, as far as the epoch table goes back.
    fn position(&self, lsn: Lsn) -> Option<Position>;

    /// Returns a position after all commits so far. Only a primary that is not deposed has one.
    fn confirm(&self) -> Option<Position>;

    /// Returns the committed block at `from`, and some of those after it that end by `to`.
    fn blocks(&self, from: Lsn, to: Lsn) -> Result<Vec<Block>>;

    /// Retains the log from this LSN on, within the limits of a replication slot.
    fn retain(&self, from: Lsn);

    fn store(&self) -> &dyn StateStore;

    fn checkpoint(&self) -> Result<()> {
        self.store().checkpoint()?;
        Ok(())
    }

    fn snapshot(&self) -> Result<Snapshot> {
        Ok(self.store().snapshot()?)
    }
}
