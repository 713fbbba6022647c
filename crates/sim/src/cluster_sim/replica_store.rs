//! The store of a simulated replica: rows, or the production catalog over slots in memory. A crash
//! takes it back to the last checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_cluster::catalog::{Catalog, Record};
use outrigger_net::rpc::Encoding;
use outrigger_replica::config::dual_slot_file::MemorySlots;
use outrigger_replica::rules::Rules;
use outrigger_replica::store::StateStore as _;
use outrigger_wal::Lsn;
use outrigger_wal::format::{Block, Record as LogRecord, RecordFlag};
use xxhash_rust::xxh3::xxh3_64;

use crate::effects::{AppliedRecord, WriteEffect};
use crate::shard_sim::node::SimStore;
use crate::shard_sim::store::Store;

/// The store of a replica.
#[expect(clippy::large_enum_variant, reason = "there are only six of them")]
#[derive(Debug)]
pub(super) enum ReplicaStore {
    Rows(Store),
    Catalog(CatalogStore),
}

/// A replica of the catalog.
#[derive(Debug)]
pub(super) struct CatalogStore {
    slots: MemorySlots,
    rules: Rules,
    pub(super) catalog: Arc<Catalog>,
    received_end: Lsn,
    unapplied: Vec<LogRecord>,
    records: BTreeMap<Lsn, u64>,
}

impl SimStore for ReplicaStore {
    fn checkpoint(&self) -> Lsn {
        match self {
            Self::Rows(store) => store.checkpoint(),
            Self::Catalog(store) => store.catalog.checkpointed(),
        }
    }
}

impl ReplicaStore {
    pub(super) fn rows() -> Self {
        Self::Rows(Store::new())
    }

    pub(super) fn catalog(rules: Rules) -> Result<Self, String> {
        CatalogStore::from_parts(MemorySlots::default(), rules, BTreeMap::new()).map(Self::Catalog)
    }

    /// Returns the state after a crash.
    pub(super) fn after_crash(&self) -> Result<Self, String> {
        match self {
            Self::Rows(store) => Ok(Self::Rows(store.after_crash())),
            Self::Catalog(store) => {
                let to = store.catalog.checkpointed();
                let kept = store.records.range(..to).map(|(at, digest)| (*at, *digest)).collect();
                let store = CatalogStore::from_parts(store.slots.clone(), store.rules, kept)?;
                Ok(Self::Catalog(store))
            }
        }
    }

    /// Receives blocks and returns their new records.
    pub(super) fn receive(&mut self, blocks: &[Block]) -> Result<Vec<AppliedRecord>, String> {
        match self {
            Self::Rows(store) => store.receive(blocks),
            Self::Catalog(store) => store.receive(blocks),
        }
    }

    /// Applies all records up to `to`. Returns their effects if the store has rows.
    pub(super) fn apply(&mut self, to: Lsn) -> Result<Vec<WriteEffect>, String> {
        match self {
            Self::Rows(store) => store.apply(to),
            Self::Catalog(store) => store.apply(to).map(|()| Vec::new()),
        }
    }

    pub(super) fn write_checkpoint(&mut self) -> Result<Lsn, String> {
        match self {
            Self::Rows(store) => store.write_checkpoint(),
            Self::Catalog(store) => store.catalog.checkpoint().map_err(|error| error.to_string()),
        }
    }

    pub(super) fn applied(&self) -> Lsn {
        match self {
            Self::Rows(store) => store.applied(),
            Self::Catalog(store) => store.catalog.applied(),
        }
    }

    pub(super) const fn records(&self) -> &BTreeMap<Lsn, u64> {
        match self {
            Self::Rows(store) => store.records(),
            Self::Catalog(store) => &store.records,
        }
    }

    /// Returns whether both stores have the same contents.
    pub(super) fn equals(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Rows(one), Self::Rows(two)) => {
                one.records() == two.records() && one.hash() == two.hash()
            }
            (Self::Catalog(one), Self::Catalog(two)) => {
                one.records == two.records
                    && one.catalog.read(|state| two.catalog.read(|other| state == other))
            }
            _ => false,
        }
    }

    pub(super) const fn as_rows(&self) -> Option<&Store> {
        match self {
            Self::Rows(store) => Some(store),
            Self::Catalog(_) => None,
        }
    }

    pub(super) const fn as_catalog(&self) -> Option<&CatalogStore> {
        match self {
            Self::Rows(_) => None,
            Self::Catalog(store) => Some(store),
        }
    }
}

impl CatalogStore {
    fn from_parts(
        slots: MemorySlots,
        rules: Rules,
        records: BTreeMap<Lsn, u64>,
    ) -> Result<Self, String> {
        let catalog =
            Catalog::open(Box::new(slots.clone()), rules).map_err(|error| error.to_string())?;
        let handed = catalog.applied();
        let catalog = Arc::new(catalog);
        Ok(Self { slots, rules, catalog, received_end: handed, unapplied: Vec::new(), records })
    }

    fn receive(&mut self, blocks: &[Block]) -> Result<Vec<AppliedRecord>, String> {
        let mut new = Vec::new();
        for block in blocks {
            if block.end() <= self.received_end {
                continue;
            }
            if block.lsn() != self.received_end {
                let (at, here) = (block.lsn(), self.received_end);
                return Err(format!(
                    "the catalog received a block at {at}, but expects one at {here}"
                ));
            }
            self.received_end = block.end();
            for record in block.records().map_err(|error| error.to_string())? {
                let record = record.map_err(|error| error.to_string())?;
                if record.flag != RecordFlag::Void {
                    new.push(AppliedRecord { lsn: record.lsn, digest: xxh3_64(&record.body) });
                    self.unapplied.push(record);
                }
            }
        }
        Ok(new)
    }

    fn apply(&mut self, to: Lsn) -> Result<(), String> {
        let behind = self.unapplied.partition_point(|record| record.lsn < to);
        let run: Vec<LogRecord> = self.unapplied.drain(..behind).collect();
        for record in &run {
            Record::decode(&record.body).map_err(|error| error.to_string())?;
            self.records.insert(record.lsn, xxh3_64(&record.body));
        }
        self.catalog.apply(&run).map_err(|error| error.to_string())?;
        self.catalog.advance(to);
        Ok(())
    }
}
