//! What a process reports about itself: its health, and on a coordinator the cluster's state.
//!
//! The main loop of the process leaves a report here once a second. So a reader causes no work in
//! that loop, and still gets an answer if the loop hangs.

mod agent;
mod replica;

use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger_node::internals::HANG_LIMIT;
use parking_lot::Mutex;

use crate::admin::{ClusterState, Diagnostics};
use crate::catalog::tables::{Dbid, HistoryEntry};
use crate::failover::readiness::WaitReason;

pub(crate) use self::agent::report_agent;
pub(crate) use self::replica::ReplicaReporter;

/// The number of history entries in a [`ClusterReport`].
pub const HISTORY_ENTRIES: u16 = 200;
/// The time between two reports.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

static LATEST: Mutex<Option<Report>> = Mutex::new(None);

/// Why a process does not do its work.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Unhealthy {
    /// It has not reported yet.
    #[error("the process is starting")]
    Starting,
    /// Its reports have stopped.
    #[error("the process hangs, or is stopping")]
    Hanging,
    /// Its replica is unhealthy.
    #[error(transparent)]
    Replica(outrigger_node::Unhealthy),
    /// Its replica has waited without progress from one report to the next.
    #[doc(hidden)]
    #[error("the replica is not ready: {0}")]
    NotReady(WaitReason),
    /// A child of this agent should run, and has exited.
    #[doc(hidden)]
    #[error("the process of dbid {0} has exited")]
    ChildExited(Dbid),
    /// This agent cannot load the certificate files of its host again, for this reason.
    #[error("the certificate files cannot be reloaded: {0}")]
    CertificateFiles(String),
}

/// What a replica of the catalog knows about the cluster.
#[derive(Debug)]
#[expect(missing_docs, reason = "internal")]
pub enum ClusterReport {
    /// This process is the coordinator.
    Active {
        at: Instant,
        state: Box<ClusterState>,
        /// Since when something is wrong, and why.
        diagnostics: Diagnostics,
        /// The latest entries, the oldest first.
        history: Vec<HistoryEntry>,
    },
    /// Another process is the coordinator.
    Standby {
        /// Its first address.
        coordinator: String,
        /// Whether this process has heard from it lately.
        is_heard: bool,
        own_address: String,
        cluster_name: String,
    },
}

#[derive(Clone, Debug)]
struct Report {
    at: Instant,
    health: Result<(), Unhealthy>,
    cluster: Option<Arc<ClusterReport>>,
}

/// Checks that this process does its work, from a report that is renewed once a second.
///
/// # Errors
/// The reason why a readiness probe should fail.
pub fn process_health() -> Result<(), Unhealthy> {
    current(LATEST.lock().clone(), Instant::now())?.health
}

/// Returns what this process knows about the cluster. An outdated report is never returned.
#[must_use]
pub fn cluster_report() -> Option<Arc<ClusterReport>> {
    current(LATEST.lock().clone(), Instant::now()).ok()?.cluster
}

fn publish(health: Result<(), Unhealthy>, cluster: Option<ClusterReport>) {
    *LATEST.lock() = Some(Report { at: Instant::now(), health, cluster: cluster.map(Arc::new) });
}

fn current(latest: Option<Report>, now: Instant) -> Result<Report, Unhealthy> {
    let report = latest.ok_or(Unhealthy::Starting)?;
    if now.duration_since(report.at) > HANG_LIMIT { Err(Unhealthy::Hanging) } else { Ok(report) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_healthy_only_while_it_reports() {
        let at = Instant::now();
        let report = Some(Report { at, health: Ok(()), cluster: None });
        assert_eq!(current(None, at).err(), Some(Unhealthy::Starting));
        assert_eq!(current(report.clone(), at + INTERVAL * 2).err(), None);
        assert_eq!(current(report, at + HANG_LIMIT * 2).err(), Some(Unhealthy::Hanging));
    }
}
