//! In-memory key-value store, for tests, the simulator, and states that are rebuilt from the log.
//!
//! It fulfils the whole contract. [`MemoryStore::after_crash`] simulates a crash and returns the
//! state of the latest checkpoint. A checkpoint clones all rows, so its cost grows with their
//! number.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use outrigger_replica::{
    FingerprintJob, KeyRange, Pair, Snapshot, StateStore, StoreError, batches,
};
use outrigger_wal::Lsn;
use outrigger_wal::format::Record;
use parking_lot::RwLock;

use super::{
    BucketOwnership, ClientId, ClientSessions, PairKind, PairOrder, Rows, SessionLimits,
    WriteStatus, check_empty, decide, row_key, take_rows,
};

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
    limits: SessionLimits,
    inner: RwLock<Inner>,
    ownership: BucketOwnership,
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        Self::from_state(
            limits,
            &State { sessions: ClientSessions::new(limits), ..State::default() },
        )
    }

    fn from_state(limits: SessionLimits, state: &State) -> Self {
        let inner = Inner { live: state.clone(), saved: state.clone(), failed: None };
        Self { limits, inner: RwLock::new(inner), ownership: state.ownership.clone() }
    }

    /// Returns the store that a restart would find after a crash now: the state of the latest
    /// checkpoint.
    #[must_use]
    pub fn after_crash(&self) -> Self {
        Self::from_state(self.limits, &self.inner.read().saved)
    }
}

impl State {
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

        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.inner.read().live.applied
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(Some(FingerprintJob::of_entries(self.snapshot(&KeyRange::all())?)))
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

    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError> {
        let inner = self.inner.read();
        let state = &inner.live;
        let rows = state.rows_from(&range.from).map(|(key, value)| (key.clone(), value.clone()));
        let pairs: Vec<_> = self
            .ownership
            .export()
            .into_iter()
            .chain(state.sessions.export(range))
            .filter(|(key, _)| range.contains(key))
            .chain(rows.take_while(|(key, _)| range.contains(key)))
            .map(Ok)
            .collect();
        Ok(Snapshot::new(state.applied, pairs.into_iter()))
    }

    fn approximate_bytes(&self) -> Option<u64> {
        let inner = self.inner.read();
        let bytes = |(key, value): (&Bytes, &Bytes)| (key.len() + value.len()) as u64;
        Some(inner.live.rows.iter().map(bytes).sum())
    }

    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        let mut inner = self.inner.write();
        if let Some(error) = &inner.failed {
            return Err(error.clone());
        }

        check_empty(inner.live.applied, inner.live.rows.is_empty())?;
        let mut state =
            State { sessions: ClientSessions::new(self.limits), applied: at, ..State::default() };
        let mut order = PairOrder::default();

        for pair in pairs {
            let (key, value) = pair?;
            match order.check_next(&key)? {
                PairKind::Row => {
                    state.rows.insert(key, value);
                }
                PairKind::Session => state.sessions.import(&key, &value)?,
                PairKind::Ownership => state.ownership.import(&key, &value)?,
            }
        }

        self.ownership.assign_from(&state.ownership);
        inner.saved = state.clone();
        inner.live = state;
        Ok(())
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
