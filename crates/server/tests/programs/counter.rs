//! The embedder's program of the tests: a counter as an engine that runs ahead.
//!
//! With the argument `no-fingerprint` the engine has none, and with `state-machine` the counter is
//! one. With `external` it is a file that the program owns, and that is slow to restore.
//! With `try-lock`, the program records whether it can lock its directory before it exits. With
//! `every-network` it listens on the wildcard address, as it would by itself if its two networks
//! were not loopback. A client sends one line, and gets the total or an error.

use std::collections::VecDeque;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use outrigger_cluster::ClusterInstance;
use outrigger_node::{
    Engine, External, ExternalStateMachine, ReplicatedState, StateHandle, StateMachine,
};
use outrigger_replica::{FingerprintJob, ReadLevel, Snapshot, StateStore, StoreError};
use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::{Lsn, Record};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The state machine adds the id of its process in place of this number.
const NOT_DETERMINISTIC: u64 = 1_000_000;

type Answer = Result<u64, Box<dyn Error>>;

static STORE_DIR: OnceLock<PathBuf> = OnceLock::new();

fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();

    let exit_code = if has_argument("state-machine") {
        ClusterInstance::run_if_started_by_agent((), |instance| serve(&instance, write_command))
    } else if has_argument("external") {
        let Ok(Some(dir)) = outrigger_cluster::instance_data_dir() else {
            return ExitCode::FAILURE;
        };
        let file = CounterFile(Mutex::new(dir.with_extension("total")));
        ClusterInstance::run_if_started_by_agent(file, |instance| serve(&instance, use_file))
    } else {
        let engine = Engine::new(Store::open);
        ClusterInstance::run_if_started_by_agent(engine, |instance| serve(&instance, execute))
    };

    if has_argument("try-lock")
        && let Some(dir) = STORE_DIR.get().and_then(|store| store.parent())
    {
        let found = if DirLock::acquire(dir).is_ok() { "free" } else { "held" };
        if let Err(error) = fs::write(dir.join("lock-at-exit"), found) {
            tracing::error!(%error, "cannot record the state of the lock");
        }
    }
    exit_code.unwrap_or(ExitCode::FAILURE)
}

fn has_argument(wanted: &str) -> bool {
    std::env::args().any(|argument| argument == wanted)
}

fn serve<S: ReplicatedState>(
    instance: &ClusterInstance<S>,
    answer: fn(&StateHandle<S>, &str) -> Answer,
) -> io::Result<()> {
    let ip = if has_argument("every-network") {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        instance.address().ip()
    };
    let listener = TcpListener::bind((ip, 0))?;
    instance.announce(listener.local_addr()?)?;

    loop {
        let (mut client, _) = listener.accept()?;
        let handle = instance.handle().clone();
        std::thread::spawn(move || {
            let mut request = String::new();
            BufReader::new(&client).read_line(&mut request)?;
            match answer(&handle, request.trim()) {
                Ok(total) => write!(client, "{total}"),
                Err(error) => write!(client, "{error}"),
            }
        });
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += if add == NOT_DETERMINISTIC { std::process::id().into() } else { add };
        self.0
    }
}

fn write_command(handle: &StateHandle<Counter>, request: &str) -> Answer {
    let primary = handle.try_primary().ok_or("not the primary")?;
    Ok(primary.blocking().write(request.parse()?)?)
}

/// The total, in a file that outlives the process. A missing file stands for zero.
struct CounterFile(Mutex<PathBuf>);

impl CounterFile {
    /// Longer than the default of `recovery_stall`.
    const RESTORE_TIME: Duration = Duration::from_millis(2_500);

    fn total(&self) -> Result<u64, StoreError> {
        match fs::read(&*self.0.lock()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            bytes => decode(&bytes.map_err(StoreError::other)?),
        }
    }

    fn set(&self, total: u64) -> Result<(), StoreError> {
        fs::write(&*self.0.lock(), total.to_le_bytes()).map_err(StoreError::other)
    }
}

impl ExternalStateMachine for CounterFile {
    type Command = u64;
    type Reply = u64;
    type Capture = u64;

    fn apply(&self, add: u64) -> Result<u64, StoreError> {
        let total = self.total()? + add;
        self.set(total)?;
        Ok(total)
    }

    fn capture(&self, _: &Path) -> Result<u64, StoreError> {
        self.total()
    }

    fn save(&self, total: u64, dir: &Path) -> Result<(), StoreError> {
        fs::write(dir.join("total"), total.to_le_bytes()).map_err(StoreError::other)
    }

    fn verify(&self, dir: &Path) -> Result<(), StoreError> {
        decode(&fs::read(dir.join("total")).map_err(StoreError::other)?).map(drop)
    }

    fn restore(&self, dir: &Path) -> Result<(), StoreError> {
        std::thread::sleep(Self::RESTORE_TIME);
        self.set(decode(&fs::read(dir.join("total")).map_err(StoreError::other)?)?)
    }

