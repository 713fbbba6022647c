//! The state of a replica, in memory: rows, or the production catalog. A crash takes it back to the
//! last checkpoint.
//!
//! It also records which record was applied at which LSN, and whether the record took effect. The
//! checker decides whether that was correct.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::{Block, Lsn, Record, RecordFlag};
use xxhash_rust::xxh3::xxh3_64;

#[cfg(feature = "simulators")]
use outrigger_cluster::internals::Catalog;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::{MemorySlots, Rules};
use std::sync::Arc;

use super::engine::SimulatedEngine;
use super::retention::Named;
use super::rows::{RowStore, Write};
use crate::effects::{AppliedRecord, WriteEffect, WriteId, WriteStatus};

pub(crate) struct Store {
    state: State,
    /// The end of the blocks that the store has received.
    received_end: Lsn,
    unapplied: Vec<Record>,
    /// The digest of each applied record.
    pub(super) records: BTreeMap<Lsn, u64>,
    /// What it has named at the furthest LSN that it has ever applied. The checker remembers that
    /// through a crash.
    pub(super) furthest_named: Named,
    user_state: Option<UserStates>,
    pub(super) engine: Option<SimulatedEngine>,
}

enum State {
    Rows(Box<dyn RowStore>),
    #[cfg(feature = "simulators")]
    Catalog {
        catalog: Arc<Catalog>,
        slots: MemorySlots,
        rules: Rules,
    },
}

impl State {
    #[cfg(feature = "simulators")]
    fn open_catalog(slots: MemorySlots, rules: Rules) -> Result<Self, String> {
        let catalog =
            Catalog::open(Box::new(slots.clone()), rules).map_err(|error| error.to_string())?;
        Ok(Self::Catalog { catalog: Arc::new(catalog), slots, rules })
    }

    fn rows(&self) -> Option<&dyn RowStore> {
        match self {
            Self::Rows(rows) => Some(&**rows),
            #[cfg(feature = "simulators")]
            Self::Catalog { .. } => None,
        }
    }

    fn as_store(&self) -> &dyn StateStore {
        match self {
            Self::Rows(rows) => rows.as_store(),
            #[cfg(feature = "simulators")]
            Self::Catalog { catalog, .. } => &**catalog,
        }
    }
}

/// The state of an embedder, which follows the same writes as the rows.
pub(crate) trait UserState: Send {
    /// Applies the command of a write. Fails if the command broke a property.
    fn apply(&mut self, lsn: Lsn, write: WriteId) -> Result<(), String>;

    /// Checks the state after everything up to `applied`.
    fn finish(&self, applied: Lsn) -> Result<(), String>;

    fn duplicate(&self) -> Box<dyn UserState>;
}

struct UserStates {
    current: Box<dyn UserState>,
    checkpointed: Box<dyn UserState>,
}

impl UserStates {
    fn new(state: &dyn UserState) -> Self {
        Self { current: state.duplicate(), checkpointed: state.duplicate() }
    }
}

impl Store {
    pub(crate) fn for_rows(rows: impl RowStore + 'static) -> Self {
        Self::new(State::Rows(Box::new(rows)))
    }

    #[cfg(feature = "simulators")]
    pub(crate) fn for_catalog(rules: Rules) -> Result<Self, String> {
        State::open_catalog(MemorySlots::default(), rules).map(Self::new)
    }

    fn new(state: State) -> Self {
        let received_end = state.as_store().applied();
        let records = BTreeMap::new();
        Self {
            state,
            received_end,
            unapplied: Vec::new(),
            records,
            furthest_named: Named::default(),
            user_state: None,
            engine: None,
        }
    }

