//! An unmodified SQLite database as a replicated store.
//!
//! The file `db` only ever gets committed pages. On the primary, SQLite writes each transaction to
//! its own WAL file without a sync, and those frames are the record that we append. A checkpoint
//! lets SQLite move them into `db` once they are committed, and opening the database discards the
//! rest. A mirror writes the pages straight into `db`. That makes its checkpoints fuzzy, which is
//! harmless because writing a page twice changes nothing.
//!
//! Snapshots and fingerprints read `db` itself, because the disk may have no room for a copy. They
//! *pin* it, and until they are done all changes stay in the WAL file, on a mirror too.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use outrigger::store::{FileSource, FingerprintJob, Snapshot, StateStore, StoreError, StoreFile};
use outrigger::wal::{Lsn, Record};
use parking_lot::{FairMutex, FairMutexGuard, MappedFairMutexGuard, RwLock, RwLockWriteGuard};
use rusqlite::config::DbConfig;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, ErrorCode};

use super::frames::{self, DATABASE, MirrorWal, Pages};
use super::session::Writer;

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

/// The file with the LSN from which replay starts.
const CHECKPOINT: &str = "checkpoint";

/// How long replay waits for queries before it cancels them, like PostgreSQL's
/// `max_standby_streaming_delay`. A mirror that falls far behind holds up the primary's commits.
const MAX_REPLAY_DELAY: Duration = Duration::from_secs(1);
/// How long a fingerprint waits for a transaction, which may itself be waiting for `advance`.
const MAX_FINGERPRINT_DELAY: Duration = Duration::from_millis(200);

/// After how many of its instructions SQLite asks whether a statement should be interrupted.
pub(super) const INTERRUPT_STEPS: i32 = 10_000;

pub(crate) struct Database {
    dir: PathBuf,
    file: File,
    state: FairMutex<State>,
    /// Queries share this lock, and whoever changes `db` excludes them. It is taken after `state`.
    queries: RwLock<()>,
    cancels_queries: Arc<AtomicBool>,
    applied: AtomicU64,
    checkpointed: AtomicU64,
}

#[derive(Default)]
struct State {
    wal: Wal,
    /// The LSN of the state in `db`, while there is a WAL file.
    flushed: Lsn,
    /// `db` does not change while a clone of this exists.
    pin: Arc<()>,
    /// Why a record is only half replayed. Nobody may read until its replay has been repeated.
    torn_by: Option<StoreError>,
}

/// Who writes SQLite's WAL file.
#[derive(Default)]
enum Wal {
    #[default]
    None,
    /// Replay, since it has found `db` pinned.
    Mirror(MirrorWal),
    /// SQLite, from the first transaction on the primary.
    Primary(Box<Writer>),
}

impl State {
    fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.pin) > 1
    }

    fn check_whole(&self) -> Result<(), StoreError> {
        self.torn_by.clone().map_or(Ok(()), Err)
    }

    fn writer(&mut self) -> Option<&mut Writer> {
        match &mut self.wal {
            Wal::Primary(writer) => Some(writer),
            Wal::None | Wal::Mirror(_) => None,
        }
    }
}

