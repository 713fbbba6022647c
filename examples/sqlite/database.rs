//! An unmodified SQLite database as the store of a node.
//!
//! The file `db` only ever gets committed pages. On the primary, SQLite writes each transaction to
//! its own WAL file without a sync, and those frames are the record that we append. A checkpoint
//! lets SQLite move them into `db` once they are committed, and opening the database discards the
//! rest. A mirror writes the pages straight into `db`. That makes its checkpoints fuzzy, which is
//! harmless because writing a page twice changes nothing.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger::store::{Snapshot, StateStore, StoreError};
use outrigger::wal::{Lsn, Record};
use outrigger::{Engine, PendingCommit, PrimaryGuard};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use super::frames::{self, WalFile};

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

const DATABASE: &str = "db";
/// The file with the LSN from which replay starts.
const CHECKPOINT: &str = "checkpoint";
const SNAPSHOTS: &str = "snapshots";

pub(crate) struct Database {
    dir: PathBuf,
    /// Locked during a checkpoint or a snapshot. The three locks are taken in this order.
    checkpointing: Mutex<()>,
    /// Exists from the first transaction on the primary.
    writer: Mutex<Option<Writer>>,
    /// The file `db`. Replay excludes the readers of a mirror with this lock.
    file: RwLock<File>,
    applied: AtomicU64,
    checkpointed: AtomicU64,
}

impl Database {
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        if !dir.join(CHECKPOINT).exists() {
            adopt(dir).map_err(StoreError::other)?;
        }
        Self::recover(dir).map_err(|error| StoreError::io(dir, "opening the database", &error))
    }

    fn recover(dir: &Path) -> io::Result<Self> {
        // SQLite would take the transactions in its WAL for committed.
        unless_missing(fs::remove_file(dir.join("db-wal")))?;
        unless_missing(fs::remove_file(dir.join("db-shm")))?;
        unless_missing(fs::remove_dir_all(dir.join(SNAPSHOTS)))?;
        fs::create_dir(dir.join(SNAPSHOTS))?;

        let checkpoint = fs::read_to_string(dir.join(CHECKPOINT))?;
        let at: u64 = checkpoint.parse().map_err(|_| ErrorKind::InvalidData)?;
        Ok(Self {
            dir: dir.to_owned(),
            checkpointing: Mutex::default(),
            writer: Mutex::default(),
            file: File::options().write(true).open(dir.join(DATABASE))?.into(),
            applied: at.into(),
            checkpointed: at.into(),
        })
    }

    /// Returns the connection that writes, for one transaction. Only a store from
    /// [`PrimaryGuard::store`] may be asked.
    pub(crate) fn writer(&self) -> Result<MappedMutexGuard<'_, Writer>, Error> {
        let mut slot = self.writer.lock();
        let writer = match slot.take() {
            Some(writer) => writer,
            None => Writer::open(&self.dir, self.applied())?,
        };
        Ok(MutexGuard::map(slot, |slot| slot.insert(writer)))
    }

    /// Calls `look` with a connection that cannot write, and sees the latest state.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&Connection) -> T) -> Result<T, Error> {
        let writer = self.writer.lock();
        let _unchanged = self.file.read();
        let path = self.dir.join(DATABASE);
        match &*writer {
            Some(writer) if writer.wal.has_new_frames()? => Err("a change is not logged".into()),
            Some(_) => Ok(look(&connect(&path, "mode=ro")?)),
            None => {
                drop(writer);
                Ok(look(&connect(&path, "immutable=1")?))
            }
        }
    }

    /// Returns the LSN up to which `db` has everything, after moving the primary's transactions
    /// there.
    fn flush(&self) -> Result<Lsn, Error> {
        let mut writer = self.writer.lock();
        let applied = self.applied();
        let Some(writer) = &mut *writer else { return Ok(applied) };

        // ORDER: this is the WAL rule. Without a commit, `db` stays as it is.
        let is_committed = writer.last.as_ref().is_none_or(PendingCommit::wait_unless_blocked);
        if !is_committed || writer.wal.has_new_frames()? {
            return Ok(writer.flushed);
        }

        let _no_readers = self.file.write();
        writer.empty_wal()?;
        writer.flushed = writer.last.as_ref().map_or(applied, |last| last.end().max(applied));
        Ok(writer.flushed)
    }

    fn write_checkpoint(&self) -> Result<Lsn, StoreError> {
        let at = self.flush().map_err(StoreError::other)?;
        let file = self.file.read().try_clone();
        file.and_then(|file| save_checkpoint(&self.dir, &file, at))
            .map_err(|error| StoreError::io(&self.dir, "writing a checkpoint", &error))?;

        self.checkpointed.store(at.0, Ordering::Release);
        Ok(at)
    }

    fn copy(&self) -> io::Result<Snapshot> {
        let writer = self.writer.lock();
        let _unchanged = self.file.read();
        let at = writer.as_ref().map_or(self.applied(), |writer| writer.flushed);
        drop(writer);

        let copy = tempfile::tempdir_in(self.dir.join(SNAPSHOTS))?;
        let dir = copy.path().to_owned();
        fs::copy(self.dir.join(DATABASE), dir.join(DATABASE))?;
        fs::write(dir.join(CHECKPOINT), at.0.to_string())?;
        Ok(Snapshot::in_directory(at, &dir, [DATABASE, CHECKPOINT], copy))
    }
}

