//! The state of a shard from which [`decide_failover`](super::decide_failover) derives its
//! decision: its recorded configuration, and what is known about each replica.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::detect::{Detector, Health, Observation};
use super::heartbeat::StoreFaultSummary;
use super::readiness::Readiness;

/// A shard as the coordinator sees it. All times are of one clock.
#[derive(Clone, Copy, Debug)]
pub struct ShardView<'a> {
    /// The recorded and applied configuration.
    pub config: &'a ShardConfig,
    /// The replicas that are watched.
    pub replicas: &'a [ReplicaView],
    /// A change of primary that was started, but is not recorded yet.
    pub pending_change: Option<PrimaryChange>,
    pub mirrors: Mirrors,
    pub now: Micros,
}

/// Whether a cluster has mirrors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mirrors {
    /// Each shard has more than one replica, or will get more.
    Configured,
    /// Each shard has one replica.
    Absent,
}

/// A replica as the coordinator sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaView {
    pub instance: InstanceId,
    pub health: Health,
    /// The time of the last change of its health.
    pub health_since: Micros,
    /// How long it has been dead, without the time in which the coordinator heard nobody.
    pub outage: Duration,
    /// Whether this coordinator has ever heard it.
    pub was_heard: bool,
    /// When it last heard its primary; `None` if it has no replication stream, or if this is
    /// unknown.
    pub primary_last_heard: Option<Micros>,
    /// Its durable LSN, if it reported one.
    pub durable: Option<Lsn>,
    /// How often it has connected to its primary since it was last caught up, as the primary
    /// counts.
    pub attempts: u32,
    /// Whether its log ends below its durable floor (S6), according to the register.
    pub below_floor: bool,
    /// Whether its agent may still carry out an order to rebuild it, according to the catalog.
    pub may_be_rebuilding: bool,
    /// Whether a comparison has found its state to differ from the primary's.
    pub differs: bool,
    /// How long the recorded primary has answered without serving and without progress. Zero
    /// for every other replica.
    pub idle_for: Duration,
    /// How long the recorded primary has answered datagrams without a connection to the coordinator
    /// or to a healthy mirror. Zero for every other replica.
    pub isolated_for: Duration,
    /// The call of its store that fails, if any.
    pub store_fault: Option<StoreFaultSummary>,
    /// The committed log that its store has yet to apply.
    pub unapplied_bytes: u64,
    /// The LSN up to which its store has applied the log.
    pub applied: Lsn,
    /// What its last heartbeat has reported.
    pub readiness: Readiness,
    /// How long the wait in [`Self::readiness`] has lasted without progress.
    pub waited_for: Duration,
}

/// A change of primary that was started for a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PrimaryChange {
    /// A promotion was proposed, but the register has not decided yet.
    Promotion {
        to: InstanceId,
        /// When it was last proposed.
        since: Micros,
    },
    /// The primary was asked to switch over (S9), directly or through the mirror.
    Switchover {
        to: InstanceId,
        /// When the primary was last asked.
        since: Micros,
        /// Whether it has answered that it stepped down.
        answer: SwitchoverAnswer,
    },
}

/// The answer of a primary to a switchover request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SwitchoverAnswer {
    /// No answer yet.
    Awaited,
    /// The primary has durably ended its epoch. It can only return with a new one.
    SteppedDown,
}

impl ReplicaView {
    /// Returns the views of a shard's replicas, as far as `detector` watches them.
    ///
    /// The caller fills in what heartbeats do not tell: [`Self::attempts`], [`Self::below_floor`],
    /// [`Self::may_be_rebuilding`], [`Self::differs`], [`Self::outage`], [`Self::idle_for`] and
    /// [`Self::isolated_for`].
    #[must_use]
    pub fn of_shard(detector: &Detector, config: &ShardConfig) -> Vec<Self> {
        let instances = config.replicas.iter().map(|replica| replica.instance);
        instances
            .filter_map(|id| Some(Self::from_observation(id, &detector.observation(id)?)))
            .collect()
    }

    /// Creates a view from what the detector knows. Fields that heartbeats do not tell get the
    /// values of a healthy replica.
    #[must_use]
    pub fn from_observation(instance: InstanceId, observation: &Observation) -> Self {
        let heartbeat = observation.last_heartbeat;
        let progress = heartbeat.and_then(|heartbeat| heartbeat.progress);
        Self {
            instance,
            health: observation.health,
            health_since: observation.health_since,
            outage: Duration::ZERO,
            was_heard: observation.last_heard.is_some(),
            primary_last_heard: observation.primary_last_heard,
            durable: progress.map(|progress| progress.durable),
            attempts: 0,
            below_floor: false,
            may_be_rebuilding: false,
            differs: false,
            idle_for: Duration::ZERO,
            isolated_for: Duration::ZERO,
            store_fault: heartbeat.and_then(|heartbeat| heartbeat.store_fault),
            unapplied_bytes: progress.map_or(0, |progress| progress.commit.since(progress.applied)),
            applied: progress.map_or(Lsn::ZERO, |progress| progress.applied),
            readiness: heartbeat.map(|heartbeat| heartbeat.readiness).unwrap_or_default(),
            waited_for: observation.waited_for,
        }
    }
}
