//! User names in a replicated SQLite database. Each line from a client is a request.
//!
//! README.md in this directory starts three nodes.

use std::process::ExitCode;

use outrigger::sqlite::rusqlite::{Connection, Result};
use outrigger::sqlite::{Migration, Sqlite, SqliteStateMachine};
use outrigger::{Node, NodeConfig, ReadLevel, check_same_user};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[derive(serde::Serialize, serde::Deserialize)]
enum Command {
    Add { name: String },
    Remove { name: String },
}

struct Users;

impl SqliteStateMachine for Users {
    type Command = Command;
    /// The id of the user.
    type Reply = i64;

    const MIGRATIONS: &'static [Migration] = &[
        Migration::sql(
            "CREATE TABLE IF NOT EXISTS users (
                id INTEGER PRIMARY KEY,
                name TEXT NOT NULL UNIQUE,
                added TEXT DEFAULT CURRENT_TIMESTAMP
            )",
        ),
        Migration::index("CREATE INDEX IF NOT EXISTS users_by_time ON users (added)"),
    ];

    /// A name that is taken or unknown gives an error, which the writer gets as a refusal.
    fn apply(db: &Connection, command: Command) -> Result<i64> {
        let (sql, name) = match command {
            Command::Add { name } => ("INSERT INTO users (name) VALUES (?) RETURNING id", name),
            Command::Remove { name } => ("DELETE FROM users WHERE name = ? RETURNING id", name),
        };
        db.prepare_cached(sql)?.query_one([name], |row| row.get(0))
    }
}

fn names(db: &Connection) -> Result<Vec<String>> {
    let mut query = db.prepare_cached("SELECT name FROM users ORDER BY added, id")?;
    query.query_map([], |row| row.get(0))?.collect()
}

async fn answer(node: &Node<Sqlite<Users>>, request: &str) -> Result<String, Error> {
    let command = match request.split_once(' ') {
        Some(("add", name)) => Command::Add { name: name.to_owned() },
        Some(("remove", name)) => Command::Remove { name: name.to_owned() },
        None if request == "list" => {
            let names = node.spawn_read(ReadLevel::Linearizable, |db| db.read(names)).await??;
            return Ok(format!("{names:?}"));
        }
        _ => return Ok("give `add NAME`, `remove NAME` or `list`".to_owned()),
    };

    Ok(match node.write(command).await? {
        Ok(id) => format!("user {id}"),
        Err(refusal) => format!("refused: {refusal}"),
    })
}

/// An error closes the connection, so the client learns that its command is in doubt.
async fn serve(node: Node<Sqlite<Users>>, mut client: TcpStream) -> Result<(), Error> {
    // This protocol has no login.
    check_same_user(&client)?;

    let (input, mut output) = client.split();
    let mut input = BufReader::new(input);
    let mut line = String::new();

    // Half a line is no request, because its client has died.
    while input.read_line(&mut line).await? > 0 && line.ends_with('\n') {
        let answer = answer(&node, line.trim()).await?;
        output.write_all(format!("{answer}\n").as_bytes()).await?;
        line.clear();
    }
    Ok(())
}

async fn accept(node: Node<Sqlite<Users>>, port: TcpListener) {
    loop {
        match port.accept().await {
            Ok((client, _)) => drop(tokio::spawn(serve(node.clone(), client))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
    }
}

#[expect(clippy::print_stderr, reason = "an error that `main` returns is printed with `Debug`")]
fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

#[tokio::main(flavor = "current_thread")]
async fn run() -> Result<(), Error> {
    let config = NodeConfig::from_args();
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let port = TcpListener::bind(config.client_address.as_ref().ok_or("give --clients")?).await?;
    let node = Node::<Sqlite<Users>>::open(config).await?;
    tokio::spawn(accept(node.clone(), port));

    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        failure = node.failed() => return Err(failure.into()),
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    Ok(node.shutdown().await?)
}
