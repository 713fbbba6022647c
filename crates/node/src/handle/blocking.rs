//! Blocking variants of the async API, for threads without an async runtime.

use std::ops::RangeInclusive;

use outrigger_replica::{ReadLevel, StateStore};
use outrigger_wal::Lsn;

use super::{PrimaryGuard, StateHandle, WriteOptions, Written};
use crate::{ChangeFeed, Engine, Error, ReplicatedState, WriteError};

/// A view of a [`Node`](crate::Node), a [`StateHandle`], a [`PrimaryGuard`] or a
/// [`ChangeFeed`] whose methods block the thread.
/// They have the names, the results and the errors of the async ones.
///
/// ```
/// # use outrigger_node::{Node, NodeConfig, StateMachine};
/// # fn run<S: StateMachine>(config: NodeConfig, command: S::Command)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::<S>::open_blocking(config)?;
/// let reply = node.blocking().write(command)?;
/// # Ok(()) }
/// ```
///
/// # Panics
/// Every method panics if it is called in an async task.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Blocking<H>(pub(crate) H);

impl<S: ReplicatedState> StateHandle<S> {
    /// Returns the view of this handle for threads without an async runtime.
    pub const fn blocking(&self) -> Blocking<&Self> {
        Blocking(self)
    }

    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.owner.runtime().block_on(future)
    }
}

impl<S: ReplicatedState> Blocking<&StateHandle<S>> {
    /// As [`StateHandle::read`].
    pub fn read<T>(self, level: ReadLevel, look: impl FnOnce(&S::View) -> T) -> Result<T, Error> {
        let (found, seen) = match self.0.look_at_once(level, look) {
            Ok(looked) => looked?,
            // Within `block_on`, a task that `look` spawns would run on the node's thread.
            Err(look) => self.0.block_on(self.0.readable(level))?.look(look)?,
        };
        self.0.block_on(self.0.owner.settle(seen))?;
        Ok(found)
    }

    /// As [`StateHandle::new_session`].
    pub fn new_session(self) -> Result<u128, Error> {
        self.0.block_on(self.0.new_session())
    }

    /// As [`StateHandle::changed`].
    pub fn changed(self, seen: Lsn) -> Result<Lsn, Error> {
        self.0.block_on(self.0.changed(seen))
    }

    /// As [`StateHandle::log_range`].
    pub fn log_range(self) -> Result<RangeInclusive<Lsn>, Error> {
        self.0.block_on(self.0.log_range())
    }

    /// As [`StateHandle::primary`].
    pub fn primary(self) -> Result<PrimaryGuard<S>, Error> {
        self.0.block_on(self.0.primary())
    }
}

impl<S: ReplicatedState> PrimaryGuard<S> {
    /// Returns the view of this guard for threads without an async runtime.
    pub const fn blocking(&self) -> Blocking<&Self> {
        Blocking(self)
    }
}

impl<S: ReplicatedState> Blocking<&PrimaryGuard<S>> {
    /// As [`PrimaryGuard::write`].
    pub fn write(self, command: S::Command) -> Result<S::Reply, WriteError> {
        self.0.handle.block_on(self.0.write(command))
    }

    /// As [`PrimaryGuard::write_with`].
    pub fn write_with(
        self,
        command: S::Command,
        options: WriteOptions,
    ) -> Result<Written<S::Reply>, WriteError> {
        self.0.handle.block_on(self.0.write_with(command, options))
    }

    /// As [`PrimaryGuard::ended`].
    pub fn ended(self) {
        self.0.handle.block_on(self.0.ended());
    }
}

impl<S: StateStore + 'static> Blocking<&PrimaryGuard<Engine<S>>> {
    /// As [`PrimaryGuard::confirm_read`].
    pub fn confirm_read(self) -> Result<(), Error> {
        self.0.handle.block_on(self.0.confirm_read())
    }
}

impl<S: ReplicatedState> ChangeFeed<S> {
    /// Returns the blocking API of this feed, for threads without an async runtime.
    pub const fn blocking(&mut self) -> Blocking<&mut Self> {
        Blocking(self)
    }
}

impl<S: ReplicatedState> Blocking<&mut ChangeFeed<S>> {
    /// As [`ChangeFeed::recv`].
    pub fn recv(&mut self) -> Result<(Lsn, S::Change), Error> {
        self.0.runtime().clone().block_on(self.0.recv())
    }
}
