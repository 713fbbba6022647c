//! The client, which distributes rows and statements over the contents and follows their failovers.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use outrigger_cluster::{Locator, Primary, ShardId};
use serde_json::{Value, from_value, json};

use crate::connection::{CREATE_WRITES, Committed};
use crate::quotes::CheckedQuotes;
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
}

impl Warehouse {
    /// Connects to a cluster, and prepares it if this is its first client.
    pub async fn connect(locator: &Locator) -> Result<Self, Error> {
        let contents = locator.routes().await?.shards().collect();
        let mut warehouse = Self { locator: locator.with_timeout(PATIENCE), contents };

        // Nothing here moves rows, so the contents that an expansion adds stay unused.
        let count = warehouse.contents.len();
        let create = format!("CREATE TABLE IF NOT EXISTS warehouse_size AS SELECT {count} AS n");
        warehouse.run(ShardId(0), &create).await?;
        let mut size = warehouse.run(ShardId(0), "SELECT n FROM warehouse_size").await?;
        warehouse.contents.truncate(from_value(size["rows"][0][0].take())?);

        warehouse.run_everywhere(CREATE_WRITES).await?;
        Ok(warehouse)
    }

    /// Runs a statement that writes, once on every content. If it fails on some, the others still
    /// commit, and a second call with the same `id` skips those.
    ///
    /// # Errors
    /// Always a [`WriteError`].
    pub async fn execute(&self, id: &str, sql: &str) -> Result<(), Error> {
        let request = json!([sql]);
        let writes = self.contents.iter().map(|content| self.write(*content, id, &request));
        self.check_all("the statement".to_owned(), join_all(writes).await)
    }

    /// Inserts each row of a CSV file into the content that the hash of its column `key` selects, and
    /// calls `progress` after each chunk, also one that has failed. A second call with the same
    /// arguments adds only what is missing.
    ///
    /// # Errors
    /// A fault of the file, or a [`WriteError`]. The earlier chunks stay committed.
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

        let mut records = csv.records().peekable();
        let mut loaded = Loaded::default();
        while records.peek().is_some() {
            let mut batches = vec![Vec::new(); self.contents.len()];
            for record in records.by_ref().take(CHUNK_ROWS) {
                let record = record?;
                let content = hash_key(&record[key_index]) % self.contents.len();
                batches[content].push(Value::from_iter(&record));
            }

            // An empty batch is recorded too. If the file were changed and loaded again, that batch
            // could otherwise receive rows that a later one has already inserted.
            let first = loaded.added + loaded.skipped;
            let batch_id = format!("{id}/{first}");
            let writes = self.contents.iter().zip(&batches).map(async |(content, batch)| {
                // The rows travel as text, because the server would take an empty array for a blob.
                let request = json!([insert, json!(batch).to_string()]);
                self.write(*content, &batch_id, &request).await
            });
            let outcomes = join_all(writes).await;

            for (outcome, batch) in outcomes.iter().zip(&batches) {
                match outcome {
                    Ok(Committed::Now) => loaded.added += batch.len(),
                    Ok(Committed::Earlier) => loaded.skipped += batch.len(),
                    Err(_) => {}
                }
            }
            progress(loaded);

            let last = first + batches.iter().map(Vec::len).sum::<usize>();
            self.check_all(format!("rows {} to {last}", first + 1), outcomes)?;
        }
        Ok(loaded)
    }

    /// Runs a query on every content, and returns the rows of all.
    pub async fn query(&self, sql: &str) -> Result<Table, Error> {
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
                let stream = self.locator.connect(&primary.addresses).await?;
                work(&mut Connection::new(stream)).await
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

/// Hashes a key so that fields which SQLite may take for equal are in the same content, whatever the
/// type and the collation of their columns: `7`, `7.0` and `007`, or `a` and `A `.
fn hash_key(field: &str) -> usize {
    let field = field.trim();
    let canonical = match field.parse::<f64>() {
        // The addition turns -0 into 0.
        Ok(number) => (number + 0.0).to_string(),
        Err(_) => field.to_ascii_lowercase(),
    };
    crc32fast::hash(canonical.as_bytes()) as usize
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
                let advice = "name the columns in the query, or make the tables equal";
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
