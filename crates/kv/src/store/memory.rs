//! In-memory key-value store, for tests, the simulator, and states that are rebuilt from the log.
//!
//! It fulfils the whole contract. [`MemoryStore::after_crash`] simulates a crash and returns the
//! state of the latest checkpoint. A checkpoint clones all rows, so its cost grows with their
//! number.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_replica::internals::batches;
use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::{Lsn, Record};
use parking_lot::{RwLock, RwLockWriteGuard};
use serde::{Deserialize, Serialize};

use super::{
    BucketOwnership, ClientId, ClientSessions, Pair, Rows, SessionLimits, WriteStatus, decide,
    row_key, take_rows,
};
use crate::encoding::STORED;

/// The only file of a snapshot.
const FILE: &str = "state";

#[derive(Serialize, Deserialize)]
struct SnapshotFile {
    applied: Lsn,
    ownership: Vec<Pair>,
    sessions: Vec<Pair>,
    rows: Vec<Pair>,
}

#[derive(Clone, Debug, Default)]
struct State {
    /// The values by their exported keys, which begin with the prefix of a row.
    rows: BTreeMap<Bytes, Bytes>,
    sessions: ClientSessions,
    /// Used in the saved state only. The live ownership is in [`MemoryStore`].
    ownership: BucketOwnership,
    applied: Lsn,
}

#[derive(Debug, Default)]
struct Inner {
    live: State,
    saved: State,
    failed: Option<StoreError>,
}

/// An in-memory key-value store.
#[derive(Debug, Default)]
pub struct MemoryStore {
    inner: RwLock<Inner>,
    ownership: BucketOwnership,
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        Self::from_state(&State { sessions: ClientSessions::new(limits), ..State::default() })
    }

    /// Opens the snapshot in a directory, or an empty store if there is none. It has the default
    /// limits, and never writes to the directory.
    ///
    /// # Errors
    /// The snapshot cannot be read or decoded.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        match std::fs::read(dir.join(FILE)) {
            Ok(bytes) => Self::decode(&bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(StoreError::Io {
                path: dir.to_owned(),
                operation: "reading the snapshot",
                cause: error.to_string(),
            }),
        }
    }

    /// Opens the files of a snapshot, with the default limits.
    ///
    /// # Errors
    /// They are not those of this store.
    pub fn from_files(files: &BTreeMap<String, Bytes>) -> Result<Self, StoreError> {
        Self::decode(&files.get(FILE).cloned().unwrap_or_default())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StoreError> {
        let file: SnapshotFile = STORED.decode(bytes).map_err(|error| match error {
            CodecError::UnknownVersion { found, known } => {
                StoreError::other_version(FILE.as_ref(), found, known)
            }
            error => StoreError::Corrupt { place: FILE.to_owned(), what: error.to_string() },
        })?;

        let rows = file.rows.into_iter().map(|(key, value)| (row_key(&key), value)).collect();
        let mut state = State { rows, applied: file.applied, ..State::default() };
        for (key, value) in file.ownership {
            state.ownership.import(&key, &value)?;
        }
        for (key, value) in file.sessions {
            state.sessions.import(&key, &value)?;
        }
        Ok(Self::from_state(&state))
    }

    fn from_state(state: &State) -> Self {
        let inner = Inner { live: state.clone(), saved: state.clone(), failed: None };
        Self { inner: RwLock::new(inner), ownership: state.ownership.clone() }
    }

    /// Returns the store that a restart would find after a crash now: the state of the latest
    /// checkpoint.
    #[must_use]
    pub fn after_crash(&self) -> Self {
        Self::from_state(&self.inner.read().saved)
    }

    /// Returns all rows at the applied LSN, in key order.
    #[must_use]
    pub fn rows(&self) -> Vec<(Bytes, Bytes)> {
        self.inner.read().live.rows_without_prefix()
    }
}

impl State {
    fn rows_without_prefix(&self) -> Vec<Pair> {
        self.rows.iter().map(|(key, value)| (key.slice(1..), value.clone())).collect()
    }

    fn rows_from<'a>(&'a self, from: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
        self.rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
    }
}

impl StateStore for MemoryStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut inner = self.inner.write();
        if let Some(error) = &inner.failed {
            return Err(error.clone());
        }

        let mut changes = Vec::new();
        for batch in batches(run, inner.live.applied)? {
            let state = &mut inner.live;
            if let Err(error) = decide(&mut state.sessions, &self.ownership, batch, &mut changes) {
                inner.failed = Some(error.clone());
                return Err(error);
            }

            for change in changes.drain(..) {
                let key = row_key(&change.key);
                match change.value {
                    // Cloned, because a slice would keep the whole block in memory.
                    Some(value) => state.rows.insert(key, Bytes::copy_from_slice(&value)),
                    None => state.rows.remove(&key),
                };
            }

            if let Some(last) = batch.last() {
                state.applied = last.end;
            }
        }

        // Otherwise a backlog of records would keep readers waiting until its end.
        RwLockWriteGuard::unlock_fair(inner);
        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.inner.read().live.applied
    }

    fn advance(&self, to: Lsn) {
        let mut inner = self.inner.write();
        inner.live.applied = inner.live.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let mut inner = self.inner.write();
        if let Some(error) = &inner.failed {
            return Err(error.clone());
        }
        inner.saved = State { ownership: self.ownership.clone(), ..inner.live.clone() };
        Ok(inner.saved.applied)
    }

    fn checkpointed(&self) -> Lsn {
        self.inner.read().saved.applied
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let saved = &self.inner.read().saved;
        let file = SnapshotFile {
            applied: saved.applied,
            ownership: saved.ownership.export(),
            sessions: saved.sessions.export().collect(),
            rows: saved.rows_without_prefix(),
        };
        Ok(Snapshot::inline(saved.applied, FILE, STORED.encode(&file)))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let live = &self.inner.read().live;
        let mut pairs = self.ownership.export();
        pairs.extend(live.sessions.export());
        pairs.extend(live.rows.clone());
        Ok(Some(FingerprintJob::of_entries(pairs.into_iter().map(Ok))))
    }

    fn approximate_bytes(&self) -> Option<u64> {
        let inner = self.inner.read();
        let bytes = |(key, value): (&Bytes, &Bytes)| (key.len() + value.len()) as u64;
        Some(inner.live.rows.iter().map(bytes).sum())
    }
}

impl Rows for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.inner.read().live.rows.get(&row_key(key)).cloned())
    }

    fn scan(&self, from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let inner = self.inner.read();
        let from = row_key(from);
        let rows = inner.live.rows_from(&from);
        take_rows(rows.map(|(key, value)| Ok((key.slice(1..), value.clone()))), limit)
    }

    fn count(&self) -> Result<u64, StoreError> {
        Ok(self.inner.read().live.rows.len() as u64)
    }

    fn write_status(&self, client: ClientId, sequence: u64) -> WriteStatus {
        self.inner.read().live.sessions.status(client, sequence)
    }

    fn bucket_ownership(&self) -> &BucketOwnership {
        &self.ownership
    }
}
