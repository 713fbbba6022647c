//! Rollback detection: checks that a candidate's log reaches the commit LSN that the voters
//! know (S6).
//!
//! A replica whose disk was rolled back is still a member, and cannot detect the rollback by
//! itself. So the primary sends its commit LSN to the voters, and a candidate compares its log with
//! the highest commit LSN that they return. If the log is shorter, a member of a pair has lost
//! data, because every commit needed both members. A mirror in a larger set may merely be lagging,
//! and fetches the missing records during its election.

use outrigger_net::ShardConfig;
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

use crate::core::{Fitness, ReplicaCore, is_below_floor};
use crate::runtime::Status;

/// How far the log of a process's own replica has come.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct ReplicaPosition {
    /// Number of the epoch whose history the log follows.
    pub epoch: u64,
    /// End of the log.
    pub end: Lsn,
    /// Whether the replica knows that it may lack records that it has acknowledged.
    pub is_lost: bool,
    /// The commit LSN with its epoch while the replica serves as primary, otherwise
    /// [`DurableMark::NONE`].
    pub commit: DurableMark,
    /// The committed log that it has yet to apply, or `u64::MAX` while its store is being reopened.
    pub unapplied_bytes: u64,
    /// What the replica does in an epoch in which it is the recorded primary.
    pub fitness: Fitness,
    /// Whether it has ended its epoch in a switchover, and still waits for its successor.
    pub has_switched_over: bool,
}

impl ReplicaPosition {
    /// Returns a mark that the replica `me` is known to have held, and that its log does not reach:
    /// a commit that needed it, or its durable floor in `config`.
    pub(super) fn missing(
        self,
        me: InstanceId,
        config: &ShardConfig,
        commit: DurableMark,
    ) -> Option<DurableMark> {
        let floor = config.replica(me)?.durable;
        let commit = commit.max(config.commit);
        if has_held(config, me, commit) && self.lacks(commit) {
            return Some(commit);
        }

        let end = DurableMark { epoch: self.epoch, lsn: self.end };
        is_below_floor(config, me, end).map(|lsn| DurableMark { lsn, ..floor })
    }

    pub(super) fn lacks(self, commit: DurableMark) -> bool {
        self.epoch < commit.epoch || self.end < commit.lsn
    }
}

impl From<&ReplicaCore> for ReplicaPosition {
    fn from(core: &ReplicaCore) -> Self {
        Self {
            epoch: core.history_epoch(),
            end: core.log().end(),
            is_lost: core.control().is_lost,
            commit: served_commit(core.serving_epoch(), core.commit()),
            unapplied_bytes: core.unapplied_bytes().unwrap_or(u64::MAX),
            fitness: core.fitness(),
            has_switched_over: core.has_switched_over(),
        }
    }
}

impl From<&Status> for ReplicaPosition {
    fn from(status: &Status) -> Self {
        Self {
            epoch: status.history_epoch,
            end: status.end,
            is_lost: status.is_lost,
            commit: served_commit(status.serving_epoch, status.commit),
            unapplied_bytes: status.unapplied_bytes.unwrap_or(u64::MAX),
            fitness: status.fitness,
            has_switched_over: status.has_switched_over,
        }
    }
}

fn served_commit(serving: Option<Epoch>, lsn: Lsn) -> DurableMark {
    serving.map_or(DurableMark::NONE, |epoch| DurableMark { epoch: epoch.number, lsn })
}

/// Returns whether a replica must have held this commit: it was the primary, or is one of a pair.
fn has_held(config: &ShardConfig, instance: InstanceId, commit: DurableMark) -> bool {
    (config.commits_on_all_members() && config.is_member(instance))
        || (config.primary == instance && config.epoch.number == commit.epoch)
}

/// Records a commit in `new`, which follows `old`: no epoch may begin without it, and it raises the
/// durable floors of the replicas that have held it. One of these that was rolled back is then lost.
pub(super) fn record_commit(old: &ShardConfig, new: &mut ShardConfig, commit: DurableMark) {
    let commit = commit.max(new.commit);
    new.commit = commit;
    for replica in new.replicas.iter_mut().filter(|replica| has_held(old, replica.instance, commit))
    {
        replica.durable = replica.durable.max(commit);
    }
}
