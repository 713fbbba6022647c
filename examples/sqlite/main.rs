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
    check_words(sql)?;

    let parameters = request[1..].iter().map(to_sql);
    let mut statement = db.prepare(sql)?;
    let rows = statement.query_map(params_from_iter(parameters), cells)?;
    Ok(rows.collect::<Result<Json, _>>()?.to_string())
}

fn check_words(sql: &str) -> Result<(), Error> {
    let has =
        |list: &str, word: &str| list.split(' ').any(|entry| entry.eq_ignore_ascii_case(word));
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '_';

    let mut words = sql.trim().split(is_separator);
    let verb = words.next().unwrap_or_default();
    if !has(VERBS, verb) || words.any(|word| has(REFUSED, word)) {
        return Err(format!("begin with one of ({VERBS}), and use none of ({REFUSED})").into());
    }
    Ok(())
}

fn to_sql(parameter: &Json) -> Value {
    match parameter {
        Json::Null => Value::Null,
        Json::Number(number) => match number.as_i64() {
            Some(integer) => Value::Integer(integer),
            None => number.as_f64().into(),
        },
        Json::String(text) => Value::Text(text.clone()),
        other => Value::Text(other.to_string()),
    }
}

fn cells(row: &Row<'_>) -> rusqlite::Result<Json> {
    let cell = |value| match value {
        Null => Json::Null,
        Integer(number) => json!(number),
        Real(number) => json!(number),
        Text(text) => json!(String::from_utf8_lossy(text)),
        Blob(bytes) => json!(bytes),
    };
    (0..row.as_ref().column_count()).map(|column| row.get_ref(column).map(cell)).collect()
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

/// Returns the pairs that the node keeps in the database, all of whose keys begin with a zero byte.
fn node_pairs(db: &Connection, range: &KeyRange) -> rusqlite::Result<Vec<Pair>> {
    let end = range.to.as_deref().unwrap_or(&[1]);
    let mut select = db.prepare("SELECT k, v FROM _node WHERE k >= ? AND k < ? ORDER BY k")?;
    let pairs = select.query_map((&*range.from, end), |row| {
        let key: Vec<u8> = row.get(0)?;
        let value: Vec<u8> = row.get(1)?;
        Ok((key.into(), value.into()))
    })?;
    pairs.collect()
}

struct Sqlite {
    path: PathBuf,
    writer: Mutex<Connection>,
}

impl Sqlite {
    /// Returns a connection that sees the present state, whatever is committed later.
    fn reader(&self) -> Result<Connection, StoreError> {
        let db = Connection::open(&self.path).map_err(StoreError::other)?;
        let begin = "PRAGMA query_only = ON; BEGIN; SELECT 1 FROM _node WHERE k = ''";
        db.execute_batch(begin).map_err(StoreError::other)?;
        Ok(db)
    }
}

impl OnDiskStateMachine for Sqlite {
    type Command = String;
    type Reply = Result<String, String>;
    type Options = ();
    /// A node drops a transaction only when it fails, and closing the connection undoes it then.
    type Transaction<'a> = MutexGuard<'a, Connection>;

    fn open(dir: &Path, (): &()) -> Result<Self, StoreError> {
        let path = dir.join("db");
        let db = Connection::open(&path).map_err(StoreError::other)?;
        let setup = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
                     PRAGMA foreign_keys = OFF; CREATE TABLE IF NOT EXISTS _node (k PRIMARY KEY, v)";
        db.execute_batch(setup).map_err(StoreError::other)?;
        Ok(Self { path, writer: Mutex::new(db) })
    }

    fn begin(&self) -> Result<Self::Transaction<'_>, StoreError> {
        let db = self.writer.lock().map_err(StoreError::other)?;
        db.execute_batch("BEGIN IMMEDIATE").map_err(StoreError::other)?;
        Ok(db)
    }

    /// A wrong statement fails alike on all replicas, so that is a reply. A failing disk is not.
    fn apply(db: &mut Self::Transaction<'_>, request: String) -> Result<Self::Reply, StoreError> {
        let error = match run(db, &request) {
            Ok(rows) => return Ok(Ok(rows)),
            Err(error) => error,
        };

        let code = error.downcast_ref().and_then(rusqlite::Error::sqlite_error_code);
        let is_deterministic =
            matches!(code, None | Some(Unknown | ConstraintViolation | TypeMismatch | TooBig));
        let was_rolled_back = db.is_autocommit();
        if !is_deterministic || was_rolled_back {
            return Err(StoreError::other(error));
        }
        Ok(Err(error.to_string()))
    }

    fn put(
        db: &mut Self::Transaction<'_>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let changed = match value {
            Some(value) => db.execute("REPLACE INTO _node VALUES (?, ?)", (key, value)),
            None => db.execute("DELETE FROM _node WHERE k = ?", [key]),
        };
        changed.map_err(StoreError::other)?;
        Ok(())
    }

    fn commit(&self, db: Self::Transaction<'_>) -> Result<(), StoreError> {
        db.execute_batch("COMMIT").map_err(StoreError::other)
    }

    fn sync(&self) -> Result<(), StoreError> {
        let log = std::fs::File::open(self.path.with_file_name("db-wal"));
        log.and_then(|log| log.sync_all()).map_err(StoreError::other)
    }

    fn pairs(&self, range: &KeyRange) -> Result<Pairs, StoreError> {
        let db = self.reader()?;
        let pairs = node_pairs(&db, range).map_err(StoreError::other)?.into_iter().map(Ok);
        if !range.contains(b"sum") {
            return Ok(Box::new(pairs));
        }

        // Commands wait for this call, so the tables are read only when the iterator gets there.
        let sum = std::iter::once_with(move || checksum(&db).map_err(StoreError::other));
        Ok(Box::new(pairs.chain(sum)))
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
        "/execute" => node.blocking().write(body)?,
        "/query" => {
            let db = node.blocking().read(ReadLevel::Linearizable, Sqlite::reader)??;
            run(&db, &body).map_err(|error| error.to_string())
        }
        _ => return Ok((404, "post to /execute or /query".to_owned())),
    };

    match reply {
        Ok(rows) => Ok((200, rows)),
        Err(error) => Ok((400, error)),
    }
}

fn serve(node: &Node<OnDisk<Sqlite>>, port: &Server) {
    for mut request in port.incoming_requests() {
        let node = node.clone();
        std::thread::spawn(move || {
            let answer = answer(&node, &mut request);
            let (status, text) = answer.unwrap_or_else(|error| (503, error.to_string()));
            request.respond(Response::from_string(text + "\n").with_status_code(status))
        });
    }
}

fn main() -> Result<(), Error> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let config = NodeConfig::from_args();
    let port = Server::http(config.client_address.as_ref().ok_or("give --clients")?)?;
    let node = Node::open_blocking(config)?;
    let handle = node.clone();
    std::thread::spawn(move || serve(&handle, &port));
    Err(node.blocking().failed().into())
}
