//! The reasons why a forced recovery is refused.

use outrigger_wal::{ClusterId, ShardId};

use super::forced_recovery::Absence;

/// The reason why no generation is started.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ForcedRecoveryError {
    /// A host that is named as lost is no member, which suggests a typing error.
    #[error("{host} is named as lost, but is no member")]
    UnknownHost {
        /// The name that the request lists as lost.
        host: String,
    },
    /// A host neither answers nor is named as lost, so it may still work in the old generation.
    #[error(
        "{host} does not answer ({reason}); start it, or name it as lost if it is off for good"
    )]
    Silent {
        /// The name of that host.
        host: String,
        /// The error of the attempt to reach it.
        reason: String,
    },
    /// A host that is named as lost is still running.
    #[error("{host} is named as lost, but it answers; do not name it, or turn it off")]
    Answers {
        /// The name that the request lists as lost.
        host: String,
    },
    /// The surviving hosts are not all of one generation.
    #[error(
        "{host} is of generation {found}, and not of {parent} like the others; name it as lost"
    )]
    OtherGeneration {
        /// The name of that host.
        host: String,
        /// The generation that the host is in.
        found: ClusterId,
        /// The generation that the forced recovery continues.
        parent: ClusterId,
    },
    /// No survivor is left, because all members are named as lost.
    #[error("all members are named as lost")]
    NoHost,
    /// No replica of a shard is left. `absent` has each one's host, and why it does not count.
    #[error("no replica{} is left: {}", of_shard(*shard, *is_only_shard), list(absent))]
    NoReplica {
        /// The shard that would have no primary.
        shard: ShardId,
        /// Whether there is no other shard, as in a group. The message then does not name it.
        is_only_shard: bool,
        /// The host of each replica, and why that replica does not count.
        absent: Vec<(String, Absence)>,
    },
    /// A replica is missing after the fence, although the plan has counted on it.
    #[error(
        "the plan has counted on the replica{} on {host}, but {absence}; repeat the command, and \
         exclude that replica if it cannot be repaired",
        of_shard(*shard, *is_only_shard)
    )]
    PlanChanged {
        /// The shard of the missing replica.
        shard: ShardId,
        /// Whether there is no other shard, as in a group. The message then does not name it.
        is_only_shard: bool,
        /// The host of the missing replica.
        host: String,
        /// Why the replica no longer counts.
        absence: Absence,
    },
    /// A survivor does not hold the fence of this forced recovery, so its logs may still grow.
    #[error("{host} is not fenced for this forced recovery; repeat the command")]
    NotFenced {
        /// The name of that host.
        host: String,
    },
}

fn of_shard(shard: ShardId, is_only_shard: bool) -> String {
    if is_only_shard { String::new() } else { format!(" of content {shard}") }
}

fn list(absent: &[(String, Absence)]) -> String {
    let reasons = absent.iter().map(|(host, absence)| format!("on {host}, {absence}"));
    reasons.collect::<Vec<_>>().join("; ")
}
