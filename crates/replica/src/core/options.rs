//! Timeouts and limits of the replica core.
//!
//! The defaults suit a 10 Gbit/s network.

use outrigger_wal::LogOptions;

use super::slots::SlotBudget;

/// Timeouts and limits of the replica core.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CoreOptions {
    /// The log's options. The in-memory tail defaults to 32 MiB here, so that a mirror within its
    /// window is served from memory.
    pub log: LogOptions,
    /// How long a disconnected replica stays in the in-sync set before the primary removes it (S2),
    /// in milliseconds. Default 200.
    pub replica_grace_millis: u64,
    /// Minimum grace period after a restart of the primary, in milliseconds, for replicas that have
    /// not connected since. They may have been started together with the primary. Default 3,000.
    pub startup_grace_millis: u64,
    /// After this silence a connection counts as lost, in milliseconds. Default 500.
    pub silence_millis: u64,
    /// How long a replica may leave a keepalive request unanswered before the primary tries its
    /// other addresses, in milliseconds. The request is sent after `keepalive_millis` of silence.
    /// Default 200.
    pub path_timeout_millis: u64,
    /// How long an in-sync replica may stay connected without acknowledging anything new, in
    /// milliseconds. Then its connection is closed, and it leaves the in-sync set unless it catches
    /// up. Default 5,000.
    pub replica_stall_millis: u64,
    /// Interval of messages on an otherwise quiet connection, in milliseconds. Default 100.
    pub keepalive_millis: u64,
    /// Maximum delay until mirrors learn a new commit LSN that no block carries, in microseconds.
    /// Default 1,000.
    pub commit_notice_micros: u64,
    /// How long to wait for an answer of the configuration store before asking again, in
    /// milliseconds. Default 200.
    pub config_retry_millis: u64,
    /// Interval at which the replica persists and reports its durable LSN if nothing else does, in
    /// milliseconds. Default 1,000.
    pub report_millis: u64,
    /// Maximum lag of a replica that begins to join the in-sync set (S4), in bytes of log space.
    /// The lag is the distance of its durable LSN from the end of the log. Default 1 MiB.
    pub join_lag_bytes: u64,
    /// Maximum unacknowledged stored bytes per replica. Default 24 MiB: a disk takes that much
    /// during a few syncs, and with 4 MiB it would idle between them. It must be less than the send
    /// buffer of a connection, or slow replicas are disconnected.
    pub window_bytes: u64,
    /// Log retained although nobody needs it, in bytes of log space. Default 1 GiB.
    pub retain_bytes: u64,
    /// Maximum log retained for a replica that is being rebuilt, in bytes of log space. Beyond it
    /// the rebuild must start again. Default 64 GiB.
    pub max_backup_retain_bytes: u64,
    /// Limits of the log retained for replicas outside the in-sync set.
    pub slots: SlotBudget,
    /// Maximum stored bytes queued for the store. Default 2 MiB.
    pub apply_bytes: u64,
    /// How long a mirror may delay commits that enough other replicas hold already, before the
    /// primary removes it from an in-sync set whose floor is at least 2, in milliseconds. Shorter
    /// delays add up if each exceeds a tenth of this. Default 100.
    pub replica_lag_millis: u64,
    /// How much less than its primary an in-sync mirror may have applied, in bytes of log space.
    /// Beyond that it leaves the set, or writes wait if the floor forbids that. Default: no limit.
    pub max_apply_lag_bytes: u64,
    /// How long a primary may be unable to work while a mirror could take over, before it steps
    /// down, in milliseconds. Default `None`: a coordinator judges the primary.
    pub step_down_millis: Option<u64>,
}

impl CoreOptions {
    pub(super) const fn replica_lag_micros(&self) -> u64 {
        self.replica_lag_millis.saturating_mul(1000)
    }
}

impl Default for CoreOptions {
    fn default() -> Self {
        let mut log = LogOptions::default();
        log.tail_bytes = 32 << 20;
        Self {
            log,
            replica_grace_millis: 200,
            startup_grace_millis: 3_000,
            silence_millis: 500,
            path_timeout_millis: 200,
            replica_stall_millis: 5_000,
            keepalive_millis: 100,
            commit_notice_micros: 1_000,
            config_retry_millis: 200,
            report_millis: 1_000,
            join_lag_bytes: 1 << 20,
            window_bytes: 24 << 20,
            retain_bytes: 1 << 30,
            max_backup_retain_bytes: 64 << 30,
            slots: SlotBudget::default(),
            apply_bytes: 2 << 20,
            replica_lag_millis: 100,
            max_apply_lag_bytes: u64::MAX,
            step_down_millis: None,
        }
    }
}