impl Database {
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        Self::recover(dir).map_err(|error| store_error(dir, "opening the database", &error))
    }

    fn recover(dir: &Path) -> Result<Self, Error> {
        if !dir.join(CHECKPOINT).exists() {
            adopt(dir)?;
        }

        // SQLite would take the transactions in its WAL for committed.
        frames::remove_wal(dir)?;

        let checkpoint = fs::read_to_string(dir.join(CHECKPOINT))?;
        let at: u64 = checkpoint.parse().map_err(|_| io::Error::from(ErrorKind::InvalidData))?;
        Ok(Self {
            dir: dir.to_owned(),
            file: File::options().write(true).open(dir.join(DATABASE))?,
            state: FairMutex::default(),
            queries: RwLock::default(),
            cancels_queries: Arc::default(),
            applied: at.into(),
            checkpointed: at.into(),
        })
    }

    /// Calls `look` with a connection that cannot write, and sees the latest state. On a mirror, its
    /// statements fail with `SQLITE_INTERRUPT` once they have delayed the replay for too long. They
    /// also do when `is_abandoned` returns true.
    pub(crate) fn read<T>(
        &self,
        mut is_abandoned: impl FnMut() -> bool + Send + 'static,
        look: impl FnOnce(&Connection) -> T,
    ) -> Result<T, Error> {
        let mut state = self.state.lock();
        state.check_whole()?;

        let _unchanged = self.queries.read();
        let mode = if matches!(state.wal, Wal::None) { "immutable=1" } else { "mode=ro" };
        match state.writer() {
            Some(writer) => writer.check_logged()?,
            None => drop(state),
        }

        let mut connection = connect(&self.dir, mode)?;
        connection.authorizer(Some(authorize))?;
        let is_cancelled = Arc::clone(&self.cancels_queries);
        let interrupts = move || is_cancelled.load(Ordering::Relaxed) || is_abandoned();
        connection.progress_handler(INTERRUPT_STEPS, Some(interrupts))?;
        Ok(look(&connection))
    }

    /// Locks the database for one transaction. Only a store from a primary's guard may be asked.
    pub(super) fn writer(&self) -> Result<MappedFairMutexGuard<'_, Writer>, Error> {
        let mut state = self.state.lock();
        let applied = self.applied();
        match &state.wal {
            Wal::None => {
                state.wal = Wal::Primary(Writer::open(&self.dir, applied, 0)?.into());
                state.flushed = applied;
            }
            Wal::Mirror(wal) => {
                state.wal = Wal::Primary(Writer::open(&self.dir, applied, wal.frames())?.into());
            }
            // Emptying the WAL file makes room. If that fails, queries can still run.
            Wal::Primary(writer) if !writer.has_room() => match self.flush(&mut state) {
                Ok(_) | Err(StoreError::DiskFull { .. } | StoreError::TryAgain { .. }) => {}
                Err(error) => return Err(error.into()),
            },
            Wal::Primary(_) => {}
        }
        FairMutexGuard::try_map(state, State::writer)
            .map_err(|_| "the database has no writer".into())
    }

    fn replay(&self, state: &mut State, record: &[u8]) -> Result<(), Error> {
        if state.is_pinned() && matches!(state.wal, Wal::None) {
            state.wal = Wal::Mirror(MirrorWal::create(&self.dir)?);
            state.flushed = self.applied();
        }

        match &mut state.wal {
            Wal::None => frames::replay(record, &self.file),
            Wal::Mirror(wal) => wal.append(record),
            Wal::Primary(_) => Err("a primary cannot replay a record".into()),
        }
    }

    /// Moves the WAL file into `db` if that is allowed now, and returns the LSN up to which `db` has
    /// everything.
    fn flush(&self, state: &mut State) -> Result<Lsn, StoreError> {
        let failed = |error| store_error(&self.dir, "emptying SQLite's WAL", &error);
        let is_pinned = state.is_pinned();
        let applied = self.applied();

        match &mut state.wal {
            Wal::None => state.flushed = applied,
            _ if is_pinned => {}
            Wal::Mirror(wal) => {
                let _no_queries = self.exclude_queries();
                wal.move_into(&self.file).map_err(failed)?;
                state.wal = Wal::None;
                state.flushed = applied;
            }
            Wal::Primary(writer) => {
                // ORDER: this is the WAL rule. Without a commit, `db` stays as it is.
                if let Some(end) = writer.wait_for_commits() {
                    let _no_queries = self.exclude_queries();
                    writer.empty_wal().map_err(failed)?;
                    state.flushed = end.max(applied);
                }
            }
        }
        Ok(state.flushed)
    }

    fn exclude_queries(&self) -> RwLockWriteGuard<'_, ()> {
        if let Some(excluded) = self.queries.try_write_for(MAX_REPLAY_DELAY) {
            return excluded;
        }

        self.cancels_queries.store(true, Ordering::Relaxed);
        let excluded = self.queries.write();
        self.cancels_queries.store(false, Ordering::Relaxed);
        excluded
    }
}

impl StateStore for Database {
    fn runs_ahead(&self) -> bool {
        true
    }

    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        self.flush(&mut state)?;

