//! The blocking API of a node, for threads without an async runtime.

use std::ops::RangeInclusive;

use outrigger_replica::ReadLevel;
use outrigger_wal::Lsn;

use super::{MemberKind, MemberStatus, Node, PrimaryGuard, WriteError, WriteOptions, Written};
use crate::error::Error;
use crate::handle::Blocking;
use crate::node_core::{Failure, NewGeneration};
use crate::state_machine::ReplicatedState;

impl<S: ReplicatedState> Node<S> {
    /// Returns the blocking API of this node, for threads without an async runtime.
    pub const fn blocking(&self) -> Blocking<&Self> {
        Blocking(self)
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.shared.control.handle().block_on(future)
    }
}

impl<S: ReplicatedState> Blocking<&Node<S>> {
    /// As [`Node::init`].
    pub fn init(self) -> Result<(), Error> {
        self.0.block_on(self.0.init())
    }

    /// As [`Node::write`].
    pub fn write(self, command: S::Command) -> Result<S::Reply, WriteError> {
        self.0.block_on(self.0.write(command))
    }

    /// As [`Node::write_with`].
    pub fn write_with(
        self,
        command: S::Command,
        options: WriteOptions,
    ) -> Result<Written<S::Reply>, WriteError> {
        self.0.block_on(self.0.write_with(command, options))
    }

    /// As [`Node::new_session`].
    pub fn new_session(self) -> Result<u128, Error> {
        self.0.block_on(self.0.new_session())
    }

    /// As [`Node::read`].
    pub fn read<T>(self, level: ReadLevel, look: impl FnOnce(&S::View) -> T) -> Result<T, Error> {
        self.0.handle().blocking().read(level, look)
    }

    /// As [`Node::changed`].
    pub fn changed(self, seen: Lsn) -> Result<Lsn, Error> {
        self.0.block_on(self.0.changed(seen))
    }

    /// As [`Node::log_range`].
    pub fn log_range(self) -> Result<RangeInclusive<Lsn>, Error> {
        self.0.block_on(self.0.log_range())
    }

    /// As [`Node::primary`].
    pub fn primary(self) -> Result<PrimaryGuard<S>, Error> {
        self.0.block_on(self.0.primary())
    }

    /// As [`Node::members`].
    #[must_use]
    pub fn members(self) -> Vec<MemberStatus> {
        self.0.block_on(self.0.members())
    }

    /// As [`Node::add_node`].
    pub fn add_node(self, address: impl Into<String>, kind: MemberKind) -> Result<(), WriteError> {
        self.0.block_on(self.0.add_node(address, kind))
    }

    /// As [`Node::remove_node`].
    pub fn remove_node(self, address: impl Into<String>) -> Result<(), WriteError> {
        self.0.block_on(self.0.remove_node(address))
    }

    /// As [`Node::switch_over`].
    pub fn switch_over(self, address: &str) -> Result<(), Error> {
        self.0.block_on(self.0.switch_over(address))
    }

    /// As [`Node::force_primary`].
    pub fn force_primary(
        self,
        lost: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<NewGeneration, Error> {
        self.0.block_on(self.0.force_primary(lost))
    }

    /// As [`Node::take_snapshot`].
    pub fn take_snapshot(self) -> Result<(), Error> {
        self.0.block_on(self.0.take_snapshot())
    }

    /// As [`Node::create_restore_point`].
    ///
    /// Needs the feature `archive`.
    #[cfg(feature = "archive")]
    pub fn create_restore_point(self, name: impl Into<String>) -> Result<(), Error> {
        self.0.block_on(self.0.create_restore_point(name))
    }

    /// As [`Node::failed`].
    pub fn failed(self) -> Failure {
        self.0.block_on(self.0.failed())
    }

    /// As [`Node::shutdown`].
    pub fn shutdown(self) -> Result<(), Error> {
        self.0.block_on(self.0.clone().shutdown())
    }
}
