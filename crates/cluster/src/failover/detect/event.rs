//! What the coordinator tells the failure detector, and what it learns from it.

use std::time::Duration;

use outrigger_wal::{InstanceId, Lsn, Micros, ShardId};

use super::health::Health;
use crate::failover::heartbeat::Heartbeat;

/// An event for the detector.
#[expect(clippy::large_enum_variant, reason = "events are passed one at a time and never stored")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DetectorInput {
    /// Start to watch an instance. This has no effect if it is watched already for the same shard.
    Watch { instance: InstanceId, shard: ShardId },
    /// Stop watching an instance: it is being stopped, or was removed.
    Unwatch { instance: InstanceId },
    /// A heartbeat arrived.
    Heartbeat {
        /// The instance that was asked at this address.
        from: InstanceId,
        heartbeat: Heartbeat,
    },
    /// The host of an instance refused a heartbeat request: no process listens at the port. The
    /// request is a datagram, and a connected UDP socket reports this as a refused connection.
    ConnectionRefused { instance: InstanceId },
    /// An instance connected to the coordinator.
    Connected { instance: InstanceId },
    /// The connection of an instance to the coordinator closed.
    Disconnected { instance: InstanceId },
    /// The agent saw the process of an instance exit.
    Exited {
        instance: InstanceId,
        /// The incarnation that exited, if it is known. Later heartbeats of that process do not
        /// count. The status of an agent has no incarnation, so the coordinator passes `None`.
        incarnation: Option<u64>,
    },
    /// The connection to the agent of an instance closed.
    AgentDisconnected { instance: InstanceId },
    /// Time has passed.
    Tick,
}

/// An action that the detector requests.
#[expect(clippy::large_enum_variant, reason = "actions are passed one at a time and never stored")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DetectorAction {
    /// Send a heartbeat request.
    Ping {
        instance: InstanceId,
        shard: ShardId,
        /// The number of the request, which its [`Heartbeat`] repeats.
        counter: u64,
    },
    /// The health of an instance changed.
    HealthChanged { instance: InstanceId, shard: ShardId, health: Health },
    /// Another instance answers at this address, or a second process answers under the same
    /// identity. This is an alarm. It is raised once until the instance itself answers again.
    IdentityMismatch {
        /// The instance that should answer there.
        instance: InstanceId,
        /// The unexpected answer.
        answer: Heartbeat,
    },
}

/// Counters of a detector since its creation.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct DetectorCounters {
    /// Heartbeats that were late or duplicates.
    pub late: u64,
    /// Heartbeats of another cluster, shard or instance, to a request that was never sent, or from
    /// a replaced process.
    pub mismatches: u64,
    /// Processes that replaced another one.
    pub restarts: u64,
    /// How often the coordinator itself was suspended.
    pub own_stalls: u64,
}

/// Everything that is known of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Observation {
    pub shard: ShardId,
    pub health: Health,
    /// The time of the last change of its health.
    pub health_since: Micros,
    /// When the last answered heartbeat request was sent, if any.
    pub last_heard: Option<Micros>,
    /// When a mirror with a replication stream last heard its primary.
    pub primary_last_heard: Option<Micros>,
    pub last_heartbeat: Option<Heartbeat>,
    /// How long the wait in its last heartbeat has lasted without progress.
    pub waited_for: Duration,
    /// The highest LSN that its recovery has reached since it was last open.
    pub recovered_to: Option<Lsn>,
}

impl DetectorInput {
    /// Returns the instance that this event is about.
    pub(super) const fn instance(&self) -> Option<InstanceId> {
        match self {
            Self::Watch { instance, .. }
            | Self::Unwatch { instance }
            | Self::Heartbeat { from: instance, .. }
            | Self::ConnectionRefused { instance }
            | Self::Connected { instance }
            | Self::Disconnected { instance }
            | Self::Exited { instance, .. }
            | Self::AgentDisconnected { instance } => Some(*instance),
            Self::Tick => None,
        }
    }
}
