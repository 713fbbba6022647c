//! Stores that keep records under increasing keys: fjall (an LSM tree with a journal) and redb (a
//! copy-on-write B-tree).

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use fjall::{Keyspace, KeyspaceCreateOptions, PersistMode};
use redb::{ReadableDatabase, ReadableTable, TableDefinition};

use crate::engine::{AnyError, Engine, Purpose};

const TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

struct Fjall {
    store: fjall::Database,
    log: Keyspace,
    next: AtomicU64,
}

pub(crate) fn open_fjall(directory: &Path, _: Purpose) -> Result<Box<dyn Engine>, AnyError> {
    let store = fjall::Database::builder(directory).open()?;
    let log = store.keyspace("log", KeyspaceCreateOptions::default)?;
    Ok(Box::new(Fjall { store, log, next: AtomicU64::new(0) }))
}

impl Fjall {
    fn insert(&self, record: &[u8]) -> Result<(), AnyError> {
        let key = self.next.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        Ok(self.log.insert(key, record)?)
    }
}

impl Engine for Fjall {
    fn append_durable(&self, _: usize, record: &[u8]) -> Result<(), AnyError> {
        self.bulk(record, 1)
    }

    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError> {
        for _ in 0..times {
            self.insert(record)?;
        }
        Ok(self.store.persist(PersistMode::SyncAll)?)
    }

    fn scan(&mut self) -> Result<u64, AnyError> {
        let mut bytes = 0;
        for row in self.log.iter() {
            bytes += row.value()?.len() as u64;
        }
        Ok(bytes)
    }
}

struct Redb {
    store: redb::Database,
    next: AtomicU64,
}

pub(crate) fn open_redb(directory: &Path, _: Purpose) -> Result<Box<dyn Engine>, AnyError> {
    let store = redb::Database::create(directory.join("log.redb"))?;
    Ok(Box::new(Redb { store, next: AtomicU64::new(0) }))
}

impl Engine for Redb {
    fn append_durable(&self, _: usize, record: &[u8]) -> Result<(), AnyError> {
        self.bulk(record, 1)
    }

    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError> {
        let change = self.store.begin_write()?;
        {
            let mut table = change.open_table(TABLE)?;
            for _ in 0..times {
                table.insert(self.next.fetch_add(1, Ordering::Relaxed), record)?;
            }
        }
        Ok(change.commit()?)
    }

    fn scan(&mut self) -> Result<u64, AnyError> {
        let table = self.store.begin_read()?.open_table(TABLE)?;
        let mut bytes = 0;
        for row in table.iter()? {
            bytes += row?.1.value().len() as u64;
        }
        Ok(bytes)
    }
}
