//! What a state on disk adds to a simulated store: a schema, and commands that can fail.
//!
//! The store itself keeps applying rows. A migration or a bad command is an ordinary record at which
//! the store is held up, so that the nodes' cores see what they would see of a real database.

use outrigger_node::internals::node_core::SkipRecord;
use outrigger_node::internals::{CommandId, FailedCommand};
use outrigger_node::{NodeStatus, StateMismatch};
use outrigger_replica::CommitStatus;
use outrigger_replica::internals::{ReplicaCore, commit_status};
use outrigger_wal::{Epoch, Lsn, Micros};

use super::GroupSim;
use super::failing_commands::BadCommand;
use super::migrations::Release;

#[derive(Default)]
pub(super) struct Databases {
    pub(super) release: Option<Release>,
    pub(super) bad_command: Option<BadCommand>,
}

/// The program and the database of one node.
#[derive(Default)]
pub(super) struct Database {
    /// The number of migrations that its program has.
    pub(super) listed: u32,
    pub(super) state_version: u32,
    pub(super) converted_at: Option<Lsn>,
    /// The schema version up to which its local migrations are done.
    pub(super) local_done: u32,
    /// The migration that it runs, and when that ends.
    pub(super) running: Option<(u32, Micros)>,
    /// Whether the bad command succeeds in its program.
    pub(super) is_corrected: bool,
    pub(super) skips: SkipRecord,
    pub(super) held: Option<CommandId>,
    pub(super) failed: Option<FailedCommand>,
}

impl Database {
    /// Forgets what only a process knows.
    pub(super) fn restart(&mut self) {
        self.held = self.skips.promise();
        self.reopen();
    }

    /// Forgets what only an open store knows.
    pub(super) fn reopen(&mut self) {
        self.running = None;
        self.failed = None;
    }
}

/// A record that a primary has appended, and that a failover may lose.
#[derive(Clone, Copy)]
pub(super) struct Appended {
    pub(super) epoch: Epoch,
    pub(super) end: Lsn,
}

impl GroupSim {
    /// Returns whether a store that applies the log up to `to` meets this record.
    pub(super) fn meets(&self, node: usize, to: Lsn, Appended { epoch, end }: Appended) -> bool {
        let is_in_log = |core: &ReplicaCore| {
            commit_status(core.log().epochs(), core.commit(), epoch, end) == CommitStatus::Committed
        };
        self.nodes[node].store.applied() < end
            && end <= to
            && self.core(node).is_some_and(is_in_log)
    }

    pub(super) fn on_database_copied(&mut self, node: usize, source: usize) {
        let Database { state_version, converted_at, local_done, .. } =
            self.control.nodes[source].database;
        let applied = self.nodes[node].store.applied();

        let copy = &mut self.control.nodes[node].database;
        self.stats.converted_stores += u64::from(copy.converted_at != converted_at);
        copy.converted_at =
            if state_version < copy.state_version { Some(applied) } else { converted_at };
        copy.local_done = local_done;
    }

    /// Returns whether a rolling upgrade has to wait. A node with a wrong state may never be ready.
    pub(super) fn has_starting_node(&self) -> bool {
        let has_started = |status: &NodeStatus| match status.state_mismatch {
            None | Some(StateMismatch::Converted { .. }) => status.readiness.is_ready(),
            Some(_) => true,
        };
        !self
            .present_nodes()
            .all(|node| self.node_core(node).is_some_and(|it| has_started(it.status())))
    }
}
