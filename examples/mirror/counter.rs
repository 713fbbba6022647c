//! Stands for your engine. It only counts the records that it replays.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use outrigger::store::{Snapshot, StateStore, StoreError};
use outrigger::wal::{Lsn, Record};
use parking_lot::Mutex;

pub(crate) struct Counter {
    file: PathBuf,
    live: Mutex<State>,
    checkpointed: Mutex<Lsn>,
}

#[derive(Clone, Copy, Default, serde::Serialize, serde::Deserialize)]
struct State {
    records: u64,
    applied: Lsn,
}

impl Counter {
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        let file = dir.join("state");
        let state: State = match fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(StoreError::other)?,
            Err(error) if error.kind() == ErrorKind::NotFound => State::default(),
            Err(error) => return Err(StoreError::io(&file, "read", &error)),
        };
        Ok(Self { file, live: Mutex::new(state), checkpointed: Mutex::new(state.applied) })
    }

    pub(crate) fn records(&self) -> u64 {
        self.live.lock().records
    }
}

impl StateStore for Counter {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.lock();
        for record in run {
            // Replay may start before the checkpoint.
            if record.end > live.applied {
                *live = State { records: live.records + 1, applied: record.end };
            }
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.live.lock().applied
    }

    fn advance(&self, to: Lsn) {
        let mut live = self.live.lock();
        live.applied = live.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let state = *self.live.lock();
        save(&self.file, &state).map_err(|error| StoreError::io(&self.file, "write", &error))?;
        *self.checkpointed.lock() = state.applied;
        Ok(state.applied)
    }

    fn checkpointed(&self) -> Lsn {
        *self.checkpointed.lock()
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let state = *self.live.lock();
        let bytes = serde_json::to_vec(&state).map_err(StoreError::other)?;
        Ok(Snapshot::inline(state.applied, "state", bytes))
    }
}

/// Replaces a file by this value, atomically and durably.
pub(crate) fn save(file: &Path, value: &impl serde::Serialize) -> io::Result<()> {
    let new = file.with_extension("new");
    fs::write(&new, serde_json::to_vec(value)?)?;
    File::open(&new)?.sync_all()?;
    fs::rename(&new, file)?;
    File::open(file.with_file_name("."))?.sync_all()
}
