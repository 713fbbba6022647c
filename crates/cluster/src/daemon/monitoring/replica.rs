//! Health and metrics of a process with a replica: an instance, the coordinator or the standby.

use std::time::Instant;

use metrics::{counter, gauge};
use outrigger_node::ReplicaHost;
use outrigger_replica::Status;

use super::{ClusterReport, INTERVAL, Unhealthy, publish};

/// The source of the reports about one replica.
#[derive(Debug)]
pub(crate) struct ReplicaReporter {
    due_at: Instant,
    ticks: Option<u64>,
}

impl ReplicaReporter {
    pub(crate) fn new() -> Self {
        // Prometheus sees the first increase only of a counter that it has seen at 0.
        counter!("outrigger_replica_repaired_ranges_total").increment(0);
        counter!("outrigger_wal_scrub_corrupt_ranges_total").increment(0);
        Self { due_at: Instant::now(), ticks: None }
    }

    /// Reports the replica, unless it hangs.
    pub(crate) fn report(
        &mut self,
        host: &ReplicaHost,
        status: &Status,
        cluster: Option<ClusterReport>,
    ) {
        self.due_at = Instant::now() + INTERVAL;
        if self.ticks.replace(status.ticks) == Some(status.ticks) {
            return;
        }

        gauge!("outrigger_replica_disk_wait_seconds").set(host.disk_wait(status));
        counter!("outrigger_replica_promotions_total").absolute(status.counters.promotions);
        counter!("outrigger_replica_in_sync_exits_total").absolute(status.counters.in_sync_exits);
        publish(host.health(status).map_err(Unhealthy::Replica), cluster);
    }

    pub(crate) fn is_due(&self) -> bool {
        Instant::now() >= self.due_at
    }
}
