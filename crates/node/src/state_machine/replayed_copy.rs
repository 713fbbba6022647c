//! A copy of an in-memory state that is made without touching the live one.
//!
//! Commands have to wait while the live state is cloned, which takes seconds if it is large. The
//! latest snapshot and the log after it describe the same state, so the primary of a group builds
//! its copy as a restart would: it loads that snapshot, and replays the commands.

use std::time::{Duration, Instant};

use outrigger_replica::internals::{WeakReplica, batches};
use outrigger_replica::{Replica, StoreError};
use outrigger_wal::{Block, Lsn, Record};

use super::context::ReplayEnd;
use super::in_memory::State;
use super::snapshot_file::SnapshotFile;
use super::{ReplicatedState, StateMachine};
use crate::parts::{Assembly, records_of};

/// A copy has caught up once replaying what it lacks takes no longer than this.
const CAUGHT_UP: Duration = Duration::from_millis(5);
/// A copy never catches up if `apply` is busy all the time, so it tries only this often.
const MAX_CATCH_UP_ROUNDS: usize = 32;

pub(super) struct ReplayedCopy<S> {
    pub(super) state: State<S>,
    /// The copy has the commands that end up to here. That is never inside a command's parts.
    applied: Lsn,
}

/// The log of the replica that drives a store.
#[derive(Clone)]
pub(super) struct CommandLog(pub(super) WeakReplica);

impl CommandLog {
    /// Returns the replica if writers wait for its store, and other replicas have the same state.
    /// The `apply` of a single node may have got away with depending on more than its commands.
    pub(super) fn of_primary_with_mirrors(&self) -> Option<Replica> {
        let replica = self.0.upgrade()?;
        let status = replica.status();
        (status.serving_epoch.is_some() && status.config?.replicas.len() > 1).then_some(replica)
    }

    /// The replica is held only for a moment, so that it can close during a long replay.
    fn replica(&self) -> Result<Replica, StoreError> {
        let replica = self.0.upgrade().filter(|replica| replica.serving_epoch().is_some());
        replica.ok_or_else(|| StoreError::other("this replica is no longer the primary"))
    }
}

impl<S: StateMachine> ReplayedCopy<S> {
    pub(super) fn load(file: &SnapshotFile) -> Result<Self, StoreError> {
        let (checked, state) = file.load()?.unwrap_or_default();
        Ok(Self { state, applied: checked.at })
    }

    pub(super) const fn applied(&self) -> Lsn {
        self.applied
    }

    /// Replays the commands up to `to`, which the live store must have applied.
    pub(super) fn replay(&mut self, log: &CommandLog, to: Lsn) -> Result<(), StoreError> {
        let State { machine, history } = &mut self.state;
        let codec = &<S as ReplicatedState>::CODEC;
        let all_are_replays = ReplayEnd::default();
        let mut assembly = Assembly::default();

        let mut at = log.replica()?.block_start_before(self.applied);
        if at > self.applied {
            return Err(StoreError::other("the log after the snapshot is no longer retained"));
        }

        while at < to {
            let blocks = log.replica()?.read_blocks(at).map_err(StoreError::other)?;
            at = blocks
                .last()
                .map(Block::end)
                .ok_or_else(|| StoreError::other("the log ends early"))?;

            let records = records_of(&blocks)?;
            for batch in batches(&records, self.applied)? {
                let complete = assembly.push(batch)?.map(Record::from);
                if let Some(record) = complete.filter(|record| record.end <= to) {
                    let apply = |command| Ok(machine.apply(command));
                    history.apply(codec, &record, &all_are_replays, apply)?;
                }
            }
        }

        self.applied = self.applied.max(to);
        Ok(())
    }

    /// Replays until the copy lacks little of the live store, whose LSN `applied` returns.
    pub(super) fn catch_up(
        &mut self,
        log: &CommandLog,
        applied: impl Fn() -> Lsn,
    ) -> Result<(), StoreError> {
        for _ in 0..MAX_CATCH_UP_ROUNDS {
            let to = applied();
            let began = Instant::now();
            self.replay(log, to)?;
            if began.elapsed() <= CAUGHT_UP {
                return Ok(());
            }
        }
        Err(StoreError::other("commands arrive as fast as they can be replayed"))
    }
}
