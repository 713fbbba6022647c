//! The warehouse gives the answer of one SQLite, or refuses.

use std::io::Write;
use std::process::Command;

use outrigger_cluster::{Locator, ShardId};
use outrigger_testkit::{Cluster, CommandResult, Process, TIMEOUT};
use outrigger_warehouse::{Error, Loaded, Warehouse, WriteError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::{connect, small_cluster};

/// Returns a warehouse in which these statements have run.
async fn prepare(statements: &[&str]) -> (Cluster, Warehouse) {
    let cluster = small_cluster(None).await;
    let warehouse = connect(&cluster).await;
    for sql in statements {
        warehouse.execute(sql, sql).await.unwrap();
    }
    (cluster, warehouse)
}

async fn load(warehouse: &Warehouse, id: &str, table: &str, csv: &str) -> Result<Loaded, Error> {
    warehouse.load(id, table, "k", csv.as_bytes(), |_| {}).await
}

async fn count(warehouse: &Warehouse, from: &str) -> u64 {
    let counts = warehouse.query(&format!("SELECT count(*) FROM {from}")).await.unwrap();
    counts.rows.iter().map(|row| row[0].as_u64().unwrap()).sum()
}

fn file(header: &str, rows: usize, line: impl Fn(usize) -> String) -> String {
    (0..rows).fold(format!("{header}\n"), |file, row| file + &line(row) + "\n")
}

fn run(command: &mut Command) -> CommandResult {
    Process::capture(command).unwrap().finish()
}

#[tokio::test]
#[ignore = "slow"]
async fn an_id_completes_its_own_load_and_is_refused_for_other_rows() {
    let tables = ["CREATE TABLE t (k INT, v INT) STRICT", "CREATE TABLE u (k, v)"];
    let (_cluster, warehouse) = prepare(&tables).await;
    let is_id_in_use = |error: Error| error.downcast::<WriteError>().unwrap().is_id_in_use();

    let bad = file("k,v", 3000, |k| format!("{k},{}", if k == 1500 { "NA" } else { "0" }));
    let mut progress = Vec::new();
    let failed = warehouse.load("id", "t", "k", bad.as_bytes(), |rows| progress.push(rows.added));
    assert!(!is_id_in_use(failed.await.unwrap_err()));
    let committed = usize::try_from(count(&warehouse, "t").await).unwrap();
    assert_eq!(progress, [1000, committed]);

    // The content that has failed would accept any rows under this id.
    let shifted = bad.replace("1500,NA\n", "");
    assert!(is_id_in_use(load(&warehouse, "id", "t", &shifted).await.unwrap_err()));
    assert_eq!(count(&warehouse, "t").await, committed as u64);

    let corrected = bad.replace("NA", "0");
    let loaded = load(&warehouse, "id", "t", &corrected).await.unwrap();
    assert_eq!(loaded, Loaded { added: 3000 - committed, skipped: committed });

    assert!(is_id_in_use(load(&warehouse, "id", "t", &shifted).await.unwrap_err()));
    assert!(is_id_in_use(load(&warehouse, "id", "u", &corrected).await.unwrap_err()));
    assert_eq!(count(&warehouse, "t").await, 3000);
}

#[tokio::test]
#[ignore = "slow"]
async fn keys_that_sqlite_takes_for_equal_are_in_the_same_content() {
    let (_cluster, warehouse) = prepare(&["CREATE TABLE t (k INTEGER COLLATE NOCASE)"]).await;
    let spellings = ["#", "#.0", "00#", " +#e0", "key#", "KEY#"];
    for spelling in spellings {
        let csv = file("k", 100, |k| spelling.replace('#', &k.to_string()));
        load(&warehouse, spelling, "t", &csv).await.unwrap();
    }
    assert_eq!(count(&warehouse, "(SELECT DISTINCT k FROM t)").await, 200);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_file_that_would_lose_rows_or_columns_is_refused() {
    let (_cluster, warehouse) = prepare(&["CREATE TABLE t (k, v, `w,`)"]).await;
    for (csv, reason) in [
        ("k,v\n1,\"12 inch\n2,x\n", "line 2 has a quote"),
        ("k,v\n0,x\n1,\"12 inch\n2,\"14 inch\n", "line 3 has a quote"),
        ("k,v,V\n1,first,second\n", "more than one column"),
    ] {
        let error = load(&warehouse, csv, "t", csv).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(count(&warehouse, "t").await, 0);

    let valid = "\u{feff}\"w,\",k,v\r\n,1,\"a \"\"b\"\",\nc\"\r\n\"\",2,12\" disk\n,3,\"end\"";
    assert_eq!(load(&warehouse, "valid", "t", valid).await.unwrap().added, 3);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_statement_that_fails_on_one_content_names_the_others_and_keeps_its_id() {
    let (cluster, warehouse) = prepare(&["CREATE TABLE t (k)"]).await;
    warehouse.run(ShardId(1), "INSERT INTO t VALUES (-1)").await.unwrap();

    let add = "ALTER TABLE t ADD COLUMN price CHECK (k > 0)";
    let error = run(&mut cluster.command(&["execute", add, "--id", "add"])).err;
    assert!(error.contains("committed on content 0; failed on content 1"), "{error}");
    assert!(error.contains("--id add"), "{error}");

    let error = run(&mut cluster.command(&["execute", "DELETE FROM missing"])).err;
    assert!(error.contains("committed on no content") && !error.contains("--id"), "{error}");

    warehouse.execute("add", "ALTER TABLE t ADD COLUMN tax").await.unwrap_err();
    assert_eq!(count(&warehouse, "sqlite_schema WHERE sql LIKE '%tax%'").await, 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_rows_of_a_table_that_differs_between_contents_are_refused_until_it_is_repaired() {
    let (_cluster, warehouse) = prepare(&[
        "CREATE TABLE s (k)",
        "CREATE TABLE t (k, price, tax)",
        "CREATE VIEW indirect AS SELECT * FROM s",
    ])
    .await;
    let execute = async |sql| warehouse.execute(sql, sql).await;
    let assert_refused = |error: Error| {
        assert!(error.to_string().contains("different definitions for \"s\""), "{error}");
    };

    let add = "ALTER TABLE s ADD COLUMN price";
    warehouse.run(ShardId(0), add).await.unwrap();
    assert_refused(warehouse.query("SELECT sum(\"price\") AS n FROM S").await.unwrap_err());
    assert_refused(warehouse.query("SELECT sum(\"price\") AS n FROM indirect").await.unwrap_err());

    execute("ALTER TABLE s ADD COLUMN tax").await.unwrap();
    warehouse.run(ShardId(1), add).await.unwrap();
    let copy = "INSERT INTO t SELECT * FROM s";
    for sql in [copy, "CREATE TABLE u AS SELECT * FROM s", "/* drop */ DELETE FROM s"] {
        assert_refused(execute(sql).await.unwrap_err());
    }
    assert_refused(load(&warehouse, "id", "s", "k\n1\n").await.unwrap_err());
    assert_eq!(count(&warehouse, "t").await, 0);

    execute("ALTER TABLE s DROP COLUMN price").await.unwrap();
    execute(add).await.unwrap();
    load(&warehouse, "id", "s", "k\n1\n").await.unwrap();
    execute(copy).await.unwrap();
    assert_eq!(count(&warehouse, "t").await, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_body_of_an_http_request_is_not_run_as_sql() {
    let (cluster, warehouse) = prepare(&["CREATE TABLE t AS SELECT 1"]).await;
    let locator = Locator::new(&cluster.coordinators, None).unwrap().with_timeout(TIMEOUT);
    let primary = locator.primary(ShardId(0)).await.unwrap();

    let mut page = locator.connect(&primary.addresses).await.unwrap();
    let post = b"POST / HTTP/1.1\r\nContent-Length: 14\r\n\r\nDELETE FROM t\n";
    page.write_all(post).await.unwrap();

    // The server may close the connection first.
    drop(page.shutdown().await);
    drop(timeout(TIMEOUT, page.read_to_end(&mut Vec::new())).await.unwrap());
    assert_eq!(count(&warehouse, "t").await, 2);
}

#[tokio::test]
#[ignore = "slow"]
async fn commands_use_the_saved_context_and_print_ids_counts_and_infinities() {
    let (cluster, _) = prepare(&["CREATE TABLE t (k REAL)"]).await;
    let ask = |words: &[&str]| run(cluster.command(words).env_remove("OUTRIGGER_COORDINATOR"));
    let mut csv = tempfile::NamedTempFile::new().unwrap();
    csv.write_all(b"k\n1e999\n-1e999\n").unwrap();
    let load = ["load", "t", csv.path().to_str().unwrap(), "--key", "k"];

    let first = ask(&load);
    let id = first.err.lines().next().unwrap().split_once("--id ").unwrap().1.to_owned();
    assert_eq!(first.out.trim(), "rows added: 2; skipped, because this id had loaded them: 0");
    let second = ask(&[&load[..], &["--id", &id]].concat());
    assert_eq!(second.out.trim(), "rows added: 0; skipped, because this id had loaded them: 2");

    let query = ["query", "SELECT k FROM t", "--combine", "SELECT k FROM results ORDER BY k"];
    assert_eq!(ask(&query).out.trim(), "k\n-Inf\nInf");

    for words in [&["--version"][..], &["help", "init"], &["help", "load"]] {
        assert_eq!(ask(words).code, Some(0), "{words:?}");
    }
}
