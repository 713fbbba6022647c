//! A minimal `StateStore`: an in-memory map in which each record sets one key.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use outrigger_wal::internals::disk::{create_private, make_dir, replace};
use outrigger_wal::{DiskError, Lsn, Record};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::{FingerprintJob, Snapshot, StateStore, StoreError, run};

/// The only file of a checkpoint or a snapshot.
const FILE: &str = "pairs";

/// A store of pairs in memory, for tests and as a model for a store of your own.
///
/// Unless it was [opened](Self::open) in a directory, its checkpoints are copies in memory, which
/// only [`PairStore::after_crash`] finds again.
#[derive(Debug, Default)]
pub struct PairStore(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    live: State,
    saved: State,
    failed: Option<StoreError>,
    dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Default)]
struct State {
    pairs: BTreeMap<Bytes, Bytes>,
    applied: Lsn,
}

impl PairStore {
    /// Opens the checkpoint or the snapshot in `dir`, or an empty store if there is none. Later
    /// checkpoints are written there.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let saved = match fs::read(dir.join(FILE)) {
            Ok(bytes) => State::decode(&bytes).ok_or_else(|| corrupt(&dir.join(FILE)))?,
            Err(cause) if cause.kind() == ErrorKind::NotFound => State::default(),
            Err(cause) => {
                return Err(DiskError::of_open(dir, "reading the checkpoint", &cause).into());
            }
        };
        Ok(Self::at_checkpoint(saved, Some(dir.to_owned())))
    }

    /// Opens a snapshot whose files are [in memory](Snapshot::into_memory).
    ///
    /// # Errors
    /// Fails if the file is missing or corrupt.
    #[doc(hidden)]
    pub fn from_files(files: &BTreeMap<String, Bytes>) -> Result<Self, StoreError> {
        let saved = files.get(FILE).and_then(|bytes| State::decode(bytes));
        Ok(Self::at_checkpoint(saved.ok_or_else(|| corrupt(Path::new(FILE)))?, None))
    }

    fn at_checkpoint(saved: State, dir: Option<PathBuf>) -> Self {
        Self(Mutex::new(Inner { live: saved.clone(), saved, failed: None, dir }))
    }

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

    /// Returns all pairs at the applied LSN.
    #[must_use]
    pub fn pairs(&self) -> BTreeMap<Bytes, Bytes> {
        self.0.lock().live.pairs.clone()
    }

    /// Returns the store that a restart would find after a crash now.
    #[must_use]
    pub fn after_crash(&self) -> Self {
        let inner = self.0.lock();
        Self::at_checkpoint(inner.saved.clone(), inner.dir.clone())
    }
}

impl State {
    /// Returns the keys and values, each after its length, then the LSN and a checksum.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for field in self.pairs.iter().flat_map(<[_; 2]>::from) {
            // A field is part of a record, whose length fits.
            bytes.put_u32_le(u32::try_from(field.len()).unwrap_or(u32::MAX));
            bytes.put_slice(field);
        }

        bytes.put_u64_le(self.applied.0);
        bytes.put_u64_le(xxh3_64(&bytes));
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk()?;
        if xxh3_64(body) != u64::from_le_bytes(*checksum) {
            return None;
        }

        let (mut fields, applied) = body.split_last_chunk()?;
        let mut pairs = BTreeMap::new();
        while !fields.is_empty() {
            pairs.insert(take_field(&mut fields)?, take_field(&mut fields)?);
        }
        Some(Self { pairs, applied: Lsn(u64::from_le_bytes(*applied)) })
    }

    fn save(&self, dir: &Path) -> io::Result<()> {
        make_dir(dir).map_err(io::Error::other)?;

        // A lack of memory is final for the write, but the open can be repeated.
        let new = dir.join("pairs-new");
        create_private(&new)
            .map_err(|cause| DiskError::of_open(&new, "create", &cause))?
            .write_all(&self.encode())?;

        replace(&new, &dir.join(FILE)).map_err(io::Error::other)
    }
}

fn take_field(fields: &mut &[u8]) -> Option<Bytes> {
    let len = usize::try_from(fields.try_get_u32_le().ok()?).ok()?;
    (len <= fields.len()).then(|| fields.copy_to_bytes(len))
}

fn corrupt(path: &Path) -> StoreError {
    let what = "it is incomplete, or its checksum is wrong".to_owned();
    StoreError::Corrupt { place: path.display().to_string(), what }
}

fn decode(record: &Record) -> Option<(Bytes, Bytes)> {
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

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let pairs = self.0.lock().live.pairs.clone();
        Ok(Some(FingerprintJob::of_entries(pairs.into_iter().map(Ok))))
    }

    fn advance(&self, to: Lsn) {
        let live = &mut self.0.lock().live;
        live.applied = live.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let Inner { live, saved, failed, dir } = &mut *self.0.lock();
        if let Some(error) = failed {
            return Err(error.clone());
        }

        if let Some(dir) = dir
            && let Err(cause) = live.save(dir)
        {
            let error = StoreError::io(dir, "writing a checkpoint", &cause);
            if error.shortage().is_none() {
                *failed = Some(error.clone());
            }
            return Err(error);
        }

        saved.clone_from(live);
        Ok(saved.applied)
    }

    fn checkpointed(&self) -> Lsn {
        self.0.lock().saved.applied
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let live = &self.0.lock().live;
        Ok(Snapshot::inline(live.applied, FILE, live.encode()))
    }

    fn approximate_bytes(&self) -> Option<u64> {
        let live = &self.0.lock().live;
        Some(live.pairs.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum())
    }
}