    fn reset(&self) -> Result<(), StoreError> {
        self.set(0)
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.total()? == 0)
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let total = self.total()?;
        Ok(Some(FingerprintJob::new(move |hash| hash.add(total.to_le_bytes()))))
    }
}

fn use_file(handle: &StateHandle<External<CounterFile>>, request: &str) -> Answer {
    if request == "read" {
        return Ok(handle.blocking().read(ReadLevel::Local, CounterFile::total)??);
    }

    let primary = handle.try_primary().ok_or("not the primary")?;
    Ok(primary.blocking().write(request.parse()?)?)
}

fn execute(handle: &StateHandle<Engine<Store>>, request: &str) -> Answer {
    let read = |level| Ok(handle.blocking().read(level, |store| store.state.lock().latest())?);
    match request {
        "read" => return read(ReadLevel::Local),
        "linearizable" => return read(ReadLevel::Linearizable),
        "health" => return Ok(outrigger_cluster::process_health().map(|()| 0)?),
        // Neither is ever released, as by a query that does not end.
        "hold a read" | "hold the lock" => {
            let store = handle.try_primary().ok_or("not the primary")?.store()?;
            if request == "hold the lock" {
                std::mem::forget(store.state.lock());
            }
            std::mem::forget(store);
            return Ok(0);
        }
        "corrupt" => {
            handle.report_corruption("page 7 is torn");
            return Ok(0);
        }
        _ => {}
    }

    let primary = handle.try_primary().ok_or("not the primary")?;
    let store = primary.store()?;
    let mut state = store.state.lock();
    if request == "abandon" {
        state.ahead.push_back((Lsn(u64::MAX), 999));
        primary.step_down();
        return Ok(0);
    }

    // The redo is the difference, so that a record that is replayed twice shows.
    let add: u64 = request.trim_end_matches(" slowly").parse()?;
    let commit = primary.append(add.to_le_bytes())?;
    state.ahead.push_back((commit.end(), add));
    if request.ends_with(" slowly") {
        std::thread::sleep(Duration::from_secs(6));
    }

    let total = state.latest();
    drop(state);
    if commit.wait().is_committed() { Ok(total) } else { Err("in doubt".into()) }
}

struct Store {
    dir: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    committed: u64,
    /// What the primary has added after `applied`, with the ends of the records.
    ahead: VecDeque<(Lsn, u64)>,
    applied: Lsn,
    checkpointed: Lsn,
}

impl State {
    fn latest(&self) -> u64 {
        self.committed + self.ahead.iter().map(|(_, add)| add).sum::<u64>()
    }

    fn encode(&self) -> Vec<u8> {
        [self.applied.0, self.committed].map(u64::to_le_bytes).concat()
    }
}

fn decode(bytes: &[u8]) -> Result<u64, StoreError> {
    Ok(u64::from_le_bytes(bytes.try_into().map_err(StoreError::other)?))
}

impl Store {
    fn open(dir: &Path) -> Result<Self, StoreError> {
        STORE_DIR.get_or_init(|| dir.to_owned());
        let mut state = State::default();
        match fs::read(dir.join("counter")) {
            Ok(bytes) => {
                let (lsn, total) = bytes.split_at(bytes.len() / 2);
                state.committed = decode(total)?;
                state.applied = Lsn(decode(lsn)?);
                state.checkpointed = state.applied;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(StoreError::io(dir, "opening", &error)),
        }
        Ok(Self { dir: dir.to_owned(), state: Mutex::new(state) })
    }

    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        let new = self.dir.join("counter.new");
        fs::write(&new, bytes)?;
        File::open(&new)?.sync_all()?;
        fs::rename(new, self.dir.join("counter"))?;
        File::open(&self.dir)?.sync_all()
    }
}

impl StateStore for Store {
    fn runs_ahead(&self) -> bool {
        true
    }

    fn apply(&self, records: &[Record]) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        for record in records {
            state.committed += decode(&record.body)?;
            state.applied = record.end;
        }
        Ok(())
    }

    fn advance(&self, to: Lsn) {
        let mut state = self.state.lock();
        while let Some(&(end, add)) = state.ahead.front()
            && end <= to
        {
            state.committed += add;
            state.ahead.pop_front();
        }
        state.applied = state.applied.max(to);
    }

    fn applied(&self) -> Lsn {
        self.state.lock().applied
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let mut state = self.state.lock();
        self.save(&state.encode()).map_err(|error| StoreError::io(&self.dir, "saving", &error))?;
        state.checkpointed = state.applied;
        Ok(state.checkpointed)
    }

    fn checkpointed(&self) -> Lsn {
        self.state.lock().checkpointed
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let state = self.state.lock();
        Ok(Snapshot::inline(state.applied, "counter", state.encode()))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        if has_argument("no-fingerprint") {
            return Ok(None);
        }

        let total = self.state.lock().committed;
        Ok(Some(FingerprintJob::new(move |hash| hash.add(total.to_le_bytes()))))
    }
}
