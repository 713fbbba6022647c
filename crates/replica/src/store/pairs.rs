//! The smallest store that keeps the contract: pairs in memory, each record setting one of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_wal::Lsn;
use outrigger_wal::format::Record;
use parking_lot::Mutex;

use super::{KeyRange, Pair, Snapshot, StateStore, StoreError, run};

/// A store of pairs in memory, for tests and as a model for a store of your own.
///
/// Its checkpoints are copies in memory, so only [`PairStore::after_crash`] finds them again.
#[derive(Debug, Default)]
pub struct PairStore(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    live: State,
    saved: State,
    failed: Option<StoreError>,
}

#[derive(Clone, Debug, Default)]
struct State {
    pairs: BTreeMap<Bytes, Bytes>,
    applied: Lsn,
}

impl PairStore {
    /// Returns the record that sets `key` to `value`.
    #[must_use]
    pub fn record(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Bytes {
        let key = key.as_ref();
        [&(key.len() as u64).to_le_bytes(), key, value.as_ref()].concat().into()
    }

    /// Returns the value of `key` at the applied LSN.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.lock().live.pairs.get(key).cloned()
    }

    /// Returns the store that a restart would find after a crash now.
    #[must_use]
    pub fn after_crash(&self) -> Self {
        let saved = self.0.lock().saved.clone();
        Self(Mutex::new(Inner { live: saved.clone(), saved, failed: None }))
    }
}

fn decode(record: &Record) -> Option<Pair> {
    let (key_len, rest) = record.body.split_first_chunk()?;
    let (key, value) = rest.split_at_checked(u64::from_le_bytes(*key_len).try_into().ok()?)?;
    // Copied, because a slice would keep the whole block in memory.
    Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))
}

impl StateStore for PairStore {
    fn apply(&self, records: &[Record]) -> Result<(), StoreError> {
        let Inner { live, failed, .. } = &mut *self.0.lock();
        if let Some(error) = failed {
            return Err(error.clone());
        }

        for batch in run::batches(records, live.applied)? {
            let Some(pairs) = batch.iter().map(decode).collect::<Option<Vec<_>>>() else {
                let cause = format!("a record after LSN {} sets no pair", live.applied);
                let error = StoreError::Other { cause };
                // The state now lacks a committed batch, so it accepts no further one and writes no
                // checkpoint.
                *failed = Some(error.clone());
                return Err(error);
            };
            live.pairs.extend(pairs);
            live.applied = batch.last().map_or(live.applied, |last| last.end);
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.0.lock().live.applied
    }

    fn advance(&self, to: Lsn) {
        let live = &mut self.0.lock().live;
        live.applied = live.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let Inner { live, saved, failed } = &mut *self.0.lock();
        if let Some(error) = failed {
            return Err(error.clone());
        }

        saved.clone_from(live);
        Ok(saved.applied)
    }

    fn checkpointed(&self) -> Lsn {
        self.0.lock().saved.applied
    }

    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError> {
        let live = &self.0.lock().live;
        let pairs =
            live.pairs.range(range.from.clone()..).take_while(|(key, _)| range.contains(key));
        let pairs: Vec<_> = pairs.map(|(key, value)| Ok((key.clone(), value.clone()))).collect();
        Ok(Snapshot::new(live.applied, pairs.into_iter()))
    }

    fn approximate_bytes(&self) -> Option<u64> {
        let live = &self.0.lock().live;
        Some(live.pairs.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum())
    }

    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        let mut inner = self.0.lock();
        if inner.live.applied != Lsn::ZERO {
            return Err(StoreError::NotEmpty { applied: inner.live.applied });
        }

        let mut restored = BTreeMap::new();
        for pair in pairs {
            let (key, value) = pair?;
            if restored.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(StoreError::PairOrder);
            }
            restored.insert(key, value);
        }

        inner.saved = State { pairs: restored, applied: at };
        inner.live = inner.saved.clone();
        Ok(())
    }
}
