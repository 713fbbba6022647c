//! Configuration of a shard: version, epoch, primary and the recorded set of members.
//!
//! The configuration store never assigns the same version to two different configurations. A record
//! is committed when a majority of the members holds it durably, as in Raft. With two members a
//! majority means both, so a pair may drop its failed mirror and continue with the primary alone,
//! as in Kafka's ISR and PacificA.

use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

/// Largest number of replicas in a configuration.
pub(crate) const MAX_REPLICAS: usize = 64;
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

    /// Returns the version that a change of this configuration must carry.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// What a pair does when its mirror fails. It corresponds to Kafka's `min.insync.replicas`.
///
/// A larger set has no such choice: it commits on a majority, and never shrinks by itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MinInSync {
    /// The mirror leaves the recorded set, and the primary commits alone, as in WarehousePG.
    One,
    /// Commits wait until the mirror has returned or is replaced.
    Two,
}

/// Whether and how a replica belongs in the recorded set. Its primary changes the set accordingly.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ReplicaKind {
    /// It is a member, or becomes one when it has caught up.
    Full,
    /// It is new in a group. When it has caught up, one value makes it a member and a voter.
    Learner {
        /// The id of its vote.
        vote: u64,
    },
    /// It takes the place of another replica in one step, so the two are never both members.
    Replacement {
        /// The replica that leaves the recorded set when this one joins.
        of: InstanceId,
    },
    /// It receives the log, but is no member. A member that gets this kind leaves the set.
    ReadReplica,
}

impl ReplicaKind {
    /// Returns whether a group has no vote for such a replica.
    #[must_use]
    pub const fn is_learner(self) -> bool {
        matches!(self, Self::Learner { .. } | Self::ReadReplica)
    }

    /// Returns the kind that such a replica has once it is a member.
    #[doc(hidden)]
    #[must_use]
    pub const fn as_member(self) -> Self {
        if self.is_learner() { Self::Full } else { self }
    }
}

/// One replica of a shard.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ReplicaInfo {
    /// The instance that serves the replica.
    pub instance: InstanceId,
    /// Addresses for peers and clients, in order of preference: `host:port`.
    pub addresses: Vec<String>,
    /// Whether it is a member of the recorded set. A member of a pair holds every commit, unless it
    /// has lost data. A member of a larger set may lag.
    pub is_member: bool,
    /// Whether an administrator keeps the replica out: its primary neither connects to it nor
    /// accepts its connections. Never set for a member. A group sets it for a node that was replaced.
    pub excluded: bool,
    /// Decides whether the primary makes it a member once it has caught up.
    pub kind: ReplicaKind,
    /// The highest durable LSN that the configuration store knew at the last change, and the epoch
    /// whose log it refers to. It is the replica's durable floor until its log follows a later
    /// epoch (S6).
    pub durable: DurableMark,
    /// The version of the embedder's commands that the replica has last announced; 0 if there is
    /// none. Replication only carries it.
    pub command_version: u32,
}

/// Data loss that an administrator accepted: by promoting a replica that may lack commits (S10), or
/// by forcing a recovery on one that knows that it has lost data (S11).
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
    /// The only replica that may append in `epoch`.
    pub primary: InstanceId,
    /// All replicas, members or not.
    pub replicas: Vec<ReplicaInfo>,
    /// Whether a pair goes on without its mirror, or waits for it.
    pub min_in_sync: MinInSync,
    /// The last epoch that may have begun without the records by which the shard gave rows to
    /// another one; 0 if there is none. Replication only carries it, for the service that moves rows.
    pub recheck_epoch: u64,
    /// The last data loss that an administrator accepted; kept until the next one.
    pub accepted_loss: Option<AcceptedDataLoss>,
    /// A commit that the configuration store knew of when this epoch was recorded, or
    /// [`DurableMark::NONE`]. The epoch does not begin on a log that lacks it (S6).
    pub commit: DurableMark,
}

impl ShardConfig {
    /// Returns the replica that `instance` serves, if there is one.
    #[must_use]
    pub fn replica(&self, instance: InstanceId) -> Option<&ReplicaInfo> {
        self.replicas.iter().find(|replica| replica.instance == instance)
    }

