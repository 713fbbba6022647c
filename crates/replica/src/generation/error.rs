//! The reasons why a founding is refused.

use outrigger_wal::{ClusterId, ShardId};

use super::founding::Absence;

/// The reason why no generation is founded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FoundingError {
    #[error("{host} is named as lost, but is no member")]
    UnknownHost { host: String },
    #[error(
        "{host} does not answer ({reason}); start it, or name it as lost if it is off for good"
    )]
    Silent { host: String, reason: String },
    #[error("{host} is named as lost, but it answers; do not name it, or turn it off")]
    Answers { host: String },
    #[error(
        "{host} is of generation {found}, and not of {parent} like the others; name it as lost"
    )]
    OtherGeneration { host: String, found: ClusterId, parent: ClusterId },
    #[error("all members are named as lost")]
    NoHost,
    /// No replica of a shard is left. `absent` has each one's host, and why it does not count.
    #[error("no replica{} is left: {}", of_shard(*shard, *is_only_shard), list(absent))]
    NoReplica { shard: ShardId, is_only_shard: bool, absent: Vec<(String, Absence)> },
    /// A replica is missing after the seal, although the plan has counted on it.
    #[error(
        "the plan has counted on the replica{} on {host}, but {absence}; repeat the command, and \
         exclude that replica if it cannot be repaired",
        of_shard(*shard, *is_only_shard)
    )]
    PlanChanged { shard: ShardId, is_only_shard: bool, host: String, absence: Absence },
    #[error("{host} is not sealed for this founding; repeat the command")]
    NotSealed { host: String },
}

fn of_shard(shard: ShardId, is_only_shard: bool) -> String {
    if is_only_shard { String::new() } else { format!(" of content {shard}") }
}

fn list(absent: &[(String, Absence)]) -> String {
    let reasons = absent.iter().map(|(host, absence)| format!("on {host}, {absence}"));
    reasons.collect::<Vec<_>>().join("; ")
}
