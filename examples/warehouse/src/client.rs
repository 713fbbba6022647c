//! The client, which distributes rows and statements over the contents and follows their failovers.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use outrigger_cluster::{Locator, Primary, ShardId};
use serde_json::{Value, from_value, json};

use crate::connection::{CREATE_WRITES, Committed};
use crate::error::Refusal;
use crate::key_hash::KeyHash;
use crate::migration::migrate;
use crate::quotes::CheckedQuotes;
use crate::schema::{SELECT_SCHEMA, Schema, find_differing, part_that_uses_rows};
use crate::{Connection, Error, WriteError, server};

/// How many rows of a file are distributed at a time. Each content commits its share as one batch.
const CHUNK_ROWS: usize = 1000;
/// How long a content may be unavailable before a call fails.
const PATIENCE: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A client of all contents.
pub struct Warehouse {
    locator: Locator,
    contents: Vec<ShardId>,
    key_hash: KeyHash,
}

impl Warehouse {
    /// Connects to a cluster, and prepares it if this is its first client.
    pub async fn connect(locator: &Locator) -> Result<Self, Error> {
        let contents = locator.routes().await?.shards().collect();
        let locator = locator.with_timeout(PATIENCE);
        let mut warehouse = Self { locator, contents, key_hash: KeyHash::Folded };

        // Nothing here moves rows, so the contents that an expansion adds stay unused.
        let count = warehouse.contents.len();
        let create = format!("CREATE TABLE IF NOT EXISTS warehouse_size AS SELECT {count} AS n");
        warehouse.run(ShardId(0), &create).await?;
        let mut size = warehouse.run(ShardId(0), "SELECT n FROM warehouse_size").await?;
        warehouse.contents.truncate(from_value(size["rows"][0][0].take())?);

        warehouse.run_everywhere(CREATE_WRITES).await?;

        // One migrated content decides for all. The others can only be contents that the earlier
        // client had not prepared yet, and it has loaded nothing then.
        let migrations =
            warehouse.contents.iter().map(|content| warehouse.on_primary(*content, migrate));
        if try_join_all(migrations).await?.contains(&KeyHash::Exact) {
            warehouse.key_hash = KeyHash::Exact;
        }
        Ok(warehouse)
    }

    /// Runs a statement that writes, once on every content. If it fails on some, the others still
    /// commit, and a second call with the same `id` skips those.
    ///
    /// # Errors
    /// A [`WriteError`], or another error if nothing was sent: a content does not answer, or the
    /// statement uses the rows of a table that differs between the contents.
    pub async fn execute(&self, id: &str, sql: &str) -> Result<(), Error> {
        if let Some(part) = part_that_uses_rows(sql) {
            self.check_schemas(&part).await?;
        }

        let what = "the statement";
        let requests = vec![json!([sql]); self.contents.len()];
        let outcomes = self.write_everywhere(what, id, &requests).await?;
        self.check_all(what.to_owned(), outcomes)
    }

