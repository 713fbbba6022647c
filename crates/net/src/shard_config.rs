//! Configuration of a shard: version, epoch, primary and in-sync set.
//!
//! The configuration store assigns each version one value, which never changes. The in-sync set is
//! a relative of Kafka's ISR and of PacificA: a record is committed when every replica in the set
//! holds it durably.

use outrigger_wal::recover::DurableMark;
use outrigger_wal::{Epoch, InstanceId, Lsn};

/// Largest number of replicas in a configuration.
pub const MAX_REPLICAS: usize = 64;
/// Largest number of addresses of one replica.
pub const MAX_ADDRESSES: usize = 16;
/// Longest address in bytes.
pub const MAX_ADDRESS_BYTES: usize = 255;

/// Version of a shard's configuration; each change adds one.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Debug,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ConfigVersion(pub u64);

impl ConfigVersion {
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Rule that decides which replicas must hold a record durably before it is committed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
#[non_exhaustive]
pub enum CommitRule {
    /// Every replica in the in-sync set.
    #[default]
    AllInSync,
}

/// One replica of a shard.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ReplicaInfo {
    /// The instance that serves the replica.
    pub instance: InstanceId,
    /// Addresses for peers and clients, in order of preference: `host:port`.
    pub addresses: Vec<String>,
    /// Whether commits wait for this replica.
    pub in_sync: bool,
    /// Whether an administrator keeps the replica out: its primary neither connects to it nor
    /// accepts its connections. Never set for an in-sync replica.
    pub excluded: bool,
    /// The highest durable LSN that the configuration store knew at the last change, and the epoch
    /// whose log it refers to. It is part of the replica's durable floor, up to the start of the
    /// next epoch (S6).
    pub durable: DurableMark,
}

/// Data loss that an administrator accepted: by promoting a replica that may lack commits (S10), or
/// by activating a standby by force (S8).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct AcceptedDataLoss {
    /// The promoted replica's instance.
    pub instance: InstanceId,
    /// Number of its epoch. For this replica, durable floors of lower epochs count only up to
    /// `end`.
    pub epoch: u64,
    /// End of its log when the loss was accepted; the highest LSN if the end is unknown.
    pub end: Lsn,
}

/// Configuration of one shard.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ShardConfig {
    /// Version; identifies this value permanently.
    pub version: ConfigVersion,
    /// The epoch that this configuration starts or continues.
    pub epoch: Epoch,
    pub primary: InstanceId,
    /// All replicas, in sync or not.
    pub replicas: Vec<ReplicaInfo>,
    /// Rule that decides when a record is committed.
    pub commit_rule: CommitRule,
    /// The last data loss that an administrator accepted; kept until the next one.
    pub accepted_loss: Option<AcceptedDataLoss>,
}

impl ShardConfig {
    /// Returns the replica that `instance` serves, if there is one.
    #[must_use]
    pub fn replica(&self, instance: InstanceId) -> Option<&ReplicaInfo> {
        self.replicas.iter().find(|replica| replica.instance == instance)
    }

    /// Whether `instance` serves an in-sync replica.
    #[must_use]
    pub fn is_in_sync(&self, instance: InstanceId) -> bool {
        self.replica(instance).is_some_and(|replica| replica.in_sync)
    }

    /// Whether an administrator keeps the replica of `instance` out.
    #[must_use]
    pub fn is_excluded(&self, instance: InstanceId) -> bool {
        self.replica(instance).is_some_and(|replica| replica.excluded)
    }

    /// Returns up to which LSN a durable floor of `instance` from `epoch` counts after an accepted
    /// data loss (S10). Returns `None` if no accepted loss affects it.
    #[must_use]
    pub fn accepted_loss_end(&self, instance: InstanceId, epoch: u64) -> Option<Lsn> {
        let loss =
            self.accepted_loss.filter(|loss| loss.instance == instance && epoch < loss.epoch);
        loss.map(|loss| loss.end)
    }

    pub fn in_sync_set(&self) -> impl Iterator<Item = InstanceId> + '_ {
        self.replicas.iter().filter(|replica| replica.in_sync).map(|replica| replica.instance)
    }
}
