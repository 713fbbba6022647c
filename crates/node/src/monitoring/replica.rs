//! Health and metrics of a process with a replica: an instance, the coordinator or the standby.

use std::time::{Duration, Instant};

use metrics::{counter, gauge};
use outrigger_replica::core::Role;
use outrigger_replica::runtime::Status;
use outrigger_wal::InstanceId;

use super::{ClusterReport, HANG_LIMIT, INTERVAL, Unhealthy, publish};

/// The source of the reports about one replica.
#[derive(Debug)]
pub(crate) struct ReplicaReporter {
    instance: InstanceId,
    due_at: Instant,
    ticks: Option<u64>,
}

impl ReplicaReporter {
    pub(crate) fn new(instance: InstanceId) -> Self {
        // Prometheus sees the first increase only of a counter that it has seen at 0.
        counter!("outrigger_replica_repaired_ranges_total").increment(0);
        counter!("outrigger_wal_scrub_corrupt_ranges_total").increment(0);
        Self { instance, due_at: Instant::now(), ticks: None }
    }

    /// Reports the replica, unless it hangs. `probe_delay`: how long the disk probe is overdue.
    pub(crate) fn report(
        &mut self,
        status: &Status,
        probe_delay: Duration,
        cluster: Option<ClusterReport>,
    ) {
        self.due_at = Instant::now() + INTERVAL;
        if self.ticks.replace(status.ticks) == Some(status.ticks) {
            return;
        }
        let unsynced = status.unsynced_since_micros.map(|since| age(status, since));
        let disk_wait = unsynced.unwrap_or_default().max(probe_delay);
        gauge!("outrigger_replica_disk_wait_seconds").set(disk_wait);
        counter!("outrigger_replica_promotions_total").absolute(status.counters.promotions);
        counter!("outrigger_replica_in_sync_exits_total").absolute(status.counters.in_sync_exits);
        publish(self.health(status, disk_wait), cluster);
    }

    pub(crate) fn is_due(&self) -> bool {
        Instant::now() >= self.due_at
    }

    fn health(&self, status: &Status, disk_wait: Duration) -> Result<(), Unhealthy> {
        if status.disk_full.is_some() || disk_wait > HANG_LIMIT {
            return Err(Unhealthy::DiskUnwritable);
        }
        let is_in_sync = status.config.as_ref().is_some_and(|it| it.is_in_sync(self.instance));
        let is_heard = status.primary_heard_micros.is_some_and(|at| age(status, at) <= HANG_LIMIT);
        match status.role {
            Role::Primary if status.serving_epoch.is_some() => Ok(()),
            Role::Mirror if !is_in_sync => Err(Unhealthy::NotInSync),
            Role::Mirror if !is_heard => Err(Unhealthy::PrimarySilent),
            Role::Mirror => Ok(()),
            _ => Err(Unhealthy::NotServing),
        }
    }
}

const fn age(status: &Status, since_micros: u64) -> Duration {
    Duration::from_micros(status.at_micros.saturating_sub(since_micros))
}
