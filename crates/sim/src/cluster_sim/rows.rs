//! The shards of a simulated cluster keep their rows in the store of the key-value server.

use bytes::Bytes;
use outrigger_kv::internals::{ClientId, MemoryStore, Rows};
use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::{Lsn, Record};

use crate::effects::{WriteId, WriteStatus};
use crate::world::{RowStore, Store};

pub(super) fn key_value_store() -> Store {
    Store::for_rows(MemoryStore::default())
}

impl RowStore for MemoryStore {
    fn apply_batch(&mut self, batch: &[Record]) -> Result<(), StoreError> {
        self.apply(batch)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Rows::get(self, key)
    }

    fn all_rows(&self) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        Ok(self.rows())
    }

    fn write_status(&self, write: WriteId) -> WriteStatus {
        match Rows::write_status(self, ClientId(write.client.into()), write.sequence) {
            outrigger_kv::internals::WriteStatus::Unknown => WriteStatus::Unknown,
            outrigger_kv::internals::WriteStatus::Applied { .. } => WriteStatus::Applied,
            outrigger_kv::internals::WriteStatus::Refused { .. } => WriteStatus::Refused,
            outrigger_kv::internals::WriteStatus::TooOld
            | outrigger_kv::internals::WriteStatus::SessionEnded { .. } => WriteStatus::Forgotten,
        }
    }

    fn write_checkpoint(&mut self) -> Result<Lsn, StoreError> {
        self.checkpoint()
    }

    fn after_crash(&self) -> Box<dyn RowStore> {
        Box::new(Self::after_crash(self))
    }

    fn as_store(&self) -> &dyn StateStore {
        self
    }
}
