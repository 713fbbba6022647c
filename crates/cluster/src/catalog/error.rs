//! Why the catalog refuses a change.
//!
//! A change is decided when its record is applied, so a refused record stays in the log, and every
//! replay refuses it for the same reason.

use outrigger_replica::Conflict;
use outrigger_wal::internals::format::MAX_SEGMENT_BYTES;
use outrigger_wal::{ClusterId, InstanceId, MIN_SEGMENT_BYTES, ShardId};

use super::tables::{Dbid, MAX_HOSTS, MAX_INSTANCES, MAX_SHARDS};

/// Reason why an applied change had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CatalogError {
    /// The register refuses this configuration.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    #[error("there is no content {shard}: initialize its first instance")]
    NoShard { shard: ShardId },
    #[error("content {shard} exists already")]
    ShardExists { shard: ShardId },
    /// The catalog belongs to another cluster.
    #[error("this is the catalog of cluster {found}, not of {expected}")]
    WrongCluster {
        /// The catalog's cluster.
        found: ClusterId,
        expected: ClusterId,
    },
    /// The cluster has reached its maximum number of shards.
    #[error("a cluster has at most {MAX_SHARDS} contents")]
    TooManyShards,
    #[error(
        "invalid segment size of {found} bytes: it must be a power of two from \
         {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}"
    )]
    SegmentBytes {
        /// The size, in bytes.
        found: u64,
    },
    /// The cluster has reached its maximum number of hosts or instances.
    #[error("a cluster has at most {MAX_HOSTS} hosts and {MAX_INSTANCES} instances")]
    TooManyRows,
    #[error("someone else has just changed the settings of the archive: repeat the command")]
    ArchiveSettingsChanged,
    #[error("the instance's host is not in the catalog: add the host first")]
    NoHost,
    /// The host still has instances.
    #[error("instance {dbid} is still on this host: remove it first")]
    HostInUse {
        /// One of its instances.
        dbid: Dbid,
    },
    #[error("there is no instance {dbid}")]
    NoInstance { dbid: Dbid },
    /// Another instance has the same identity, directory or addresses.
    #[error("instance {dbid} already has this identity, data directory or address")]
    AlreadyInUse {
        /// The other instance.
        dbid: Dbid,
    },
    /// A configuration still names the instance.
    #[error(
        "instance {dbid} is still part of its content's configuration: remove it from there \
         first"
    )]
    InstanceInUse { dbid: Dbid },
    /// A recovered catalog can only be restored into an empty one.
    #[error("this coordinator already has a catalog, which a recovered one may not replace")]
    NotEmpty,
    /// The bytes are not a catalog that this release can read.
    #[error("cannot read the recovered catalog; it may come from another release")]
    NotACatalog,
    /// An instance cannot change its identity or its shard.
    #[error("instance {dbid} has another identity, or belongs to another content")]
    IdentityMismatch { dbid: Dbid },
    /// The partition map to replace is not the current one.
    #[error(
        "the distribution of rows has just changed, and is now at version {}",
        found.unwrap_or(0)
    )]
    PartitionMapChanged {
        /// The current version; `None` if there is no map.
        found: Option<u64>,
    },
    /// The change would rebuild an in-sync replica or remove a primary.
    #[error("instance {dbid} is the primary or an in-sync mirror, so its data is still needed")]
    DataNeeded { dbid: Dbid },
    /// The order was decided from an outdated row.
    #[error("another change to instance {dbid} was recorded first")]
    OrderOvertaken { dbid: Dbid },
    /// The change would promote a replica whose data may be replaced at any moment.
    #[error(
        "instance {dbid} may be in the middle of a rebuild: one was ordered, and its agent has \
         not reported the instance running since"
    )]
    MayBeRebuilding { dbid: Dbid },
    #[error("the expansion cannot be cancelled: {reason}")]
    NotCancellable { reason: &'static str },
    #[error("the expansion was cancelled, so no rows may move")]
    ExpansionCancelled,
    #[error("content {shard} may hold rows, so it cannot be removed")]
    ShardInUse { shard: ShardId },
    /// An instance can serve only one shard.
    #[error("instance {instance} already serves content {shard}")]
    ServesOtherShard {
        instance: InstanceId,
        /// The shard that it serves.
        shard: ShardId,
    },
}
