//! Stands for your engine. It only counts the records that it replays.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use outrigger_replica::{Snapshot, StateStore, StoreError};
use outrigger_wal::format::Record;
use outrigger_wal::{Lsn, disk};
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
    pub(crate) fn open(dir: &Path) -> Result<Self, Box<dyn Error>> {
        disk::make_dir(dir)?;
        let file = dir.join("state");
        let mut state = State::default();
        if file.try_exists()? {
            state = serde_json::from_slice(&fs::read(&file)?)?;
        }
        Ok(Self { file, live: Mutex::new(state), checkpointed: Mutex::new(state.applied) })
    }

    pub(crate) fn records(&self) -> u64 {
        self.live.lock().records
    }

    fn save(&self, state: State) -> Result<(), Box<dyn Error>> {
        let new = self.file.with_extension("new");
        fs::write(&new, serde_json::to_vec(&state)?)?;
        // This syncs the file, renames it, and syncs the directory.
        Ok(disk::replace(&new, &self.file)?)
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
        self.save(state).map_err(StoreError::other)?;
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
