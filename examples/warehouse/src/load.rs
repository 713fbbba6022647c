//! Distributes the rows of a CSV file over the contents.

use std::io::Read;

use futures_util::future::try_join_all;
use serde_json::{Value, json};

use crate::client::check_equal;
use crate::connection::Committed;
use crate::distribution::EmptyCopy;
use crate::key_hash::KeyHash;
use crate::rows::Rows;
use crate::schema::Schema;
use crate::table::quote;
use crate::{Error, Table, Warehouse};

/// How many rows of a file are distributed at a time. Each content commits its share as one batch.
const CHUNK_ROWS: usize = 1000;

/// How many rows of a file are committed.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Loaded {
    /// The rows that this load has inserted.
    pub added: usize,
    /// The rows that an earlier load with the same id had inserted.
    pub skipped: usize,
}

impl Warehouse {
    /// Reads a file as [`Self::load`] would, and changes nothing.
    ///
    /// # Errors
    /// A fault of the file, or a key that does not suit the table.
    pub async fn check_file(&self, table: &str, key: &str, csv: impl Read) -> Result<(), Error> {
        let mut rows = self.open(&self.schemas().await?, table, key, csv)?;
        while rows.read()?.is_some() {}
        Ok(())
    }

    /// Inserts each row of a CSV file into the content that the hash of its column `key` selects,
    /// and calls `progress` after each chunk, also one that has failed. A second call with the same
    /// arguments adds only what is missing. The first load of a table records its key.
    ///
    /// # Errors
    /// A fault of the file, a key that does not suit the table, a table that differs between the
    /// contents, a content that does not answer, or a [`WriteError`](crate::WriteError). The earlier
    /// chunks stay committed.
    pub async fn load(
        &self,
        id: &str,
        table: &str,
        key: &str,
        csv: impl Read,
        mut progress: impl FnMut(Loaded),
    ) -> Result<Loaded, Error> {
        let schemas = self.schemas().await?;
        let mut rows = self.open(&schemas, table, key, csv)?;
        self.record_key(&schemas, table, key).await?;

        let mut loaded = Loaded::default();
        loop {
            let mut batches = vec![Vec::new(); self.contents.len()];
            let first = loaded.added + loaded.skipped;
            let mut last = first;
            while last < first + CHUNK_ROWS
                && let Some(row) = rows.read()?
            {
                batches[self.content_of(rows.key_of(&row))].push(row);
                last += 1;
            }
            if last == first {
                return Ok(loaded);
            }

            // An empty batch is recorded too. If the file were changed and loaded again, that batch
            // could otherwise receive rows that a later one has already inserted.
            let requests: Vec<_> =
                batches.iter().map(|batch| insert_request(table, rows.columns(), batch)).collect();
            let what = format!("rows {} to {last}", first + 1);
            let outcomes =
                self.write_everywhere(&what, &format!("{id}/{first}"), &requests).await?;

            for (outcome, batch) in outcomes.iter().zip(&batches) {
                match outcome {
                    Ok(Committed::Now) => loaded.added += batch.len(),
                    Ok(Committed::Earlier) => loaded.skipped += batch.len(),
                    Err(_) => {}
                }
            }
            progress(loaded);
            self.check_all(what, outcomes)?;
        }
    }

    fn content_of(&self, key: &str) -> usize {
        self.key_hash.of(key) % self.contents.len()
    }

    fn open<'a>(
        &'a self,
        schemas: &[Schema],
        table: &str,
        key: &str,
        csv: impl Read + 'a,
    ) -> Result<Rows<'a>, Error> {
        check_equal(schemas, table)?;
        let mut copy = EmptyCopy::of(&schemas[0])?;
        let columns = copy.columns(table)?;
        if columns.is_empty() {
            return Err(format!("there is no table {table:?}; create it with `execute`").into());
        }

        let rows = Rows::new(csv, &columns, key, &self.null)?;
        copy.check_load(table, key)?;
        Ok(rows)
    }

    /// Records the key on the contents that lack it. The first content decides between loads that
    /// race with different keys.
    async fn record_key(&self, schemas: &[Schema], table: &str, key: &str) -> Result<(), Error> {
        let mut statements = Vec::new();
        for (content, schema) in self.contents.iter().zip(schemas) {
            let copy = EmptyCopy::of(schema)?;
            if copy.key(table)?.is_none() {
                statements.push((*content, copy.record_key(table, key)?));
            }
        }

        if let Some((first, record)) = statements.first().filter(|it| it.0 == self.contents[0]) {
            self.check_placement(table, key).await?;
            self.run(*first, record).await?;
            EmptyCopy::of(&self.schemas().await?[0])?.check_load(table, key)?;
        }
        try_join_all(statements.iter().map(|(content, record)| self.run(*content, record))).await?;
        Ok(())
    }

    /// Fails unless the rows that a table already has are where this key would put them. A statement
    /// may have copied them, or a release that recorded no key may have loaded them.
    async fn check_placement(&self, table: &str, key: &str) -> Result<(), Error> {
        // The exact hash took a number as it was spelled, which SQLite has forgotten.
        let is_known = match self.key_hash {
            KeyHash::Folded => "typeof(k) <> 'blob' AND k NOT IN (9e999, -9e999) OR k IS NULL",
            KeyHash::Exact => "typeof(k) = 'text'",
        };
        let [table_name, column] = [table, key].map(|name| quote([name]));
        let select = format!(
            "SELECT DISTINCT k FROM (SELECT {column} AS k FROM {table_name}) WHERE {is_known}"
        );

        for (index, content) in self.contents.iter().enumerate() {
            let keys = Table::from_answers([self.run(*content, &select).await?])?.rows.concat();
            let misplaced = keys.iter().find(|key| {
                let text = match key {
                    Value::Null => String::new(),
                    Value::String(text) => text.clone(),
                    number => number.to_string(),
                };
                self.content_of(&text) != index
            });

            if let Some(value) = misplaced {
                return Err(format!(
                    "the rows of {table:?} are not distributed by {key:?}: content {content} has \
                     {value}; use the key of the earlier loads, or load all rows into a new table"
                )
                .into());
            }
        }
        Ok(())
    }
}

/// Returns the request that inserts a batch. The contents store its hash, so the request for the
/// same rows must stay the same.
fn insert_request(table: &str, columns: &[String], batch: &[Vec<Value>]) -> Value {
    let field = |index: usize| {
        if batch.iter().any(|row| row[index].is_array()) {
            format!("coalesce(unhex(value ->> '$[{index}][0]'), value ->> {index})")
        } else {
            format!("value ->> {index}")
        }
    };
    let fields: Vec<_> = (0..columns.len()).map(field).collect();
    let insert = format!(
        "INSERT INTO {} ({}) SELECT {} FROM json_each(?)",
        quote([table]),
        quote(columns),
        fields.join(", ")
    );

    // The rows travel as text, because the server would take an empty array for a blob.
    json!([insert, json!(batch).to_string()])
}
