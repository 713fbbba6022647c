//! Which segments the group keeps: those that the archive or a listed server still needs, within
//! one budget.
//!
//! All of it is replicated, so every node holds the same files, and a server that is away is not
//! forgotten when the group restarts or changes its primary.
//!
//! When the budget is exhausted, the group trims what its archive has. Without an archive, it trims
//! what every listed server has. If that frees nothing, the group stops receiving, and commits
//! wait. With [`WhenFull::Discard`] it trims a standby's log instead, and [`Log::location_of`]
//! reports that the standby cannot take over.

use std::sync::Arc;

use super::group_log::{Log, Server};
use super::refusal::Refusal;
use super::retention::{LogLocation, Policy, WhenFull};
use super::state::Mode;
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

    /// Returns whether the group would stop receiving rather than trim log that a standby lacks. An
    /// observer never would, because it has no slot that keeps the rest on the primary.
    pub(crate) fn waits_for_standbys(&self, mode: Option<Mode>) -> bool {
        mode == Some(Mode::Protect)
            && !self.has_archive()
            && self.retention.when_full() == WhenFull::Wait
            && Rule::WaitForStandbys.holds()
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

    /// Returns whether recording this need would change nothing.
    pub(crate) fn has_need(&self, server: &str, from: u64) -> bool {
        let is_former_source = self.retention.waiting.former_sources.contains_key(server);
        self.retention.needs.get(server) == Some(&from) && !is_former_source
    }

    /// Returns the budget if it is used up. An unfinished record does not count, because one that
    /// is larger than the budget could otherwise never be finished.
    pub(super) fn exhausted_budget(&self) -> Option<u64> {
        self.budget().filter(|budget| self.end() - self.start >= *budget)
    }

    pub(super) fn check_budget(&self) -> Result<(), Refusal> {
        match self.exhausted_budget() {
            Some(budget) => Err(Refusal::OverBudget { budget }),
            None => Ok(()),
        }
    }

    /// Returns the servers that have to advance before the group receives more log.
    pub(crate) fn blocking_standbys(&self) -> impl Iterator<Item = &str> {
        let budget = self.exhausted_budget().filter(|_| !self.has_archive());
        self.lacks()
            .filter(move |(_, from)| {
                budget.is_some_and(|budget| self.end().saturating_sub(*from) >= budget)
            })
            .map(|(server, _)| server)
    }

    /// Returns each listed server that lacks log, with the start of the first such segment.
    ///
    /// The source lacks nothing, and must never block: its need advances only with a checkpoint
    /// that a full group would not receive. A former source needs that checkpoint too, but lacks
    /// only what came after it was replaced, so a failover does not begin with waiting commits.
    fn lacks(&self) -> impl Iterator<Item = (&str, u64)> {
        let former_sources = &self.retention.waiting.former_sources;
        let standbys =
            self.retention.needs.iter().filter(|(server, _)| **server != self.source.address);
        standbys
            .map(|(server, need)| (server.as_str(), *former_sources.get(server).unwrap_or(need)))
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

        let waiting = Arc::make_mut(&mut self.retention.waiting);
        waiting.choices.retain(|member, _| members.contains(member));
        waiting.former_sources.retain(|server, _| policy.servers.contains(server));

        self.retention.policy = Some(policy);
    }

    pub(super) fn record_choice(&mut self, node: &str, when_full: WhenFull) {
        Arc::make_mut(&mut self.retention.waiting).choices.insert(node.to_owned(), when_full);
    }

    /// Records how much of the log the source has, before `successor` replaces it.
    pub(super) fn record_succession(&mut self, successor: &str) {
        // A node that knows no choices would not record this, and its state would differ.
        if self.retention.waiting.choices.is_empty() || successor == self.source.address {
            return;
        }

        let replaced_in = self.source.system.segment(self.end()).start;
        let former_sources = &mut Arc::make_mut(&mut self.retention.waiting).former_sources;
        former_sources.insert(self.source.address.clone(), replaced_in);
        former_sources.remove(successor);
    }

    /// The needed position can also move backwards, for example when a standby is restored from a
    /// base backup.
    pub(super) fn record_need(&mut self, server: &str, from: u64) {
        if let Some(need) = self.retention.needs.get_mut(server) {
            *need = from;
        }
        Arc::make_mut(&mut self.retention.waiting).former_sources.remove(server);
    }

    pub(super) fn record_archived(&mut self, end: u64, timeline: u32) {
        self.archived = self.archived.max(end.min(self.end()));
        self.archived_timeline = self.archived_timeline.max(timeline);
    }

    pub(super) fn trim(&mut self, mode: Option<Mode>) {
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
        if self.waits_for_standbys(mode) {
            keep_from = self.lacks().map(|(_, from)| from).fold(keep_from, u64::min);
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
