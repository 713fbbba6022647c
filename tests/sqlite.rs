//! The SQLite example as real processes, which are killed under load.

use std::io::Write;
use std::net::TcpStream;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use outrigger_testkit::{TIMEOUT, eventually};
use serde_json::{Value, json};

use crate::support::Group;

/// Returns the rows, or the fault of the statement; `None` if the request is in doubt.
fn post(address: &str, path: &str, request: &Value) -> Option<Result<Value, String>> {
    let mut stream = TcpStream::connect(address).ok()?;
    let body = request.to_string();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();

    let request = format!("POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).ok()?;
    let response = std::io::read_to_string(stream).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;

    match head.split(' ').nth(1)? {
        "200" => serde_json::from_str(body).ok().map(Ok),
        "400" => Some(Err(body.to_owned())),
        "503" => None,
        _ => panic!("the thread of the request has panicked: {head}"),
    }
}

/// Inserts rows and reads each through the next node, until nobody listens. Returns their number.
fn insert_rows(writer: usize, clients: &[String], acked: &Sender<()>) -> u64 {
    let mut clients = clients.iter().cycle().skip(writer);
    let mut ask = |path, request| {
        eventually("a node answers", || post(clients.next()?, path, &request)).unwrap()
    };
    let mut row = 0;

    loop {
        row += 1;
        ask("/execute", json!(["INSERT OR IGNORE INTO rows VALUES (?, ?)", writer, row]));
        let count = ask("/query", json!(["SELECT count(*) FROM rows WHERE writer = ?", writer]));
        assert_eq!(count, json!([[row]]), "writer {writer}");
        if acked.send(()).is_err() {
            return row;
        }
    }
}

#[test]
#[ignore = "slow"]
fn an_imported_database_loses_no_row_when_primaries_are_killed_and_lose_their_disks() {
    let existing = tempfile::tempdir().unwrap();
    let schema = "CREATE TABLE rows (writer, row, PRIMARY KEY (writer, row)) WITHOUT ROWID;
        CREATE TABLE total (n); INSERT INTO total (rowid, n) VALUES (7, 1000);
        CREATE TRIGGER count AFTER INSERT ON rows BEGIN UPDATE total SET n = n + 1; END";
    rusqlite::Connection::open(existing.path().join("db")).unwrap().execute_batch(schema).unwrap();
    // The log of an imported database has no beginning, so every empty node fetches the files.
    let mut group = Group::start(move |group, index| {
        let mut command = group.example("sqlite", index);
        command.arg("--import").arg(existing.path());
        command
    });
    let (sender, acked) = channel();
    let writers = [0, 1, 2].map(|writer| {
        let clients = group.clients.clone();
        let acked = sender.clone();
        thread::spawn(move || insert_rows(writer, &clients, &acked))
    });
    let wait_for_rows = || {
        acked.try_iter().count();
        for _ in 0..20 {
            acked.recv_timeout(TIMEOUT).expect("no node serves");
        }
    };
    for loses_disk in [false, true] {
        wait_for_rows();
        let primary = group.settled_primary();
        group.kill(primary);
        wait_for_rows();
        if loses_disk {
            std::fs::remove_dir_all(group.data_dir(primary)).unwrap();
        }
        group.restart(primary);
    }
    group.settled_primary();
    drop(acked);
    let rows: u64 = writers.into_iter().map(|writer| writer.join().unwrap()).sum();

    for client in &group.clients {
        let ask = |path, sql| eventually("the node answers", || post(client, path, &json!([sql])));
        for wrong in [
            "UPDATE total SET n = random()",
            "INSERT OR ROLLBACK INTO rows VALUES (0, 1)",
            "INSERT INTO rows VALUES (0, 1)",
            "DELETE FROM _node",
            "DELETE FROM nowhere",
            "COMMIT",
        ] {
            ask("/execute", wrong).unwrap_err();
        }

        ask("/query", "DELETE FROM total").unwrap_err();
        assert_eq!(ask("/query", "SELECT rowid, n FROM total"), Ok(json!([[7, 1000 + rows]])));
    }
}
