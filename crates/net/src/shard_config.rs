//! Configuration of a shard: version, epoch, primary and in-sync set.
//!
//! The configuration store assigns each version one value, which never changes. The in-sync set is
//! a relative of Kafka's ISR and of PacificA: a record is committed when every replica in the set
//! holds it durably, and the set is not below its minimum size.

use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

/// Largest number of replicas in a configuration.
pub const MAX_REPLICAS: usize = 64;
/// Largest number of addresses of one replica.
pub const MAX_ADDRESSES: usize = 16;
/// Longest address in bytes.
pub(crate) const MAX_ADDRESS_BYTES: usize = 255;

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
    /// Stands for no configuration. The first one has version 1.
    pub const NONE: Self = Self(0);

    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// How the minimum size of the in-sync set follows from the membership. It corresponds to Kafka's
/// `min.insync.replicas`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct MinInSync {
    pub copies: Copies,
    /// Whether an administrator has forced a primary (S10). The minimum is 1 then, until the
    /// in-sync set has grown back to `copies`.
    pub is_waived: bool,
}

impl MinInSync {
    /// The primary may commit alone, as in WarehousePG.
    pub const ONE: Self = Self::new(Copies::Count(1));

    #[must_use]
    pub const fn new(copies: Copies) -> Self {
        Self { copies, is_waived: false }
    }
}

/// The number of replicas that every commit needs. Learners and read replicas do not count.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Copies {
    /// A majority of the replicas.
    Majority,
    /// The same in a group with a witness, whose purpose is to let one of two replicas go on alone.
    MajorityUnlessPair,
    /// From 1 to [`MAX_REPLICAS`], or all replicas while there are fewer.
    Count(u8),
}

/// How a replica counts towards the minimum size of the in-sync set.
///
/// Only a full replica counts as a copy, and any other one leaves the in-sync set at once. A
/// replica that joins the set becomes a full one, so the minimum never rises above the set's size.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ReplicaKind {
    Full,
    /// It has lost data, and cannot get it back while commits wait for it. It still counts among
    /// the replicas from which the minimum is computed, because no failure may lower the minimum.
    Incomplete,
    /// It is new, and has never been in sync.
    Learner,
    /// It receives the log, but never joins the in-sync set.
    ReadReplica,
}

impl ReplicaKind {
    /// Returns whether the minimum is computed without such a replica.
    #[must_use]
    pub const fn is_learner(self) -> bool {
        matches!(self, Self::Learner | Self::ReadReplica)
    }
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
    pub kind: ReplicaKind,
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
    pub min_in_sync: MinInSync,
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

    /// Returns the kind of the replica of `instance`, if there is one.
    #[must_use]
    pub fn kind(&self, instance: InstanceId) -> Option<ReplicaKind> {
        self.replica(instance).map(|replica| replica.kind)
    }

    /// Returns a copy in which the replica of `instance` has this kind.
    #[must_use]
    pub fn with_kind(&self, instance: InstanceId, kind: ReplicaKind) -> Self {
        let mut new = self.clone();
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == instance) {
            replica.kind = kind;
        }
        new
    }

    /// Returns the minimum size of the in-sync set that the membership calls for.
    #[must_use]
    pub fn promised_copies(&self) -> usize {
        let replicas = self.replicas.iter().filter(|replica| !replica.kind.is_learner()).count();
        match self.min_in_sync.copies {
            Copies::MajorityUnlessPair if replicas <= 2 => 1,
            Copies::Majority | Copies::MajorityUnlessPair => replicas / 2 + 1,
            Copies::Count(copies) => replicas.min(copies.into()).max(1),
        }
    }

    /// Returns the minimum size of the in-sync set that is in force.
    #[must_use]
    pub fn required_copies(&self) -> usize {
        if self.min_in_sync.is_waived { 1 } else { self.promised_copies() }
    }

    /// Returns the number of in-sync replicas that count towards the minimum.
    #[must_use]
    pub fn copies(&self) -> usize {
        self.replicas
            .iter()
            .filter(|replica| replica.in_sync && replica.kind == ReplicaKind::Full)
            .count()
    }

    /// Returns how many replicas have to join the in-sync set before anything can commit.
    #[must_use]
    pub fn missing_copies(&self) -> usize {
        self.required_copies().saturating_sub(self.copies())
    }

    pub fn in_sync_set(&self) -> impl Iterator<Item = InstanceId> + '_ {
        self.replicas.iter().filter(|replica| replica.in_sync).map(|replica| replica.instance)
    }
}
