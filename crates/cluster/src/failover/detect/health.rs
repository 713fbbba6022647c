//! The health of an instance, as the coordinator sees it.
//!
//! [`super::monitor`] derives the health. [`Health::Dead`] leads to a failover, but
//! [`crate::failover`] also replaces a primary that is up and cannot serve.

use std::time::Duration;

use outrigger_wal::{Lsn, Micros};

/// The health of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Health {
    /// It answers heartbeats.
    Up,
    /// A heartbeat or a write is overdue, one connection attempt was refused, the connection was
    /// lost, or the instance was never heard. This starts no failover.
    Suspect {
        /// When it last answered, or else when the detector began to watch it.
        since: Micros,
    },
    /// It answers heartbeats, and recovers its own log after a start. This is crash recovery, not
    /// the catching up that follows `outrigger recover`.
    Recovering {
        /// The position of the recovery, if known.
        at: Option<Lsn>,
        /// Whether the recovery made progress recently.
        advancing: bool,
    },
    /// It failed, or cannot be reached.
    Dead {
        reason: FailureReason,
        /// When the failure began, as far as that is known.
        since: Micros,
    },
}

/// The reason why an instance counts as dead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureReason {
    /// Its agent saw the process exit.
    Exited,
    /// Its host refuses connections to its port.
    Refused,
    /// It does not answer. It may still run and serve clients.
    Silent,
    /// Its disk takes too long for a write. It may only be late, as during a snapshot.
    Disk,
    /// A write is overdue because its disk returns errors, or is full.
    DiskError,
    /// Its recovery makes no progress, or starts again and again.
    Stalled,
    /// It answers, but its worker threads make no progress.
    Stuck,
    /// It reports a failure itself.
    Failed,
    /// It is the recorded primary and answers, but does not start to serve, or has lost all its
    /// connections. The detector never reports this, because it does not know who is primary.
    NotServing,
}

impl Health {
    /// Returns whether the instance answers and is open.
    #[must_use]
    pub const fn is_up(&self) -> bool {
        matches!(self, Self::Up)
    }

    /// Returns whether the instance counts as dead.
    #[must_use]
    pub const fn is_dead(&self) -> bool {
        matches!(self, Self::Dead { .. })
    }

    /// Returns whether both are the same state. Times and positions may differ.
    #[must_use]
    pub fn is_same_state(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Up, Self::Up) | (Self::Suspect { .. }, Self::Suspect { .. }) => true,
            (Self::Recovering { advancing: a, .. }, Self::Recovering { advancing: b, .. }) => {
                a == b
            }
            (Self::Dead { reason: a, .. }, Self::Dead { reason: b, .. }) => a == b,
            _ => false,
        }
    }

    /// Returns the same state with its times later by `span`.
    pub(super) const fn shifted(self, span: Duration) -> Self {
        match self {
            Self::Suspect { since } => Self::Suspect { since: since.plus(span) },
            Self::Dead { reason, since } => Self::Dead { reason, since: since.plus(span) },
            other => other,
        }
    }
}

impl FailureReason {
    /// Returns the reason as text for tables and messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Exited => "its process exited",
            Self::Refused => "its port refuses connections",
            Self::Silent => "no heartbeat",
            Self::Disk => "its disk does not complete writes",
            Self::DiskError => "its disk rejects writes",
            Self::Stalled => "its recovery makes no progress",
            Self::Stuck => "its worker threads make no progress",
            Self::Failed => "it reports a failure",
            Self::NotServing => "it does not serve as primary",
        }
    }
}
