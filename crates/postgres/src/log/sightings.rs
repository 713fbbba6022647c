//! What one node has seen of the servers' settings since it started.
//!
//! The replicated promise is only the latest news. That no withdrawal was recorded proves nothing
//! about a time in which no node ran, or in which the source rejected them all. So `take-over` also
//! needs a node that has been watching. This is kept in memory on purpose: a restart is such a gap.
//!
//! A server that does not answer leaves a sighting as it is, because it looks like a dead one.

use std::collections::BTreeMap;

use super::group_log::{Log, Server};
use super::promise::Promise;
use super::refusal::Refusal;
use crate::rules::Rule;

/// For each address, the position since which that server waits for the group, or why it does not.
#[derive(Default)]
pub(crate) struct Sightings(BTreeMap<String, Result<u64, Promise>>);

impl Sightings {
    /// Records that a server gave `promise` when its log ended at `flushed`.
    pub(crate) fn record(&mut self, address: &str, promise: &Promise, flushed: u64) {
        let since = match self.0.get(address) {
            _ if !promise.is_given() => Err(promise.clone()),
            Some(Ok(earlier)) => Ok(flushed.min(*earlier)),
            _ => Ok(flushed),
        };
        self.0.insert(address.to_owned(), since);
    }

    /// Records a server that was asked after `log` was read, unless it lacks some of that log, as a
    /// backup does that was restored at the source's address.
    ///
    /// A standby counts, because Patroni restarts a primary as one after a power cut.
    pub(crate) fn record_server(&mut self, server: &Server, log: &Log) {
        if log.compare_history(server, log.end()).is_ok() {
            self.record(&server.address, &server.promise, server.flushed);
        }
    }

    /// Returns the position since which this node has seen the source wait for the group.
    pub(crate) fn watched_from(&self, log: &Log) -> Result<u64, Refusal> {
        match self.0.get(&log.source.address) {
            _ if !Rule::Watched.holds() => Ok(0),
            Some(since) => since.clone().map_err(Refusal::NoPromise),
            None => Err(Refusal::Unwatched),
        }
    }
}
