//! A replicated SQLite database behind HTTP: post `["SQL", parameters...]` to `/execute` or
//! `/query`. README.md in this directory starts it, and says which SQL is not deterministic.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use outrigger::store::{KeyRange, Pair, Pairs, StoreError};
use outrigger::{Node, NodeConfig, OnDisk, OnDiskStateMachine, ReadLevel};
use rusqlite::ErrorCode::{ConstraintViolation, TooBig, TypeMismatch, Unknown};
use rusqlite::types::ValueRef::{Blob, Integer, Null, Real, Text};
use rusqlite::{Connection, Row, params_from_iter, types::Value};
use serde_json::{Value as Json, json};
use tiny_http::{Request, Response, Server};

type Error = Box<dyn std::error::Error + Send + Sync>;

const VERBS: &str = "select insert update delete replace with create drop alter";
/// These words would make replicas differ, or interfere with the node's transaction or its table.
const REFUSED: &str = "random randomblob now current_date current_time current_timestamp localtime \
    changes total_changes last_insert_rowid temp temporary pragma rollback _node";

/// Runs the statement in a request, and returns its rows as JSON.
fn run(db: &Connection, request: &str) -> Result<String, Error> {
    let request: Vec<Json> = serde_json::from_str(request)?;
    let sql = request.first().and_then(Json::as_str).ok_or("the SQL is missing")?;
    let has = |list: &str, word: &str| list.split(' ').any(|it| it.eq_ignore_ascii_case(word));
    let mut words = sql.trim().split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    if !words.next().is_some_and(|it| has(VERBS, it)) || words.any(|it| has(REFUSED, it)) {
        return Err(format!("begin with one of ({VERBS}), and use none of ({REFUSED})").into());
    }
    let parameters = request[1..].iter().map(|it| match it {
        Json::Null | Json::Number(_) => it.as_i64().map_or(it.as_f64().into(), Value::Integer),
        _ => Value::Text(it.as_str().map_or_else(|| it.to_string(), str::to_owned)),
    });
    let mut statement = db.prepare(sql)?;
    let rows = statement.query_map(params_from_iter(parameters), cells)?;
    Ok(rows.collect::<Result<Json, _>>()?.to_string())
}

fn cells(row: &Row<'_>) -> rusqlite::Result<Json> {
    let cell = |value| match value {
        Null => Json::Null,
        Integer(number) => json!(number),
        Real(number) => json!(number),
        Text(text) => json!(String::from_utf8_lossy(text)),
        Blob(bytes) => json!(bytes),
    };
    (0..row.as_ref().column_count()).map(|at| row.get_ref(at).map(cell)).collect()
}

/// Returns one pair with a checksum of all rows, by which the replicas are compared.
fn checksum(db: &Connection) -> rusqlite::Result<Pair> {
    let sql = r#"SELECT format('SELECT %Q, * FROM "%w"', name, name) FROM sqlite_schema
                 WHERE type = 'table' AND name != '_node'"#;
    let mut sum = 0_u32;
    for select in db.prepare(sql)?.query_map([], |row| row.get::<_, String>(0))? {
        for row in db.prepare(&select?)?.query_map([], cells)? {
            sum = sum.wrapping_add(crc32fast::hash(row?.to_string().as_bytes()));
        }
    }
    Ok(("sum".into(), sum.to_string().into()))
}

struct Sqlite(PathBuf, Mutex<Connection>);

impl Sqlite {
    /// Returns a connection that sees the present state, whatever is committed later.
    fn reader(&self) -> Result<Connection, StoreError> {
        let db = Connection::open(&self.0).map_err(StoreError::other)?;
        let begin = "PRAGMA query_only = ON; BEGIN; SELECT 1 FROM _node WHERE k = ''";
        db.execute_batch(begin).map(|()| db).map_err(StoreError::other)
    }
}

impl OnDiskStateMachine for Sqlite {
    type Command = String;
    type Reply = Result<String, String>;
    type Options = ();
    /// A node drops a transaction only when it fails, and closing the connection undoes it then.
    type Transaction<'a> = MutexGuard<'a, Connection>;

    fn open(dir: &Path, (): &()) -> Result<Self, StoreError> {
        let db = Connection::open(dir.join("db")).map_err(StoreError::other)?;
        let setup = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
                     PRAGMA foreign_keys = OFF; CREATE TABLE IF NOT EXISTS _node (k PRIMARY KEY, v)";
        db.execute_batch(setup).map_err(StoreError::other)?;
        Ok(Self(dir.join("db"), Mutex::new(db)))
    }

