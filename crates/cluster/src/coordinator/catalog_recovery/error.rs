//! Errors and caveats of a catalog recovery.

use outrigger_net::{CodecError, ConfigVersion};
use outrigger_wal::{ClusterId, InstanceId, ShardId};

use crate::catalog::tables::Dbid;

/// Reason why the catalog was not recovered. Nothing has changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CatalogRecoveryError {
    /// No agent replied.
    #[error("no agent answered: start the agents, and name one of them with --agent")]
    NoAgentAnswered,
    /// The agents belong to different clusters.
    #[error(
        "the agents belong to several clusters ({one}; {agent}: {other}): name only those of one \
         cluster"
    )]
    MixedClusters {
        one: ClusterId,
        /// Another one.
        other: ClusterId,
        /// An agent of the other cluster.
        agent: String,
    },
    /// The agent does not belong to any cluster.
    #[error("the agent at {agent} belongs to no cluster: there is nothing to rebuild")]
    NoCluster {
        /// Address of the agent.
        agent: String,
    },
    /// No agent has a catalog backup.
    #[error(
        "none of the agents that answered has a backup of the catalog: start more agents, and \
         try again"
    )]
    NoBackup,
    /// The newest catalog backup is unreadable.
    #[error("cannot read the catalog backup on host {host}: {error}")]
    UnreadableBackup {
        /// Host of the backup.
        host: String,
        error: CodecError,
    },
    /// The creation of the cluster was never finished.
    #[error("this cluster was never completely created: `outrigger init` continues its creation")]
    ClusterIncomplete,
    /// A replica of the catalog still exists.
    #[error(
        "{path} on host {host} still holds the catalog (dbid {dbid}, the {role}): {advice}; \
         --force discards that catalog"
    )]
    CatalogExists {
        /// Host of the replica.
        host: String,
        dbid: Dbid,
        /// Its role: coordinator or standby.
        role: &'static str,
        path: String,
        advice: String,
    },
    /// A coordinator still runs, although its data is gone.
    #[error(
        "dbid {dbid} on host {host} still runs as a replica of the catalog, though {path} is \
         gone; --force stops it first"
    )]
    CatalogRunning {
        /// Host of the process.
        host: String,
        dbid: Dbid,
        path: String,
    },
    /// Fewer than a majority of the voters replied.
    #[error(
        "{answered} of {voters} voters answered; without a majority another coordinator may be \
         active: start their agents, or use --force if you know that there is none"
    )]
    NoMajority {
        /// Number of voters that replied.
        answered: usize,
        /// Number of voters in the list.
        voters: usize,
    },
    /// An instance has seen a coordinator that the voters do not know.
    #[error(
        "an instance follows a coordinator of epoch {reported}, but the voters that answered know \
         only epochs up to {promised}: that coordinator was activated by force, and its catalog \
         may still exist; start all agents, or use --force"
    )]
    UnknownCoordinator {
        /// The highest coordinator epoch that an agent or instance has seen.
        reported: u64,
        /// The highest epoch that the voters know.
        promised: u64,
    },
    /// The host cannot run the coordinator.
    #[error("the coordinator cannot run on host {host:?}: {reason}; name another host with --host")]
    UnusableHost { host: String, reason: String },
    /// The coordinator's data directory is in use.
    #[error(
        "{path} on host {host} is not empty ({reason}): move it away, or name another directory \
         with --data-dir"
    )]
    DirectoryInUse {
        host: String,
        path: String,
        /// Its current content.
        reason: String,
    },
    /// No known replica of the shard has a configuration.
    #[error(
        "content {shard}: none of its instances that answered has a configuration{}: start the \
         agents of its hosts",
        listed(missing)
    )]
    NoConfiguration {
        shard: ShardId,
        /// Its replicas, each with the reason why it has none.
        missing: Vec<(Dbid, String)>,
    },
    /// One version has two values. That violates a safety rule.
    #[error(
        "content {shard}: version {} has two different values, so two coordinators have \
         recorded it: do not continue before you know why",
        version.0
    )]
    ConflictingValues { shard: ShardId, version: ConfigVersion },
    /// A replica knows of a newer configuration than any replica that reported.
    #[error(
        "content {shard}: {instance} knows of version {} (epoch {epoch}), but the newest \
         configuration that was found is version {}: start the agents of all its hosts. If they \
         all run, that instance has followed a copy of its primary: move its data directory aside",
        reported.0, newest.0
    )]
    NewerVersionKnown {
        shard: ShardId,
        instance: InstanceId,
        /// The newest version that the replica knows of.
        reported: ConfigVersion,
        /// The highest epoch number that the replica has accepted.
        epoch: u64,
        /// The newest version that was found.
        newest: ConfigVersion,
    },
    /// The configuration names a replica whose host is unknown.
    #[error(
        "content {shard}: the host of its instance {instance} is unknown: start the agent of \
         that host"
    )]
    UnknownReplica { shard: ShardId, instance: InstanceId },
    /// The recovered catalog exceeds the size of a record.
    #[error("the recovered catalog does not fit into one record: {0}")]
    TooLarge(CodecError),
}