        let _no_queries = self.exclude_queries();
        for record in run {
            let error = self.replay(&mut state, &record.body).err();
            state.torn_by = error.map(|error| store_error(&self.dir, "replaying", &error));
            state.check_whole()?;
            self.advance(record.end);
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn advance(&self, to: Lsn) {
        self.applied.fetch_max(to.0, Ordering::AcqRel);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let at = self.flush(&mut self.state.lock())?;
        if at > self.checkpointed() {
            save_checkpoint(&self.dir, &self.file, at)
                .map_err(|error| StoreError::io(&self.dir, "writing a checkpoint", &error))?;
            self.checkpointed.store(at.0, Ordering::Release);
        }
        Ok(at)
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    /// This must not sync, because a failed sync has to be fatal, and an error of a snapshot is not.
    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let mut state = self.state.lock();
        state.check_whole()?;
        let at = self.flush(&mut state)?;

        let pages = FileSource::OnDisk { path: self.dir.join(DATABASE), hash: None };
        let lsn = FileSource::Inline(at.0.to_string().into());
        let files = vec![
            StoreFile { name: DATABASE.to_owned(), source: pages },
            StoreFile { name: CHECKPOINT.to_owned(), source: lsn },
        ];
        Ok(Snapshot::new(at, files, Arc::clone(&state.pin)))
    }

    /// Hashes the pages, because they are what is replicated. That covers the indexes too, and a
    /// busy primary can leave out its later transactions, which a query could not.
    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let Some(state) = self.state.try_lock_for(MAX_FINGERPRINT_DELAY) else { return Ok(None) };
        state.check_whole()?;
        let frames = match &state.wal {
            Wal::None => Some(0),
            Wal::Mirror(wal) => Some(wal.frames()),
            Wal::Primary(writer) => writer.frames_at(self.applied()),
        };
        let Some(frames) = frames else { return Ok(None) };

        let pin = Arc::clone(&state.pin);
        let dir = self.dir.clone();
        Ok(Some(FingerprintJob::new(move |fingerprint| {
            let _pin = pin;
            let failed = |error| StoreError::io(&dir, "reading the pages", &error);
            let pages = Pages::open(&dir, frames).map_err(failed)?;
            for number in 1..=pages.count {
                fingerprint.add(pages.read(number).map_err(failed)?)?;
            }
            Ok(())
        })))
    }
}

/// Takes over an empty directory, or one with an imported database.
fn adopt(dir: &Path) -> Result<(), Error> {
    let connection = Connection::open(dir.join(DATABASE))?;
    connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA wal_checkpoint(TRUNCATE)")?;
    drop(connection);
    Ok(save_checkpoint(dir, &File::open(dir.join(DATABASE))?, Lsn::ZERO)?)
}

fn save_checkpoint(dir: &Path, database: &File, at: Lsn) -> io::Result<()> {
    // A failed sync must not be repeated, so it is never reported as a full disk.
    let sync = |file: &File| file.sync_all().map_err(io::Error::other);

    // ORDER: the pages are durable before the LSN that stands for them.
    sync(database)?;

    let new = dir.join("checkpoint.new");
    fs::write(&new, at.0.to_string())?;
    sync(&File::open(&new)?)?;
    fs::rename(new, dir.join(CHECKPOINT))?;
    sync(&File::open(dir)?)
}

/// Opens a connection that never moves the WAL file into `db` by itself.
pub(super) fn connect(dir: &Path, parameters: &str) -> rusqlite::Result<Connection> {
    let dir = dir.to_string_lossy().replace('%', "%25").replace('?', "%3F").replace('#', "%23");
    let connection = Connection::open(format!("file:{dir}/{DATABASE}?{parameters}"))?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.execute_batch("PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0")?;
    Ok(connection)
}

/// Refuses what would take SQLite's WAL out of our hands, affect other clients, or write to a file
/// that no mirror has.
pub(super) fn authorize(context: AuthContext<'_>) -> Authorization {
    const OF_THE_WAL: [&str; 4] =
        ["journal_mode", "locking_mode", "wal_autocheckpoint", "wal_checkpoint"];
    const OF_THE_PROCESS: [&str; 3] =
        ["hard_heap_limit", "soft_heap_limit", "temp_store_directory"];

    let is_refused = match context.action {
        AuthAction::Pragma { pragma_name, .. } => {
            let mut reserved = OF_THE_WAL.iter().chain(&OF_THE_PROCESS);
            reserved.any(|name| name.eq_ignore_ascii_case(pragma_name))
        }
        // `VACUUM` attaches a temporary database, which has no name.
        AuthAction::Attach { filename } => !filename.is_empty(),
        AuthAction::Unknown { code, .. } => code == rusqlite::ffi::SQLITE_ATTACH,
        _ => false,
    };
    if is_refused { Authorization::Deny } else { Authorization::Allow }
}

/// Tells a full disk, after which the call is repeated, from the errors that fail the replica.
fn store_error(dir: &Path, operation: &'static str, error: &Error) -> StoreError {
    if let Some(error) = error.downcast_ref() {
        return StoreError::io(dir, operation, error);
    }

    let kind = match error.downcast_ref().and_then(rusqlite::Error::sqlite_error_code) {
        Some(ErrorCode::DiskFull) => ErrorKind::StorageFull,
        _ => ErrorKind::Other,
    };
    StoreError::io(dir, operation, &io::Error::new(kind, error.to_string()))
}
