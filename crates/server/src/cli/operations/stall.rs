//! Decides when a command stops following an operation that has no outcome yet.
//!
//! A recovery may take hours, so no limit applies to the operation as a whole. The command gives up
//! when nothing has moved for a while, and sooner if only an administrator can remove the causes of
//! all waits. The operation itself goes on either way.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_cluster::internals::admin::{OperationId, OperationState};
use tokio::time::Instant;

/// How long to follow an operation that waits only for an administrator. That is long enough for an
/// agent that was just started to connect, and for the coordinator to try another way of recovery.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);

/// How far an operation has come. Comparing two positions shows only whether it has moved.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    operation: OperationId,
    completed_steps: u32,
    waits: usize,
    /// The sum of the positions of all waits.
    within_step: u64,
}

pub(super) struct StallDetector {
    /// Every position so far. A process that exits again and again returns to positions that it has
    /// had, which is no progress.
    seen: BTreeSet<Position>,
    progressed_at: Instant,
    /// Since when every answer has shown only waits for an administrator.
    blocked_since: Option<Instant>,
}

impl StallDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self { seen: BTreeSet::new(), progressed_at: now, blocked_since: None }
    }

    /// Takes the latest state of an operation. `id` is the operation that is followed from now on.
    pub(super) fn observe(&mut self, now: Instant, id: OperationId, operation: &OperationState) {
        let waits = &operation.waits;
        let position = Position {
            operation: id,
            completed_steps: operation.completed_steps,
            waits: waits.len(),
            within_step: waits.iter().map(|wait| wait.position).fold(0, u64::wrapping_add),
        };
        if self.seen.insert(position) {
            self.progressed_at = now;
        }

        let is_blocked = !waits.is_empty() && waits.iter().all(|wait| wait.is_blocked);
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(now));
    }

    /// Notes that the state of the operation could not be read.
    pub(super) const fn observe_error(&mut self) {
        self.blocked_since = None;
    }

    /// Returns whether to give up. `limit` is how long the operation may stand still.
    pub(super) fn has_stalled(&self, now: Instant, limit: Duration) -> bool {
        let is_blocked = self
            .blocked_since
            .is_some_and(|since| now - since.max(self.progressed_at) >= BLOCKED_TIMEOUT);
        is_blocked || now - self.progressed_at >= limit
    }
}
