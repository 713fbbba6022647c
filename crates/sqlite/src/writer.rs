//! The one connection that changes a database, and its transactions.
//!
//! The node's log has every command, so a commit is not synced. The database is in WAL mode with
//! `synchronous = NORMAL`, in which a crash takes it back to an earlier commit.

use std::fmt;
use std::path::PathBuf;

use outrigger_node::ApplyContext;
use outrigger_replica::StoreError;
use parking_lot::MutexGuard;
use rusqlite::Connection;

use crate::error::{failed, refusal_kind};
use crate::rules::{Author, Rules};
use crate::{Migration, Refusal, RefusalKind, dates, io};

/// Each checkpoint of SQLite's syncs two files while commands wait, so they come after 16 MiB of
/// journal instead of 4. A journal that a long reader has made larger shrinks again.
const SETTINGS: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA wal_autocheckpoint = 4000;
    PRAGMA journal_size_limit = 67108864;
    CREATE TABLE IF NOT EXISTS outrigger_entries (key BLOB PRIMARY KEY, value BLOB NOT NULL)
        WITHOUT ROWID;";

// The comments keep these apart from an embedder's statements in the cache, which the authorizer
// would not see again.
const BEGIN: &str = "BEGIN IMMEDIATE -- node";
const BEGIN_READ: &str = "BEGIN -- node";
const COMMIT: &str = "COMMIT -- node";
const ROLLBACK: &str = "ROLLBACK -- node";
const CHANGE_NOTHING: &str = "DELETE FROM outrigger_entries WHERE 0";

pub(crate) struct Writer {
    db: Connection,
    rules: Rules,
    file: PathBuf,
}

impl Writer {
    pub(crate) fn new(mut db: Connection, file: PathBuf) -> rusqlite::Result<Self> {
        db.execute_batch(SETTINGS)?;

        // The journal exists from the first read on.
        db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
        let rules = Rules::install(&mut db)?;
        dates::install(&db, &rules)?;
        Ok(Self { db, rules, file })
    }

    /// Runs an embedder's query between two transactions. Whatever it changes is undone.
    pub(crate) fn read<T>(
        &self,
        query: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        self.execute(BEGIN_READ)?;
        let found = query(&self.db);

        // An error may have ended the transaction already.
        if !self.db.is_autocommit() {
            self.execute(ROLLBACK)?;
        }
        found
    }

    fn execute(&self, statement: &str) -> rusqlite::Result<()> {
        self.db.prepare_cached(statement)?.execute([]).map(drop)
    }

    /// Runs an embedder's code on a connection that shows no trace of earlier commands.
    fn lend<T>(
        &self,
        author: Author,
        code: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        io::forget_last_rowid(&self.db);
        if self.db.changes() > 0 {
            self.execute(CHANGE_NOTHING)?;
        }

        let _entered = self.rules.enter(author, ApplyContext::current().time);
        code(&self.db).map_err(|error| self.rules.explain(error))
    }

    fn check_in_transaction(&self) -> Result<(), StoreError> {
        if self.db.is_autocommit() {
            return Err(StoreError::other(
                "an error that was ignored has ended the transaction; return it instead",
            ));
        }
        Ok(())
    }
}

/// The open transaction of a [`Database`](crate::Database). Only the node uses it.
pub struct Transaction<'a>(MutexGuard<'a, Writer>);

impl<'a> Transaction<'a> {
    pub(crate) fn begin(writer: MutexGuard<'a, Writer>) -> Result<Self, StoreError> {
        writer.execute(BEGIN).map_err(failed(&writer.file, "beginning a transaction"))?;
        Ok(Self(writer))
    }

    pub(crate) fn apply<T>(
        &self,
        command: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<Result<T, Refusal>, StoreError> {
        let writer = &self.0;
        let reply = match writer.lend(Author::Command, command) {
            Ok(reply) => reply,
            Err(error) => {
                return match refusal_kind(&error) {
                    Some(kind) => Ok(Err(Refusal::new(kind, error))),
                    None => Err(failed(&writer.file, "applying a command")(error)),
                };
            }
        };
        writer.check_in_transaction()?;

        // At the commit, the outcome would depend on which commands share the transaction.
        if io::has_deferred_violation(&writer.db) {
            return Ok(Err(Refusal::new(RefusalKind::ForeignKey, "FOREIGN KEY constraint failed")));
        }
        Ok(Ok(reply))
    }

    pub(crate) fn migrate(&self, migration: Migration) -> Result<(), StoreError> {
        let writer = &self.0;
        let author = if migration.is_local() { Author::LocalMigration } else { Author::Migration };
        let migrated = writer.lend(author, |db| migration.run(db));

        // A migration may have prepared statements that no command may run.
        writer.db.flush_prepared_statement_cache();
        migrated.map_err(failed(&writer.file, "running a migration"))?;
        writer.check_in_transaction()
    }

    pub(crate) fn set_entry(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        let Writer { db, file, .. } = &*self.0;
        let changed = match value {
            Some(value) => db
                .prepare_cached("REPLACE INTO outrigger_entries VALUES (?, ?)")
                .and_then(|mut replace| replace.execute([key, value])),
            None => db
                .prepare_cached("DELETE FROM outrigger_entries WHERE key = ?")
                .and_then(|mut delete| delete.execute([key])),
        };
        changed.map(drop).map_err(failed(file, "writing an entry of the node"))
    }

    pub(crate) fn commit(self) -> Result<(), StoreError> {
        self.0.execute(COMMIT).map_err(failed(&self.0.file, "committing a transaction"))
    }
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("file", &self.0.file).finish_non_exhaustive()
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        // If this fails, the next transaction cannot begin, and reports that.
        if !self.0.db.is_autocommit() {
            self.0.execute(ROLLBACK).ok();
        }
    }
}
