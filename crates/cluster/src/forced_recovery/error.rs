//! Why a forced recovery ends early, and why it cannot use an answer or a log.

use std::collections::BTreeMap;
use std::fmt::Display;

use outrigger_net::CodecError;
use outrigger_replica::internals::generation::{ForcedRecoveryError, Unavailable};
use outrigger_wal::{ClusterId, InstanceId, ShardId};

use super::ForcedRecoveryPlan;
use crate::catalog::tables::Dbid;

/// The reason why a [`ClusterRecovery`](super::ClusterRecovery) has ended without a generation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterRecoveryError {
    #[error(transparent)]
    ForcedRecovery(#[from] ForcedRecoveryError),
    /// No surviving agent knows the layout. `silent` has the hosts without a usable answer.
    #[error(
        "none of the agents that were asked has a backup of the catalog{}; name another agent \
         with `--agent`, or all of them with `--cluster FILE`",
        list_silent(silent)
    )]
    NoBackup { silent: BTreeMap<String, UnusableAnswer> },
    #[error(
        "the agents belong to several clusters: the one at {agent} belongs to {other}, and \
         another to {one}; name the agents of one cluster only"
    )]
    MixedClusters { one: ClusterId, other: ClusterId, agent: String },
    #[error("the creation of this cluster never finished; wipe it, and run `outrigger init` again")]
    Incomplete,
    #[error("dbid {dbid} is not the primary or the mirror of any content")]
    NotAReplica { dbid: Dbid },
    #[error("the new coordinator cannot run on host {host}: {reason}")]
    UnusableHost { host: String, reason: String },
    #[error(
        "content {shard} has no replica left, and no surviving host has a directory in which it \
         could begin empty; move the unreadable files out of one of its directories"
    )]
    NoPlace { shard: ShardId },
    #[error("content {shard} of this second site has no replica left; create the site again")]
    SecondSite { shard: ShardId },
    /// The plan gives up commits, and the options do not allow that. Nothing has changed.
    #[error(
        "this plan loses acknowledged commits, so it needs `{}`; to keep them, bring a replica \
         back, or use `outrigger backup restore` if the archive has more",
        .0.consent().unwrap_or_default()
    )]
    NeedsConsent(Box<ForcedRecoveryPlan>),
    /// A survivor had left its in-sync set, but the plan did not show that. The standby saved this
    /// change only when the fence stopped it.
    #[error(
        "the surviving replica of content {shard} is out of sync, which the plan did not show; \
         repeat the command for a new plan"
    )]
    UnplannedLoss { shard: ShardId },
    /// The old coordinator added a content after the plan was made, and it may lose commits.
    #[error(
        "content {shard} was added after the plan was made, and may lose commits; repeat the \
         command for a new plan"
    )]
    UnplannedContent { shard: ShardId },
    /// A survivor has failed or refused a request.
    #[error("host {host}: {reason}")]
    Interrupted { host: String, reason: String },
    #[error("the new catalog cannot be encoded: {0}")]
    Encoding(CodecError),
}

impl ClusterRecoveryError {
    pub(super) fn interrupted(host: &str, reason: impl Display) -> Self {
        Self::Interrupted { host: host.to_owned(), reason: reason.to_string() }
    }
}

impl From<CodecError> for ClusterRecoveryError {
    fn from(error: CodecError) -> Self {
        Self::Encoding(error)
    }
}

fn list_silent(silent: &BTreeMap<String, UnusableAnswer>) -> String {
    silent.iter().map(|(host, reason)| format!("; {host}: {reason}")).collect::<Vec<_>>().concat()
}

/// Why a host counts as one that has not answered. It is displayed as a clause about that host.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UnusableAnswer {
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error("its agent sent an unexpected answer")]
    Unexpected,
    #[error("its agent belongs to no cluster")]
    NoCluster,
    #[error("its backup of the catalog cannot be read: {0}")]
    UnreadableBackup(CodecError),
    #[error("its address now belongs to host {name} of cluster {cluster}")]
    OtherHost { name: String, cluster: ClusterId },
}

/// Why the directory of a replica has no log that a forced recovery could choose.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableLog {
    #[error("{dir} is empty")]
    Empty { dir: String },
    #[error("{reason}")]
    Unreadable { reason: String },
    #[error("{dir} belongs to instance {owner}")]
    OtherInstance { dir: String, owner: InstanceId },
    #[error("its log was abandoned when the content began empty")]
    Abandoned,
}
