//! The port for clients, in a group and in a cluster alike. A client sends one statement on each
//! line, and gets a line of JSON back.

use std::convert::Infallible;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use outrigger::{Engine, PrimaryGuard, ReadLevel, StateHandle, TcpOptions, check_same_user};
use rusqlite::ffi::{SQLITE_CONSTRAINT_COMMITHOOK, SQLITE_FULL, SQLITE_INTERRUPT, SQLITE_READONLY};
use rusqlite::types::ValueRef::{Blob, Integer, Null, Real, Text};
use rusqlite::{Connection, Row, params_from_iter, types::Value};
use serde_json::{Value as Json, json};
use socket2::Socket;

use super::database::{Database, Error, INTERRUPT_STEPS};
use super::session::Session;

/// A transaction whose client is silent for this long is rolled back, because all others wait.
const IDLE_LIMIT: Duration = Duration::from_secs(10);
/// A client whose host answers no probe for this long has gone, and may be waiting on another network
/// for its own transaction to end.
const SILENCE_LIMIT: Duration = Duration::from_secs(4);
/// How often a running statement checks that its client is still there.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts the clients of a port. This protocol has no login, so only `plaintext` admits other users
/// and hosts.
pub(crate) fn clients(
    port: &TcpListener,
    plaintext: bool,
) -> impl Iterator<Item = io::Result<Socket>> {
    let admit = move |stream: TcpStream| {
        if plaintext { Ok(stream) } else { check_same_user(&stream).map(|()| stream) }
    };
    let is_refusal = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;

    let checked = port.incoming().map(move |stream| stream.and_then(admit));
    let admitted = checked.filter(move |stream| !stream.as_ref().is_err_and(is_refusal));
    admitted.map(|stream| stream.inspect(watch_for_silence).map(Socket::from))
}

/// Makes a connection fail if the client's host has gone.
pub(crate) fn watch_for_silence(stream: &impl AsFd) {
    let tcp = TcpOptions::default().with_keepalive(SILENCE_LIMIT / 4);
    tcp.with_user_timeout(SILENCE_LIMIT).apply_to(stream);
}

