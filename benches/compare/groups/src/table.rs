//! The table on which the engines with SQL insert and read.

use futures_util::future::BoxFuture;

use crate::engine::AnyError;

pub(crate) const CREATE: &str = "CREATE TABLE rows (id INTEGER PRIMARY KEY, body TEXT NOT NULL)";
pub(crate) const INSERT: &str = "INSERT INTO rows VALUES ($1, $2)";
pub(crate) const SELECT: &str = "SELECT body FROM rows WHERE id = $1";
pub(crate) const COUNT: &str = "SELECT count(*) AS number FROM rows";

pub(crate) trait Table: Send + Sync {
    /// Inserts a row with the [`body`] of its id.
    fn insert(&self, id: i64) -> BoxFuture<'_, Result<(), AnyError>>;

    /// Returns the body of a row, by a linearizable read.
    fn select(&self, id: i64) -> BoxFuture<'_, Result<String, AnyError>>;

    fn count(&self) -> BoxFuture<'_, Result<i64, AnyError>>;
}

pub(crate) fn body(id: i64) -> String {
    format!("{id:0100}")
}
