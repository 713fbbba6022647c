//! The catalog: the hosts, instances and settings of a cluster, and the configuration of each
//! shard.
//!
//! It is a state store like any shard's, replicated by the log of shard -1. The coordinator is that
//! shard's primary, and the standby its mirror. A [`Record`] of the log holds one [`Change`], which
//! [`CatalogState::apply`] accepts or refuses.
//!
//! A compare-and-swap is thus decided in log order. Of two swaps against the same version exactly
//! one wins, and every replay picks the same one. [`Catalog`] adds what a [`StateStore`] needs. Its
//! checkpoint is the whole catalog, stored in two file slots.
//!
//! [`crate::coordinator`] decides who may request a change and whom to notify.

pub(crate) mod addresses;
mod backup;
mod cancellation;
mod error;
pub(crate) mod image;
mod in_sync_set;
mod invariants;
pub(crate) mod operation;
mod orders;
mod partition_map;
pub(crate) mod record;
pub(crate) mod segment_status;
pub(crate) mod state;
pub(crate) mod state_mismatch;
pub(crate) mod tables;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::{
    ConfigError, DualSlotFile, FileKind, MemorySlots, Rules, SlotStorage, batches,
};
use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::{Lsn, Record as LogRecord, ShardId};
use parking_lot::{Mutex, RecursiveRwLock};

pub use backup::CatalogBackup;
pub use error::CatalogError;
pub(crate) use image::{decode as decode_image, encode_within};
pub use in_sync_set::InSyncSet;
pub use outrigger_archive::internals::MoveProgress;
pub use partition_map::PartitionMap;
pub(crate) use record::ShardDurableReport;
pub use record::{Change, Record, Ticket};
pub use state::{CatalogState, ShardEntry};

/// The only file of a snapshot. It is the first of a checkpoint's two file slots; opening the
/// catalog copies it into the second.
const SNAPSHOT_FILE: &str = "catalog-0";

/// Result of an applied record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeOutcome {
    pub ticket: Ticket,
    /// The shard that the record changes, if any.
    pub shard: Option<ShardId>,
    /// Whether the change took effect.
    pub result: Result<(), CatalogError>,
}

#[derive(Debug, Default)]
struct Inner {
    state: CatalogState,
    applied: Lsn,
    checkpointed: Lsn,
    /// The first failure. Afterwards the catalog applies nothing and writes no checkpoint.
    failed: Option<StoreError>,
    /// Epoch of the coordinator whose outcomes are collected.
    outcomes_for_epoch: Option<u64>,
    outcomes: VecDeque<ChangeOutcome>,
}

/// The catalog of a cluster.
#[derive(Debug)]
pub struct Catalog {
    rules: Rules,
    // Locked during a whole checkpoint. Lock order: before `inner`.
    checkpoint_file: Mutex<DualSlotFile>,
    /// With a plain `RwLock`, a nested read would wait for a queued writer, which waits for the
    /// outer read.
    inner: RecursiveRwLock<Inner>,
}

impl Catalog {
    /// Opens the catalog at its latest checkpoint, or an empty one if there is none.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn open(slots: Box<dyn SlotStorage>, rules: Rules) -> Result<Self, ConfigError> {
        let (file, body) = DualSlotFile::open(slots, FileKind::Catalog)?;
        let mut inner = Inner::default();
        if let Some(body) = body {
            let (state, applied) = image::decode(&body)
                .map_err(|cause| ConfigError::Unreadable { place: file.location(), cause })?;
            inner = Inner { state, applied, checkpointed: applied, ..inner };
        }
        Ok(Self { rules, checkpoint_file: Mutex::new(file), inner: RecursiveRwLock::new(inner) })
    }

    /// Returns file slots that [open](Self::open) as the snapshot whose files these are.
    #[must_use]
    pub fn slots_from_files(files: &BTreeMap<String, Bytes>) -> MemorySlots {
        let slots = MemorySlots::default();
        // A missing file must open as a corrupt catalog, and not as an empty one.
        slots.set(0, Some(files.get(SNAPSHOT_FILE).cloned().unwrap_or_default()));
        slots
    }

    /// Calls `reader` with the applied state. Calls may be nested.
    pub fn read<T>(&self, reader: impl FnOnce(&CatalogState) -> T) -> T {
        reader(&self.inner.read().state)
    }

    /// Reads the last checkpoint for a forced recovery, with as much recent history as a record can
    /// hold. Nothing is written, so another process may have the catalog open.
    ///
    /// # Errors
    /// The checkpoint cannot be read, or is too large even without its history.
    pub fn read_checkpoint(slots: &mut dyn SlotStorage) -> Result<Bytes, ConfigError> {
        // Opening repairs a file slot that differs from the other one, which must happen only in a
        // copy.
        let copy = MemorySlots::default();
        for slot in [0, 1] {
            copy.set(slot, slots.read(slot)?);
        }

        let state = Self::open(Box::new(copy), Rules::all())?.inner.into_inner().state;
        encode_within(state)
            .map_err(|cause| ConfigError::Unwritable { place: slots.location(), cause })
    }

    /// Collects the outcomes of records with this epoch in their ticket, until they are taken.
    /// `None` stops collecting. Outcomes collected so far are dropped.
    pub fn collect_outcomes(&self, epoch: Option<u64>) {
        let mut inner = self.inner.write();
        inner.outcomes_for_epoch = epoch;
        inner.outcomes.clear();
    }

    /// Removes and returns the collected outcomes.
    pub fn take_outcomes(&self) -> Vec<ChangeOutcome> {
        // Most calls find none, and need not wait for the write lock.
        if self.inner.read().outcomes.is_empty() {
            return Vec::new();
        }
        self.inner.write().outcomes.drain(..).collect()
    }

    /// Returns the safety rules in force.
    #[must_use]
    pub const fn rules(&self) -> Rules {
        self.rules
    }
}

