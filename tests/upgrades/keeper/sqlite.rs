//! A state in SQLite, in two releases of the application.
//!
//! The environment selects the program. With `KEEPER_RELEASE=old` it lacks two migrations, and has a
//! command that fails. `KEEPER_HOLD` names a migration in the middle of which it waits for ever.

use std::env;

use outrigger::Node;
use outrigger::sqlite::rusqlite::functions::FunctionFlags;
use outrigger::sqlite::rusqlite::{Connection, Result};
use outrigger::sqlite::{Database, Migration, Refusal, Sqlite, SqliteStateMachine};
use serde_json::{Value, json};

use crate::{Change, Error, Rows, node};

const CREATE: Migration = Migration::sql(
    "CREATE TABLE notes (
        key TEXT PRIMARY KEY CHECK (key != ''),
        value TEXT NOT NULL,
        written TEXT DEFAULT CURRENT_TIMESTAMP
    )",
);

/// Each row shows whether it was written before this migration, and how often that has run.
const PREFIX: Migration = Migration::sql(
    "UPDATE notes SET value = 'migrated ' || value;
     SELECT 1 WHERE hold('prefix');
     ALTER TABLE notes ADD COLUMN extra TEXT",
);

const INDEX: Migration = Migration::index(
    "CREATE INDEX notes_by_value ON notes (value);
     SELECT 1 WHERE hold('index')",
);

struct Notes<const IS_OLD: bool>;

impl<const IS_OLD: bool> SqliteStateMachine for Notes<IS_OLD> {
    type Command = Change;
    type Reply = u32;

    const MIGRATIONS: &'static [Migration] =
        if IS_OLD { &[CREATE] } else { &[CREATE, PREFIX, INDEX] };

    fn apply(db: &Connection, (key, value): Change) -> Result<u32> {
        if IS_OLD && key == "failing" {
            db.execute("DELETE FROM no_such_table", [])?;
        }

        match value {
            Some(value) => {
                db.execute("REPLACE INTO notes (key, value) VALUES (?, ?)", [key, value])
            }
            None => db.execute("DELETE FROM notes WHERE key = ?", [key]),
        }?;
        db.query_one("SELECT count(*) FROM notes", [], |row| row.get(0))
    }

    fn configure(db: &Connection) -> Result<()> {
        // With so small a cache, an unfinished migration has written pages to the disk.
        db.execute_batch("PRAGMA cache_size = 4")?;

        db.create_scalar_function("hold", 1, FunctionFlags::SQLITE_UTF8, |call| {
            let migration: String = call.get(0)?;
            if env::var("KEEPER_HOLD").is_ok_and(|held| held == migration) {
                tracing::info!("holding in the migration {migration}");
                loop {
                    std::thread::park();
                }
            }
            Ok(false)
        })
    }
}

/// Returns the notes, and a row for each index of theirs.
fn rows<M: SqliteStateMachine>(database: &Database<M>) -> Rows {
    let query = "SELECT key, value FROM notes
        UNION ALL SELECT name, type FROM sqlite_schema WHERE name LIKE 'notes_by_%'";
    let rows = database.read(|db| -> Result<Rows> {
        db.prepare(query)?.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
    });
    rows.expect("the database is readable")
}

fn count_or_kind(reply: Result<u32, Refusal>) -> Value {
    match reply {
        Ok(count) => json!(count),
        Err(refusal) => json!(format!("{:?}", refusal.kind)),
    }
}

fn run_release<const IS_OLD: bool>(config: &str) -> Result<(), Error> {
    let node = Node::<Sqlite<Notes<IS_OLD>>>::open_blocking(serde_json::from_str(config)?)?;
    node::run!(node, rows, count_or_kind)
}

pub(crate) fn run(config: &str) -> Result<(), Error> {
    if env::var("KEEPER_RELEASE").is_ok_and(|release| release == "old") {
        run_release::<true>(config)
    } else {
        run_release::<false>(config)
    }
}
