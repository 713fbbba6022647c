//! The migrations of a SQLite database.

use rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
use rusqlite::{Connection, Error, OptionalExtension, ffi};

/// One entry of [`SqliteStateMachine::MIGRATIONS`](crate::SqliteStateMachine::MIGRATIONS).
#[derive(Clone, Copy, Debug)]
pub struct Migration(Change);

#[derive(Clone, Copy, Debug)]
enum Change {
    Sql(&'static str),
    Code(fn(&Connection) -> rusqlite::Result<()>),
    Index(&'static str),
}

impl Migration {
    /// Creates a migration from SQL statements, which every replica runs at the same point of the
    /// log. Writes wait for it. If it fails, the group goes on with its schema.
    ///
    /// Foreign keys are off meanwhile and are checked at the end, as SQLite recommends, so that
    /// replacing a table deletes no rows of another.
    #[must_use]
    pub const fn sql(statements: &'static str) -> Self {
        Self(Change::Sql(statements))
    }

    /// As [`Self::sql`], with a function that is as deterministic as a command.
    #[must_use]
    pub const fn code(change: fn(&Connection) -> rusqlite::Result<()>) -> Self {
        Self(Change::Code(change))
    }

    /// Creates a migration that creates or drops indexes. The nodes take turns, so the group keeps
    /// serving. A `UNIQUE` index changes replies, and needs [`Self::sql`].
    #[must_use]
    pub const fn index(statements: &'static str) -> Self {
        Self(Change::Index(statements))
    }

    pub(crate) const fn is_local(self) -> bool {
        matches!(self.0, Change::Index(_))
    }

    pub(crate) fn run(self, db: &Connection) -> rusqlite::Result<()> {
        match self.0 {
            Change::Sql(statements) => without_foreign_keys(db, |db| db.execute_batch(statements)),
            Change::Code(change) => without_foreign_keys(db, change),
            Change::Index(statements) => {
                let before = unique_indexes(db)?;
                db.execute_batch(statements)?;
                if unique_indexes(db)? != before {
                    return Err(violation(
                        "a UNIQUE index changes replies; use `Migration::sql`".to_owned(),
                    ));
                }
                Ok(())
            }
        }
    }
}

/// Restores the setting even after a panic, because the node goes on with this connection.
struct ForeignKeys<'a> {
    db: &'a Connection,
    were_on: bool,
}

impl Drop for ForeignKeys<'_> {
    fn drop(&mut self) {
        // Only an unknown setting fails.
        self.db.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, self.were_on).ok();
    }
}

fn without_foreign_keys(
    db: &Connection,
    change: impl FnOnce(&Connection) -> rusqlite::Result<()>,
) -> rusqlite::Result<()> {
    // Unlike the pragma, this setting also changes within a transaction.
    let foreign_keys = ForeignKeys { db, were_on: db.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)? };
    db.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    change(db)?;
    drop_temporary_tables(db)?;

    if foreign_keys.were_on
        && let Some(table) = db
            .query_row("PRAGMA foreign_key_check", [], |row| row.get::<_, String>(0))
            .optional()?
    {
        return Err(violation(format!("rows of the table {table} violate a foreign key")));
    }
    Ok(())
}

fn drop_temporary_tables(db: &Connection) -> rusqlite::Result<()> {
    let drops = r#"SELECT printf('DROP TABLE temp."%w";', name) FROM sqlite_temp_schema
        WHERE type = 'table' AND name NOT LIKE 'sqlite!_%' ESCAPE '!'"#;
    db.execute_batch(&texts(db, drops)?.concat())
}

/// SQLite stores the statement of an index with these words in upper case.
fn unique_indexes(db: &Connection) -> rusqlite::Result<Vec<String>> {
    texts(db, "SELECT sql FROM sqlite_schema WHERE sql LIKE 'CREATE UNIQUE INDEX %' ORDER BY name")
}

pub(crate) fn texts(db: &Connection, query: &str) -> rusqlite::Result<Vec<String>> {
    db.prepare(query)?.query_map([], |row| row.get(0))?.collect()
}

fn violation(message: String) -> Error {
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CONSTRAINT), Some(message))
}
