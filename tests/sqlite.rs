//! The SQLite example: its store by itself, and as real processes that are killed under load.

#[path = "../examples/sqlite/database.rs"]
mod database;
#[path = "../examples/sqlite/frames.rs"]
mod frames;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use outrigger::{Engine, PrimaryGuard};
use outrigger_testkit::{TIMEOUT, eventually};
use serde_json::{Value, json};

use self::database::Database;
use crate::support::{Group, NODES, unused_addresses};

const AIRPORTS: &str = include_str!("../crates/server/data/airports.csv");
const WRITERS: usize = 3;

struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(address: &str) -> Option<Self> {
        let stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Some(Self(BufReader::new(stream)))
    }

    /// Returns `None` if the node is unavailable.
    fn ask(&mut self, request: &Value) -> Option<Value> {
        self.0.get_mut().write_all(format!("{request}\n").as_bytes()).ok()?;
        let mut line = String::new();
        self.0.read_line(&mut line).ok()?;

        let answer: Value = serde_json::from_str(&line).ok()?;
        answer["unavailable"].is_null().then_some(answer)
    }

    fn rows(&mut self, request: &Value) -> Option<Value> {
        let mut answer = self.ask(request)?;
        assert!(answer["error"].is_null(), "{request}: {answer}");
        Some(answer["rows"].take())
    }
}

/// Repeats `work` at one node after the other, until one has answered all of it.
fn on_any<T>(addresses: &[String], work: impl Fn(&mut Client) -> Option<T>) -> T {
    eventually("a node answers", || {
        addresses.iter().find_map(|address| work(&mut Client::connect(address)?))
    })
}

fn airports() -> Vec<Vec<&'static str>> {
    AIRPORTS.lines().skip(1).map(|line| line.split(',').collect()).collect()
}

/// Loads every third airport, and does so again for as long as somebody listens. Returns the
/// random ticket of each transaction that was acknowledged.
fn load(writer: usize, clients: &[String], acked: &Sender<()>) -> Vec<i64> {
    let airports: Vec<_> = airports().into_iter().skip(writer).step_by(WRITERS).collect();
    let chunks = airports.chunks(5);
    let mut tickets = Vec::new();

    for (chunk, reader) in chunks.clone().cycle().zip((0..NODES).cycle()) {
        let ticket = on_any(clients, |client| {
            client.rows(&json!(["BEGIN"]))?;
            for airport in chunk {
                let sql = "REPLACE INTO airports VALUES (?, ?, ?, ?, ?, ?, ?, ?)";
                client.rows(&json!([&[sql], &airport[..]].concat()))?;
            }

            let total = client.rows(&json!(["SELECT n FROM total"]))?[0][0].as_i64()?;
            client.rows(&json!(["UPDATE total SET n = ?", total + 1]))?;
            let drawn =
                client.rows(&json!(["INSERT INTO tickets VALUES (random()) RETURNING id"]))?;
            client.rows(&json!(["COMMIT"]))?;
            drawn[0][0].as_i64()
        });

        let readers = [&clients[reader..], clients].concat();
        let select = json!(["SELECT count(*) FROM tickets WHERE id = ?", ticket]);
        assert_eq!(on_any(&readers, |client| client.rows(&select)), json!([[1]]));

        tickets.push(ticket);
        if acked.send(()).is_err() && tickets.len() >= chunks.len() {
            break;
        }
    }
    tickets
}

#[test]
fn the_sqlite_store_keeps_the_wal_rule() {
    let execute = |guard: &PrimaryGuard<Engine<Database>>, number| {
        let database = guard.store()?;
        let mut writer = database.writer()?;
        writer.connection.execute(&format!("CREATE TABLE t{number} AS SELECT random()"), [])?;
        writer.log(guard).map(drop)
    };
    let observe = |database: &Database| -> String {
        let sql = "SELECT group_concat(name) FROM sqlite_schema";
        database.read(|reader| reader.query_row(sql, [], |row| row.get(0))).unwrap().unwrap()
    };

    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::new(Database::open);
    outrigger::store::check_engine(&engine, dir.path(), &unused_addresses(), execute, observe)
        .unwrap();
}

