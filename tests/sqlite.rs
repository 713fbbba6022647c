//! The SQLite example: its store by itself, and as real processes that are killed under load.

#[path = "../examples/sqlite/database.rs"]
mod database;
#[path = "../examples/sqlite/frames.rs"]
mod frames;
#[path = "../examples/sqlite/session.rs"]
mod session;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use outrigger::store::{StateStore, StoreError};
use outrigger::wal::{Lsn, Record, RecordFlag};
use outrigger::{Engine, Node, NodeConfig, PrimaryGuard, ReadLevel};
use outrigger_testkit::{Process, TIMEOUT, eventually};
use rusqlite::{Connection, ErrorCode};
use rustix::process::Signal;
use serde_json::{Value, json};

use self::database::Database;
use self::session::Session;
use crate::support::{Group, NODES, example_path, unused_addresses};

const AIRPORTS: &str = include_str!("../crates/server/data/airports.csv");
const ENDLESS: &str = "WITH c AS (VALUES (1) UNION ALL SELECT * FROM c) SELECT count(*) FROM c";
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
        let sql = format!("CREATE TABLE t{number} AS SELECT random()");
        let (created, _) =
            Session::new(guard.clone()).execute(|writer| writer.execute_batch(&sql))?;
        Ok(created?)
    };
    let observe = |database: &Database| -> String {
        let sql = "SELECT group_concat(name) FROM sqlite_schema";
        database
            .read(|| false, |reader| reader.query_row(sql, [], |row| row.get(0)))
            .unwrap()
            .unwrap()
    };

    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::new(Database::open);
    outrigger::store::check_engine(&engine, dir.path(), &unused_addresses(), execute, observe)
        .unwrap();
}

type SqliteNode = Node<Engine<Database>>;

fn open_node(dir: &Path, address: &str, peers: &[String]) -> SqliteNode {
    let config = NodeConfig::new(dir.join(address), address, peers);
    let is_first_start = !config.data_dir.exists();
    let config =
        config.with_init(is_first_start).with_takeover(TIMEOUT).with_write_timeout(TIMEOUT);
    Node::open_with_blocking(config, Engine::new(Database::open)).unwrap()
}

fn session(node: &SqliteNode) -> Session {
    Session::new(node.blocking().primary().unwrap())
}

fn write(session: &mut Session, sql: &str) -> rusqlite::Result<()> {
    session.transact(|connection| connection.execute_batch(sql)).unwrap()
}

fn read<T>(node: &SqliteNode, look: impl FnOnce(&Database) -> T) -> T {
    node.blocking().read(ReadLevel::Linearizable, look).unwrap()
}

/// Returns the number of rows in the table `t`, after checking the whole database.
fn count(database: &Database) -> i64 {
    let sql = "SELECT count(*) FROM t HAVING (SELECT * FROM pragma_integrity_check) = 'ok'";
    database.read(|| false, |reader| reader.query_row(sql, [], |row| row.get(0))).unwrap().unwrap()
}

fn fingerprint(database: &Database) -> u64 {
    eventually("the store has a fingerprint", || database.fingerprint().unwrap()).run().unwrap()
}

const INSERT: &str = "CREATE TABLE IF NOT EXISTS t (v); INSERT INTO t VALUES (randomblob(100000))";

#[test]
fn clients_of_sqlite_share_neither_rowids_nor_pragmas() {
    let dir = tempfile::tempdir().unwrap();
    let peers = unused_addresses();
    let node = open_node(dir.path(), &peers[0], &peers[..1]);
    let mut first = session(&node);
    let mut second = session(&node);

    write(&mut first, INSERT).unwrap();
    write(&mut second, INSERT).unwrap();
    write(&mut second, "PRAGMA query_only = 1").unwrap();
    write(&mut second, "PRAGMA soft_heap_limit = 1").unwrap_err();

    assert_eq!(first.transact(|connection| connection.last_insert_rowid()).unwrap(), 1);
    write(&mut first, INSERT).unwrap();
    write(&mut second, INSERT).unwrap_err();
}

