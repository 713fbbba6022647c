//! What one node has seen of the servers' settings since it started.
//!
//! The replicated guarantee only reflects the latest report. The absence of a recorded withdrawal
//! proves nothing about a period in which no node was running, or in which the source rejected all
//! of them. `take-over` therefore also needs a node that has observed the source throughout.
//! Observations are deliberately kept in memory, because a restart interrupts them.
//!
//! A server that does not answer keeps its last observation, because it cannot be told apart from a
//! dead one.

use std::collections::BTreeMap;

use super::group_log::{Log, Server};
use super::guarantee::CommitGuarantee;
use super::refusal::Refusal;
use crate::rules::Rule;

/// An address, a system id and a timeline. Including the timeline discards observations from before
/// a promotion.
type Key = (String, u64, u32);

/// For each server, the position since which its commits have waited for the group, or the reason
/// why they do not.
#[derive(Default)]
pub(crate) struct Observations(BTreeMap<Key, Result<u64, CommitGuarantee>>);

fn key(server: &Server) -> Key {
    (server.address.clone(), server.system.id, server.history.timeline())
}

impl Observations {
    /// Records that a server gave `guarantee` when its log ended at `flushed`.
    pub(crate) fn record(&mut self, server: &Server, guarantee: &CommitGuarantee, flushed: u64) {
        let since = match self.0.get(&key(server)) {
            _ if !guarantee.is_given() => Err(guarantee.clone()),
            Some(Ok(earlier)) => Ok(flushed.min(*earlier)),
            _ => Ok(flushed),
        };
        self.0.insert(key(server), since);
    }

    /// Records a server that was asked after `log` was read, and returns whether it is the source.
    /// A backup that was restored at that address is not, if it lacks some of the log.
    ///
    /// Patroni restarts a primary as a standby after a power cut. Unlike a rebuilt server, such a
    /// standby still has the group's slot, because backups omit slots. A slot can be recreated,
    /// however, so this never strengthens an earlier observation.
    pub(crate) fn record_server(&mut self, server: &Server, has_slot: bool, log: &Log) -> bool {
        let is_rebuilt = server.is_standby && !has_slot;
        if key(server) != key(&log.source)
            || is_rebuilt
            || log.compare_history(server, log.end()).is_err()
        {
            return false;
        }

        if server.is_standby && server.guarantee.is_given() {
            self.0.entry(key(server)).or_insert(Ok(server.flushed));
        } else {
            self.record(server, &server.guarantee, server.flushed);
        }
        true
    }

    /// Returns the position since which this node has seen the source wait for the group.
    pub(crate) fn watched_from(&self, log: &Log) -> Result<u64, Refusal> {
        match self.0.get(&key(&log.source)) {
            _ if !Rule::Watched.holds() => Ok(0),
            Some(since) => since.clone().map_err(Refusal::NoGuarantee),
            None => Err(Refusal::Unwatched),
        }
    }
}