    fn begin(&self) -> Result<Self::Transaction<'_>, StoreError> {
        let db = self.1.lock().map_err(StoreError::other)?;
        db.execute_batch("BEGIN IMMEDIATE").map(|()| db).map_err(StoreError::other)
    }

    /// A wrong statement fails alike on all replicas, so that is a reply. A failing disk is not.
    fn apply(db: &mut Self::Transaction<'_>, request: String) -> Result<Self::Reply, StoreError> {
        run(db, &request).map(Ok).or_else(|error| {
            let code = error.downcast_ref().and_then(rusqlite::Error::sqlite_error_code);
            let alike = [Unknown, ConstraintViolation, TypeMismatch, TooBig];
            let is_reply = code.is_none_or(|it| alike.contains(&it)) && !db.is_autocommit();
            if is_reply { Ok(Err(error.to_string())) } else { Err(StoreError::other(error)) }
        })
    }

    fn put(db: &mut Self::Transaction<'_>, k: &[u8], v: Option<&[u8]>) -> Result<(), StoreError> {
        let changed = match v {
            Some(v) => db.execute("REPLACE INTO _node VALUES (?, ?)", (k, v)),
            None => db.execute("DELETE FROM _node WHERE k = ?", [k]),
        };
        changed.map(drop).map_err(StoreError::other)
    }

    fn commit(&self, db: Self::Transaction<'_>) -> Result<(), StoreError> {
        db.execute_batch("COMMIT").map_err(StoreError::other)
    }

    fn sync(&self) -> Result<(), StoreError> {
        let log = std::fs::File::open(self.0.with_file_name("db-wal"));
        log.and_then(|log| log.sync_all()).map_err(StoreError::other)
    }

    fn pairs(&self, range: &KeyRange) -> Result<Pairs, StoreError> {
        let (db, bounds) = (self.reader()?, (&*range.from, range.to.as_deref().unwrap_or(&[1])));
        let bytes = |row: &Row<'_>, at: usize| row.get::<_, Vec<u8>>(at).map(Into::into);
        let pair = |row: &Row<'_>| Ok((bytes(row, 0)?, bytes(row, 1)?));
        let sql = "SELECT k, v FROM _node WHERE k >= ? AND k < ? ORDER BY k";
        let pairs = db.prepare(sql).and_then(|mut it| it.query_map(bounds, pair)?.collect());
        let pairs: Vec<Pair> = pairs.map_err(StoreError::other)?;
        // Commands wait for this call, so the tables are read only when the iterator gets there.
        let sum = std::iter::once_with(move || checksum(&db).map_err(StoreError::other));
        Ok(Box::new(pairs.into_iter().map(Ok).chain(sum.take(range.contains(b"sum").into()))))
    }

    /// `VACUUM INTO` would not do, because it may give rows other rowids.
    fn file_snapshot(&self) -> Option<impl FnOnce(&Path) -> Result<(), StoreError>> {
        Some(|to: &Path| {
            self.reader()?.backup("main", to.join("db"), None).map_err(StoreError::other)
        })
    }
}

fn answer(node: &Node<OnDisk<Sqlite>>, request: &mut Request) -> Result<(u16, String), Error> {
    let body = std::io::read_to_string(request.as_reader())?;
    let reply = match request.url() {
        "/execute" => node.write_blocking(body)?,
        "/query" => run(&node.read_blocking(ReadLevel::Linearizable, Sqlite::reader)??, &body)
            .map_err(|error| error.to_string()),
        _ => return Ok((404, "post to /execute or /query".to_owned())),
    };
    Ok(reply.map_or_else(|error| (400, error), |rows| (200, rows)))
}

fn main() -> Result<(), Error> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let config = NodeConfig::from_args();
    let port = Server::http(config.client_address.as_ref().ok_or("give --clients")?)?;
    let node = Node::open_blocking(config)?;
    let handles = std::iter::repeat(node.clone());
    std::thread::spawn(move || {
        for (mut request, node) in port.incoming_requests().zip(handles) {
            std::thread::spawn(move || {
                let answer = answer(&node, &mut request);
                let (status, text) = answer.unwrap_or_else(|error| (503, error.to_string()));
                request.respond(Response::from_string(text + "\n").with_status_code(status))
            });
        }
    });
    Err(node.failed_blocking().into())
}