/// Serves each client on a thread. `primary_address` returns where to send a client that cannot be
/// served here.
pub(crate) fn serve(
    clients: impl Iterator<Item = io::Result<Socket>>,
    state: &StateHandle<Engine<Database>>,
    primary_address: impl Fn() -> Option<String> + Sync,
) {
    let serve_client = |stream: Socket| {
        stream.set_write_timeout(Some(IDLE_LIMIT))?;

        let stream = Arc::new(stream);
        let mut client = Client { requests: BufReader::new(&*stream), stream: &stream };
        let Err(error) = answer_requests(state, &mut client);

        // The connection closes, so that no later statement runs outside of its transaction, or
        // without the settings of its session.
        client.send(&json!({"unavailable": error.to_string(), "primary": primary_address()}))
    };

    thread::scope(|scope| {
        for stream in clients {
            let started = stream.and_then(|stream| {
                thread::Builder::new().spawn_scoped(scope, || serve_client(stream))
            });

            // The process may be out of descriptors or threads until some clients have left.
            if let Err(error) = started {
                tracing::warn!(%error, "cannot accept a client; trying again");
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    });
}

fn answer_requests(
    state: &StateHandle<Engine<Database>>,
    client: &mut Client<'_>,
) -> Result<Infallible, Error> {
    let mut request = client.receive(None)?;
    let guard = loop {
        match state.try_primary() {
            Some(guard) => break guard,
            None => client.send(&read_on_mirror(state, &request, client)?)?,
        }
        request = client.receive(None)?;
    };

    let mut session = Session::new(guard.clone());
    loop {
        let answer = session.transact(|connection| {
            let interrupts = is_abandoned(client, Some(guard.clone()));
            connection.progress_handler(INTERRUPT_STEPS, Some(interrupts))?;
            let answer = run_transaction(&guard, connection, &request, client);

            // The store owns the connection, so a guard that stayed in it would keep the node open.
            connection.progress_handler(0, None::<fn() -> bool>)?;
            answer
        })?;
        client.send(&answer?)?;
        request = client.receive(None)?;
    }
}

/// Returns a check of whether the client has gone or the epoch has ended. A statement that went on
/// then would block all other clients, and keep a deposed primary from reopening its store.
fn is_abandoned(
    client: &Client<'_>,
    guard: Option<PrimaryGuard<Engine<Database>>>,
) -> impl FnMut() -> bool + Send + use<> {
    let stream = Arc::clone(client.stream);
    let mut probed_at = Instant::now();
    move || {
        if guard.as_ref().is_some_and(|guard| guard.store().is_err()) {
            return true;
        }
        if probed_at.elapsed() < PROBE_INTERVAL {
            return false;
        }

        // A read cannot tell a client that has gone from one that has only closed its sending half
        // and still waits. A write can, and JSON allows spaces before the answer.
        probed_at = Instant::now();
        (&*stream).write_all(b" ").is_err()
    }
}

/// Runs a statement, and the client's next ones for as long as a transaction is open. Returns the
/// answer to the last one.
fn run_transaction(
    guard: &PrimaryGuard<Engine<Database>>,
    connection: &Connection,
    request: &str,
    client: &mut Client<'_>,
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

fn read_on_mirror(
    state: &StateHandle<Engine<Database>>,
    request: &str,
    client: &Client<'_>,
) -> Result<Json, Error> {
    let query = |connection: &Connection| {
        let answer = run(connection, request);
        if answer["code"] == SQLITE_READONLY || !connection.is_autocommit() {
            return Err("only the primary runs writes and transactions".into());
        }
        Ok(answer)
    };

    // This node may become the primary while the read waits for a failover.
    let read =
        |database: &Database| database.read(is_abandoned(client, state.try_primary()), query);
    state.blocking().read(ReadLevel::Linearizable, read)??
}

struct Client<'a> {
    stream: &'a Arc<Socket>,
    requests: BufReader<&'a Socket>,
}

impl Client<'_> {
    fn receive(&mut self, limit: Option<Duration>) -> Result<String, Error> {
        let mut line = String::new();
        self.stream.set_read_timeout(limit)?;
        self.requests.read_line(&mut line)?;

        // Any web page can make a browser post to this port, and the body would run as SQL.
        if is_http_request(&line) {
            return Err("this port takes SQL, not HTTP".into());
        }

        // Half of a statement may be a statement too, such as a `DELETE` without its `WHERE`.
        if line.ends_with('\n') { Ok(line) } else { Err("the connection has closed".into()) }
    }

    fn send(&mut self, answer: &Json) -> Result<(), Error> {
        Ok(self.requests.get_mut().write_all(format!("{answer}\n").as_bytes())?)
    }
}

fn is_http_request(line: &str) -> bool {
    line.trim_end().splitn(3, ' ').nth(2).is_some_and(|version| version.starts_with("HTTP/"))
}

fn run(connection: &Connection, request: &str) -> Json {
    let error = match parse_and_execute(connection, request) {
        Ok(answer) => return answer,
        Err(error) => error,
    };

    let cause = error.downcast_ref().and_then(rusqlite::Error::sqlite_error);
    match cause.map(|cause| cause.extended_code.get()) {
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

    let columns: Vec<_> = statement.column_names().collect();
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
        // Infinities and blobs have the same form as in a row.
        other if other["real"] == "Inf" => Value::Real(f64::INFINITY),
        other if other["real"] == "-Inf" => Value::Real(f64::NEG_INFINITY),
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
        // JSON has no such numbers, and would turn them into null.
        Real(f64::INFINITY) => json!({"real": "Inf"}),
        Real(f64::NEG_INFINITY) => json!({"real": "-Inf"}),
        Real(number) => json!(number),
        Text(text) => json!(String::from_utf8_lossy(text)),
        Blob(bytes) => json!(bytes),
    };
    (0..row.as_ref().column_count()).map(|column| row.get_ref(column).map(cell)).collect()
}