    /// Returns the state after a crash: the last checkpoint.
    pub(super) fn after_crash(&self) -> Result<Self, String> {
        let mut store = Self::new(match &self.state {
            State::Rows(rows) => State::Rows(rows.after_crash()),
            #[cfg(feature = "simulators")]
            State::Catalog { slots, rules, .. } => State::open_catalog(slots.clone(), *rules)?,
        });
        store.records.extend(self.records.range(..store.received_end));
        store.furthest_named = self.furthest_named;
        store.user_state =
            self.user_state.as_ref().map(|states| UserStates::new(&*states.checkpointed));
        let engine = self.engine.as_ref().map(SimulatedEngine::after_crash);
        store.engine = engine.transpose().map_err(|error| error.to_string())?;
        Ok(store)
    }

    /// Returns false for the catalog.
    pub(super) fn has_rows(&self) -> bool {
        self.state.rows().is_some()
    }

    /// Gives an empty store an engine that runs ahead, unless it has one.
    pub(super) fn add_engine(&mut self) -> Result<(), String> {
        if self.engine.is_none() {
            self.engine = Some(SimulatedEngine::new().map_err(|error| error.to_string())?);
        }
        Ok(())
    }

    /// Goes back to the last checkpoint. Returns whether that has undone uncommitted changes.
    pub(super) fn reopen(&mut self) -> Result<bool, String> {
        let mut engine = self.engine.take().ok_or("a store is reopened that does not run ahead")?;
        let has_undone = engine.reopen().map_err(|error| error.to_string())?;
        *self = Self { engine: Some(engine), ..self.after_crash()? };
        Ok(has_undone)
    }

    pub(crate) fn set_user_state(&mut self, state: &dyn UserState) {
        self.user_state = Some(UserStates::new(state));
    }

    /// Receives blocks and returns their new records. Fails if a block does not follow the previous
    /// one.
    pub(crate) fn receive(&mut self, blocks: &[Block]) -> Result<Vec<AppliedRecord>, String> {
        let mut new = Vec::new();
        for block in blocks {
            if block.end() <= self.received_end {
                continue;
            }
            if block.lsn() != self.received_end {
                return Err(format!(
                    "the store received a block at {}, but expects one at {}",
                    block.lsn(),
                    self.received_end
                ));
            }

            self.received_end = block.end();
            let records = block.records().map_err(|error| error.to_string())?;
            for record in records {
                let record = record.map_err(|error| error.to_string())?;
                if record.flag == RecordFlag::Void {
                    continue;
                }
                new.push(AppliedRecord { lsn: record.lsn, digest: xxh3_64(&record.body) });
                self.unapplied.push(record);
            }
        }

        Ok(new)
    }

    /// Applies all records up to `to`, and returns their effects on the rows.
    pub(super) fn apply(&mut self, to: Lsn) -> Result<Vec<WriteEffect>, String> {
        let due = self.unapplied.partition_point(|record| record.lsn < to);
        let run: Vec<Record> = self.unapplied.drain(..due).collect();
        self.records.extend(run.iter().map(|record| (record.lsn, xxh3_64(&record.body))));

        if let Some(engine) = &self.engine {
            engine.apply(&run, to, &self.records)?;
        }

        let mut effects = Vec::new();
        match &mut self.state {
            State::Rows(rows) => {
                for batch in run.split_inclusive(|record| record.flag == RecordFlag::Record) {
                    effects.extend(
                        apply_batch(&mut **rows, batch).map_err(|error| error.to_string())?,
                    );
                }
            }
            #[cfg(feature = "simulators")]
            State::Catalog { catalog, .. } => {
                for record in &run {
                    outrigger_cluster::internals::Record::decode(&record.body)
                        .map_err(|error| error.to_string())?;
                }
                catalog.apply(&run).map_err(|error| error.to_string())?;
            }
        }

        self.state.as_store().advance(to);
        if let Some(UserStates { current, .. }) = &mut self.user_state {
            for write in effects.iter().filter(|write| write.effect.is_some()) {
                current.apply(write.lsn, write.write_id)?;
            }
            current.finish(self.state.as_store().applied())?;
        }
        Ok(effects)
    }

