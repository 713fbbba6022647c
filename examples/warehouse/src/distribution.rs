//! The distribution key of a table, and the statements that would break it.
//!
//! The first load records the key as an index that holds no rows. SQLite therefore keeps it through
//! a renaming of the table or the column, refuses to drop the column, and forgets it with the
//! table.
//!
//! Nothing here parses SQL. A statement is rehearsed in a local SQLite, which has a content's schema
//! and no rows, and reports the tables and columns that the statement and its triggers write.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, OptionalExtension, Params};

use crate::Error;
use crate::column::{Column, Typing};
use crate::schema::Schema;
use crate::table::quote;

/// The beginning of the name of an index that records a key. It is a stored format.
pub(crate) const KEY_INDEX_PREFIX: &str = "warehouse_key_";
/// A statement that takes more steps on empty tables generates rows of its own.
const MAX_STEPS: i32 = 10_000_000;

/// Lists the columns of each unique index of a table. An `INTEGER PRIMARY KEY` has no index.
const UNIQUE_COLUMNS: &str = "
    SELECT json_group_array(coalesce(info.name, 'an expression'))
    FROM pragma_index_list(?1) list, pragma_index_info(list.name) info
    WHERE list.`unique` GROUP BY list.name
    UNION
    SELECT json_group_array(name) FROM pragma_table_info(?1) WHERE pk HAVING count(*)";

/// What a statement or one of its triggers does to a table.
enum Write {
    Insert { table: String, is_by_trigger: bool },
    Update { table: String, column: String },
    CreateTable,
    DropKey { table: String },
}

/// A content's schema in a local SQLite.
pub(crate) struct EmptyCopy(Connection);

impl EmptyCopy {
    pub(crate) fn of(schema: &Schema) -> Result<Self, Error> {
        let copy = Self(Connection::open_in_memory()?);
        for (_, name, definition) in schema {
            // SQLite creates its own tables, and those of a virtual table.
            let exists = copy.0.table_exists(None, name.as_str())?;
            if !name.starts_with("sqlite_") && !exists {
                copy.0.execute_batch(definition)?;
            }
        }

        // A content runs each statement in a transaction too, in which `VACUUM INTO` writes no file.
        copy.0.execute_batch("BEGIN")?;
        Ok(copy)
    }

    pub(crate) fn columns(&self, table: &str) -> Result<Vec<Column>, Error> {
        let select = "SELECT EXISTS (SELECT 1 FROM pragma_table_list(?) WHERE strict)";
        let is_strict = self.0.query_row(select, [table], |row| row.get(0))?;
        let typing = if is_strict { Typing::Strict } else { Typing::Flexible };

        // For NULL in an `INTEGER PRIMARY KEY`, each content would make up a number of its own.
        let select = "SELECT name, type, NOT (`notnull` OR pk) FROM pragma_table_info(?)";
        let mut select = self.0.prepare(select)?;
        let columns = select.query_map([table], |row| {
            Ok(Column::new(row.get(0)?, &row.get::<_, String>(1)?, typing, row.get(2)?))
        })?;
        Ok(columns.collect::<Result<_, _>>()?)
    }

    /// Returns the column by which a table is distributed.
    pub(crate) fn key(&self, table: &str) -> Result<Option<String>, Error> {
        let select = "SELECT info.name
                      FROM pragma_index_list(?1) list, pragma_index_info(list.name) info
                      WHERE instr(list.name, ?2) = 1";
        Ok(self.0.query_row(select, [table, KEY_INDEX_PREFIX], |row| row.get(0)).optional()?)
    }

    /// Returns the statement that records a key. Loads that race choose the same name for the index,
    /// so only one of them creates it.
    pub(crate) fn record_key(&self, table: &str, key: &str) -> Result<String, Error> {
        // A table that has been renamed keeps the name of its index.
        let mut index = format!("{KEY_INDEX_PREFIX}{}", table.to_ascii_lowercase());
        while !self.texts("SELECT name FROM sqlite_schema WHERE name = ?", [&index])?.is_empty() {
            index.push('_');
        }

        let [index, table, key] = [&index, table, key].map(|name| quote([name]));
        Ok(format!("CREATE INDEX IF NOT EXISTS {index} ON {table} ({key}) WHERE 0"))
    }

    /// Fails if a load by `key` would break the distribution of this table, or of one that its
    /// triggers write.
    pub(crate) fn check_load(&mut self, table: &str, key: &str) -> Result<(), Error> {
        if let Some(recorded) = self.key(table)?
            && !recorded.eq_ignore_ascii_case(key)
        {
            return Err(format!("{table:?} is distributed by {recorded:?}; use that --key").into());
        }
        if let Some(columns) = self.unique_columns(table)?.iter().find(|it| lacks(it, key)) {
            return Err(unique_without_key(table, columns, key));
        }

        let insert = format!("EXPLAIN INSERT INTO {} DEFAULT VALUES", quote([table]));
        let (mut writes, _) = self.observe(&insert)?;
        writes.retain(|write| !matches!(write, Write::Insert { is_by_trigger: false, .. }));
        self.check_writes(&writes)
    }

