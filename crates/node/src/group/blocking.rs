//! The methods of a node for threads without an async runtime.

use outrigger_replica::{ReadLevel, ReadToken};
use outrigger_wal::Lsn;

use super::{MemberKind, MemberStatus, Node, PrimaryGuard, WriteError};
use crate::error::Error;
use crate::node_core::{Failure, NewGeneration};
use crate::state_machine::ReplicatedState;

/// Each of these blocks the thread, and has the errors of its async twin.
///
/// # Panics
/// If it is called in an async task.
impl<S: ReplicatedState> Node<S> {
    /// As [`Node::init`].
    pub fn init_blocking(&self) -> Result<(), Error> {
        self.block_on(self.init())
    }

    /// As [`Node::write`].
    pub fn write_blocking(&self, command: S::Command) -> Result<S::Reply, WriteError> {
        self.block_on(self.write(command))
    }

    /// As [`Node::write_with_token`].
    pub fn write_with_token_blocking(
        &self,
        command: S::Command,
    ) -> Result<(S::Reply, ReadToken), WriteError> {
        self.block_on(self.write_with_token(command))
    }

    /// As [`Node::write_once_with_token`].
    pub fn write_once_with_token_blocking(
        &self,
        session: u128,
        sequence: u64,
        command: S::Command,
    ) -> Result<(S::Reply, ReadToken), WriteError> {
        self.block_on(self.write_once_with_token(session, sequence, command))
    }

    /// As [`Node::write_once`].
    pub fn write_once_blocking(
        &self,
        session: u128,
        sequence: u64,
        command: S::Command,
    ) -> Result<S::Reply, WriteError> {
        self.block_on(self.write_once(session, sequence, command))
    }

    /// As [`Node::read`].
    pub fn read_blocking<T>(
        &self,
        level: ReadLevel,
        look: impl FnOnce(&S::View) -> T,
    ) -> Result<T, Error> {
        self.block_on(self.read(level, look))
    }

    /// As [`Node::add_node`].
    pub fn add_node_blocking(
        &self,
        address: impl Into<String>,
        kind: MemberKind,
    ) -> Result<(), WriteError> {
        self.block_on(self.add_node(address, kind))
    }

    /// As [`Node::members`].
    #[must_use]
    pub fn members_blocking(&self) -> Vec<MemberStatus> {
        self.block_on(self.members())
    }

    /// As [`Node::switch_over`].
    pub fn switch_over_blocking(&self, address: &str) -> Result<(), Error> {
        self.block_on(self.switch_over(address))
    }

    /// As [`Node::remove_node`].
    pub fn remove_node_blocking(&self, address: impl Into<String>) -> Result<(), WriteError> {
        self.block_on(self.remove_node(address))
    }

    /// As [`Node::force_primary`].
    pub fn force_primary_blocking(
        &self,
        lost: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<NewGeneration, Error> {
        self.block_on(self.force_primary(lost))
    }

    /// As [`Node::take_snapshot`].
    pub fn take_snapshot_blocking(&self) -> Result<(), Error> {
        self.block_on(self.take_snapshot())
    }

    /// As [`Node::changed`].
    pub fn changed_blocking(&self, seen: Lsn) -> Result<Lsn, Error> {
        self.block_on(self.changed(seen))
    }

    /// As [`Node::primary`].
    pub fn primary_blocking(&self) -> Result<PrimaryGuard<S>, Error> {
        self.block_on(self.primary())
    }

    /// As [`Node::failed`].
    pub fn failed_blocking(&self) -> Failure {
        self.block_on(self.failed())
    }

    /// As [`Node::shutdown`].
    pub fn shutdown_blocking(self) -> Result<(), Error> {
        // This handle keeps the node's runtime alive until the shutdown has ended.
        self.block_on(self.clone().shutdown())
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.shared.control.handle().block_on(future)
    }
}