    /// Writes a checkpoint and returns its LSN.
    pub(super) fn write_checkpoint(&mut self) -> Result<Lsn, String> {
        if let Some(UserStates { current, checkpointed }) = &mut self.user_state {
            *checkpointed = current.duplicate();
        }

        if let Some(engine) = &self.engine {
            engine.checkpoint().map_err(|error| error.to_string())?;
        }

        let written = match &mut self.state {
            State::Rows(rows) => rows.write_checkpoint(),
            #[cfg(feature = "simulators")]
            State::Catalog { catalog, .. } => catalog.checkpoint(),
        };
        written.map_err(|error| error.to_string())
    }

    pub(crate) fn applied(&self) -> Lsn {
        self.state.as_store().applied()
    }

    pub(super) fn checkpoint(&self) -> Lsn {
        self.state.as_store().checkpointed()
    }

    pub(super) fn holds_rows(&self) -> bool {
        self.state.rows().is_some()
    }

    #[cfg(feature = "simulators")]
    pub(crate) const fn catalog(&self) -> Option<&Arc<Catalog>> {
        match &self.state {
            State::Rows(_) => None,
            State::Catalog { catalog, .. } => Some(catalog),
        }
    }

    /// Returns the files of the catalog's checkpoint.
    #[cfg(feature = "simulators")]
    pub(crate) fn catalog_slots(&self) -> Option<MemorySlots> {
        match &self.state {
            State::Rows(_) => None,
            State::Catalog { slots, .. } => Some(slots.clone()),
        }
    }

    /// Returns the status of a write, as far as this replica knows.
    pub(super) fn write_status(&self, write: WriteId) -> WriteStatus {
        self.state.rows().map_or(WriteStatus::Unknown, |rows| rows.write_status(write))
    }

    /// Returns whether both stores have applied the same records with the same result.
    pub(super) fn equals(&self, other: &Self) -> bool {
        if self.records != other.records {
            return false;
        }

        #[cfg(feature = "simulators")]
        if let (Some(ours), Some(theirs)) = (self.catalog(), other.catalog()) {
            return ours.read(|ours| theirs.read(|theirs| ours == theirs));
        }

        let fingerprint = |store: &Self| store.state.as_store().fingerprint().ok()??.run().ok();
        let other_pairs = |store: &Self| store.state.rows().map(RowStore::other_pairs);
        self.applied() == other.applied()
            && fingerprint(self).is_some_and(|ours| fingerprint(other) == Some(ours))
            && other_pairs(self) == other_pairs(other)
    }

    /// Returns the digest of each row's value.
    pub(super) fn rows(&self) -> Result<BTreeMap<Bytes, u64>, String> {
        let Some(store) = self.state.rows() else { return Ok(BTreeMap::new()) };
        let rows = store.all_rows().map_err(|error| error.to_string())?;
        Ok(rows.into_iter().map(|(key, value)| (key, xxh3_64(&value))).collect())
    }
}

/// Applies one batch. Whether it took effect follows from the row of its last record, because each
/// value is unique to one write. The store's own answer would not do: it may have forgotten an old
/// name.
fn apply_batch(rows: &mut dyn RowStore, batch: &[Record]) -> Result<Vec<WriteEffect>, StoreError> {
    let writes: Vec<Write> = batch.iter().map(Write::decode).collect::<Result<_, _>>()?;
    let last_row = writes.iter().rev().find_map(|write| write.row.as_ref());
    let has_last_row = |rows: &dyn RowStore| match last_row {
        Some((key, value)) => rows.get(key).map(|stored| stored.as_ref() == Some(value)),
        None => Ok(false),
    };

    let had_last_row = has_last_row(rows)?;
    rows.apply_batch(batch)?;
    let took_effect = !had_last_row && has_last_row(rows)?;

    let effects = batch.iter().zip(writes).map(|(record, write)| {
        let effect = match write.row {
            Some((key, value)) if took_effect => Some((key, xxh3_64(&value))),
            _ => None,
        };
        WriteEffect { lsn: record.lsn, write_id: write.id, effect }
    });
    Ok(effects.collect())
}
