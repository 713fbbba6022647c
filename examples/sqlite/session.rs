//! Transactions on the primary, in a group and in a cluster alike.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use outrigger::wal::Lsn;
use outrigger::{Engine, PendingCommit, PrimaryGuard};
use parking_lot::Mutex;
use rusqlite::Connection;

use super::database::{Database, Error, authorize, connect};
use super::frames::{PrimaryWal, WAL, has_room_for};

/// One client of the primary, for one epoch. It has a connection to itself, and so its own
/// `last_insert_rowid()`, pragmas and temporary tables.
pub(crate) struct Session {
    guard: PrimaryGuard<Engine<Database>>,
    /// The store owns the connection, so that an idle client cannot keep its files open.
    connection: Weak<Mutex<Connection>>,
}

impl Session {
    pub(crate) const fn new(guard: PrimaryGuard<Engine<Database>>) -> Self {
        Self { guard, connection: Weak::new() }
    }

    /// Runs `work` while no other session runs, and returns its result once all that it has written
    /// or seen is committed. A transaction that it leaves open is rolled back.
    ///
    /// After an error the outcome is in doubt.
    pub(crate) fn transact<T>(
        &mut self,
        work: impl FnOnce(&mut Connection) -> T,
    ) -> Result<T, Error> {
        let (result, commit) = self.execute(work)?;

        // The next transactions run while this one waits, so that they share its sync.
        match commit {
            Some(commit) if commit.wait().is_committed() => {}
            Some(_) => return Err("the primary has changed; the write may be committed".into()),
            None => self.guard.blocking().confirm_read()?,
        }
        Ok(result)
    }

    /// Like [`Self::transact`] without the wait, so nobody may learn the result yet.
    pub(crate) fn execute<T>(
        &mut self,
        work: impl FnOnce(&mut Connection) -> T,
    ) -> Result<(T, Option<PendingCommit>), Error> {
        let database = self.guard.store()?;
        let mut writer = database.writer()?;
        let connection = match self.connection.upgrade() {
            Some(connection) => connection,
            None => writer.connect()?,
        };
        self.connection = Arc::downgrade(&connection);

        let mut connection = connection.lock();
        let result = work(&mut connection);

        // A change that can be neither logged nor undone disappears when the store is reopened.
        let commit = writer.finish(&connection, &self.guard);
        Ok((result, commit.inspect_err(|_| self.guard.step_down())?))
    }
}

/// What the sessions of an epoch share.
pub(super) struct Writer {
    dir: PathBuf,
    /// Keeps the WAL file open and empties it. No client can change its settings.
    connection: Connection,
    sessions: Vec<Arc<Mutex<Connection>>>,
    wal: PrimaryWal,
    space: Arc<Space>,
    last: Option<PendingCommit>,
    /// The LSNs whose state can still be read, each with its number of frames in the WAL file.
    history: Vec<(Lsn, u32)>,
}

impl Writer {
    /// Takes over a database whose state at `applied` includes this many frames of the WAL file.
    pub(super) fn open(dir: &Path, applied: Lsn, frames: u32) -> Result<Self, Error> {
        let connection = connect(dir, "mode=rw")?;
        connection.execute_batch("BEGIN IMMEDIATE; COMMIT")?;

        let wal = PrimaryWal::open(dir)?;
        if wal.frames() != frames {
            return Err(format!("SQLite has read {} of {frames} frames", wal.frames()).into());
        }

        let space = Space { wal: File::open(dir.join(WAL))?, logged_bytes: wal.bytes().into() };
        Ok(Self {
            dir: dir.to_owned(),
            connection,
            sessions: Vec::new(),
            wal,
            space: Arc::new(space),
            last: None,
            history: vec![(applied, frames)],
        })
    }

    /// Moves the WAL file into `db`. All of it must be committed.
    pub(super) fn empty_wal(&mut self) -> Result<(), Error> {
        // Even a failed attempt overwrites pages of the earlier states.
        let end = self.end();
        self.history.retain(|(lsn, _)| *lsn == end);

        let sql = "PRAGMA wal_checkpoint(TRUNCATE)";
        let is_busy: bool = self.connection.query_row(sql, [], |row| row.get(0))?;
        if is_busy {
            return Err("another process has opened the database".into());
        }

        self.history = vec![(end, 0)];
        self.space.logged_bytes.store(0, Ordering::Relaxed);
        Ok(())
    }

    fn connect(&mut self) -> Result<Arc<Mutex<Connection>>, Error> {
        // This closes the connections of the sessions that were dropped.
        self.sessions.retain(|connection| Arc::weak_count(connection) > 0);

        let mut connection = connect(&self.dir, "mode=rw")?;
        connection.authorizer(Some(authorize))?;
        let space = Arc::clone(&self.space);
        connection.commit_hook(Some(move || !space.suffices().unwrap_or(false)))?;

        let connection = Arc::new(Mutex::new(connection));
        self.sessions.push(Arc::clone(&connection));
        Ok(connection)
    }

    /// Appends what SQLite has committed since the last call, if anything, and rolls back the rest.
    fn finish(
        &mut self,
        connection: &Connection,
        guard: &PrimaryGuard<Engine<Database>>,
    ) -> Result<Option<PendingCommit>, Error> {
        if !connection.is_autocommit() {
            connection.execute_batch("ROLLBACK")?;
        }

        let commit = self.wal.take_frames(|record| Ok(guard.append(record)?))?;
        if let Some(commit) = &commit {
            self.history.push((commit.end(), self.wal.frames()));
            self.space.logged_bytes.store(self.wal.bytes(), Ordering::Relaxed);
            self.last = Some(commit.clone());
        }
        Ok(commit)
    }

    /// Returns the LSN of the latest state once that is committed, or `None` if it cannot be now.
    pub(super) fn wait_for_commits(&self) -> Option<Lsn> {
        self.check_logged().ok()?;
        self.last.as_ref().is_none_or(PendingCommit::wait_unless_blocked).then(|| self.end())
    }

    pub(super) fn check_logged(&self) -> Result<(), Error> {
        if self.wal.has_new_frames()? { Err("a change is not logged".into()) } else { Ok(()) }
    }

    /// Returns how many frames belong to the state at `lsn`, unless `db` has later pages already.
    pub(super) fn frames_at(&self, lsn: Lsn) -> Option<u32> {
        self.history.iter().rfind(|(end, _)| *end <= lsn).map(|(_, frames)| *frames)
    }

    pub(super) fn has_room(&self) -> bool {
        self.space.suffices().unwrap_or(false)
    }

    fn end(&self) -> Lsn {
        self.history.last().map_or(Lsn::ZERO, |(end, _)| *end)
    }
}

/// Decides whether the disk has room for a commit. Until then SQLite can refuse a transaction, with
/// `SQLITE_CONSTRAINT_COMMITHOOK`. Afterwards a full log could only make all clients wait.
struct Space {
    wal: File,
    /// How much of the WAL file is in the log already.
    logged_bytes: AtomicU64,
}

impl Space {
    /// All of the WAL file has yet to fit into `db`, and its new frames into the log.
    fn suffices(&self) -> io::Result<bool> {
        let wal_bytes = self.wal.metadata()?.len();
        let new_bytes = wal_bytes.saturating_sub(self.logged_bytes.load(Ordering::Relaxed));
        has_room_for(&self.wal, wal_bytes + new_bytes)
    }
}