#[test]
fn a_sqlite_mirror_replays_and_takes_over_while_a_snapshot_reads_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let peers = unused_addresses();
    let [primary, mirror] = [0, 1].map(|index| open_node(dir.path(), &peers[index], &peers[..2]));
    let change = |node: &SqliteNode, sql: &str, rows: i64| {
        write(&mut session(node), sql).unwrap();
        assert_eq!(read(&mirror, count), rows);
        assert_eq!(read(&mirror, fingerprint), read(&primary, fingerprint));
    };

    change(&primary, INSERT, 1);
    let first = read(&mirror, fingerprint);
    let job = eventually("there is a job", || read(&mirror, Database::fingerprint).unwrap());
    change(&primary, "DELETE FROM t; VACUUM", 0);
    change(&primary, INSERT, 1);
    assert_eq!(job.run().unwrap(), first);
    assert_ne!(read(&mirror, fingerprint), first);

    change(&primary, INSERT, 2);
    let applied = read(&mirror, Database::applied);
    let snapshot = eventually("nothing else pins the file", || {
        Some(read(&mirror, Database::snapshot).unwrap()).filter(|snapshot| snapshot.at() >= applied)
    });
    change(&primary, INSERT, 3);
    eventually("the mirror takes over", || primary.blocking().switch_over(&peers[1]));
    change(&mirror, INSERT, 4);
    mirror.blocking().take_snapshot().unwrap();

    let copy = dir.path().join("copy");
    snapshot.write_to(&copy).unwrap();
    assert_eq!(count(&Database::open(&copy).unwrap()), 2);
    mirror.blocking().take_snapshot().unwrap();
    change(&mirror, INSERT, 5);
}

/// Returns a transaction that turns an empty database into one with a row in `t`.
fn first_record() -> Record {
    let file = tempfile::NamedTempFile::new().unwrap();
    Connection::open(&file).unwrap().execute_batch(INSERT).unwrap();

    let pages = std::fs::read(&file).unwrap();
    let count = u32::try_from(pages.len() / 4096).unwrap();

    let mut body = 4096_u32.to_be_bytes().to_vec();
    for (number, page) in (1_u32..).zip(pages.chunks(4096)) {
        let commit = if number == count { count } else { 0 };
        body.extend([&number.to_be_bytes()[..], &commit.to_be_bytes(), &[0; 16], page].concat());
    }
    Record { lsn: Lsn(1), end: Lsn(2), flag: RecordFlag::Record, body: body.into() }
}

#[test]
fn a_query_that_holds_up_the_replay_of_sqlite_is_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let database = Database::open(dir.path()).unwrap();

    let answer = thread::scope(|scope| {
        database.read(
            || false,
            |reader| {
                scope.spawn(|| database.apply(&[first_record()]).unwrap());
                reader.query_row(ENDLESS, [], |_| Ok(()))
            },
        )
    });
    let code = answer.unwrap().unwrap_err().sqlite_error_code();
    assert_eq!(code, Some(ErrorCode::OperationInterrupted));
    assert_eq!(count(&database), 1);
}

#[test]
#[ignore = "slow"]
fn sqlite_outlasts_a_lack_of_descriptors_and_shuts_down_on_sigterm_during_a_statement() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let [address, clients, _] = unused_addresses();
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -n 128 && exec "$0" "$@""#]).arg(example_path("sqlite"));
    command.arg("--dir").arg(dir.path().join("node")).arg("--init");
    command.args(["--address", &address, "--peers", &address, "--clients", &clients]);
    let mut node = Process::spawn(command.stderr(std::fs::File::create(&log).unwrap())).unwrap();

    let clients = [clients];
    let write = || on_any(&clients, |client| client.rows(&json!(["PRAGMA user_version = 1"])));
    write();

    let idle: Vec<_> = (0..128).map(|_| Client::connect(&clients[0]).unwrap()).collect();
    eventually("an accept fails", || {
        std::fs::read_to_string(&log).unwrap().contains("cannot accept a client")
    });
    drop(idle);
    write();

    let _running = eventually("a statement is running", || {
        let mut stream = Client::connect(&clients[0])?.0.into_inner();
        writeln!(stream, "{ENDLESS}").ok()?;
        let mut first = [0];
        stream.read_exact(&mut first).ok()?;
        (&first == b" ").then_some(stream)
    });
    node.signal(Signal::TERM);
    eventually("the node has exited", || !node.is_running());
    assert_eq!(node.finish().code, Some(0), "{}", std::fs::read_to_string(&log).unwrap());
}

struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=96m", "tmpfs"]).arg(dir.path());
        assert!(mount.status().unwrap().success());
        Self(dir)
    }

    /// Leaves only this much free, until the file is dropped.
    fn fill(&self, free_bytes: u64) -> std::fs::File {
        let mut file = tempfile::tempfile_in(&self.0).unwrap();
        while file.write_all(&[1; 1 << 16]).is_ok() {}
        file.set_len(file.metadata().unwrap().len() - free_bytes).unwrap();
        file
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(self.0.path()).status().unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_sqlite_primary_with_a_full_disk_refuses_writes_and_still_gives_snapshots() {
    let disk = SmallDisk::mount();
    let peers = unused_addresses();
    let node = open_node(disk.0.path(), &peers[0], &peers[..1]);
    let mut session = session(&node);
    write(&mut session, INSERT).unwrap();

    // On a full disk the log deletes a segment that it is still preparing, which frees space again.
    let next_segment = disk.0.path().join(&peers[0]).join("wal/0000000000000001.seg");
    eventually("the log's next segment is ready", || next_segment.exists());

    let ballast = disk.fill(0);
    eventually("a checkpoint fails", || node.blocking().take_snapshot().is_err());
    write(&mut session, INSERT).unwrap_err();
    ballast.set_len(0).unwrap();

    let ballast = disk.fill(8 << 20);
    write(&mut session, INSERT).unwrap_err();
    assert_eq!(read(&node, count), 1);

    let rest = disk.fill(0);
    node.blocking().read(ReadLevel::Local, Database::snapshot).unwrap().unwrap();
    rest.set_len(0).unwrap();
    ballast.set_len(0).unwrap();
    write(&mut session, INSERT).unwrap();
    assert_eq!(read(&node, count), 2);
}

#[test]
#[ignore = "needs root"]
fn a_sqlite_mirror_that_runs_out_of_room_during_a_snapshot_goes_on_afterwards() {
    let disk = SmallDisk::mount();
    let database = Database::open(disk.0.path()).unwrap();
    let run = [first_record()];

    let snapshot = database.snapshot().unwrap();
    let error = std::iter::repeat_with(|| database.apply(&run)).find_map(Result::err);
    assert!(matches!(error, Some(StoreError::DiskFull { .. })));

    drop(snapshot);
    database.apply(&run).unwrap();
    assert_eq!(count(&database), 1);
}

#[test]
#[ignore = "needs root"]
fn a_sqlite_mirror_with_a_full_disk_shows_nobody_half_a_transaction() {
    let disk = SmallDisk::mount();
    let database = Database::open(disk.0.path()).unwrap();
    let run = [first_record()];

    let ballast = disk.fill(16 << 10);
    assert!(matches!(database.apply(&run), Err(StoreError::DiskFull { .. })));
    database.read(|| false, |_| ()).unwrap_err();
    database.snapshot().unwrap_err();

    ballast.set_len(0).unwrap();
    database.apply(&run).unwrap();
    assert_eq!(count(&database), 1);
}

#[test]
#[ignore = "slow"]
fn sqlite_loses_no_transaction_when_primaries_are_killed_paused_and_lose_their_disks() {
    let existing = tempfile::tempdir().unwrap();
    let schema = "CREATE TABLE airports (faa PRIMARY KEY, name, lat, lon, alt, tz, dst, tzone);
        CREATE TABLE tickets (id INTEGER PRIMARY KEY);
        CREATE TABLE total (n); INSERT INTO total VALUES (1000)";
    Connection::open(existing.path().join("db")).unwrap().execute_batch(schema).unwrap();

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
