//! Which segments the group keeps: those that the archive or a listed server still needs, within
//! one budget.
//!
//! All of it is replicated, so every node holds the same files, and a server that is away is not
//! forgotten when the group restarts or changes its primary.
//!
//! When the budget is exhausted, the archive and the standbys are treated differently. Log that is
//! not archived has no other way into the archive, so the group stops receiving. A standby can
//! still catch up from its primary, so its log is trimmed, and [`Log::location_of`] reports that it
//! cannot take over.

use std::sync::Arc;

use super::group_log::{Log, Server};
use super::refusal::Refusal;
use super::retention::{LogLocation, Policy};
use crate::rules::Rule;

/// This fraction of the budget is kept even if no known consumer needs it. It is for consumers that
/// the group does not know about, such as `pg_receivewal` or a recent base backup.
const MARGIN_DIVISOR: u64 = 8;

/// The latest checkpoint of a primary.
#[derive(Clone, Copy)]
pub(crate) struct Checkpoint {
    pub(crate) record: u64,
    pub(crate) redo: u64,
}

impl Log {
    /// Returns the most log that the group holds. It is at least two segments, because only a
    /// finished one can be archived or trimmed.
    pub(crate) fn budget(&self) -> Option<u64> {
        let policy = self.retention.policy.as_ref()?;
        Some(policy.max_log_bytes.max(2 * self.source.system.segment_bytes))
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.retention.policy.as_ref().is_some_and(|policy| policy.has_archive)
    }

    pub(crate) const fn location_of(&self, position: u64) -> LogLocation {
        if position >= self.start {
            LogLocation::InGroup
        } else if position >= self.retention.kept_from {
            LogLocation::InArchive
        } else {
            LogLocation::Discarded
        }
    }

    /// Returns what a standby needs, or `None` if its position is not one in the group's log.
    ///
    /// A standby syncs its log before it replays it, and after a crash it recovers from its own
    /// files. But it always asks for the rest from the start of a segment.
    pub(crate) fn need_of_standby(&self, standby: &Server) -> Option<u64> {
        // The standby's log beyond the group's end may still be replaced by another timeline.
        let replayed = standby.flushed.min(self.end());
        if !standby.is_standby || self.compare_history(standby, replayed).is_err() {
            return None;
        }
        Some(standby.system.segment(replayed).start)
    }

    /// Returns what the source would need after a failover: `pg_rewind` rewinds it to the last
    /// checkpoint that it shares with the new primary. Only a checkpoint within the group's log is
    /// certain to be shared.
    pub(crate) fn need_of_source(&self, server: &Server, checkpoint: Checkpoint) -> Option<u64> {
        let is_shared = checkpoint.record < self.end()
            && self.compare_history(server, checkpoint.record + 1).is_ok();
        if server.address != self.source.address || !is_shared {
            return None;
        }
        Some(server.system.segment(checkpoint.redo).start.max(self.start))
    }

    /// Fails while the budget is used up. An unfinished record does not count, because one that is
    /// larger than the budget could otherwise never be finished.
    pub(super) fn check_budget(&self) -> Result<(), Refusal> {
        match self.budget() {
            Some(budget) if self.end() - self.start >= budget => {
                Err(Refusal::OverBudget { budget })
            }
            _ => Ok(()),
        }
    }

    /// Records a node's settings. The group keeps less only once all `members` agree, so that one
    /// node with an outdated file neither leaves a gap in the archive nor forgets a standby.
    pub(super) fn declare(&mut self, node: &str, own: &Policy, members: &[String]) {
        let declared = Arc::make_mut(&mut self.retention.declared);
        declared.retain(|member, _| members.contains(member));
        declared.insert(node.to_owned(), own.clone());

        let mut policy = own.clone();
        for other in declared.values() {
            policy.max_log_bytes = policy.max_log_bytes.max(other.max_log_bytes);
            policy.has_archive |= other.has_archive;
            policy.servers.extend(other.servers.iter().cloned());
        }

        let needs = &mut self.retention.needs;
        needs.retain(|server, _| policy.servers.contains(server));

        // A server that has never been seen may need the whole log.
        for server in &policy.servers {
            needs.entry(server.clone()).or_insert(self.start);
        }

        self.retention.policy = Some(policy);
        self.trim();
    }

    /// The needed position can also move backwards, for example when a standby is restored from a
    /// base backup.
    pub(super) fn record_need(&mut self, server: &str, from: u64) {
        if let Some(need) = self.retention.needs.get_mut(server) {
            *need = from;
        }
        self.trim();
    }

    pub(super) fn record_archived(&mut self, end: u64, timeline: u32) {
        self.archived = self.archived.max(end.min(self.end()));
        self.archived_timeline = self.archived_timeline.max(timeline);
        self.trim();
    }

    pub(super) fn trim(&mut self) {
        let Some(budget) = self.budget() else { return };
        let system = self.source.system;

        let mut wanted = self.end().saturating_sub(budget / MARGIN_DIVISOR);
        if Rule::KeepForStandbys.holds() {
            wanted = self.retention.needs.values().copied().fold(wanted, u64::min);
        }

        let affordable = self.end().checked_sub(budget).map_or(0, |over| system.segment(over).end);
        let mut keep_from = wanted.max(affordable);
        if self.has_archive() && Rule::KeepAcknowledged.holds() {
            keep_from = keep_from.min(self.archived);
        }
        self.start = self.start.max(system.segment(keep_from).start);
        debug_assert!(self.start <= self.end(), "an unfinished segment was trimmed");

        // An archive that is added later begins after this gap.
        if self.start > self.archived {
            self.archived = self.start;
            self.retention.kept_from = self.start;
        }
    }
}