    /// Fails if a statement would break the distribution of a table. Returns a table without a key
    /// to which the statement adds a unique index, which is sound only if that table has no rows.
    ///
    /// An error of the SQL itself is left to the contents. Some of them may have committed the
    /// statement already, and the others still have to.
    pub(crate) fn rehearse(mut self, sql: &str) -> Result<Option<String>, Error> {
        let tables_before = self.tables()?;
        let unsound_before = self.unsound_indexes()?;

        let (writes, outcome) = self.observe(sql)?;
        self.check_writes(&writes)?;

        let inserts = writes.iter().any(|write| !matches!(write, Write::Update { .. }));
        if let Some(error) = outcome.err().filter(|_| inserts) {
            return Err(format!("the statement fails even on empty tables: {error}").into());
        }
        for table in self.tables()? {
            if !self
                .texts(&format!("SELECT 'row' FROM {} LIMIT 1", quote([&table])), [])?
                .is_empty()
            {
                return Err(format!(
                    "each content would add the same rows to {table:?}; use `load`, which sends a \
                     row to one content"
                )
                .into());
            }
        }

        // A renaming changes how an index is listed, but not their number.
        let unsound = self.unsound_indexes()?;
        let added = unsound.difference(&unsound_before).next();
        let Some((table, columns)) = added.filter(|_| unsound.len() > unsound_before.len()) else {
            return Ok(None);
        };
        match self.key(table)? {
            Some(key) => Err(unique_without_key(table, columns, &key)),
            None => Ok(tables_before.contains(table).then(|| table.clone())),
        }
    }

    /// Runs a statement, and returns its writes and its outcome. One that does not compile has none.
    fn observe(&mut self, sql: &str) -> Result<(Vec<Write>, rusqlite::Result<()>), Error> {
        let writes = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&writes);
        self.0.authorizer(Some(move |context: AuthContext<'_>| {
            let write = match context.action {
                // These could touch the files of this machine.
                AuthAction::Attach { .. } | AuthAction::Pragma { pragma_value: Some(_), .. } => {
                    return Authorization::Ignore;
                }
                AuthAction::Insert { table_name } if !table_name.starts_with("sqlite_") => {
                    let is_by_trigger = context.accessor.is_some();
                    Write::Insert { table: table_name.to_owned(), is_by_trigger }
                }
                AuthAction::Update { table_name, column_name } => {
                    Write::Update { table: table_name.to_owned(), column: column_name.to_owned() }
                }
                AuthAction::CreateTable { .. } => Write::CreateTable,
                AuthAction::DropIndex { index_name, table_name }
                    if index_name.starts_with(KEY_INDEX_PREFIX) =>
                {
                    Write::DropKey { table: table_name.to_owned() }
                }
                _ => return Authorization::Allow,
            };
            noted.lock().push(write);
            Authorization::Allow
        }))?;

        let compiles = self.0.prepare(sql).is_ok();
        let writes = std::mem::take(&mut *writes.lock());
        if !compiles {
            self.0.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
            return Ok((Vec::new(), Ok(())));
        }

        self.0.progress_handler(MAX_STEPS, Some(|| true))?;
        let statement = self.0.prepare(sql);
        let outcome = statement.and_then(|mut it| it.raw_query().mapped(|_| Ok(())).collect());
        self.0.progress_handler(0, None::<fn() -> bool>)?;
        self.0.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
        Ok((writes, outcome))
    }

    fn check_writes(&self, writes: &[Write]) -> Result<(), Error> {
        for write in writes {
            match write {
                Write::Insert { table, .. } => {
                    if self.key(table)?.is_some() || !self.unique_columns(table)?.is_empty() {
                        return Err(format!(
                            "only `load` can add rows to {table:?}, because its distribution key or \
                             unique index needs each row on a certain content"
                        )
                        .into());
                    }
                }
                Write::Update { table, column } => {
                    // An `INTEGER PRIMARY KEY` can also be written as `rowid`.
                    if let Some(key) = self.key(table)?
                        && (key == *column || column == "ROWID")
                    {
                        return Err(format!(
                            "{key:?} is the distribution key of {table:?}, and nothing moves a row \
                             to another content; delete the rows, and load them again"
                        )
                        .into());
                    }
                }
                Write::DropKey { table } => {
                    let advice = "to use another key, load the rows into a new table";
                    return Err(format!("that index records the key of {table:?}; {advice}").into());
                }
                Write::CreateTable => {}
            }
        }
        Ok(())
    }

    /// Returns the unique indexes that do not include a key, each as its table and its columns.
    fn unsound_indexes(&self) -> Result<BTreeSet<(String, Vec<String>)>, Error> {
        let mut found = BTreeSet::new();
        for table in self.tables()? {
            let key = self.key(&table)?;
            for columns in self.unique_columns(&table)? {
                if key.as_ref().is_none_or(|key| lacks(&columns, key)) {
                    found.insert((table.clone(), columns));
                }
            }
        }
        Ok(found)
    }

    fn unique_columns(&self, table: &str) -> Result<Vec<Vec<String>>, Error> {
        let lists = self.texts(UNIQUE_COLUMNS, [table])?;
        Ok(lists.iter().map(|list| serde_json::from_str(list)).collect::<Result<_, _>>()?)
    }

    fn tables(&self) -> Result<Vec<String>, Error> {
        let select = "SELECT name FROM pragma_table_list
                      WHERE schema = 'main' AND type IN ('table', 'virtual')
                        AND name NOT GLOB 'sqlite_*'";
        self.texts(select, [])
    }

    fn texts(&self, select: &str, parameters: impl Params) -> Result<Vec<String>, Error> {
        let mut select = self.0.prepare(select)?;
        let texts = select.query_map(parameters, |row| row.get(0))?;
        Ok(texts.collect::<Result<_, _>>()?)
    }
}

fn lacks(columns: &[String], key: &str) -> bool {
    !columns.iter().any(|column| column.eq_ignore_ascii_case(key))
}

fn unique_without_key(table: &str, columns: &[String], key: &str) -> Error {
    format!(
        "a unique index of {table:?} on ({}) would see only the rows of one content, because it \
         lacks the distribution key {key:?}; add that column to it, or use another key",
        columns.join(", ")
    )
    .into()
}
