//! Streams a log to a mirror over TCP, replays it there, and promotes the mirror by hand.
//!
//! `cargo run --example mirror`
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::{LocalCluster, Snapshot, StateStore, StoreError};
use outrigger_wal::format::Record;
use outrigger_wal::{Lsn, disk};
use parking_lot::Mutex;

#[expect(clippy::print_stderr, reason = "an error that `main` returns is printed with `Debug`")]
fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn run() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let primary_store = Arc::new(Counter::open(&dir.path().join("store-a"))?);
    let mirror_store = Arc::new(Counter::open(&dir.path().join("store-b"))?);

    // This records who is primary. Across hosts, a `ConfigStore` of your own takes its place.
    let cluster = LocalCluster::new()?;
    let primary = cluster.open(&dir.path().join("a"), primary_store)?;
    let mirror = cluster.open(&dir.path().join("b"), mirror_store.clone())?;
    assert!(cluster.wait_in_sync(&primary, 2));
    println!("the primary writes its log with: {}", primary.write_method());

    // Commits keep the order of the log, so waiting for the last record waits for all of them.
    for number in 1..1000 {
        drop(primary.append(format!("record {number}"))?);
    }
    assert!(primary.append("record 1000")?.wait().is_committed());

    // The mirror serves once it has replayed all of its log.
    primary.close()?;
    cluster.promote(mirror.instance())?;
    assert!(mirror.wait_serving(Duration::from_secs(60)));
    println!("the promoted mirror has replayed {} records", mirror_store.live.lock().records);

    assert!(mirror.append("record 1001")?.wait().is_committed());
    Ok(mirror.close()?)
}

/// Stands for your engine. It only counts the records that it replays.
struct Counter {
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
    fn open(dir: &Path) -> Result<Self, Box<dyn Error>> {
        disk::make_dir(dir)?;
        let file = dir.join("state");
        let mut state = State::default();
        if file.try_exists()? {
            state = serde_json::from_slice(&fs::read(&file)?)?;
        }
        Ok(Self { file, live: Mutex::new(state), checkpointed: Mutex::new(state.applied) })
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
