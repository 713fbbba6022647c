//! A test engine that runs ahead of the commit LSN. Its state is a list, and each redo record is
//! one entry.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrigger_replica::{FingerprintJob, PendingCommit, Snapshot, StateStore, StoreError};
use outrigger_wal::internals::disk::write_private;
use outrigger_wal::{Lsn, Record};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::Engine;
use crate::{PrimaryGuard, WriteError};

const FILE: &str = "ledger";

/// Where a ledger leaks changes that are not committed, or how else it breaks its contract.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Leak {
    Nowhere,
    Checkpoint,
    Close,
    Snapshot,
    Fingerprint,
    /// Its snapshot is the file that the next checkpoint overwrites.
    LiveFile,
    /// It opens at LSN zero.
    ForgottenLsn,
    /// Readers see an entry before its append.
    EarlyRead,
    /// It saves an entry whose append has failed.
    FailedAppend,
}

pub(crate) struct Ledger {
    file: PathBuf,
    leak: Leak,
    state: Mutex<State>,
    checkpointed: Mutex<Lsn>,
    retained_from: Mutex<Option<Lsn>>,
    /// `verify` waits while this is locked for writing.
    scrub: Arc<RwLock<()>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    applied: Lsn,
    /// The end of each record, and its hash.
    entries: Vec<(Lsn, u64)>,
}

impl Ledger {
    pub(crate) fn engine(leak: Leak) -> Engine<Self> {
        Engine::new(move |dir| Ok(Self::open(dir, leak)))
    }

    pub(crate) fn engine_with_scrub(scrub: Arc<RwLock<()>>) -> Engine<Self> {
        Engine::new(move |dir| {
            let mut ledger = Self::open(dir, Leak::Nowhere);
            ledger.scrub = Arc::clone(&scrub);
            Ok(ledger)
        })
    }

    pub(crate) fn open(dir: &Path, leak: Leak) -> Self {
        let file = dir.join(FILE);
        let saved = std::fs::read(&file).map(|bytes| postcard::from_bytes(&bytes).unwrap());
        let mut state: State = saved.unwrap_or_default();
        if leak == Leak::ForgottenLsn {
            state.applied = Lsn::ZERO;
        }
        let checkpointed = state.applied.into();
        Self {
            file,
            leak,
            checkpointed,
            retained_from: Mutex::default(),
            state: state.into(),
            scrub: Arc::default(),
        }
    }

    pub(crate) fn execute(
        guard: &PrimaryGuard<Engine<Self>>,
        entry: impl AsRef<[u8]>,
    ) -> Result<PendingCommit, WriteError> {
        let ledger = guard.store()?;
        if ledger.leak == Leak::EarlyRead {
            ledger.state.lock().entries.push((Lsn(u64::MAX), xxh3_64(entry.as_ref())));
            let commit = guard.append(&entry)?;
            ledger.state.lock().entries.last_mut().unwrap().0 = commit.end();
            return Ok(commit);
        }

        let mut state = ledger.state.lock();
        let commit = match guard.append(&entry) {
            Err(error) if ledger.leak == Leak::FailedAppend => {
                state.entries.push((Lsn::ZERO, 0));
                drop(state);
                ledger.save(Leak::Checkpoint);
                return Err(error);
            }
            commit => commit?,
        };
        state.entries.push((commit.end(), xxh3_64(entry.as_ref())));
        Ok(commit)
    }

    pub(crate) fn retain(&self, from: Lsn) {
        *self.retained_from.lock() = Some(from);
    }

    pub(crate) fn change_without_append(&self) {
        self.state.lock().entries.push((Lsn(u64::MAX), 0));
    }

    /// Makes the first entry differ from that of the other replicas.
    pub(crate) fn garble(&self) {
        self.state.lock().entries[0].1 ^= 1;
    }

    pub(crate) fn entries(&self) -> Vec<u64> {
        self.state.lock().entries.iter().map(|(_, hash)| *hash).collect()
    }

    fn state_for(&self, purpose: Leak) -> State {
        let mut state = self.state.lock().clone();
        state.entries.retain(|(end, _)| *end <= state.applied || self.leak == purpose);
        state
    }

    fn save(&self, purpose: Leak) -> Lsn {
        let mut checkpointed = self.checkpointed.lock();
        let state = self.state_for(purpose);
        // The directory of a test may be removed before its node has closed.
        if write_private(&self.file, postcard::to_vec(&state).unwrap()).is_ok() {
            *checkpointed = state.applied;
        }
        *checkpointed
    }
}

/// Returns what [`Ledger::entries`] shows after these entries.
pub(crate) fn hashes(entries: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u64> {
    entries.into_iter().map(|entry| xxh3_64(entry.as_ref())).collect()
}

impl StateStore for Ledger {
    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        Ok(*self.retained_from.lock())
    }

    fn runs_ahead(&self) -> bool {
        true
    }

    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        for record in run {
            state.entries.push((record.end, xxh3_64(&record.body)));
            state.applied = record.end;
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.state.lock().applied
    }

    fn advance(&self, to: Lsn) {
        self.state.lock().applied = to;
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        Ok(self.save(Leak::Checkpoint))
    }

    fn checkpointed(&self) -> Lsn {
        *self.checkpointed.lock()
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        if self.leak == Leak::LiveFile {
            let dir = self.file.parent().unwrap();
            return Ok(Snapshot::in_directory(self.checkpointed(), dir, [FILE], ()));
        }

        let state = self.state_for(Leak::Snapshot);
        Ok(Snapshot::inline(state.applied, FILE, postcard::to_vec(&state).unwrap()))
    }

    fn verify(&self, _: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        drop(self.scrub.read());
        Ok(())
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let entries = postcard::to_vec(&self.state_for(Leak::Fingerprint).entries).unwrap();
        Ok(Some(FingerprintJob::new(|fingerprint| fingerprint.add(entries))))
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if self.leak == Leak::Close {
            self.save(Leak::Close);
        }
    }
}
