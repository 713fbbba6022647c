//! A replicated SQLite server that ships pages. A client sends one statement on each line, and gets
//! a line of JSON back. README.md in this directory starts it.

mod database;
mod frames;

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

use outrigger::{Engine, Node, NodeConfig, PrimaryGuard, ReadLevel};
use rusqlite::types::ValueRef::{Blob, Integer, Null, Real, Text};
use rusqlite::{Connection, Row, params_from_iter, types::Value};
use serde_json::{Value as Json, json};

use self::database::{Database, Error};

/// A transaction whose client is silent for this long is rolled back, because all others wait.
const IDLE_LIMIT: Duration = Duration::from_secs(10);

#[expect(clippy::print_stderr, reason = "an error that `main` returns is printed with `Debug`")]
fn main() -> ExitCode {
    let Err(error) = run_server() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn run_server() -> Result<(), Error> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let config = NodeConfig::from_args();
    let port = TcpListener::bind(config.client_address.as_ref().ok_or("give --clients")?)?;
    let node = Node::open_with_blocking(config, Engine::new(Database::open))?;

    let handle = node.clone();
    std::thread::spawn(move || {
        for stream in port.incoming().flatten() {
            let node = handle.clone();
            std::thread::spawn(move || serve(&node, stream));
        }
    });
    Err(node.blocking().failed().into())
}

fn serve(node: &Node<Engine<Database>>, stream: TcpStream) -> Result<(), Error> {
    stream.set_write_timeout(Some(IDLE_LIMIT))?;
    let mut client = Client(BufReader::new(stream));
    loop {
        let request = client.receive(None)?;
        let answer = match node.try_primary() {
            Some(guard) => transact(&guard, &request, &mut client),
            None => read_on_mirror(node, &request),
        };

        match answer {
            Ok(answer) => client.send(&answer)?,
            // The connection closes, so that no later statement runs outside of its transaction.
            Err(error) => {
                let primary = node.status().borrow().primary_client_address.clone();
                return client.send(&json!({"unavailable": error.to_string(), "primary": primary}));
            }
        }
    }
}

/// Runs a statement, and the client's next ones for as long as a transaction is open. Returns the
/// answer to the last one.
fn transact(
    guard: &PrimaryGuard<Engine<Database>>,
    request: &str,
    client: &mut Client,
) -> Result<Json, Error> {
    let database = guard.store()?;
    let mut writer = database.writer()?;

    let mut answer = run(&writer.connection, request);
    while !writer.connection.is_autocommit() {
        match next_statement(guard, client, &answer) {
            Ok(request) => answer = run(&writer.connection, &request),
            Err(error) => {
                writer.connection.execute_batch("ROLLBACK")?;
                return Err(error);
            }
        }
    }
    let commit = writer.log(guard)?;

    // The next transactions run while this one waits, so that they share its sync.
    drop(writer);
    drop(database);
    match commit {
        Some(commit) if commit.wait().is_committed() => {}
        Some(_) => return Err("the primary has changed; the transaction may be committed".into()),
        None => guard.blocking().confirm_read()?,
    }
    Ok(answer)
}

fn next_statement(
    guard: &PrimaryGuard<Engine<Database>>,
    client: &mut Client,
    answer: &Json,
) -> Result<String, Error> {
    // Rows and errors may reveal earlier transactions, so those have to be committed first.
    if *answer != json!({}) {
        guard.blocking().confirm_read()?;
    }

    // After the end of its epoch, a transaction must not keep the store from being reopened.
    guard.store()?;
    client.send(answer)?;
    client.receive(Some(IDLE_LIMIT))
}

fn read_on_mirror(node: &Node<Engine<Database>>, request: &str) -> Result<Json, Error> {
    let query = |connection: &Connection| {
        let rows = execute(connection, request);
        let error = rows.as_ref().err().and_then(|error| error.downcast_ref());
        let code = error.and_then(rusqlite::Error::sqlite_error_code);
        if code == Some(rusqlite::ErrorCode::ReadOnly) || !connection.is_autocommit() {
            return Err("only the primary runs writes and transactions".into());
        }
        Ok(to_answer(rows))
    };
    node.blocking().read(ReadLevel::Linearizable, |database| database.read(query))??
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
    to_answer(execute(connection, request))
}

fn to_answer(rows: Result<Option<Json>, Error>) -> Json {
    match rows {
        Ok(Some(rows)) => json!({"rows": rows}),
        Ok(None) => json!({}),
        Err(error) => json!({"error": error.to_string()}),
    }
}

/// Runs a statement, or a JSON array of one and its parameters. Returns the rows of a query.
fn execute(connection: &Connection, request: &str) -> Result<Option<Json>, Error> {
    let request: Vec<Json> = if request.starts_with('[') {
        serde_json::from_str(request)?
    } else {
        vec![json!(request)]
    };
    let sql = request.first().and_then(Json::as_str).ok_or("the SQL is missing")?;

    let mut statement = connection.prepare(sql)?;
    let is_query = statement.column_count() > 0;
    let parameters = params_from_iter(request[1..].iter().map(to_sql));
    let rows = statement.query_map(parameters, cells)?.collect::<Result<Json, _>>()?;
    Ok(is_query.then_some(rows))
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