    /// Inserts each row of a CSV file into the content that the hash of its column `key` selects, and
    /// calls `progress` after each chunk, also one that has failed. A second call with the same
    /// arguments adds only what is missing.
    ///
    /// # Errors
    /// A fault of the file, a table that differs between the contents, a content that does not
    /// answer, or a [`WriteError`]. The earlier chunks stay committed.
    pub async fn load(
        &self,
        id: &str,
        table: &str,
        key: &str,
        csv: impl Read,
        mut progress: impl FnMut(Loaded),
    ) -> Result<Loaded, Error> {
        let mut csv = csv::Reader::from_reader(CheckedQuotes::new(csv));
        let header = csv.headers()?;
        let key_index = header.iter().position(|column| column == key);
        let key_index = key_index.ok_or_else(|| format!("the file has no column {key:?}"))?;
        let insert = insert_statement(table, header)?;
        self.check_schemas(table).await?;

        let mut records = csv.records().peekable();
        let mut loaded = Loaded::default();
        while records.peek().is_some() {
            let mut batches = vec![Vec::new(); self.contents.len()];
            for record in records.by_ref().take(CHUNK_ROWS) {
                let record = record?;
                let content = self.key_hash.of(&record[key_index]) % self.contents.len();
                batches[content].push(Value::from_iter(&record));
            }

            // An empty batch is recorded too. If the file were changed and loaded again, that batch
            // could otherwise receive rows that a later one has already inserted.
            let first = loaded.added + loaded.skipped;
            let last = first + batches.iter().map(Vec::len).sum::<usize>();
            let what = format!("rows {} to {last}", first + 1);

            // The rows travel as text, because the server would take an empty array for a blob.
            let requests: Vec<_> =
                batches.iter().map(|batch| json!([insert, json!(batch).to_string()])).collect();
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
        Ok(loaded)
    }

    /// Runs a query on every content, and returns the rows of all.
    pub async fn query(&self, sql: &str) -> Result<Table, Error> {
        self.check_schemas(sql).await?;

        // A subquery cannot write, so it is safe to repeat.
        let select = format!("SELECT * FROM ({}\n)", sql.trim_end().trim_end_matches(';'));
        Table::from_answers(self.run_everywhere(&select).await?)
    }

    /// Runs a statement on one content. It may run more than once.
    pub async fn run(&self, content: ShardId, sql: &str) -> Result<Value, Error> {
        let answer = self.on_primary(content, async |primary| primary.run(&json!([sql])).await);
        answer.await.map_err(|error| format!("content {content}: {error}").into())
    }

    async fn run_everywhere(&self, sql: &str) -> Result<Vec<Value>, Error> {
        try_join_all(self.contents.iter().map(|content| self.run(*content, sql))).await
    }

    /// Fails if `sql` may use a table that differs between the contents. The same statement would
    /// mean different things there: `*` has another order, and a missing `"column"` is a string.
    async fn check_schemas(&self, sql: &str) -> Result<(), Error> {
        let answers = self.run_everywhere(SELECT_SCHEMA).await?;
        let schemas = answers.into_iter().map(|mut answer| from_value(answer["rows"].take()));
        let schemas: Vec<Schema> = schemas.collect::<Result<_, _>>()?;

        let Some(table) = find_differing(&schemas, sql) else { return Ok(()) };
        let advice = "look at sqlite_schema, and make them equal with ALTER, CREATE or DROP";
        Err(format!("the contents have different definitions for {table:?}; {advice}").into())
    }

    /// Sends each content its request, unless one of them has committed another under this id.
    async fn write_everywhere(
        &self,
        what: &str,
        id: &str,
        requests: &[Value],
    ) -> Result<Vec<Result<Committed, Error>>, Error> {
        // A content on which the earlier write has failed does not know the id. It would commit its
        // part of this one, and then neither of the two could be completed.
        let shares = || self.contents.iter().copied().zip(requests);
        let lookups = shares().map(async |(content, request)| {
            let found =
                self.on_primary(content, async |primary| primary.has_committed(id, request).await);
            found.await.map_err(|error| format!("content {content}: {error}"))
        });
        let found = try_join_all(lookups).await?;

        let mut error =
            WriteError { what: what.to_owned(), committed: Vec::new(), failures: Vec::new() };
        for (content, found) in self.contents.iter().zip(found) {
            match found {
                Some(true) => error.committed.push(*content),
                Some(false) => error.failures.push((*content, Refusal::IdInUse.into())),
                None => {}
            }
        }
        if !error.failures.is_empty() {
            return Err(error.into());
        }

        Ok(join_all(shares().map(|(content, request)| self.write(content, id, request))).await)
    }

    async fn write(&self, content: ShardId, id: &str, request: &Value) -> Result<Committed, Error> {
        let caller = getrandom::u32().map_err(|error| error.to_string())?;
        self.on_primary(content, async |primary| primary.run_once(id, caller, request).await).await
    }

    /// Fails unless a write has committed on each content.
    fn check_all(
        &self,
        what: String,
        outcomes: Vec<Result<Committed, Error>>,
    ) -> Result<(), Error> {
        let mut error = WriteError { what, committed: Vec::new(), failures: Vec::new() };
        for (content, outcome) in self.contents.iter().zip(outcomes) {
            match outcome {
                Ok(_) => error.committed.push(*content),
                Err(cause) => error.failures.push((*content, cause)),
            }
        }
        if error.failures.is_empty() { Ok(()) } else { Err(error.into()) }
    }

    /// Repeats `work` until a primary of the content has answered all of it.
    async fn on_primary<T>(
        &self,
        content: ShardId,
        work: impl AsyncFn(&mut Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut first_failure = None;
        loop {
            let primary = self.locator.primary(content).await?;
            let attempt = async {
                work(&mut Connection::open(&self.locator, &primary.addresses).await?).await
            };

            // A query may take any time, so only the coordinator can tell that a primary is lost.
            let error = tokio::select! {
                result = attempt => match result {
                    Ok(answer) => return Ok(answer),
                    Err(error) => error,
                },
                () = self.replaced(&primary) => continue,
            };

            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            if !error.is::<io::Error>() {
                return Err(error);
            }
            if failing_for > PATIENCE {
                let addresses = primary.addresses.join(",");
                return Err(format!("its primary at {addresses} does not serve: {error}").into());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn replaced(&self, primary: &Primary) {
        while self.locator.next_primary(primary).await.is_err() {}
    }
}

/// How many rows of a file are committed.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Loaded {
    /// The rows that this load has inserted.
    pub added: usize,
    /// The rows that an earlier load with the same id had inserted.
    pub skipped: usize,
}

/// Returns the statement that inserts a JSON array of rows with these columns.
fn insert_statement(table: &str, header: &csv::StringRecord) -> Result<String, Error> {
    // SQLite would keep only one of the values.
    let mut names = BTreeSet::new();
    if let Some(name) = header.iter().find(|name| !names.insert(name.to_ascii_lowercase())) {
        return Err(format!("the file has more than one column {name:?}").into());
    }

    let fields: Vec<_> = (0..header.len()).map(|index| format!("value ->> {index}")).collect();
    Ok(format!(
        "INSERT INTO {} ({}) SELECT {} FROM json_each(?)",
        quote([table]),
        quote(header),
        fields.join(", ")
    ))
}

/// The result of a query.
#[derive(PartialEq, Default, Debug)]
pub struct Table {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The rows, in which a blob is an array of bytes, and an infinity is `{"real": "Inf"}`.
    pub rows: Vec<Vec<Value>>,
}

impl Table {
    pub(crate) fn from_answers(answers: impl IntoIterator<Item = Value>) -> Result<Self, Error> {
        let mut table = Self::default();
        for mut answer in answers {
            let columns = answer.get_mut("columns").ok_or("the statement is no query")?;
            let columns: Vec<String> = from_value(columns.take())?;
            if !table.columns.is_empty() && columns != table.columns {
                let [one, other] = [&table.columns, &columns].map(quote);
                let advice = "the schema has changed during the query";
                return Err(format!(
                    "one content has the columns {one}, and another {other}; {advice}"
                )
                .into());
            }

            table.columns = columns;
            table.rows.append(&mut from_value(answer["rows"].take())?);
        }
        Ok(table)
    }

    /// Runs a query in a local SQLite, which has these rows as the table `results`.
    pub fn combine(&self, sql: &str) -> Result<Self, Error> {
        let local = rusqlite::Connection::open_in_memory()?;
        local.execute_batch(&format!("CREATE TABLE results ({})", quote(&self.columns)))?;

        let parameters = vec!["?"; self.columns.len()].join(", ");
        let insert = format!("INSERT INTO results VALUES ({parameters})");
        for row in &self.rows {
            server::execute(&local, &insert, row)?;
        }
        Self::from_answers([server::execute(&local, sql, &[])?])
    }

    /// Prints the table as CSV.
    pub fn print(&self) -> Result<(), Error> {
        let mut csv = csv::Writer::from_writer(io::stdout());
        csv.write_record(&self.columns)?;
        for row in &self.rows {
            csv.write_record(row.iter().map(|cell| match cell {
                Value::Null => String::new(),
                Value::String(text) => text.clone(),
                other => other["real"].as_str().map_or_else(|| other.to_string(), str::to_owned),
            }))?;
        }
        Ok(csv.flush()?)
    }
}

/// Returns the names as a list of SQL identifiers. Unlike double quotes, backquotes never turn an
/// unknown name into a string.
pub(crate) fn quote(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted = names.into_iter().map(|name| format!("`{}`", name.as_ref().replace('`', "``")));
    quoted.collect::<Vec<_>>().join(", ")
}
