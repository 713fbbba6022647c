//! The client, which distributes rows and statements over the contents and follows their failovers.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use outrigger_cluster::{Locator, Primary, ShardId};
use serde_json::{Value, from_value, json};

use crate::{Connection, Error, server};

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

        let create = "CREATE TABLE IF NOT EXISTS warehouse_writes (id PRIMARY KEY) WITHOUT ROWID";
        warehouse.run_everywhere(create).await?;
        Ok(warehouse)
    }

    /// Runs a statement that writes, once on every content. If it fails on some, the others still
    /// commit, and a second call with the same `id` skips those.
    pub async fn execute(&self, id: &str, sql: &str) -> Result<(), Error> {
        let writes = self.contents.iter().map(|content| self.write(*content, id, json!([sql])));
        join_all(writes).await.into_iter().collect()
    }

    /// Inserts each row of a CSV file into the content that the hash of its column `key` selects, and
    /// returns the number of rows. A second call with the same arguments adds only what is missing.
    pub async fn load(
        &self,
        id: &str,
        table: &str,
        key: &str,
        csv: impl Read,
    ) -> Result<usize, Error> {
        let mut csv = csv::Reader::from_reader(csv);
        let header = csv.headers()?;
        let key_index = header.iter().position(|column| column == key);
        let key_index = key_index.ok_or_else(|| format!("the file has no column {key:?}"))?;

        let fields: Vec<_> = (0..header.len()).map(|index| format!("value ->> {index}")).collect();
        let insert = format!(
            "INSERT INTO {} ({}) SELECT {} FROM json_each(?)",
            quote([table]),
            quote(header),
            fields.join(", ")
        );

        let mut records = csv.records().peekable();
        let mut rows = 0;
        while records.peek().is_some() {
            let batch_id = format!("{id}/{rows}");
            let mut batches = vec![Vec::new(); self.contents.len()];
            for record in records.by_ref().take(CHUNK_ROWS) {
                let record = record?;
                let hash = crc32fast::hash(record[key_index].as_bytes()) as usize;
                batches[hash % self.contents.len()].push(Value::from_iter(&record));
                rows += 1;
            }

            let batches = self.contents.iter().zip(batches).filter(|(_, batch)| !batch.is_empty());
            let writes = batches
                .map(|(content, batch)| self.write(*content, &batch_id, json!([insert, batch])));
            try_join_all(writes).await?;
        }
        Ok(rows)
    }

    /// Runs a query on every content, and returns the rows of all.
    pub async fn query(&self, sql: &str) -> Result<Table, Error> {
        // A subquery cannot write, so it is safe to repeat.
        let select = format!("SELECT * FROM ({}\n)", sql.trim_end().trim_end_matches(';'));
        Table::from_answers(self.run_everywhere(&select).await?)
    }

    /// Runs a statement on one content. It may run more than once.
    pub async fn run(&self, content: ShardId, sql: &str) -> Result<Value, Error> {
        self.on_primary(content, async |primary| primary.run(&json!([sql])).await).await
    }

    async fn run_everywhere(&self, sql: &str) -> Result<Vec<Value>, Error> {
        try_join_all(self.contents.iter().map(|content| self.run(*content, sql))).await
    }

    async fn write(&self, content: ShardId, id: &str, request: Value) -> Result<(), Error> {
        self.on_primary(content, async |primary| primary.run_once(id, &request).await).await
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
            if !error.is::<io::Error>() || failing_for > PATIENCE {
                let addresses = primary.addresses.join(",");
                return Err(format!("content {content} at {addresses}: {error}").into());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn replaced(&self, primary: &Primary) {
        while self.locator.next_primary(primary).await.is_err() {}
    }
}

/// The result of a query.
#[derive(PartialEq, Default, Debug)]
pub struct Table {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The rows, in which a blob is an array of bytes.
    pub rows: Vec<Vec<Value>>,
}

impl Table {
    pub(crate) fn from_answers(answers: impl IntoIterator<Item = Value>) -> Result<Self, Error> {
        let mut table = Self::default();
        for mut answer in answers {
            let columns = answer.get_mut("columns").ok_or("the statement is no query")?;
            table.columns = from_value(columns.take())?;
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
                other => other.to_string(),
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
