//! A model of a shard: committed logs with their stores, and the history of all states.
//!
//! Mirrors learn of commits late, and a deposed primary goes on uploading. After an accepted loss
//! it even goes on committing, as if its administrator had failed to fence it.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_archive::internals::{Position, Source, View};
use outrigger_archive::{ArchiveError, Time};
use outrigger_kv::internals::{MemoryStore, Op, Write};
use outrigger_replica::internals::Replay;
use outrigger_replica::{Identity, StateStore};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::internals::format::EpochBegin;
use outrigger_wal::{
    Block, BlockBuilder, ClusterId, Epoch, InstanceId, LogId, Lsn, RecordFlag, Seal, ShardId,
};
use parking_lot::Mutex;

use super::FAULTS_END;
use super::scheduler::Scheduler;

pub(super) const REPLICAS: usize = 2;
pub(super) const CLUSTER: ClusterId = ClusterId(1);
const LOG: LogId = LogId(2);
/// The budget of the archive's slot.
const SLOT_BYTES: u64 = 50 * PAGE_BYTES;
/// The archive takes such a checkpoint if it is recent, and then needs the log after it.
const BLOCKS_PER_CHECKPOINT: usize = 7;

#[derive(Default)]
struct Log {
    /// All blocks from LSN 0 on, including those that count as recycled.
    blocks: Vec<(Epoch, Block)>,
    start: Lsn,
    retained: Lsn,
    is_primary: bool,
    is_preferred: bool,
    accepted_loss_epoch: u64,
}

impl Log {
    fn end(&self) -> Lsn {
        self.blocks.last().map_or(Lsn::ZERO, |(_, block)| block.end())
    }
}

pub(super) struct Replica {
    sim: Arc<Scheduler>,
    shard: ShardId,
    instance: InstanceId,
    log: Mutex<Log>,
    pub(super) store: MemoryStore,
}

impl Replica {
    fn new(sim: &Arc<Scheduler>, shard: ShardId, slot: usize) -> Arc<Self> {
        Arc::new(Self {
            sim: Arc::clone(sim),
            shard,
            instance: InstanceId(slot as u128 + 1),
            log: Mutex::default(),
            store: MemoryStore::default(),
        })
    }

    /// Returns the only replica of a shard, which has begun its epoch.
    pub(super) fn lone_primary(sim: &Arc<Scheduler>, shard: ShardId) -> Arc<Self> {
        let replica = Self::new(sim, shard, 0);
        *replica.log.lock() = Log { is_primary: true, is_preferred: true, ..Log::default() };
        replica.commit_alone(Op::Settle);
        replica
    }

    /// Commits a record on a [`Self::lone_primary`].
    pub(super) fn commit_alone(&self, op: Op) -> Position {
        self.commit(Epoch { number: 1, nonce: 1 }, || op)
    }

    /// Commits a record, or instead the first block of an epoch.
    fn commit(&self, epoch: Epoch, op: impl FnOnce() -> Op) -> Position {
        let last = self
            .log
            .lock()
            .blocks
            .last()
            .map(|(epoch, block)| (*epoch, block.end(), block.hash_after()));

        let (previous, lsn, hash_before) = last.unwrap_or_default();
        let seal = Seal {
            log: LOG,
            lsn,
            epoch: epoch.number,
            hash_before,
            durable: lsn,
            commit: lsn,
            sealed_micros: self.sim.now().0,
        };

        let block = if previous == epoch {
            let mut builder = BlockBuilder::new();
            builder.push(&Write::unnamed(op()).encode().unwrap_or_default(), RecordFlag::Record);
            builder.seal(&seal)
        } else {
            Block::epoch_begin(
                &EpochBegin { epoch, instance: self.instance, from: lsn, previous },
                &seal,
            )
        };

        let position = Position::new(epoch, block.end());
        self.push(epoch, block);
        position
    }

    fn push(&self, epoch: Epoch, block: Block) {
        assert!(Replay::new().apply(&self.store, std::slice::from_ref(&block)).is_ok());
        let mut log = self.log.lock();
        log.blocks.push((epoch, block));

        if log.blocks.len().is_multiple_of(BLOCKS_PER_CHECKPOINT) {
            assert!(self.store.checkpoint().is_ok());
        }
    }

    fn catch_up(&self, primary: &Self) {
        let known = self.log.lock().blocks.len();
        let missing = primary.log.lock().blocks[known..].to_vec();
        for (epoch, block) in missing {
            self.push(epoch, block);
        }
    }

    fn recycle(&self) {
        let mut log = self.log.lock();
        log.start = log.start.max(log.retained.min(log.end()));
        if log.end().since(log.start) > SLOT_BYTES {
            self.sim.count("log recycled before its upload");
            log.start = log.end();
        }
    }
}

impl Source for Replica {
    fn identity(&self) -> Identity {
        let Self { shard, instance, .. } = *self;
        Identity { cluster: CLUSTER, shard, instance, log: LOG, ..Identity::default() }
    }

    fn now(&self) -> Time {
        self.sim.now()
    }

