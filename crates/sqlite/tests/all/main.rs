//! Tests of SQLite as the state of a node, through the interfaces that embedders use.
#![expect(clippy::unwrap_used, reason = "these are tests")]

mod imports;
mod migrations;
mod refusals;
mod restarts;
mod retention;

use std::path::Path;
use std::time::Duration;

use outrigger_node::{Node, NodeConfig, NodeRole};
use outrigger_replica::ReadLevel;
use outrigger_sqlite::{Migration, Refusal, Sqlite, SqliteStateMachine};
use outrigger_testkit::{LoopbackNetwork, eventually};
use rusqlite::Connection;
use rusqlite::types::Value;
use tempfile::TempDir;

/// The migrations of one release of a program.
trait Release: 'static {
    const MIGRATIONS: &'static [Migration];
}

/// A program whose commands are SQL. The reply is the first value of the last statement.
struct Statements<R>(R);

impl<R: Release> SqliteStateMachine for Statements<R> {
    type Command = Vec<String>;
    type Reply = String;

    const MIGRATIONS: &'static [Migration] = R::MIGRATIONS;

    fn apply(db: &Connection, statements: Vec<String>) -> rusqlite::Result<String> {
        let mut reply = String::new();
        for statement in &statements {
            reply = match statement.strip_prefix("ignoring errors: ") {
                Some(statement) => query(db, statement).unwrap_or_default(),
                None => query(db, statement)?,
            };
        }
        Ok(reply)
    }

    fn is_refusal(reply: &String) -> bool {
        reply == "refused"
    }

    fn imported_schema_version(db: &Connection) -> rusqlite::Result<u32> {
        db.query_row("PRAGMA user_version", [], |row| row.get(0))
    }
}

type TestNode<R> = Node<Sqlite<Statements<R>>>;

/// Returns the first column of all rows, with commas between them.
fn query(db: &Connection, sql: &str) -> rusqlite::Result<String> {
    let text = |value| match value {
        Value::Text(text) => text,
        Value::Integer(number) => number.to_string(),
        other => format!("{other:?}"),
    };
    let mut statement = db.prepare(sql)?;
    let values = statement.query_map([], |row| row.get(0).map(text))?;
    Ok(values.collect::<rusqlite::Result<Vec<_>>>()?.join(","))
}

fn command(sql: &str) -> Vec<String> {
    sql.split("; ").map(str::to_owned).collect()
}

fn write<R: Release>(node: &TestNode<R>, sql: &str) -> Result<String, Refusal> {
    node.blocking().write(command(sql)).unwrap()
}

fn read<R: Release>(node: &TestNode<R>, sql: &str) -> String {
    let read = node.blocking().read(ReadLevel::Linearizable, |db| db.read(|db| query(db, sql)));
    read.unwrap().unwrap()
}

fn wait_until_ready<R: Release>(node: &TestNode<R>) {
    eventually("the node is ready", || node.status().borrow().readiness.is_ready());
}

fn is_primary<R: Release>(node: &TestNode<R>) -> bool {
    node.status().borrow().role == NodeRole::Primary
}

/// The directories and the addresses of a group.
struct Site {
    dir: TempDir,
    peers: Vec<String>,
    _network: LoopbackNetwork,
}

impl Site {
    fn new(nodes: u8) -> Self {
        let network = LoopbackNetwork::reserve(nodes, &[7400]).unwrap();
        let peers = (0..nodes).map(|node| format!("{}:7400", network.address(node))).collect();
        Self { dir: tempfile::tempdir().unwrap(), peers, _network: network }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn config(&self, index: usize) -> NodeConfig {
        NodeConfig::new(self.path().join(index.to_string()), &self.peers[index], &self.peers)
            .with_takeover(Duration::from_secs(3))
            .with_write_timeout(Duration::from_secs(60))
    }

    fn open<R: Release>(&self, index: usize) -> TestNode<R> {
        Node::open_blocking(self.config(index)).unwrap()
    }

    fn bootstrap<R: Release>(&self) -> Vec<TestNode<R>> {
        let nodes = Vec::from_iter((0..self.peers.len()).map(|index| self.open(index)));
        nodes[0].blocking().init().unwrap();
        nodes
    }
}
