//! The rows that simulated clients write, and the store that applies each write at most once.

use bytes::{Buf, BufMut, Bytes};
use outrigger_node::internals::{Known, SessionLimits, Sessions, WriteName};
use outrigger_replica::{PairStore, StateStore, StoreError};
use outrigger_wal::{Lsn, Record};

use crate::effects::{WriteId, WriteStatus};

/// A key and its value.
pub(super) type Pair = (Bytes, Bytes);

/// A record of a simulated client.
///
/// It is encoded as the key-value server encodes a write, so that the simulation of a cluster can
/// hand it to that server's store.
pub(super) struct Write {
    pub(super) id: WriteId,
    /// `None` settles the write of this id: if it is still unknown, it is refused from now on.
    pub(super) row: Option<Pair>,
}

impl Write {
    const VERSION: u8 = 1;
    const PUT: u8 = 1;
    const SETTLE: u8 = 3;

    pub(super) fn encode(self) -> Bytes {
        let operation = if self.row.is_some() { Self::PUT } else { Self::SETTLE };
        let (key, value) = self.row.unwrap_or_default();

        let mut body = vec![Self::VERSION, operation];
        body.put_u128_le(self.id.client.into());
        body.put_u64_le(self.id.sequence);
        body.put_u16_le(u16::try_from(key.len()).unwrap_or(u16::MAX));
        body.put_slice(&key);
        body.put_slice(&value);
        body.into()
    }

    pub(super) fn decode(record: &Record) -> Result<Self, StoreError> {
        Self::parse(&record.body).ok_or_else(|| {
            StoreError::other(format_args!("no client wrote the record at {}", record.lsn))
        })
    }

    fn parse(body: &Bytes) -> Option<Self> {
        let mut rest = body.strip_prefix(&[Self::VERSION])?;
        let operation = rest.try_get_u8().ok()?;
        let client = rest.try_get_u128_le().ok()?.try_into().ok()?;
        let sequence = rest.try_get_u64_le().ok()?;
        let key_len = rest.try_get_u16_le().ok()?;
        let (key, value) = rest.split_at_checked(key_len.into())?;

        let row = match operation {
            Self::PUT => Some((body.slice_ref(key), body.slice_ref(value))),
            Self::SETTLE => None,
            _ => return None,
        };
        Some(Self { id: WriteId { client, sequence }, row })
    }
}

/// Rows in memory, with the sessions of their clients.
pub(crate) trait RowStore {
    /// Applies all writes of a batch, or none if one of them has been decided before.
    fn apply_batch(&mut self, batch: &[Record]) -> Result<(), StoreError>;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    fn all_rows(&self) -> Result<Vec<Pair>, StoreError>;

    fn write_status(&self, write: WriteId) -> WriteStatus;

    fn write_checkpoint(&mut self) -> Result<Lsn, StoreError>;

    /// Returns the store as its last checkpoint has it.
    fn after_crash(&self) -> Box<dyn RowStore>;

    /// Returns the store for its positions and its fingerprint.
    fn as_store(&self) -> &dyn StateStore;

    /// Returns the part of the state that this fingerprint leaves out.
    fn other_pairs(&self) -> Vec<Pair> {
        Vec::new()
    }
}

/// A [`RowStore`] that consists of the library's own parts.
#[derive(Default)]
pub(super) struct LibraryRows {
    rows: PairStore,
    /// Remembers for each write whether it took effect.
    sessions: Sessions<bool>,
    checkpointed_sessions: Sessions<bool>,
}

impl RowStore for LibraryRows {
    fn apply_batch(&mut self, batch: &[Record]) -> Result<(), StoreError> {
        let writes: Vec<Write> = batch.iter().map(Write::decode).collect::<Result<_, _>>()?;
        let is_new: Vec<bool> = writes
            .iter()
            .map(|write| self.write_status(write.id) == WriteStatus::Unknown)
            .collect();
        let takes_effect = !is_new.contains(&false);

        let mut puts = Vec::new();
        for ((record, write), is_new) in batch.iter().zip(writes).zip(is_new) {
            if is_new {
                let is_applied = takes_effect && write.row.is_some();
                self.sessions.insert(
                    name(write.id),
                    record.lsn,
                    is_applied,
                    SessionLimits::default(),
                );
            }

            if takes_effect && let Some((key, value)) = write.row {
                puts.push(Record { body: PairStore::record(key, value), ..*record });
            }
        }
        self.rows.apply(&puts)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.rows.get(key))
    }

    fn all_rows(&self) -> Result<Vec<Pair>, StoreError> {
        Ok(self.rows.pairs().into_iter().collect())
    }

    fn write_status(&self, write: WriteId) -> WriteStatus {
        match self.sessions.find(name(write)) {
            Known::New => WriteStatus::Unknown,
            Known::Decided(true) => WriteStatus::Applied,
            Known::Decided(false) => WriteStatus::Refused,
            Known::Forgotten | Known::SessionEnded { .. } => WriteStatus::Forgotten,
        }
    }

    fn write_checkpoint(&mut self) -> Result<Lsn, StoreError> {
        self.checkpointed_sessions = self.sessions.clone();
        self.rows.checkpoint()
    }

    fn after_crash(&self) -> Box<dyn RowStore> {
        Box::new(Self {
            rows: self.rows.after_crash(),
            sessions: self.checkpointed_sessions.clone(),
            checkpointed_sessions: self.checkpointed_sessions.clone(),
        })
    }

    fn as_store(&self) -> &dyn StateStore {
        &self.rows
    }

    fn other_pairs(&self) -> Vec<Pair> {
        self.sessions.export(0).collect()
    }
}

fn name(write: WriteId) -> WriteName {
    WriteName { session: write.client.into(), sequence: write.sequence }
}
