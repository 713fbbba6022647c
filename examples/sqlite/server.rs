//! The port for clients, in a group and in a cluster alike. A client sends one statement on each
//! line, and gets a line of JSON back.

use std::convert::Infallible;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use outrigger::{Engine, PrimaryGuard, ReadLevel, StateHandle, TcpOptions};
use rusqlite::ffi::{SQLITE_CONSTRAINT_COMMITHOOK, SQLITE_FULL, SQLITE_INTERRUPT, SQLITE_READONLY};
use rusqlite::types::ValueRef::{Blob, Integer, Null, Real, Text};
use rusqlite::{Connection, Row, params_from_iter, types::Value};
use serde_json::{Value as Json, json};

use super::database::{Database, Error};
use super::session::Session;

/// A transaction whose client is silent for this long is rolled back, because all others wait.
const IDLE_LIMIT: Duration = Duration::from_secs(10);
/// A client whose host answers no probe for this long has gone, and may be waiting on another network
/// for its own transaction to end.
const SILENCE_LIMIT: Duration = Duration::from_secs(4);

/// Serves each client on a thread. `primary_address` returns where to send a client that cannot be
/// served here.
pub(crate) fn serve(
    port: &TcpListener,
    state: &StateHandle<Engine<Database>>,
    primary_address: impl Fn() -> Option<String> + Sync,
) {
    let tcp =
        TcpOptions::default().with_keepalive(SILENCE_LIMIT / 4).with_user_timeout(SILENCE_LIMIT);
    let serve_client = |stream: TcpStream| {
        tcp.apply_to(&stream);
        stream.set_write_timeout(Some(IDLE_LIMIT))?;
        let mut client = Client(BufReader::new(stream));
        let Err(error) = answer_requests(state, &mut client);

        // The connection closes, so that no later statement runs outside of its transaction, or
        // without the settings of its session.
        client.send(&json!({"unavailable": error.to_string(), "primary": primary_address()}))
    };

    std::thread::scope(|scope| {
        for stream in port.incoming().flatten() {
            scope.spawn(|| serve_client(stream));
        }
    });
}

fn answer_requests(
    state: &StateHandle<Engine<Database>>,
    client: &mut Client,
) -> Result<Infallible, Error> {
    let mut request = client.receive(None)?;
    let guard = loop {
        match state.try_primary() {
            Some(guard) => break guard,
            None => client.send(&read_on_mirror(state, &request)?)?,
        }
        request = client.receive(None)?;
    };

    let mut session = Session::new(guard.clone());
    loop {
        let answer =
            session.transact(|connection| run_transaction(&guard, connection, &request, client))?;
        client.send(&answer?)?;
        request = client.receive(None)?;
    }
}

/// Runs a statement, and the client's next ones for as long as a transaction is open. Returns the
/// answer to the last one.
fn run_transaction(
    guard: &PrimaryGuard<Engine<Database>>,
    connection: &Connection,
    request: &str,
    client: &mut Client,
) -> Result<Json, Error> {
    let mut answer = run(connection, request);
    while !connection.is_autocommit() {
        // Rows and errors may reveal earlier transactions, so those have to be committed first.
        if answer != json!({}) {
            guard.blocking().confirm_read()?;
        }

        // After the end of its epoch, a transaction must not keep the store from being reopened.
        guard.store()?;
        client.send(&answer)?;
        answer = run(connection, &client.receive(Some(IDLE_LIMIT))?);
    }
    Ok(answer)
}

fn read_on_mirror(state: &StateHandle<Engine<Database>>, request: &str) -> Result<Json, Error> {
    let query = |connection: &Connection| {
        let answer = run(connection, request);
        if answer["code"] == SQLITE_READONLY || !connection.is_autocommit() {
            return Err("only the primary runs writes and transactions".into());
        }
        Ok(answer)
    };
    state.blocking().read(ReadLevel::Linearizable, |database| database.read(query))??
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn receive(&mut self, limit: Option<Duration>) -> Result<String, Error> {
        let mut line = String::new();
        self.0.get_ref().set_read_timeout(limit)?;
        self.0.read_line(&mut line)?;

        // Half of a statement may be a statement too, such as a `DELETE` without its `WHERE`.
        if line.ends_with('\n') { Ok(line) } else { Err("the connection has closed".into()) }
    }

    fn send(&mut self, answer: &Json) -> Result<(), Error> {
        Ok(self.0.get_mut().write_all(format!("{answer}\n").as_bytes())?)
    }
}

fn run(connection: &Connection, request: &str) -> Json {
    let error = match parse_and_execute(connection, request) {
        Ok(answer) => return answer,
        Err(error) => error,
    };

    let cause = error.downcast_ref().and_then(rusqlite::Error::sqlite_error);
    match cause.map(|cause| cause.extended_code) {
        Some(SQLITE_CONSTRAINT_COMMITHOOK) => {
            json!({"error": "rolled back, because the disk is full", "code": SQLITE_FULL})
        }
        Some(code @ SQLITE_INTERRUPT) => {
            json!({"error": "cancelled, because it held up the replay of a mirror", "code": code})
        }
        code => json!({"error": error.to_string(), "code": code}),
    }
}

/// Runs a statement, or a JSON array of one and its parameters.
fn parse_and_execute(connection: &Connection, request: &str) -> Result<Json, Error> {
    if !request.starts_with('[') {
        return execute(connection, request, &[]);
    }

    match serde_json::from_str::<Vec<Json>>(request)?.as_slice() {
        [Json::String(sql), parameters @ ..] => execute(connection, sql, parameters),
        _ => Err("the SQL is missing".into()),
    }
}

/// Returns the columns and rows of a query, and an empty object for any other statement.
pub(crate) fn execute(
    connection: &Connection,
    sql: &str,
    parameters: &[Json],
) -> Result<Json, Error> {
    let mut statement = connection.prepare(sql)?;
    let parameters = params_from_iter(parameters.iter().map(to_sql));
    let rows = statement.query_map(parameters, cells)?.collect::<Result<Json, _>>()?;

    let columns = statement.column_names();
    Ok(if columns.is_empty() { json!({}) } else { json!({"columns": columns, "rows": rows}) })
}

fn to_sql(parameter: &Json) -> Value {
    match parameter {
        Json::Null => Value::Null,
        Json::Number(number) => match number.as_i64() {
            Some(integer) => Value::Integer(integer),
            None => number.as_f64().into(),
        },
        Json::String(text) => Value::Text(text.clone()),
        // A blob has the same form as in a row.
        other => match serde_json::from_value(other.clone()) {
            Ok(bytes) => Value::Blob(bytes),
            Err(_) => Value::Text(other.to_string()),
        },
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
