//! The reasons why the forced recovery of a cluster ends early.

use outrigger_net::CodecError;
use outrigger_replica::internals::generation::ForcedRecoveryError;
use outrigger_wal::{ClusterId, ShardId};

use super::ForcedRecoveryPlan;
use crate::catalog::tables::Dbid;

/// The reason why a [`ClusterRecovery`](super::ClusterRecovery) has ended without a generation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterRecoveryError {
    #[error(transparent)]
    ForcedRecovery(#[from] ForcedRecoveryError),
    /// No surviving agent has told the layout. `silent` has those that did not answer, and why.
    #[error(
        "no agent that was asked has a backup of the catalog{}; name another with `--agent`, or \
         all with `--cluster FILE`",
        list(silent)
    )]
    NoBackup { silent: Vec<(String, String)> },
    #[error("the agents belong to several clusters: {one}, and {other} at {agent}")]
    MixedClusters { one: ClusterId, other: ClusterId, agent: String },
    #[error("the cluster was never completed; wipe it, and run `outrigger init` again")]
    Incomplete,
    #[error("dbid {dbid} is no replica of a content")]
    NotAReplica { dbid: Dbid },
    #[error("host {host} cannot have the coordinator: {reason}")]
    UnusableHost { host: String, reason: String },
    #[error(
        "content {shard} has no replica left, and no place to begin empty; move the files that \
         cannot be read out of one of its directories"
    )]
    NoPlace { shard: ShardId },
    #[error("content {shard} of this second site has no replica left; create the site again")]
    SecondSite { shard: ShardId },
    /// The plan gives up commits, and the options do not allow that. Nothing has changed.
    #[error(
        "this plan gives up acknowledged commits, so it needs `{}`; to keep them, bring a replica \
         back, or use `outrigger backup restore` if the archive has more",
        .0.consent().unwrap_or_default()
    )]
    NeedsConsent(Box<ForcedRecoveryPlan>),
    /// The standby has saved this record only when the fence stopped it.
    #[error(
        "the replica that is left of content {shard} turns out to be out of sync; repeat the \
         command for a new plan"
    )]
    UnplannedLoss { shard: ShardId },
    /// The old coordinator has added a content after the plan was made, and that may lose commits.
    #[error(
        "content {shard} was added after the plan, and may lose commits; repeat the command for a \
         new plan"
    )]
    UnplannedContent { shard: ShardId },
    /// A survivor has failed or refused a request.
    #[error("host {host}: {reason}")]
    Interrupted { host: String, reason: String },
    #[error("the new catalog cannot be encoded: {0}")]
    Encoding(CodecError),
}

impl From<CodecError> for ClusterRecoveryError {
    fn from(error: CodecError) -> Self {
        Self::Encoding(error)
    }
}

fn list(silent: &[(String, String)]) -> String {
    silent.iter().map(|(host, reason)| format!("; {host}: {reason}")).collect::<Vec<_>>().concat()
}
