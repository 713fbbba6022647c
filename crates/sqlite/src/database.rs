//! The open database of a node, as its state machine on disk.

use std::fmt;
use std::fs::File;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_node::{CommandEncoding, NodeEntries, OnDiskStateMachine};
use outrigger_replica::{FingerprintJob, StoreError};
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::create_private;
use parking_lot::Mutex;
use rusqlite::{Connection, OpenFlags};

use crate::copies::{self, FILE_NAME, companion};
use crate::error::failed;
use crate::readers::Readers;
use crate::writer::{Transaction, Writer};
use crate::{Refusal, SqliteStateMachine, checks};

/// The oldest SQLite with `PRAGMA table_list`.
const MIN_VERSION: i32 = 3_037_000;
const CACHED_STATEMENTS: usize = 128;

/// The database of a node, which `Node::read` and `Node::spawn_read` lend to you.
pub struct Database<M> {
    file: PathBuf,
    /// Dropped before the writer, because only the last connection to close removes the journal.
    readers: Readers,
    writer: Mutex<Writer>,
    /// SQLite keeps no locks on this file, so closing it releases none.
    journal: File,
    is_closing: AtomicBool,
    machine: PhantomData<fn() -> M>,
}

impl<M: SqliteStateMachine> Database<M> {
    /// Calls `read` with a read-only connection, whose queries all see the same commit. Up to 32
    /// reads run at once, beside the commands. This blocks, so call it within `Node::spawn_read`
    /// unless the query is quick.
    ///
    /// # Errors
    /// Those of `read`, or no connection can be opened.
    pub fn read<T>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        self.readers.read(|| Self::connect(&self.file, OpenFlags::SQLITE_OPEN_READ_ONLY), read)
    }

    fn connect(file: &Path, access: OpenFlags) -> rusqlite::Result<Connection> {
        let db = Connection::open_with_flags(file, access | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
        db.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);

        // The default depends on how SQLite was built.
        db.execute_batch("PRAGMA foreign_keys = ON")?;
        M::configure(&db)?;
        Ok(db)
    }

    /// Returns a connection of its own that sees the latest commit from now on.
    fn begin_long_read(&self) -> Result<Connection, StoreError> {
        let begin = |db: Connection| {
            db.execute_batch("BEGIN")?;
            db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
            Ok(db)
        };
        let db = Self::connect(&self.file, OpenFlags::SQLITE_OPEN_READ_ONLY);
        db.and_then(begin).map_err(failed(&self.file, "reading the database"))
    }
}

impl<M: SqliteStateMachine> OnDiskStateMachine for Database<M> {
    type Command = M::Command;
    type Reply = Result<M::Reply, Refusal>;
    type Options = ();
    type Transaction<'a> = Transaction<'a>;

    const ENCODING: CommandEncoding = M::ENCODING;

    fn open(dir: &Path, (): &()) -> Result<Self, StoreError> {
        if rusqlite::version_number() < MIN_VERSION {
            return Err(StoreError::other(format_args!(
                "this program has SQLite {}, but needs 3.37; enable the feature `bundled` of rusqlite",
                rusqlite::version()
            )));
        }

        let file = dir.join(FILE_NAME);
        let cannot_open = |cause| StoreError::io(&file, "opening the database", &cause);

        // SQLite would create it for all users to read. Its journals get the same mode.
        if !file.try_exists().map_err(cannot_open)? {
            create_private(&file).map_err(cannot_open)?;
        }
        let writer = Self::connect(&file, OpenFlags::SQLITE_OPEN_READ_WRITE)
            .and_then(|db| Writer::new(db, file.clone()))
            .map_err(failed(&file, "opening the database"))?;

        let journal = File::open(companion(&file, "-wal")).map_err(cannot_open)?;
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(cannot_open)?;
        Ok(Self {
            file,
            readers: Readers::default(),
            writer: Mutex::new(writer),
            journal,
            is_closing: AtomicBool::new(false),
            machine: PhantomData,
        })
    }

    fn migrations() -> Vec<outrigger_node::Migration<Self>> {
        let migrations = M::MIGRATIONS.iter().map(|&migration| {
            let change = move |transaction: &mut Transaction<'_>| transaction.migrate(migration);
            if migration.is_local() {
                outrigger_node::Migration::local(change)
            } else {
                outrigger_node::Migration::logged(change)
            }
        });
        migrations.collect()
    }

    fn copy_import(from: &Path, dir: &Path) -> Result<(), StoreError> {
        copies::import(from, dir)
    }

    fn imported_schema_version(&self) -> Result<u32, StoreError> {
        self.read(M::imported_schema_version).map_err(failed(&self.file, "reading the database"))
    }

    fn begin(&self) -> Result<Transaction<'_>, StoreError> {
        Transaction::begin(self.writer.lock())
    }

    fn apply(
        transaction: &mut Transaction<'_>,
        command: M::Command,
    ) -> Result<Self::Reply, StoreError> {
        transaction.apply(|db| M::apply(db, command))
    }

    fn is_refusal(reply: &Self::Reply) -> bool {
        reply.as_ref().map_or(true, M::is_refusal)
    }

    fn set_node_entry(
        transaction: &mut Transaction<'_>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        transaction.set_entry(key, value)
    }

    fn commit(&self, transaction: Transaction<'_>) -> Result<(), StoreError> {
        transaction.commit()
    }

    /// A commit is in the journal, or SQLite has synced it into the database before it reused that
    /// part of the journal.
    fn sync(&self) -> Result<(), StoreError> {
        // After a failed sync the data may be lost, so this is never `DiskFull`, which is repeated.
        self.journal.sync_data().map_err(|cause| StoreError::Io {
            path: self.file.clone(),
            operation: "syncing the database",
            cause: cause.to_string(),
        })
    }

    fn node_entries(&self) -> Result<NodeEntries, StoreError> {
        let entries = self.read(|db| {
            let mut query = db.prepare("SELECT key, value FROM outrigger_entries")?;
            query.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
        });
        entries.map_err(failed(&self.file, "reading the entries of the node"))
    }

    fn copy_to(&self, dir: &Path) -> Result<(), StoreError> {
        copies::back_up(&self.begin_long_read()?, &dir.join(FILE_NAME), &self.is_closing)
    }

    fn cancel_copies(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    /// The pool of readers may be exhausted, and commands wait for this call.
    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        let from = self.writer.lock().read(M::retain_from);
        from.map_err(failed(&self.file, "finding the log to retain"))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let db = self.begin_long_read()?;
        let file = self.file.clone();
        Ok(Some(FingerprintJob::new(move |hasher| checks::fingerprint(&db, &file, hasher))))
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        checks::verify(self.begin_long_read()?, &self.file, keep_going)
    }
}

impl<M> fmt::Debug for Database<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("file", &self.file).finish_non_exhaustive()
    }
}