#[test]
#[ignore = "slow"]
fn sqlite_loses_no_transaction_when_primaries_are_killed_paused_and_lose_their_disks() {
    let existing = tempfile::tempdir().unwrap();
    let schema = "CREATE TABLE airports (faa PRIMARY KEY, name, lat, lon, alt, tz, dst, tzone);
        CREATE TABLE tickets (id INTEGER PRIMARY KEY);
        CREATE TABLE total (n); INSERT INTO total VALUES (1000)";
    rusqlite::Connection::open(existing.path().join("db")).unwrap().execute_batch(schema).unwrap();

    // The log of an imported database has no beginning, so every empty node fetches the files.
    let mut group = Group::start(move |group, index| {
        let mut command = group.example("sqlite", index);
        command.arg("--import").arg(existing.path());
        command
    });
    let clients = group.clients.clone();
    let execute = |sql: &str| on_any(&clients, |client| client.rows(&json!([sql])));

    let (sender, acked) = channel();
    let writers: [_; WRITERS] = std::array::from_fn(|writer| {
        let clients = clients.clone();
        let acked = sender.clone();
        thread::spawn(move || load(writer, &clients, &acked))
    });
    let wait_for_commits = || {
        acked.try_iter().count();
        for _ in 0..20 {
            acked.recv_timeout(TIMEOUT).expect("no node serves");
        }
    };

    // This transaction is larger than any record of the log, and `VACUUM` then shrinks the file.
    execute("CREATE TABLE IF NOT EXISTS large AS SELECT randomblob(20000000)");
    execute("DROP TABLE IF EXISTS large");
    execute("VACUUM");

    for loses_disk in [false, true, false] {
        wait_for_commits();
        let primary = group.settled_primary();
        group.kill(primary);
        wait_for_commits();
        if loses_disk {
            std::fs::remove_dir_all(group.data_dir(primary)).unwrap();
        }
        group.restart(primary);
    }

    // A primary that resumes has transactions that its successor lacks, and has to discard them.
    let primary = group.settled_primary();
    let mut others = clients.to_vec();
    others.remove(primary);
    group.pause(primary);
    let index = json!(["CREATE INDEX IF NOT EXISTS by_name ON airports (name)"]);
    on_any(&others, |client| client.rows(&index));
    group.resume(primary);
    wait_for_commits();

    group.settled_primary();
    drop(acked);
    let tickets: Vec<_> = writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();

    let expected: BTreeMap<_, _> = airports().into_iter().map(|row| (row[0], row)).collect();
    let dump =
        ["SELECT * FROM sqlite_schema", "SELECT rowid, * FROM airports", "SELECT * FROM tickets"];
    for node in clients.chunks(1) {
        let rows = |sql: &str| on_any(node, |client| client.rows(&json!([sql])));
        assert_eq!(rows("PRAGMA integrity_check"), json!([["ok"]]));
        assert_eq!(dump.map(rows), dump.map(execute));
        assert_eq!(
            rows("SELECT * FROM airports ORDER BY faa"),
            json!(Vec::from_iter(expected.values()))
        );
        assert_eq!(rows("SELECT n - (SELECT count(*) FROM tickets) FROM total"), json!([[1000]]));

        let lost =
            format!("SELECT value FROM json_each('{tickets:?}') EXCEPT SELECT id FROM tickets");
        assert_eq!(rows(&lost), json!([]));

        for refused in ["PRAGMA wal_checkpoint", "ATTACH ':mem' || 'ory:' AS other"] {
            let answer = on_any(node, |client| client.ask(&json!([refused])));
            assert_eq!(answer["error"], "not authorized");
        }
    }
}
