//! What is wrong with a shard or an instance, as typed values, and the only wording of those.

use std::fmt;

use outrigger_wal::{InstanceId, Lsn};
use serde::{Deserialize, Serialize};

use crate::catalog::tables::Dbid;
use crate::failover::readiness::WaitReason;

/// How a problem names a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicaName {
    /// By its row in the catalog.
    Dbid(Dbid),
    /// By its id, if it has no row.
    Instance(InstanceId),
}

impl fmt::Display for ReplicaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dbid(dbid) => write!(f, "dbid {dbid}"),
            Self::Instance(id) => id.fmt(f),
        }
    }
}

/// How much log a replica has, so that an administrator can judge what a promotion loses.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaExtent {
    pub(crate) replica: ReplicaName,
    pub(crate) is_in_sync: bool,
    pub(crate) durable: Lsn,
}

/// Something in a shard that is not as it should be.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ShardProblem {
    Promoting(ReplicaName),
    SwitchingOverTo(ReplicaName),
    SwitchingOverThrough(ReplicaName),
    WaitingFor(ReplicaName),
    FailoverUncommitted,
    DoubleFault(Vec<ReplicaExtent>),
    ShuttingDown,
    DroppingMirror,
    PrimaryDisconnected,
    BelowMinInSync,
    Down(ReplicaName),
    NotReady(ReplicaName, WaitReason),
    NotServing(ReplicaName),
    NoClientAddress(ReplicaName),
    Excluded(ReplicaName),
    Unlinked(ReplicaName),
    CatchingUp(ReplicaName),
    AcceptedLoss { end: Lsn, epoch: u64 },
}

impl ShardProblem {
    /// Sums up the problems of a shard in one line.
    #[must_use]
    pub fn note(problems: &[Self]) -> String {
        if problems.is_empty() {
            return "ok".to_owned();
        }
        problems.iter().map(Self::to_string).collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for ShardProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Promoting(replica) => write!(f, "promoting {replica}"),
            Self::SwitchingOverTo(replica) => write!(f, "switching over to {replica}"),
            Self::SwitchingOverThrough(replica) => write!(f, "switching over through {replica}"),
            Self::WaitingFor(replica) => write!(f, "waiting for {replica}"),
            Self::FailoverUncommitted => f.write_str("a failover waits for the catalog's commit"),
            Self::DoubleFault(extents) => {
                let describe = |ReplicaExtent { replica, is_in_sync, durable }: &ReplicaExtent| {
                    let sync = if *is_in_sync { "in sync" } else { "not in sync" };
                    format!("{replica} {sync}, durable to {durable}")
                };
                write!(
                    f,
                    "double fault: {}",
                    extents.iter().map(describe).collect::<Vec<_>>().join("; ")
                )
            }
            Self::ShuttingDown => f.write_str("shutdown"),
            Self::DroppingMirror => f.write_str("drop mirror"),
            Self::PrimaryDisconnected => f.write_str("the primary is not connected"),
            Self::BelowMinInSync => f.write_str("writes wait for `min_in_sync`"),
            Self::Down(replica) => write!(f, "{replica} down"),
            Self::NotReady(replica, reason) => write!(f, "{replica} is not ready: {reason}"),
            Self::NotServing(replica) => write!(f, "{replica} does not serve yet"),
            Self::NoClientAddress(replica) => {
                write!(f, "{replica} has announced no client address")
            }
            Self::Excluded(replica) => write!(f, "{replica} excluded"),
            Self::Unlinked(replica) => write!(f, "{replica} has no link to its primary"),
            Self::CatchingUp(replica) => write!(f, "{replica} catching up"),
            Self::AcceptedLoss { end, epoch } => {
                write!(f, "data loss after LSN {end} was accepted in epoch {epoch}")
            }
        }
    }
}

/// Why an instance is down or out of sync.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    BrieflyDead,
    BrieflyDisconnected,
    /// Failure detection sees this now.
    Symptom(String),
    Waiting(WaitReason),
    /// The instance is silent. A machine that was paused then reports an overdue write for a moment,
    /// which must not put the blame on its disk.
    Silent(String),
    /// The agent of this host does not answer either.
    HostDown(String),
    Stopped,
    Removed,
    /// The process has exited with this report, or the coordinator knows what is wrong with it.
    Process(String),
}

impl Cause {
    /// Returns how telling the cause is. One of a higher rank replaces the others.
    pub(super) const fn rank(&self) -> u8 {
        match self {
            Self::BrieflyDead | Self::BrieflyDisconnected => 0,
            Self::Symptom(_) | Self::Waiting(_) => 1,
            Self::Silent(_) => 2,
            Self::HostDown(_) => 3,
            Self::Stopped | Self::Removed => 4,
            Self::Process(_) => 5,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BrieflyDead => f.write_str("it was briefly considered dead"),
            Self::BrieflyDisconnected => f.write_str("it had no connection to the coordinator"),
            Self::Waiting(reason) => reason.fmt(f),
            Self::HostDown(host) => write!(f, "host {host} stopped answering"),
            Self::Stopped => f.write_str("an administrator stopped it"),
            Self::Removed => f.write_str("it is being removed"),
            Self::Symptom(text) | Self::Silent(text) | Self::Process(text) => f.write_str(text),
        }
    }
}
