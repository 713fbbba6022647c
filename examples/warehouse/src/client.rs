//! The client, which distributes rows and statements over the contents and follows their failovers.

use std::io;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use outrigger_cluster::{Locator, Primary, ShardId};
use serde_json::{Value, from_value, json};

use crate::connection::{CREATE_WRITES, Committed};
use crate::distribution::EmptyCopy;
use crate::error::Refusal;
use crate::key_hash::KeyHash;
use crate::migration::migrate;
use crate::schema::{SELECT_SCHEMA, Schema, find_differing, part_that_uses_rows};
use crate::table::quote;
use crate::{Connection, Error, Table, WriteError};

/// How long a content may be unavailable before a call fails.
const PATIENCE: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A client of all contents.
pub struct Warehouse {
    locator: Locator,
    pub(crate) contents: Vec<ShardId>,
    pub(crate) key_hash: KeyHash,
    /// The unquoted field that a load takes for NULL.
    pub(crate) null: String,
}

impl Warehouse {
    /// Connects to a cluster, and prepares it if this is its first client.
    pub async fn connect(locator: &Locator) -> Result<Self, Error> {
        let contents = locator.routes().await?.shards().collect();
        let locator = locator.with_timeout(PATIENCE);
        let mut warehouse =
            Self { locator, contents, key_hash: KeyHash::Folded, null: String::new() };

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

    /// Makes loads take this unquoted field for NULL, instead of the empty one.
    #[must_use]
    pub fn with_null(self, marker: &str) -> Self {
        Self { null: marker.to_owned(), ..self }
    }

    /// Runs a statement that writes, once on every content. If it fails on some, the others still
    /// commit, and a second call with the same `id` skips those.
    ///
    /// # Errors
    /// A [`WriteError`], or another error if nothing was sent: a content does not answer, the
    /// statement uses the rows of a table that differs between the contents, or it would break the
    /// distribution of a table.
    pub async fn execute(&self, id: &str, sql: &str) -> Result<(), Error> {
        if sql.trim().is_empty() {
            return Err("the statement is empty".into());
        }

        let schemas = self.schemas().await?;
        if let Some(part) = part_that_uses_rows(sql) {
            check_equal(&schemas, &part)?;
        }
        self.check_distribution(schemas, sql).await?;

        let what = "the statement";
        let requests = vec![json!([sql]); self.contents.len()];
        let outcomes = self.write_everywhere(what, id, &requests).await?;
        self.check_all(what.to_owned(), outcomes)
    }

    /// Runs a query on every content, and returns the rows of all.
    pub async fn query(&self, sql: &str) -> Result<Table, Error> {
        check_equal(&self.schemas().await?, sql)?;

        // A subquery cannot write, so it is safe to repeat.
        let select = format!("SELECT * FROM ({}\n)", sql.trim_end().trim_end_matches(';'));
        Table::from_answers(self.run_everywhere(&select).await?)
    }

    /// Runs a statement on one content. It may run more than once.
    pub async fn run(&self, content: ShardId, sql: &str) -> Result<Value, Error> {
        let answer = self.on_primary(content, async |primary| primary.run(&json!([sql])).await);
        answer.await.map_err(|error| format!("content {content}: {error}").into())
    }

    pub(crate) async fn run_everywhere(&self, sql: &str) -> Result<Vec<Value>, Error> {
        try_join_all(self.contents.iter().map(|content| self.run(*content, sql))).await
    }

    /// Returns the schema of each content.
    pub(crate) async fn schemas(&self) -> Result<Vec<Schema>, Error> {
        let answers = self.run_everywhere(SELECT_SCHEMA).await?;
        let schemas = answers.into_iter().map(|mut answer| from_value(answer["rows"].take()));
        Ok(schemas.collect::<Result<_, _>>()?)
    }

    /// Fails if the contents together would not give the result of one SQLite.
    async fn check_distribution(&self, mut schemas: Vec<Schema>, sql: &str) -> Result<(), Error> {
        // The schemas differ while an earlier statement has committed on only some contents.
        schemas.dedup();
        for schema in &schemas {
            let Some(table) = EmptyCopy::of(schema)?.rehearse(sql)? else { continue };

            let select = format!("SELECT 1 FROM {} LIMIT 1", quote([&table]));
            if !Table::from_answers(self.run_everywhere(&select).await?)?.rows.is_empty() {
                return Err(format!(
                    "{table:?} has rows but no distribution key, so a unique index would see only \
                     the rows of one content; a load records the key, even of a file without rows"
                )
                .into());
            }
        }
        Ok(())
    }

    /// Sends each content its request, unless one of them has committed another under this id.
    pub(crate) async fn write_everywhere(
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
    pub(crate) fn check_all(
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

/// Fails if `sql` may use a table that differs between the contents. The same statement would mean
/// different things there: `*` has another order, and a missing `"column"` is a string.
pub(crate) fn check_equal(schemas: &[Schema], sql: &str) -> Result<(), Error> {
    let Some(table) = find_differing(schemas, sql) else { return Ok(()) };
    let advice = "look at sqlite_schema, and make them equal with ALTER, CREATE or DROP";
    Err(format!("the contents have different definitions for {table:?}; {advice}").into())
}
