//! The options of failure detection, under WarehousePG's names where it has one. FTS is its fault
//! tolerance service.

use std::time::Duration;

use outrigger_node::ReplicaSettings;
use outrigger_node::internals::settings::millis;

use crate::config::settings::ClusterSettings;

/// What each instance adds to the interval of a large cluster.
const INTERVAL_PER_INSTANCE: Duration = Duration::from_micros(150);
/// The interval grows no further, so that silence is still detected within a second.
const MAX_GROWN_INTERVAL: Duration = Duration::from_millis(300);

/// Options of failure detection. Fractions of a millisecond are ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DetectOptions {
    /// The interval between heartbeat requests to an instance. Default 100 ms.
    pub fts_probe_interval: Duration,
    /// How long an instance may be silent. After half of it the instance is suspect, after all of
    /// it dead. Default 500 ms.
    pub fts_probe_timeout: Duration,
    /// How many further connections must be refused after the first, each attempted at once. None
    /// is needed if the connection to the coordinator was lost too. Default 1.
    pub fts_probe_retries: u32,
    /// How long a mirror may hear nothing from its primary before `state` shows it as down. How
    /// long commits wait for it is a setting of the primary, `replica_grace`. Default 500 ms.
    pub fts_mark_mirror_down_grace_period: Duration,
    /// How often a mirror may connect without catching up before it is excluded. Default 10.
    pub fts_replication_attempt_count: u32,
    /// How long a write to a disk may take before the disk counts as failed. Default 2 s.
    pub disk_probe_timeout: Duration,
    /// How long a recovery may make no progress beyond the highest LSN it ever reached. Default
    /// 2 s.
    pub recovery_stall: Duration,
    /// How long an instance may take to start if this coordinator has never heard it. Default
    /// 2 s.
    pub first_heartbeat: Duration,
    /// How long the recorded primary may answer without serving and without progress. After that
    /// its mirror is promoted. A primary whose store is not ready yields after the same time to a
    /// mirror that could serve at once. Default 10 s.
    pub serve_within: Duration,
    /// How long the worker threads may make no progress while heartbeats are answered. Default
    /// 3 s.
    pub stuck: Duration,
    /// How long an instance may be unreachable without having failed. No failover waits for this.
    /// Default 30 s.
    pub short_outage: Duration,
}

impl Default for DetectOptions {
    fn default() -> Self {
        Self::new(&ClusterSettings::default(), &ReplicaSettings::default())
    }
}

impl DetectOptions {
    pub(crate) fn new(cluster: &ClusterSettings, replica: &ReplicaSettings) -> Self {
        // A silent mirror is not shown as down before any other silent instance.
        let mirror_down = cluster.fts_mark_mirror_down_grace_period.max(cluster.fts_probe_timeout);
        Self {
            fts_probe_interval: cluster.fts_probe_interval,
            fts_probe_timeout: cluster.fts_probe_timeout,
            fts_probe_retries: cluster.fts_probe_retries,
            fts_mark_mirror_down_grace_period: mirror_down,
            fts_replication_attempt_count: cluster.fts_replication_attempt_count,
            disk_probe_timeout: replica.disk_probe_timeout,
            recovery_stall: cluster.recovery_stall,
            first_heartbeat: cluster.first_heartbeat,
            serve_within: cluster.serve_within,
            stuck: cluster.stuck_after,
            short_outage: cluster.short_outage,
        }
    }

    /// Lengthens the interval of a large cluster, so that the coordinator sends at most some 7,000
    /// requests a second, up to 2,000 instances. The timeout grows by twice as much. It thus stays
    /// below a second, and still covers two requests after the last answered one.
    pub(crate) fn for_cluster_of(mut self, instances: usize) -> Self {
        let wanted = INTERVAL_PER_INSTANCE.saturating_mul(instances.try_into().unwrap_or(u32::MAX));
        let extra = wanted.min(MAX_GROWN_INTERVAL).saturating_sub(self.fts_probe_interval);

        self.fts_probe_interval += extra;
        self.fts_probe_timeout += 2 * extra;
        self.fts_mark_mirror_down_grace_period =
            self.fts_mark_mirror_down_grace_period.max(self.fts_probe_timeout);
        self
    }

    pub(crate) fn interval(&self) -> Duration {
        // An interval of zero would send requests in an endless loop.
        whole_millis(self.fts_probe_interval).max(Duration::from_millis(1))
    }

    pub(crate) fn timeout(&self) -> Duration {
        whole_millis(self.fts_probe_timeout)
    }

    pub(crate) fn mirror_grace(&self) -> Duration {
        whole_millis(self.fts_mark_mirror_down_grace_period)
    }

    pub(crate) fn disk_timeout(&self) -> Duration {
        whole_millis(self.disk_probe_timeout)
    }

    pub(crate) fn stall(&self) -> Duration {
        whole_millis(self.recovery_stall)
    }

    pub(crate) fn serve_within(&self) -> Duration {
        whole_millis(self.serve_within)
    }

    pub(crate) fn stuck(&self) -> Duration {
        whole_millis(self.stuck)
    }

    /// An instance that was never heard gets at least as long as one that fell silent.
    pub(crate) fn first_heartbeat(&self) -> Duration {
        whole_millis(self.first_heartbeat).max(self.timeout())
    }
}

/// Rounds down, so that the span and its half are exact on a clock of microseconds. Otherwise the
/// detector could wake at a deadline and find that the span has not passed yet.
fn whole_millis(span: Duration) -> Duration {
    Duration::from_millis(millis(span))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval_and_timeout_millis(instances: usize) -> (u128, u128) {
        let options = DetectOptions::default().for_cluster_of(instances);
        (options.interval().as_millis(), options.timeout().as_millis())
    }

    #[test]
    fn a_large_cluster_is_asked_less_often_and_its_silence_still_counts_within_a_second() {
        assert_eq!(
            [512, 1000, 2048, 2560].map(interval_and_timeout_millis),
            [(100, 500), (150, 600), (300, 900), (300, 900)]
        );
    }
}
