//! The decisions that [`decide_failover`](super::decide_failover) can reach about a shard. The
//! coordinator carries them out.

use outrigger_wal::{InstanceId, Lsn};

use super::detect::{FailureReason, Health};

/// The decision about a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Do nothing: the shard is healthy, it is too early to tell, or a started change still has
    /// time.
    Nothing,
    /// Record a configuration with the next epoch and this primary, then notify it (S3).
    Promote {
        /// The new primary.
        to: InstanceId,
    },
    /// Ask a primary that is unreachable, or whose store is faulty, to switch over (S9). The
    /// request goes through the mirror, which hears it. Repeating the request is harmless.
    SwitchoverThrough { mirror: InstanceId },
    /// No reachable replica is certain to have every commit. Nothing is promoted until one returns,
    /// or until an administrator accepts data loss (S10).
    DoubleFault {
        /// All replicas of the shard.
        replicas: Vec<ReplicaFault>,
    },
    /// Wait for a replica that has every commit. It is recovering its log, has not been heard yet,
    /// or has been silent only briefly.
    WaitFor { replica: InstanceId },
    /// Shut down the whole cluster in order. It has no mirrors, and the only replica of this shard
    /// failed. The cluster never serves only a part of the data.
    Shutdown {
        /// The failed instance.
        instance: InstanceId,
        reason: FailureReason,
    },
    /// These mirrors do not follow the healthy primary, which removes them from the in-sync set
    /// itself (S2).
    MirrorDown { mirrors: Vec<InstanceId> },
    /// This mirror connects again and again without catching up. The primary must stop waiting for
    /// it (S2, S4), and it is excluded.
    DropMirror {
        mirror: InstanceId,
        /// How often it has connected.
        attempts: u32,
    },
}

/// What is known about one replica in a double fault, for the message to administrators.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaFault {
    pub instance: InstanceId,
    /// Whether it is in the recorded in-sync set.
    pub is_member: bool,
    /// Its health; `None` if it is not watched.
    pub health: Option<Health>,
    /// Its durable LSN, if it reported one.
    pub durable: Option<Lsn>,
    /// Whether its log ends below its durable floor.
    pub below_floor: bool,
    /// Whether its state differs from the primary's.
    pub differs: bool,
}

impl Decision {
    /// Returns a short text for the table of shards.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Nothing => "ok",
            Self::Promote { .. } => "promoting",
            Self::SwitchoverThrough { .. } => "switching over",
            Self::DoubleFault { .. } => "double fault",
            Self::WaitFor { .. } => "waiting",
            Self::Shutdown { .. } => "shutting down",
            Self::MirrorDown { .. } => "mirror down",
            Self::DropMirror { .. } => "mirror flapping",
        }
    }
}
