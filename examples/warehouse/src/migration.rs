//! Takes over a warehouse that early 0.1 has loaded.
//!
//! Early 0.1 (commit ae661369) hashed the exact text of a key, and its `warehouse_writes` had only
//! the column `id`. Nothing moves rows, so such a warehouse keeps that hash. It does so for its new
//! tables too, because a join finds its rows only if both tables are distributed alike.
//!
//! Each content is migrated in one transaction, which also records the hash, so a client may be
//! killed at any moment and the next one continues.

use serde_json::json;

use crate::key_hash::KeyHash;
use crate::{Connection, Error};

/// The column that marks a migrated content. It also keeps out the clients of 0.1, which would use
/// the wrong hash: they insert into `warehouse_writes` without naming its columns.
const MARKER: &str = "key_hash";

/// Migrates a content if necessary, and returns the hash by which its rows are distributed.
pub(crate) async fn migrate(content: &mut Connection) -> Result<KeyHash, Error> {
    if columns(content).await? == ["id"] {
        content.run(&json!(["BEGIN IMMEDIATE"])).await?;

        // Another client may have been faster.
        if columns(content).await? == ["id"] {
            for column in ["hash", "caller", &format!("{MARKER} DEFAULT 'exact'")] {
                let alter = format!("ALTER TABLE warehouse_writes ADD COLUMN {column}");
                content.run(&json!([alter])).await?;
            }
        }
        content.run(&json!(["COMMIT"])).await?;
    }

    let columns = columns(content).await?;
    if columns == ["id", "hash", "caller"] {
        Ok(KeyHash::Folded)
    } else if columns == ["id", "hash", "caller", MARKER] {
        Ok(KeyHash::Exact)
    } else {
        Err("warehouse_writes has the columns of another release; use the client of that one"
            .into())
    }
}

async fn columns(content: &mut Connection) -> Result<Vec<String>, Error> {
    // The columns of `SELECT *` would come from a cached schema, if another client has changed it.
    let select = "SELECT name FROM pragma_table_info('warehouse_writes') ORDER BY cid";
    let mut answer = content.run(&json!([select])).await?;
    let rows: Vec<(String,)> = serde_json::from_value(answer["rows"].take())?;
    Ok(rows.into_iter().map(|(name,)| name).collect())
}
