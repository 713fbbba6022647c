//! Health and metrics of a process with a replica: an instance, the coordinator or the standby.

use std::time::Instant;

use metrics::{counter, gauge};
use outrigger_node::internals::ReplicaHost;
use outrigger_replica::Status;
use outrigger_wal::Lsn;

use super::{ClusterReport, INTERVAL, Unhealthy, publish};
use crate::failover::readiness::{Readiness, WaitReason, store_position};

/// The source of the reports about one replica.
#[derive(Debug)]
pub(crate) struct ReplicaReporter {
    due_at: Instant,
    /// How many steps the replica had taken at the last report.
    ticks: Option<u64>,
    /// Where the replica waited at the last report.
    waited_at: Option<Lsn>,
}

impl ReplicaReporter {
    pub(crate) fn new() -> Self {
        // Prometheus sees the first increase only of a counter that it has seen at 0.
        counter!("outrigger_replica_repaired_ranges_total").increment(0);
        counter!("outrigger_wal_scrub_corrupt_ranges_total").increment(0);
        Self { due_at: Instant::now(), ticks: None, waited_at: None }
    }

    /// Reports the replica, unless it hangs.
    pub(crate) fn report(
        &mut self,
        host: &ReplicaHost,
        status: &Status,
        cluster: Option<ClusterReport>,
    ) {
        self.due_at = Instant::now() + INTERVAL;

        // If the replica has taken no step, the last report is left to expire, and the process
        // counts as hanging.
        if self.ticks.replace(status.ticks) == Some(status.ticks) {
            return;
        }

        gauge!("outrigger_replica_disk_wait_seconds").set(host.disk_wait(status));
        counter!("outrigger_replica_promotions_total").absolute(status.counters.promotions);
        counter!("outrigger_replica_in_sync_exits_total").absolute(status.counters.in_sync_exits);

        // What the replica waits for says more than that it does not serve, but less than a fault.
        let health = match (host.health(status), self.lasting_wait(status)) {
            (Ok(()) | Err(outrigger_node::Unhealthy::NotServing), Some(reason)) => {
                Err(Unhealthy::NotReady(reason))
            }
            (health, _) => health.map_err(Unhealthy::Replica),
        };
        publish(health, cluster);
    }

    /// Returns what the replica waits for, if it has made no progress since the last report.
    fn lasting_wait(&mut self, status: &Status) -> Option<WaitReason> {
        let readiness = Readiness::of(status);
        let waits_at = readiness.waits_at(status.commit, store_position(status));
        let waited_at = std::mem::replace(&mut self.waited_at, waits_at);
        readiness.waits_for.filter(|_| waited_at == waits_at)
    }

    pub(crate) fn is_due(&self) -> bool {
        Instant::now() >= self.due_at
    }
}
