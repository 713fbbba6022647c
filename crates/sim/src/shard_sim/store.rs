//! The state of a replica: the production key-value store in memory. A crash takes it back to the
//! last checkpoint.
//!
//! It also records which record was applied at which LSN, and whether the record took effect. The
//! checker decides whether that was correct.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_kv::store::{
    ClientId, MemoryStore, Op, Rows, SCAN_BYTES, SessionLimits, Write, WriteStatus,
};
use outrigger_replica::store::{KeyRange, StateHash, StateStore};
use outrigger_wal::Lsn;
use outrigger_wal::format::{Block, Record, RecordFlag};
use xxhash_rust::xxh3::xxh3_64;

use crate::effects::{AppliedRecord, WriteEffect, WriteId};

/// The state of one replica.
#[derive(Debug)]
pub(crate) struct Store {
    kv: MemoryStore,
    /// The end of the blocks that the store has received.
    received_end: Lsn,
    unapplied: Vec<Record>,
    records: BTreeMap<Lsn, u64>,
    user_state: Option<UserStates>,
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

impl std::fmt::Debug for UserStates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("UserStates")
    }
}

impl UserStates {
    fn new(state: &dyn UserState) -> Self {
        Self { current: state.duplicate(), checkpointed: state.duplicate() }
    }
}

impl Store {
    pub(crate) fn new() -> Self {
        Self::from_parts(MemoryStore::new(SessionLimits::default()), BTreeMap::new())
    }

    /// Returns the state after a crash: the last checkpoint.
    pub(crate) fn after_crash(&self) -> Self {
        let kv = self.kv.after_crash();
        let kept = self.records.range(..kv.applied()).map(|(at, digest)| (*at, *digest)).collect();
        let user_state = self.user_state.as_ref();
        let user_state = user_state.map(|states| UserStates::new(&*states.checkpointed));
        Self { user_state, ..Self::from_parts(kv, kept) }
    }

    #[cfg(feature = "state-machine")]
    pub(crate) fn set_user_state(&mut self, state: &dyn UserState) {
        self.user_state = Some(UserStates::new(state));
    }

    fn from_parts(kv: MemoryStore, records: BTreeMap<Lsn, u64>) -> Self {
        Self { received_end: kv.applied(), kv, unapplied: Vec::new(), records, user_state: None }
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

    /// Applies all records up to `to` and returns their effects.
    pub(crate) fn apply(&mut self, to: Lsn) -> Result<Vec<WriteEffect>, String> {
        let behind = self.unapplied.partition_point(|record| record.lsn < to);
        let run: Vec<Record> = self.unapplied.drain(..behind).collect();
        let mut decided = Vec::with_capacity(run.len());
        for batch in run.split_inclusive(|record| record.flag == RecordFlag::Record) {
            decided.extend(self.apply_batch(batch)?);
        }
        self.kv.advance(to);
        if let Some(UserStates { current, .. }) = &mut self.user_state {
            for write in decided.iter().filter(|write| write.effect.is_some()) {
                current.apply(write.lsn, write.write_id)?;
            }
            current.finish(self.kv.applied())?;
        }
        Ok(decided)
    }

    /// Applies one batch. Whether it took effect follows from the row of its last record, because
    /// each value is unique to one write. The store's own answer would not do: it may have
    /// forgotten an old name.
    fn apply_batch(&mut self, batch: &[Record]) -> Result<Vec<WriteEffect>, String> {
        let mut writes = Vec::with_capacity(batch.len());
        for record in batch {
            self.records.insert(record.lsn, xxh3_64(&record.body));
            writes.push(Write::decode(&record.body).map_err(|error| error.to_string())?);
        }
        let last = writes.iter().rev().find_map(|write| match &write.op {
            Op::Put { key, value } => Some((key, value)),
            _ => None,
        });
        let is_there = |kv: &MemoryStore| {
            last.is_some_and(|(key, value)| kv.get(key).ok().flatten().as_ref() == Some(value))
        };
        let before = is_there(&self.kv);
        self.kv.apply(batch).map_err(|error| error.to_string())?;
        let took_effect = !before && is_there(&self.kv);
        let decided = batch.iter().zip(&writes).map(|(record, write)| {
            let effect = match &write.op {
                Op::Put { key, value } if took_effect => Some((key.clone(), xxh3_64(value))),
                _ => None,
            };
            let number = u64::try_from(write.client.0).unwrap_or(u64::MAX);
            WriteEffect { lsn: record.lsn, write_id: (number, write.sequence), effect }
        });
        Ok(decided.collect())
    }

    /// Writes a checkpoint and returns its LSN.
    pub(crate) fn write_checkpoint(&mut self) -> Result<Lsn, String> {
        if let Some(UserStates { current, checkpointed }) = &mut self.user_state {
            *checkpointed = current.duplicate();
        }
        self.kv.checkpoint().map_err(|error| error.to_string())
    }

    pub(crate) fn applied(&self) -> Lsn {
        self.kv.applied()
    }

    pub(crate) fn checkpoint(&self) -> Lsn {
        self.kv.checkpointed()
    }

    pub(crate) const fn records(&self) -> &BTreeMap<Lsn, u64> {
        &self.records
    }

    /// Returns the status of a write, as far as this replica knows.
    pub(crate) fn write_status(&self, (client, sequence): WriteId) -> WriteStatus {
        self.kv.write_status(ClientId(u128::from(client)), sequence)
    }

    /// Returns a hash of all rows and client sessions.
    pub(crate) fn hash(&self) -> Result<StateHash, String> {
        self.kv.hash(&KeyRange::all()).map_err(|error| error.to_string())
    }

    /// Returns the digest of each row's value.
    pub(crate) fn rows(&self) -> Result<BTreeMap<Bytes, u64>, String> {
        let mut rows = BTreeMap::new();
        let mut from = Vec::new();
        loop {
            let some = self.kv.scan(&from, SCAN_BYTES).map_err(|error| error.to_string())?;
            let Some((last, _)) = some.last() else { return Ok(rows) };
            from = [last, &[0][..]].concat();
            rows.extend(some.iter().map(|(key, value)| (key.clone(), xxh3_64(value))));
        }
    }
}