fn listed(missing: &[(Dbid, String)]) -> String {
    let each: Vec<_> =
        missing.iter().map(|(dbid, reason)| format!("dbid {dbid}: {reason}")).collect();
    if each.is_empty() { String::new() } else { format!(" ({})", each.join("; ")) }
}

/// Something that could not be verified during a catalog recovery.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum RecoveryCaveat {
    /// An agent did not reply.
    AgentUnreachable {
        /// Host of the agent.
        host: String,
        reason: String,
    },
    /// Some voters did not reply.
    MissingVoters {
        /// Number of voters that replied.
        answered: usize,
        /// Number of voters in the list.
        voters: usize,
    },
    /// An existing catalog replica was discarded by force.
    CatalogAbandoned {
        /// Host of the replica.
        host: String,
        dbid: Dbid,
    },
    /// The rows are as old as the backup they come from.
    BackupAge {
        /// Host of the backup.
        host: String,
        /// Epoch of the coordinator that wrote it.
        epoch: u64,
    },
    /// Some replicas of a shard did not report.
    MissingReports {
        shard: ShardId,
        /// These replicas, each with the reason.
        missing: Vec<(Dbid, String)>,
    },
    /// A shard without any recorded configuration was left out.
    NeverCreated { shard: ShardId },
    /// An instance is not named by any configuration.
    NotAReplica { dbid: Dbid, shard: ShardId },
    /// Buckets were migrating when the catalog was lost.
    MovesInProgress {
        /// Number of buckets.
        buckets: u32,
    },
    /// The cluster has no standby any more.
    NoStandby,
    /// The history was lost.
    HistoryLost,
}

impl std::fmt::Display for RecoveryCaveat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::AgentUnreachable { host, reason } => {
                write!(f, "host {host}: its agent did not answer: {reason}")
            }
            Self::MissingVoters { answered, voters } => write!(
                f,
                "{answered} of {voters} voters answered; it is not proved that the others hold \
                 nothing newer, and that no other coordinator relies on them"
            ),
            Self::CatalogAbandoned { host, dbid } => {
                write!(
                    f,
                    "dbid {dbid} on host {host} still holds the catalog, which is discarded: \
                     whatever only it had recorded is lost"
                )
            }
            Self::BackupAge { host, epoch } => write!(
                f,
                "hosts, instances, preferred roles, settings and the map of rows come from the \
                 backup of coordinator epoch {epoch} on host {host}; later changes that reached \
                 no agent are missing"
            ),
            Self::MissingReports { shard, missing } => {
                let each: Vec<_> =
                    missing.iter().map(|(dbid, reason)| format!("dbid {dbid}: {reason}")).collect();
                write!(
                    f,
                    "content {shard}: not every instance has reported ({}); its configuration \
                     cannot change, and there is no failover, until each has",
                    each.join("; ")
                )
            }
            Self::NeverCreated { shard } => {
                write!(
                    f,
                    "content {shard} had no rows and no configuration, so it was left out; \
                     repeat the expansion"
                )
            }
            Self::NotAReplica { dbid, shard } => write!(
                f,
                "dbid {dbid} belongs to content {shard}, but no configuration names it: drop \
                 it, or add it again"
            ),
            Self::MovesInProgress { buckets } => write!(
                f,
                "{buckets} buckets of rows were moving; the moves continue from the last steps \
                 that reached an agent"
            ),
            Self::NoStandby => {
                write!(f, "there is no standby: create one with `outrigger init-standby`")
            }
            Self::HistoryLost => write!(f, "the history of earlier events is lost"),
        }
    }
}
