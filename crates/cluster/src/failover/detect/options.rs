//! The options of failure detection, under WarehousePG's names where it has one.

use outrigger_node::settings::{ReplicaSettings, millis};

use crate::config::settings::ClusterSettings;

/// Options of failure detection. Times are in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DetectOptions {
    /// The interval between heartbeat requests to an instance. Default 100.
    pub fts_probe_interval_millis: u64,
    /// How long an instance may be silent. After half of it the instance is suspect, after all of
    /// it dead. Default 500.
    pub fts_probe_timeout_millis: u64,
    /// How many further connections must be refused after the first, each attempted at once. None
    /// is needed if the connection to the coordinator was lost too. Default 1.
    pub fts_probe_retries: u32,
    /// How long a mirror may hear nothing from its primary before `state` shows it as down. How
    /// long commits wait for it is a setting of the primary, `replica_grace`. Default 500.
    pub fts_mark_mirror_down_grace_period_millis: u64,
    /// How often a mirror may connect without catching up before it is excluded. Default 10.
    pub fts_replication_attempt_count: u32,
    /// How long a write to a disk may take before the disk counts as failed. Default 2,000.
    pub disk_probe_timeout_millis: u64,
    /// How long a recovery may make no progress beyond the highest LSN it ever reached. Default
    /// 2,000.
    pub recovery_stall_millis: u64,
    /// How long an instance may take to start if this coordinator has never heard it. Default
    /// 2,000.
    pub first_heartbeat_millis: u64,
    /// How long the recorded primary may answer without serving and without progress. After that
    /// its mirror is promoted. Default 10,000.
    pub serve_within_millis: u64,
    /// How long the worker threads may make no progress while heartbeats are answered. Default
    /// 3,000.
    pub stuck_millis: u64,
}

impl Default for DetectOptions {
    fn default() -> Self {
        Self::new(&ClusterSettings::default(), &ReplicaSettings::default())
    }
}

/// The options in microseconds.
impl DetectOptions {
    pub(crate) fn new(cluster: &ClusterSettings, replica: &ReplicaSettings) -> Self {
        // A silent mirror is not shown as down before any other silent instance.
        let mirror_down = cluster.fts_mark_mirror_down_grace_period.max(cluster.fts_probe_timeout);
        Self {
            fts_probe_interval_millis: millis(cluster.fts_probe_interval),
            fts_probe_timeout_millis: millis(cluster.fts_probe_timeout),
            fts_probe_retries: cluster.fts_probe_retries,
            fts_mark_mirror_down_grace_period_millis: millis(mirror_down),
            fts_replication_attempt_count: cluster.fts_replication_attempt_count,
            disk_probe_timeout_millis: millis(replica.disk_probe_timeout),
            recovery_stall_millis: millis(cluster.recovery_stall),
            first_heartbeat_millis: millis(cluster.first_heartbeat),
            serve_within_millis: millis(cluster.serve_within),
            stuck_millis: millis(cluster.stuck_after),
        }
    }

    pub(crate) const fn interval(&self) -> u64 {
        // An interval of zero would send requests in an endless loop.
        let millis =
            if self.fts_probe_interval_millis == 0 { 1 } else { self.fts_probe_interval_millis };
        millis.saturating_mul(1_000)
    }

    pub(crate) const fn timeout(&self) -> u64 {
        self.fts_probe_timeout_millis.saturating_mul(1_000)
    }

    pub(crate) const fn mirror_grace(&self) -> u64 {
        self.fts_mark_mirror_down_grace_period_millis.saturating_mul(1_000)
    }

    pub(crate) const fn disk_timeout(&self) -> u64 {
        self.disk_probe_timeout_millis.saturating_mul(1_000)
    }

    pub(crate) const fn stall(&self) -> u64 {
        self.recovery_stall_millis.saturating_mul(1_000)
    }

    pub(crate) const fn serve_within(&self) -> u64 {
        self.serve_within_millis.saturating_mul(1_000)
    }

    pub(crate) const fn stuck(&self) -> u64 {
        self.stuck_millis.saturating_mul(1_000)
    }

    pub(crate) fn first_heartbeat(&self) -> u64 {
        self.first_heartbeat_millis.saturating_mul(1_000).max(self.timeout())
    }
}