    /// Whether `instance` serves a member of the recorded set.
    #[must_use]
    pub fn is_member(&self, instance: InstanceId) -> bool {
        self.replica(instance).is_some_and(|replica| replica.is_member)
    }

    /// Whether an administrator keeps the replica of `instance` out.
    #[must_use]
    pub fn is_excluded(&self, instance: InstanceId) -> bool {
        self.replica(instance).is_some_and(|replica| replica.excluded)
    }

    /// Returns up to which LSN a durable floor of `instance` from `epoch` counts after an accepted
    /// data loss (S10). Returns `None` if no accepted loss affects it.
    #[doc(hidden)]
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
    #[doc(hidden)]
    #[must_use]
    pub fn with_kind(&self, instance: InstanceId, kind: ReplicaKind) -> Self {
        let mut new = self.clone();
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == instance) {
            replica.kind = kind;
        }
        new
    }

    /// Returns a copy without the replica of `instance`. Its replacement becomes a full replica.
    #[doc(hidden)]
    #[must_use]
    pub fn without_replica(&self, instance: InstanceId) -> Self {
        let mut new = self.clone();
        new.replicas.retain(|replica| replica.instance != instance);
        for replica in &mut new.replicas {
            if replica.kind == (ReplicaKind::Replacement { of: instance }) {
                replica.kind = ReplicaKind::Full;
            }
        }
        new
    }

    /// Returns how many members must hold a record for it to commit, the primary included.
    #[doc(hidden)]
    #[must_use]
    pub fn write_quorum(&self) -> usize {
        self.members().count() / 2 + 1
    }

    /// Returns how many intact members a new primary must hear, itself included. One of that many
    /// holds every commit.
    #[doc(hidden)]
    #[must_use]
    pub fn election_quorum(&self) -> usize {
        self.members().count().div_ceil(2)
    }

    /// Returns whether a commit waits for every member, which is so in a set of one or two.
    #[doc(hidden)]
    #[must_use]
    pub fn commits_on_all_members(&self) -> bool {
        self.election_quorum() == 1
    }

    /// Returns whether a mirror that fails leaves the recorded set.
    #[doc(hidden)]
    #[must_use]
    pub fn shrinks_on_failure(&self) -> bool {
        self.min_in_sync == MinInSync::One && self.commits_on_all_members()
    }

    /// Returns whether this replica may be rebuilt from the primary. The mirror of a pair that
    /// shrinks has to leave first, while any other member is rebuilt in its place.
    #[doc(hidden)]
    #[must_use]
    pub fn may_rebuild(&self, instance: InstanceId) -> bool {
        instance != self.primary && !(self.is_member(instance) && self.shrinks_on_failure())
    }

    /// Returns how many replicas have to be up for writes to go on.
    #[doc(hidden)]
    #[must_use]
    pub fn required_copies(&self) -> usize {
        if self.shrinks_on_failure() { 1 } else { self.write_quorum() }
    }

    /// Returns whether the primary may make this replica a member.
    #[doc(hidden)]
    #[must_use]
    pub fn may_join(&self, instance: InstanceId) -> bool {
        let Some(replica) = self.replica(instance) else { return false };
        !replica.is_member
            && !replica.excluded
            && replica.kind != ReplicaKind::ReadReplica
            && !self.is_replaced(instance)
            && self.displaced_by(instance) != Some(self.primary)
    }

    /// Returns whether the replacement of this replica is a member.
    #[doc(hidden)]
    #[must_use]
    pub fn is_replaced(&self, instance: InstanceId) -> bool {
        let replacement = ReplicaKind::Replacement { of: instance };
        self.replicas.iter().any(|other| other.is_member && other.kind == replacement)
    }

    /// Returns the member that leaves the recorded set when this replica joins it.
    #[doc(hidden)]
    #[must_use]
    pub fn displaced_by(&self, instance: InstanceId) -> Option<InstanceId> {
        match self.kind(instance)? {
            ReplicaKind::Replacement { of } if self.is_member(of) => Some(of),
            _ => None,
        }
    }

    /// Returns the members of the recorded set.
    pub fn members(&self) -> impl Iterator<Item = InstanceId> + Clone + '_ {
        self.replicas.iter().filter(|replica| replica.is_member).map(|replica| replica.instance)
    }
}
