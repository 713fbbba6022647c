//! Tracks an epoch's progress for writers that wait at the sync levels `Local`, `Received` or
//! `Applied`.
//!
//! Mirrors report their durable LSN unprompted. To get timely reports of the received and applied
//! LSNs, the primary has to request them in a `Commit` message. It does so only while a writer
//! waits at such a level, so ordinary commits cost no extra messages. These levels never affect the
//! commit LSN.

use outrigger_net::ShardConfig;
use outrigger_wal::Lsn;

use super::output::Output;
use super::peers::Peers;

/// Progress that a writer waits for, like PostgreSQL's `synchronous_commit`. The configuration of
/// the acting primary determines the members. In a pair, a majority of them is both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum SyncLevel {
    /// Durable on the primary. A failover may lose the write.
    Local,
    /// Durable on the primary and received by a majority of the members, in memory. A failover
    /// loses the write only if those crashed too before the write was durable there.
    Received,
    /// Committed: durable on a majority of the members, and part of every later primary's log. This
    /// is the default.
    #[default]
    Durable,
    /// Committed and applied on a majority of the members. In a pair, later reads on the mirror see
    /// the write.
    Applied,
}

/// LSNs by sync level: either reached, or awaited by writers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Levels {
    /// [`SyncLevel::Local`].
    pub local: Lsn,
    /// [`SyncLevel::Received`].
    pub received: Lsn,
    /// [`SyncLevel::Applied`].
    pub applied: Lsn,
}

impl Levels {
    const fn mark_mut(&mut self, level: SyncLevel) -> Option<&mut Lsn> {
        match level {
            SyncLevel::Local => Some(&mut self.local),
            SyncLevel::Received => Some(&mut self.received),
            // The commit LSN has its own watermark.
            SyncLevel::Durable => None,
            SyncLevel::Applied => Some(&mut self.applied),
        }
    }

    const fn covers(&self, wanted: &Self) -> bool {
        self.local.0 >= wanted.local.0
            && self.received.0 >= wanted.received.0
            && self.applied.0 >= wanted.applied.0
    }
}

/// Progress of an epoch at the levels that writers wait for.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct LevelProgress {
    awaited: Levels,
    reached: Levels,
}

impl LevelProgress {
    /// Returns the LSN reached at each level, as far as writers have waited for it.
    pub(super) const fn reached(&self) -> Levels {
        self.reached
    }

    /// Returns whether a writer waits for records beyond `applied` to be applied.
    pub(super) fn awaits_applied(&self, applied: Lsn) -> bool {
        self.awaited.applied > applied
    }

    /// Records that a writer waits for `end` at this level.
    pub(super) fn on_await(&mut self, level: SyncLevel, end: Lsn) {
        if let Some(awaited) = self.awaited.mark_mut(level) {
            *awaited = end.max(*awaited);
        }
    }

    /// Updates the reached levels and asks mirrors that have not reported yet. `own` is the
    /// progress of this replica.
    pub(super) fn poll(
        &mut self,
        config: &ShardConfig,
        peers: &mut Peers,
        own: Levels,
        output: &mut Output<'_>,
    ) {
        if self.reached.covers(&self.awaited) {
            return;
        }
        let reached = peers.reached_levels(config, &self.awaited, own, output);
        self.reached.local = self.reached.local.max(reached.local);
        self.reached.received = self.reached.received.max(reached.received);
        self.reached.applied = self.reached.applied.max(reached.applied);
    }
}
