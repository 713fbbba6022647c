//! An engine that runs ahead of the log. Its state is a list of ids, and each record adds one.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use outrigger::store::{Snapshot, StateStore, StoreError};
use outrigger::wal::{Lsn, Record};
use outrigger::{Engine, PendingCommit, PrimaryGuard, WriteError};
use parking_lot::Mutex;

const FILE: &str = "ledger";
/// Records are padded, so that the log needs new segments and checkpoints all the time.
const RECORD_BYTES: usize = 16 << 10;

pub(super) struct Ledger {
    dir: PathBuf,
    state: Mutex<State>,
    checkpointed: Mutex<Lsn>,
}

struct State {
    ids: Vec<u64>,
    applied: Lsn,
    /// The number of ids that the log has up to `applied`.
    committed: usize,
    /// The ends of the records of the ids after those.
    pending: VecDeque<Lsn>,
}

impl Ledger {
    pub(super) fn open(dir: &Path) -> Result<Self, StoreError> {
        let bytes = match fs::read(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => vec![0; 8],
            read => read.map_err(|error| StoreError::io(dir, "reading the ledger", &error))?,
        };

        let mut ids = Vec::from_iter(bytes.chunks(8).map(number));
        let applied = Lsn(ids.remove(0));
        let state = State { committed: ids.len(), ids, applied, pending: VecDeque::new() };
        Ok(Self { dir: dir.to_owned(), state: state.into(), checkpointed: applied.into() })
    }

    /// Adds an id, does the rest of the transaction with `work`, and only then appends the record.
    pub(super) fn add(
        guard: &PrimaryGuard<Engine<Self>>,
        id: u64,
        work: impl FnOnce(),
    ) -> Result<PendingCommit, WriteError> {
        let ledger = guard.store()?;
        let mut state = ledger.state.lock();
        state.ids.push(id);
        work();

        let mut record = id.to_le_bytes().to_vec();
        record.resize(RECORD_BYTES, 0);
        let commit = guard.append(record).inspect_err(|_| guard.step_down())?;
        state.pending.push_back(commit.end());
        Ok(commit)
    }

    pub(super) fn last(&self) -> Option<u64> {
        self.state.lock().ids.last().copied()
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.state.lock().ids.clone()
    }

    fn committed_state(&self) -> (Lsn, Vec<u8>) {
        let state = self.state.lock();
        let numbers = [state.applied.0].into_iter().chain(state.ids[..state.committed].to_vec());
        (state.applied, numbers.flat_map(u64::to_le_bytes).collect())
    }

    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        let dir = File::open(&self.dir)?;
        let new = self.dir.join("new");
        let mut file = File::create(&new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(new, self.dir.join(FILE))?;
        dir.sync_all()
    }
}

impl StateStore for Ledger {
    fn runs_ahead(&self) -> bool {
        true
    }

    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        for record in run {
            state.ids.push(number(&record.body[..8]));
            state.committed += 1;
            state.applied = record.end;
        }
        Ok(())
    }

    fn advance(&self, to: Lsn) {
        let mut state = self.state.lock();
        while state.pending.front().is_some_and(|end| *end <= to) {
            state.pending.pop_front();
            state.committed += 1;
        }
        state.applied = state.applied.max(to);
    }

    fn applied(&self) -> Lsn {
        self.state.lock().applied
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let (at, bytes) = self.committed_state();
        self.save(&bytes)
            .map_err(|error| StoreError::io(&self.dir, "saving the ledger", &error))?;
        *self.checkpointed.lock() = at;
        Ok(at)
    }

    fn checkpointed(&self) -> Lsn {
        *self.checkpointed.lock()
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let (at, bytes) = self.committed_state();
        Ok(Snapshot::inline(at, FILE, bytes))
    }
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().unwrap())
}
