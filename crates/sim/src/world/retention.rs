//! A state that retains log by its own commands, and the check that every replica keeps that log.
//!
//! Some records count as such commands, depending on their digests. Each names an LSN somewhere
//! before itself, or none, so the retained log grows and shrinks all the time.

use outrigger_replica::internals::ReplicaCore;
use outrigger_wal::Lsn;

use super::node::SEGMENT_BYTES;
use super::{ControlPlane, World};

/// One in this many records is a command.
const RECORDS_PER_COMMAND: u64 = 8;
/// One in this many commands releases the whole log.
const COMMANDS_PER_RELEASE: u64 = 3;
/// How far before itself a command retains the log at most, in bytes.
const MAX_RETAINED_BYTES: u64 = 4 * SEGMENT_BYTES;

/// What a state has named at an applied LSN.
#[derive(Clone, Copy, Default)]
pub(super) struct Named {
    at: Lsn,
    from: Option<Lsn>,
}

impl<C: ControlPlane> World<C> {
    /// Tells the core of a node what its store names now, as the runtime does.
    pub(super) fn report_retention(&mut self, node: usize) {
        if !self.plan.state_retains_log {
            return;
        }

        let node = &mut self.nodes[node];
        let mut commands = node.store.records.iter();
        let latest = commands.rfind(|(_, digest)| digest.is_multiple_of(RECORDS_PER_COMMAND));
        let from = latest
            .filter(|(_, digest)| !digest.is_multiple_of(COMMANDS_PER_RELEASE))
            .map(|(lsn, digest)| Lsn(lsn.0.saturating_sub((digest >> 8) % MAX_RETAINED_BYTES)));

        let at = node.store.applied();
        if at >= node.store.furthest_named.at {
            node.store.furthest_named = Named { at, from };
        }
        if let Some(process) = &mut node.process {
            process.core.set_state_retention(from);
        }
    }

    /// Checks that a step has recycled no log that the state retains. `start` is where the log began
    /// before that step.
    pub(super) fn check_recycling(&mut self, node: usize, start: Lsn) {
        let Some(log) = self.core(node).map(ReplicaCore::log) else { return };
        let new_start = log.start();

        // A fault may have taken log that the store had applied, and its commands with it.
        if log.end() < self.nodes[node].store.furthest_named.at {
            self.nodes[node].store.furthest_named = Named::default();
        }

        if new_start > start {
            self.check_retained(node, new_start, "has recycled");
        }
    }

    /// Checks that the log of `node` from `from` on includes all that its state retains.
    pub(super) fn check_retained(&mut self, node: usize, from: Lsn, deed: &str) {
        let Some(named) = self.nodes[node].store.furthest_named.from else { return };
        let Some(log) = self.core(node).map(ReplicaCore::log) else { return };

        let oldest = Lsn(log.end().0.saturating_sub(self.plan.core.slots.max_bytes));
        self.stats.retained_logs += 1;
        if from > named.max(oldest) {
            self.record_violation(format!(
                "node {node} {deed} the log before {from}, but its state retains it from {named}"
            ));
        }
    }
}
