//! Timeouts and limits of the replica core.
//!
//! The defaults suit a 10 Gbit/s network.

use std::time::Duration;

use outrigger_wal::LogOptions;

use super::slots::SlotBudget;

/// Timeouts and limits of the replica core.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CoreOptions {
    /// The log's options. The in-memory tail defaults to 32 MiB here, so that a mirror within its
    /// window is served from memory.
    pub log: LogOptions,
    /// How long a pair waits for its disconnected mirror before it goes on without it (S2), and a
    /// restarted candidate for the answer of a member that it does not need. Default 200 ms.
    pub replica_grace: Duration,
    /// Minimum grace period after a restart of the primary, for replicas that have not connected
    /// since. They may have been started together with the primary. Default 3 s.
    pub startup_grace: Duration,
    /// After this silence a connection counts as lost. A mirror counts as caught up while it lags
    /// by no more than this. Default 500 ms.
    pub silence_timeout: Duration,
    /// How long a replica may leave a keepalive request unanswered before the primary tries its
    /// other addresses. The request is sent after `keepalive_interval` of silence. Default 200 ms.
    pub path_timeout: Duration,
    /// How long a member may stay connected without acknowledging anything new, before its
    /// connection is closed. With `step_down_after`, this also limits a stall of the primary's own
    /// disk, and of an election. Default 5 s.
    pub replica_stall_timeout: Duration,
    /// Interval of messages on an otherwise quiet connection. Default 100 ms.
    pub keepalive_interval: Duration,
    /// Maximum delay until mirrors learn a new commit LSN that no block carries. Default 1 ms.
    pub commit_notice_delay: Duration,
    /// How long to wait for the configuration store before asking again. Default 200 ms.
    pub config_retry_interval: Duration,
    /// Interval at which the replica persists and reports its durable LSN if nothing else does.
    /// Default 1 s.
    pub report_interval: Duration,
    /// Maximum unacknowledged stored bytes per replica. Default 24 MiB: a disk takes that much
    /// during a few syncs, and with 4 MiB it would idle between them. It must be less than the send
    /// buffer of a connection, or slow replicas are disconnected.
    pub window_bytes: u64,
    /// Log retained although nobody needs it, in bytes of log space. Default 1 GiB.
    pub retain_bytes: u64,
    /// Maximum log retained for a replica that is being rebuilt, in bytes of log space. Beyond it
    /// the rebuild must start again. Default 64 GiB.
    pub max_backup_retain_bytes: u64,
    /// Limits of the log retained for replicas that commits do not need.
    pub slots: SlotBudget,
    /// Maximum stored bytes queued for the store. Default 2 MiB.
    pub apply_bytes: u64,
    /// How much less than the primary a majority may have applied, in bytes of log space. Beyond
    /// that writes wait, or a pair goes on without its mirror if it may. Default: no limit.
    pub max_apply_lag_bytes: u64,
    /// How long a primary may be unable to work while a mirror could take over, before it steps
    /// down. Default `None`: a coordinator judges the primary.
    pub step_down_after: Option<Duration>,
    /// Whether the store [runs ahead](crate::StateStore::runs_ahead) on the primary. A
    /// [`Replica`](crate::Replica) asks its store instead. Default `false`.
    pub store_runs_ahead: bool,
}

impl Default for CoreOptions {
    fn default() -> Self {
        let mut log = LogOptions::default();
        log.tail_bytes = 32 << 20;
        Self {
            log,
            replica_grace: Duration::from_millis(200),
            startup_grace: Duration::from_secs(3),
            silence_timeout: Duration::from_millis(500),
            path_timeout: Duration::from_millis(200),
            replica_stall_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_millis(100),
            commit_notice_delay: Duration::from_millis(1),
            config_retry_interval: Duration::from_millis(200),
            report_interval: Duration::from_secs(1),
            window_bytes: 24 << 20,
            retain_bytes: 1 << 30,
            max_backup_retain_bytes: 64 << 30,
            slots: SlotBudget::default(),
            apply_bytes: 2 << 20,
            max_apply_lag_bytes: u64::MAX,
            step_down_after: None,
            store_runs_ahead: false,
        }
    }
}