impl Inner {
    fn check_not_failed(&self) -> Result<(), StoreError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Fails the catalog for good, and returns its first failure.
    fn fail(&mut self, error: StoreError) -> StoreError {
        self.failed.get_or_insert(error).clone()
    }

    /// Applies a record, and keeps its outcome if this coordinator has appended it.
    fn apply_record(&mut self, record: &Record, rules: Rules) {
        let must_stay_consistent = cfg!(debug_assertions)
            && !matches!(record.change, Change::Restore { .. })
            && self.state.find_inconsistency().is_none();

        let result = self.state.apply(record.at, &record.change, rules);
        if must_stay_consistent {
            debug_assert_eq!(self.state.find_inconsistency(), None, "after {:?}", record.change);
        }

        if self.outcomes_for_epoch == Some(record.ticket.epoch) {
            let shard = match record.change {
                Change::CreateShard { shard, .. } | Change::SwapConfig { shard, .. } => Some(shard),
                _ => None,
            };
            self.outcomes.push_back(ChangeOutcome { ticket: record.ticket, shard, result });
        }
    }
}

fn decode(record: &LogRecord) -> Result<Record, StoreError> {
    Record::decode(&record.body).map_err(|cause| StoreError::UnknownFormat {
        place: format!("the catalog's record at {}", record.lsn),
        what: cause.to_string(),
    })
}

impl StateStore for Catalog {
    fn apply(&self, run: &[LogRecord]) -> Result<(), StoreError> {
        let mut inner = self.inner.write();
        inner.check_not_failed()?;

        for batch in batches(run, inner.applied)? {
            // A batch is applied completely or not at all, so all of it is decoded first.
            let decoded: Result<Vec<_>, _> = batch.iter().map(decode).collect();
            let decoded = decoded.map_err(|error| inner.fail(error))?;
            for record in &decoded {
                inner.apply_record(record, self.rules);
            }
            if let Some(last) = batch.last() {
                inner.applied = last.end;
            }
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.inner.read().applied
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let encoded = record::CODEC.encode(&self.inner.read().state).map_err(StoreError::other)?;
        Ok(Some(FingerprintJob::new(move |fingerprint| fingerprint.add(encoded))))
    }

    fn advance(&self, to: Lsn) {
        let mut inner = self.inner.write();
        inner.applied = inner.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let mut file = self.checkpoint_file.lock();
        let (body, at) = {
            let inner = self.inner.read();
            inner.check_not_failed()?;
            (image::encode(&inner.state, inner.applied), inner.applied)
        };

        // ORDER: the body is read back before it replaces the last checkpoint, because the log that
        // it covers is then recycled.
        if let Ok(body) = &body
            && let Err(error) = image::decode(body)
        {
            return Err(StoreError::UnreadableSnapshot { reason: error.to_string() });
        }

        let result = body
            .map_err(StoreError::other)
            .and_then(|body| file.save(&body).map_err(StoreError::other));
        let mut inner = self.inner.write();
        result.map_err(|error| inner.fail(error))?;
        inner.checkpointed = at;
        Ok(at)
    }

    fn checkpointed(&self) -> Lsn {
        self.inner.read().checkpointed
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let inner = self.inner.read();
        let body = image::encode(&inner.state, inner.applied).map_err(StoreError::other)?;
        let slot = FileKind::Catalog.encode_slot(&body);
        Ok(Snapshot::inline(inner.applied, SNAPSHOT_FILE, slot))
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use outrigger_testkit::eventually;

    use super::*;

    #[test]
    fn nested_reads_do_not_deadlock_with_a_waiting_writer() {
        // `outrigger state` reads one shard inside a read of all shards. A change that arrived in
        // between once deadlocked the coordinator: it waited for the outer read, and the inner read
        // waited for it.
        let catalog = Catalog::open(Box::new(MemorySlots::default()), Rules::all()).unwrap();
        thread::scope(|scope| {
            let seen = catalog.read(|_| {
                scope.spawn(|| catalog.advance(Lsn(7)));
                // Only a reader holds the lock, so this is refused only if a writer is waiting.
                eventually("a writer is waiting", || catalog.inner.try_upgradable_read().is_none());
                catalog.read(|state| state.shards.len())
            });
            assert_eq!(seen, 0);
        });
        assert_eq!(catalog.applied(), Lsn(7));
    }
}
