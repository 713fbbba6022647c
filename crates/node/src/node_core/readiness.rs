//! Readiness: whether the group can rely on a node, so that another node may be stopped.
//!
//! The absence of trouble proves nothing, because a node that has just started has noticed none
//! yet. So a node is ready only on evidence that it has gathered since it opened its replica.

use std::fmt::{self, Display, Formatter};

use outrigger_net::{ReplicaKind, ShardConfig};
use outrigger_replica::Role;
use outrigger_replica::internals::Fitness;
use outrigger_replica::internals::voters::RegisterValue;
use outrigger_wal::InstanceId;
use serde::{Deserialize, Serialize};

use super::condition::Condition;
use super::formation::is_recorded;
use super::status::{NodeRole, NodeStatus};
use super::{NodeCore, Phase};

/// Whether a node does its full part in its group, or else why not.
///
/// With three or more voters and at least two replicas, a rolling restart loses nothing if it stops
/// one node at a time, and only while all others are ready. That holds even if each node returns
/// with an empty directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Readiness {
    /// The group has recorded the node, which waits for nothing and is not stale. In addition:
    ///
    /// | node | its vote counts | its data |
    /// |---|---|---|
    /// | primary | yes | it serves, and enough members for a commit answer it |
    /// | mirror | yes | it is an intact member, hears its primary, and has caught up |
    /// | read replica | no | it hears its primary, and has caught up |
    /// | witness | yes | it has none |
    ///
    /// A replica that has [added itself](crate::NodeConfig::join) counts as a read replica for as
    /// long as it has no partner with which it could get its vote, and every voter answers.
    Ready,
    /// It is starting, or the group has yet to record its vote, its replica or its
    /// [`command_version`](crate::NodeConfig::command_version).
    #[default]
    Joining,
    /// [`NodeStatus::waiting`] has the reason.
    Waiting,
    /// It hears no primary, or is a primary that cannot commit. Every failover causes this briefly.
    NoPrimary,
    /// It has yet to store or apply committed log, or to enter the recorded set.
    CatchingUp,
    /// [`NodeStatus::stale`] has the reason.
    Stale,
    /// It runs, but its copy cannot be relied on, because its disk is full, its store is corrupt,
    /// or its state differs from that of others. [`NodeStatus`] has the reason.
    Impaired,
    /// It has failed, or was shut down.
    Stopped,
}

impl Readiness {
    /// Returns the answer to a readiness probe.
    #[must_use]
    pub const fn is_ready(self) -> bool {
        matches!(self, Self::Ready)
    }
}

impl Display for Readiness {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ready => "it is ready",
            Self::Joining => "it has not finished joining its group",
            Self::Waiting => "it is waiting for the bootstrap, for other nodes or for its files",
            Self::NoPrimary => "it knows no primary that can commit",
            Self::CatchingUp => "it is catching up",
            Self::Stale => "its state is not up to date",
            Self::Impaired => "its disk or its state needs attention",
            Self::Stopped => "it has stopped",
        })
    }
}

impl NodeCore {
    /// Finds out whether the vote of this node counts, with no need for a vote that it replaces.
    ///
    /// A read returns a recorded configuration, but not its voters. The node's own vote has those,
    /// if it holds the same version. Later changes of other voters do not undo the result.
    pub(super) fn watch_vote(&mut self) {
        let Some(open) = &mut self.open_replica else { return };
        let Some(vote) = &self.vote else { return };

        let RegisterValue { config, voters } = vote.accepted();

        if voters.iter().all(|(voter, _)| voter != vote.id()) {
            open.does_vote_count = false;
        } else if !voters.is_changing() {
            open.does_vote_count |=
                self.recorded.as_ref().is_some_and(|recorded| recorded.config == *config);
        }
    }

    /// Returns the readiness that goes with the other fields of `status`.
    pub(super) fn readiness(&self, status: &NodeStatus) -> Readiness {
        let conditions = status.conditions();
        let obstacle = conditions.iter().filter_map(Condition::unreadiness).min_by_key(|it| it.0);

        if self.phase.is_stopped() {
            Readiness::Stopped
        } else if let Some((_, readiness)) = obstacle {
            readiness
        } else if !self.has_joined() {
            Readiness::Joining
        } else if status.role == NodeRole::Witness {
            Readiness::Ready
        } else {
            match self.replica_readiness() {
                Readiness::Ready if !self.is_schema_known() => Readiness::Joining,
                readiness => readiness,
            }
        }
    }

    fn has_joined(&self) -> bool {
        let Phase::Member = &self.phase else { return false };
        let Some(open) = &self.open_replica else { return false };
        let Some(vote) = &self.vote else { return false };
        let Some(value) = &self.recorded else { return false };

        let me = self.options.instance;
        let is_learner = value.config.kind(me).is_some_and(ReplicaKind::is_learner);
        is_recorded(value, &self.options.address, me, vote.id())
            && (open.does_vote_count || is_learner)
            && !self.must_announce()
    }

    fn replica_readiness(&self) -> Readiness {
        let Some(replica) = self.replica() else { return Readiness::Joining };
        let Some(recorded) = &self.recorded else { return Readiness::Joining };
        let Some(newest) = self.newest_value() else { return Readiness::Joining };

        // The primary that this replica follows, or is, is being replaced.
        if replica.epoch.number < newest.config.epoch.number {
            return Readiness::NoPrimary;
        }

        if replica.role == Role::Primary {
            let can_commit =
                replica.is_serving && matches!(replica.position.fitness, Fitness::Working(_));
            return if can_commit { Readiness::Ready } else { Readiness::NoPrimary };
        }

        // After this silence the primary closes the stream, and a pair may go on without its
        // mirror.
        let max_silence = self.timeouts.stream_silence;
        if replica.primary_heard_ago.is_none_or(|silence| silence > max_silence) {
            return Readiness::NoPrimary;
        }

        // An entry into the set counts when it is recorded, and an exit as soon as it is proposed.
        let me = self.options.instance;
        let is_lost = replica.position.is_lost;

        // The replica learns of its promotion after the node, and shows its old role until then.
        let is_learner =
            |config: &ShardConfig| config.kind(me).is_some_and(ReplicaKind::is_learner);
        let has_role =
            replica.config.as_deref().map(is_learner) == Some(is_learner(&recorded.config));

        if replica.has_caught_up
            && has_role
            && has_place(recorded, me, is_lost)
            && has_place(newest, me, is_lost)
            && !self.is_being_promoted()
        {
            Readiness::Ready
        } else {
            Readiness::CatchingUp
        }
    }
}

/// Returns whether a replica has reached its final place in `value`: as a read replica, or as an
/// intact member.
fn has_place(value: &RegisterValue, instance: InstanceId, is_lost: bool) -> bool {
    value.config.kind(instance) == Some(ReplicaKind::ReadReplica)
        || (value.config.is_member(instance) && !is_lost)
}
