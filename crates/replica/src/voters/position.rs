//! The position of a candidate's own replica, and whether its log reaches what the voters know to
//! be committed (S6).
//!
//! Being in the in-sync set proves nothing about a disk that was rolled back, and such a replica
//! cannot tell by itself. So the primary sends its commit LSN to the voters, and a candidate
//! compares its log with the highest one that they return.

use outrigger_net::ShardConfig;
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

use crate::core::{Fitness, ReplicaCore};
use crate::runtime::Status;

/// How far the log of a process's own replica has come.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct ReplicaPosition {
    /// Number of the epoch whose history the log follows.
    pub epoch: u64,
    /// End of the log.
    pub end: Lsn,
    /// The commit LSN with its epoch while the replica serves as primary, otherwise
    /// [`DurableMark::NONE`].
    pub commit: DurableMark,
    /// The committed log that it has yet to apply.
    pub unapplied_bytes: u64,
    pub fitness: Fitness,
}

impl ReplicaPosition {
    /// Returns a mark that the log of the replica `me` should reach, but does not: the commit LSN
    /// that the voters know, or its durable floor in `config`.
    pub(super) fn missing(
        self,
        me: InstanceId,
        config: &ShardConfig,
        commit: DurableMark,
    ) -> Option<DurableMark> {
        let mut floor = config.replica(me)?.durable;

        // A durable floor of a later epoch replaces the commit LSN, which may be that of a lost
        // catalog.
        if let Some(commit) = valid_commit(config, commit)
            && floor.epoch <= commit.epoch
            && (self.epoch < commit.epoch || self.end < commit.lsn)
        {
            return Some(commit);
        }

        if let Some(end) = config.accepted_loss_end(me, floor.epoch) {
            floor.lsn = floor.lsn.min(end);
        }

        // A durable floor may include records that were never committed, and a later epoch
        // truncates those.
        let is_below_floor = self.epoch <= floor.epoch && self.end < floor.lsn;
        is_below_floor.then_some(floor)
    }
}

impl From<&ReplicaCore> for ReplicaPosition {
    fn from(core: &ReplicaCore) -> Self {
        Self {
            epoch: core.history_epoch(),
            end: core.log().end(),
            commit: served_commit(core.serving_epoch(), core.commit()),
            unapplied_bytes: core.commit().since(core.applied()),
            fitness: core.fitness(),
        }
    }
}

impl From<&Status> for ReplicaPosition {
    fn from(status: &Status) -> Self {
        Self {
            epoch: status.history_epoch,
            end: status.end,
            commit: served_commit(status.serving_epoch, status.commit),
            unapplied_bytes: status.commit.since(status.applied),
            fitness: status.fitness,
        }
    }
}

fn served_commit(serving: Option<Epoch>, lsn: Lsn) -> DurableMark {
    serving.map_or(DurableMark::NONE, |epoch| DurableMark { epoch: epoch.number, lsn })
}

/// Returns the commit LSN, unless an administrator has accepted a loss since.
fn valid_commit(config: &ShardConfig, commit: DurableMark) -> Option<DurableMark> {
    match config.accepted_loss {
        Some(loss) if loss.epoch > commit.epoch => None,
        _ => Some(commit),
    }
}

/// Raises the durable floor of every in-sync replica to the commit LSN, which each of them has held
/// durably (S1). A restarted primary that was rolled back then waits for a complete replica.
pub(super) fn raise_floors(config: &mut ShardConfig, commit: DurableMark) {
    let Some(commit) = valid_commit(config, commit) else { return };
    for replica in config.replicas.iter_mut().filter(|replica| replica.in_sync) {
        replica.durable = replica.durable.max(commit);
    }
}