impl StateStore for Database {
    fn runs_ahead(&self) -> bool {
        true
    }

    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let file = self.file.write();
        for record in run {
            // A full disk must fail the node too, because readers would see half a transaction.
            frames::replay(&record.body, &file).map_err(StoreError::other)?;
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
        let _checkpointing = self.checkpointing.lock();
        self.write_checkpoint()
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    /// The primary's transactions go on during the copy, because they change only SQLite's WAL.
    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let _checkpointing = self.checkpointing.lock();
        self.write_checkpoint()?;
        self.copy().map_err(|error| StoreError::io(&self.dir, "copying", &error))
    }
}

/// The primary's connection.
pub(crate) struct Writer {
    pub(crate) connection: Connection,
    wal: WalFile,
    last: Option<PendingCommit>,
    /// The LSN of the state in `db`.
    flushed: Lsn,
}

impl Writer {
    fn open(dir: &Path, flushed: Lsn) -> Result<Self, Error> {
        let connection = Connection::open(dir.join(DATABASE))?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        connection.execute_batch(
            "PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0; BEGIN IMMEDIATE; COMMIT",
        )?;
        connection.authorizer(Some(authorize))?;
        Ok(Self { connection, wal: WalFile::open(dir)?, last: None, flushed })
    }

    /// Appends what SQLite has committed since the last call, if anything.
    pub(crate) fn log(
        &mut self,
        guard: &PrimaryGuard<Engine<Database>>,
    ) -> Result<Option<PendingCommit>, Error> {
        let commit = self.wal.take_frames(|record| Ok(guard.append(record)?))?;
        if commit.is_some() {
            self.last.clone_from(&commit);
        }
        Ok(commit)
    }

    fn empty_wal(&mut self) -> Result<(), Error> {
        self.connection.authorizer(Some(|_: AuthContext<'_>| Authorization::Allow))?;
        let sql = "PRAGMA wal_checkpoint(TRUNCATE)";
        let is_busy = self.connection.query_row(sql, [], |row| row.get::<_, bool>(0));
        self.connection.authorizer(Some(authorize))?;

        if is_busy? {
            return Err("another process has opened the database".into());
        }
        Ok(())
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
    // ORDER: the pages are durable before the LSN that stands for them. A failed sync must not be
    // repeated, so it is never reported as a full disk.
    database.sync_all().map_err(io::Error::other)?;

    let new = dir.join("checkpoint.new");
    fs::write(&new, at.0.to_string())?;
    File::open(&new)?.sync_all()?;
    fs::rename(new, dir.join(CHECKPOINT))?;
    File::open(dir)?.sync_all()
}

fn connect(path: &Path, parameters: &str) -> rusqlite::Result<Connection> {
    let path = path.to_string_lossy().replace('%', "%25").replace('?', "%3F").replace('#', "%23");
    let connection = Connection::open(format!("file:{path}?{parameters}"))?;
    connection.authorizer(Some(authorize))?;
    Ok(connection)
}

/// Refuses what would take SQLite's WAL out of our hands, or write to a file that no mirror has.
fn authorize(context: AuthContext<'_>) -> Authorization {
    const RESERVED: [&str; 4] =
        ["journal_mode", "locking_mode", "wal_autocheckpoint", "wal_checkpoint"];

    let is_refused = match context.action {
        AuthAction::Pragma { pragma_name, .. } => {
            RESERVED.iter().any(|name| name.eq_ignore_ascii_case(pragma_name))
        }
        // `VACUUM` attaches a temporary database, which has no name.
        AuthAction::Attach { filename } => !filename.is_empty(),
        AuthAction::Unknown { code, .. } => code == rusqlite::ffi::SQLITE_ATTACH,
        _ => false,
    };
    if is_refused { Authorization::Deny } else { Authorization::Allow }
}

fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