    fn view(&self) -> View {
        let log = self.log.lock();
        View {
            start: log.start,
            commit: log.end(),
            fuzzy_until: Lsn::ZERO,
            is_preferred: log.is_preferred,
            accepted_loss_epoch: log.accepted_loss_epoch,
        }
    }

    fn position(&self, lsn: Lsn) -> Option<Position> {
        self.log
            .lock()
            .blocks
            .iter()
            .rfind(|(_, block)| block.lsn() < lsn)
            .map(|(epoch, _)| Position::new(*epoch, lsn))
    }

    fn confirm(&self) -> Option<Position> {
        if !self.log.lock().is_primary {
            return None;
        }
        self.position(self.view().commit)
    }

    fn blocks(&self, from: Lsn, to: Lsn) -> Result<Vec<Block>, ArchiveError> {
        let log = self.log.lock();
        if from < log.start {
            return Err(ArchiveError::Local("the log is recycled".to_owned()));
        }
        let blocks = log.blocks.iter().map(|(_, block)| block);
        let wanted = blocks.filter(|block| block.lsn() >= from && block.end() <= to);
        Ok(wanted.take(3).cloned().collect())
    }

    fn retain(&self, from: Lsn) {
        self.log.lock().retained = from;
    }

    fn store(&self) -> &dyn StateStore {
        &self.store
    }
}

pub(super) struct Shard {
    replicas: [Arc<Replica>; REPLICAS],
    primary: usize,
    epoch: Epoch,
    /// The epoch in which the other replica believes that it is the primary.
    deposed: Option<Epoch>,
    /// Whether that replica has commits that were given up.
    is_forked: bool,
    pub(super) accepts_losses: bool,
    /// The time of each commit, and the hash of the state after it.
    pub(super) history: BTreeMap<Position, (Time, Option<u64>)>,
}

impl Shard {
    pub(super) fn new(sim: &Arc<Scheduler>) -> Self {
        let replicas = std::array::from_fn(|slot| Replica::new(sim, ShardId(0), slot));
        let mut shard = Self {
            replicas,
            primary: 0,
            epoch: Epoch::NONE,
            deposed: None,
            is_forked: false,
            accepts_losses: sim.chance_per_mille(400),
            history: BTreeMap::new(),
        };
        shard.promote(sim, 0);
        shard.replicas[1].catch_up(&shard.replicas[0]);
        shard
    }

    pub(super) fn replica(&self, slot: usize) -> Arc<Replica> {
        Arc::clone(&self.replicas[slot])
    }

    pub(super) fn primary(&self) -> Arc<Replica> {
        self.replica(self.primary)
    }

    pub(super) fn step(&mut self, sim: &Arc<Scheduler>) {
        let other = 1 - self.primary;
        let is_calm = sim.now() >= FAULTS_END;
        match self.deposed {
            Some(_) if is_calm || sim.chance_per_mille(60) => {
                if std::mem::take(&mut self.is_forked) {
                    self.replicas[other] = Replica::new(sim, ShardId(0), other);
                }
                self.replicas[other].catch_up(&self.primary());
                self.deposed = None;
            }
            Some(epoch) if self.is_forked && sim.chance_per_mille(300) => {
                sim.count("commits of an old primary");
                self.commit(sim, other, epoch);
            }
            Some(_) => {}
            None if !is_calm && sim.chance_per_mille(25) => {
                self.is_forked = self.accepts_losses;
                sim.count(if self.is_forked { "accepted losses" } else { "failovers" });
                if self.is_forked {
                    self.replicas[other].log.lock().accepted_loss_epoch = self.epoch.number + 1;
                } else {
                    self.replicas[other].catch_up(&self.primary());
                }

                self.replicas[self.primary].log.lock().is_preferred = true;
                self.deposed = Some(self.epoch);
                self.promote(sim, other);
            }
            None if sim.chance_per_mille(400) => {
                self.replicas[other].catch_up(&self.primary());
                self.replicas[other].log.lock().is_preferred = true;
                self.replicas[self.primary].log.lock().is_preferred = false;
            }
            None => {}
        }

        if !is_calm && sim.chance_per_mille(700) {
            self.commit(sim, self.primary, self.epoch);
        }

        for replica in &self.replicas {
            replica.recycle();
        }
    }

    fn promote(&mut self, sim: &Scheduler, slot: usize) {
        self.replicas[self.primary].log.lock().is_primary = false;
        self.replicas[slot].log.lock().is_primary = true;
        self.replicas[slot].log.lock().is_preferred = true;
        self.primary = slot;
        self.epoch = Epoch { number: self.epoch.number + 1, nonce: sim.below(u64::MAX).into() };
        self.commit(sim, slot, self.epoch);
    }

    /// Commits a row, or the first block of an epoch.
    fn commit(&mut self, sim: &Scheduler, slot: usize, epoch: Epoch) {
        let replica = &self.replicas[slot];
        let now = sim.now();
        let position = replica.commit(epoch, || Op::Put {
            key: sim.below(40).to_string().into(),
            value: now.0.to_string().into(),
        });
        self.history.insert(position, (now, fingerprint(&replica.store)));
    }
}

pub(super) fn fingerprint(store: &MemoryStore) -> Option<u64> {
    store.fingerprint().ok()??.run().ok()
}
