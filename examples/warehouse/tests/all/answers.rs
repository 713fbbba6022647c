//! The warehouse gives the answer of one SQLite, or refuses.

use std::io::Write;
use std::process::Command;

use outrigger_cluster::{Locator, ShardId};
use outrigger_testkit::{Cluster, CommandResult, Process, TIMEOUT};
use outrigger_warehouse::{Error, Loaded, Warehouse, WriteError};
use serde_json::json;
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
    let tables = ["CREATE TABLE t (k INT, v INT CHECK (v >= 0))", "CREATE TABLE u (k, v)"];
    let (_cluster, warehouse) = prepare(&tables).await;
    let is_id_in_use = |error: Error| error.downcast::<WriteError>().unwrap().is_id_in_use();

    let bad = file("k,v", 3000, |k| format!("{k},{}", if k == 1500 { "-1" } else { "0" }));
    let mut progress = Vec::new();
    let failed = warehouse.load("id", "t", "k", bad.as_bytes(), |rows| progress.push(rows.added));
    assert!(!is_id_in_use(failed.await.unwrap_err()));
    let committed = usize::try_from(count(&warehouse, "t").await).unwrap();
    assert_eq!(progress, [1000, committed]);

    // The content that has failed would accept any rows under this id.
    let shifted = bad.replace("1500,-1\n", "");
    assert!(is_id_in_use(load(&warehouse, "id", "t", &shifted).await.unwrap_err()));
    assert_eq!(count(&warehouse, "t").await, committed as u64);

    let corrected = bad.replace("-1", "0");
    let loaded = load(&warehouse, "id", "t", &corrected).await.unwrap();
    assert_eq!(loaded, Loaded { added: 3000 - committed, skipped: committed });

    assert!(is_id_in_use(load(&warehouse, "id", "t", &shifted).await.unwrap_err()));
    assert!(is_id_in_use(load(&warehouse, "id", "u", &corrected).await.unwrap_err()));
    assert_eq!(count(&warehouse, "t").await, 3000);
}

#[tokio::test]
#[ignore = "slow"]
async fn keys_that_sqlite_takes_for_equal_are_in_the_same_content() {
    let tables = ["CREATE TABLE numbers (k INTEGER)", "CREATE TABLE names (k TEXT COLLATE NOCASE)"];
    let (_cluster, warehouse) = prepare(&tables).await;
    for (table, spellings) in
        [("numbers", &["#", "#.0", "00#", " +#e0"][..]), ("names", &["key#", "KEY#"])]
    {
        for spelling in spellings {
            let csv = file("k", 100, |k| spelling.replace('#', &k.to_string()));
            load(&warehouse, spelling, table, &csv).await.unwrap();
        }
        assert_eq!(count(&warehouse, &format!("(SELECT DISTINCT k FROM {table})")).await, 100);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_file_that_would_lose_rows_or_columns_is_refused() {
    let (_cluster, warehouse) = prepare(&["CREATE TABLE t (k, v, `w,`)"]).await;
    for (csv, reason) in [
        ("k,v\n1,\"12 inch\n2,x\n", "line 2: column 2 (\"v\") has a quote"),
        ("k,v\n0,x\n1,\"12 inch\n2,\"14 inch\n", "line 3: column 2 (\"v\") has a quote"),
        ("k,v\n1,x\n,\n", "line 3: has nothing but commas"),
        ("k;v\n1;x\n", "the columns are k;v"),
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
    let (cluster, warehouse) = prepare(&["CREATE TABLE t (k)"]).await;
    for content in 0..2 {
        warehouse.run(ShardId(content), "INSERT INTO t VALUES (1)").await.unwrap();
    }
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

#[tokio::test]
async fn what_a_query_prints_loads_back_as_the_same_rows() {
    let columns = "(k TEXT, amount INT, share REAL, day DATE, icon BLOB)";
    let tables = ["t", "empty", "na"].map(|name| format!("CREATE TABLE {name} {columns}"));
    let (cluster, warehouse) = prepare(&tables.each_ref().map(String::as_str)).await;
    let csv = "k,amount,share,day,icon\n\
               a,10,0.30000000000000004,2026-03-01,\\x89504e47\n\
               ,,-Inf,\"\",text\n\
               NA,20,,,\\x\n";
    load(&warehouse, "id", "t", csv).await.unwrap();

    let all = warehouse.query("SELECT * FROM t").await.unwrap();
    let summary = "SELECT count(k), count(amount), avg(amount), count(day), min(share) < -1e308,
                          max(icon) FROM results";
    let expected = json!([[2, 2, 15.0, 2, 1, b"\x89PNG"]]);
    assert_eq!(json!(all.combine(summary).unwrap().rows), expected);

    for (table, marker) in [("empty", ""), ("na", "NA")] {
        let printed = cluster.run(&["query", "SELECT * FROM t", "--null", marker]).await.unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, printed).unwrap();
        let path = file.path().to_str().unwrap();
        cluster.run(&["load", table, path, "--key", "k", "--null", marker]).await.unwrap();
        assert_eq!(warehouse.query(&format!("SELECT * FROM {table}")).await.unwrap(), all);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn text_in_a_number_column_is_refused_with_its_line_before_any_row_is_loaded() {
    let (cluster, warehouse) = prepare(&["CREATE TABLE t (k BIGINT, v DECIMAL(8, 2))"]).await;
    let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();

    let fields = ["\"1,250.50\"", "$40", "NA", "NaN", "\"\"", "0x10", "5%", "1 000", "1\u{A0}"];
    for last in fields.map(|field| format!("1,{field}")).iter().chain([&format!("{},1", u64::MAX)])
    {
        std::fs::write(&path, file("k,v", 1500, |k| format!("{k}, 1.5e3")) + last).unwrap();
        let refused =
            run(&mut cluster.command(&["load", "t", path.to_str().unwrap(), "--key", "k"]));
        assert!(refused.err.contains("line 1502: column"), "{last}: {}", refused.err);
    }
    assert_eq!(count(&warehouse, "t").await, 0);
}

#[tokio::test]
async fn a_table_keeps_its_key_and_what_would_break_it_is_refused() {
    let (_cluster, warehouse) = prepare(&[
        "CREATE TABLE old (k INTEGER PRIMARY KEY, v)",
        "CREATE TABLE never_loaded (k, v)",
        "CREATE TABLE emails (k, v UNIQUE)",
        "CREATE TABLE source (k, v)",
        "CREATE TRIGGER copy AFTER INSERT ON source BEGIN INSERT INTO emails VALUES (1, new.v); END",
    ])
    .await;
    let execute = async |sql| warehouse.execute(sql, sql).await;
    let rows = file("k,v", 50, |k| format!("{k},v{k}"));
    load(&warehouse, "first", "old", &rows).await.unwrap();

    for sql in [
        "DROP TRIGGER IF EXISTS missing",
        "CREATE TABLE swapped AS SELECT v AS k, k AS v FROM old",
        "CREATE TABLE copied AS SELECT * FROM old",
        "ALTER TABLE old RENAME TO t",
        "CREATE TABLE old (k, v)",
        "CREATE UNIQUE INDEX both ON t (v, k)",
        "CREATE UNIQUE INDEX early ON old (v)",
        "UPDATE t SET v = upper(v)",
        "CREATE VIRTUAL TABLE search USING fts5(v)",
        "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
        "INSERT INTO search SELECT v FROM t",
    ] {
        execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
    }
    load(&warehouse, "copied", "copied", &rows).await.unwrap();
    warehouse.load("old", "old", "v", rows.as_bytes(), |_| {}).await.unwrap();

    let endless = "WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n)
                   INSERT INTO never_loaded SELECT k, k FROM n";
    for (sql, reason) in [
        ("INSERT INTO t VALUES (100, 'x')", "only `load`"),
        ("REPLACE INTO copied SELECT * FROM swapped", "only `load`"),
        ("INSERT INTO emails SELECT * FROM t", "only `load`"),
        ("/* one */ insert into never_loaded values (1, 2)", "the same rows"),
        ("INSERT INTO never_loaded SELECT count(*), 0 FROM t", "the same rows"),
        ("CREATE TABLE one AS SELECT 1", "the same rows"),
        (endless, "even on empty tables"),
        ("UPDATE t SET k = k + 100", "is the distribution key"),
        ("UPDATE t SET rowid = rowid + 100", "is the distribution key"),
        ("CREATE UNIQUE INDEX by_v ON t (v)", "lacks the distribution key"),
        ("CREATE UNIQUE INDEX by_k ON swapped (k)", "no distribution key"),
        ("DROP INDEX warehouse_key_copied", "records the key"),
        ("ALTER TABLE copied DROP COLUMN k", "committed on no content"),
    ] {
        let error = execute(sql).await.expect_err(sql).to_string();
        assert!(error.contains(reason), "{sql}: {error}");
    }

    for (table, key, reason) in [
        ("T", "v", "is distributed by \"k\""),
        ("emails", "k", "lacks the distribution key"),
        ("swapped", "k", "are not distributed by"),
        ("source", "k", "only `load` can add rows to \"emails\""),
    ] {
        let loaded = warehouse.load("second", table, key, rows.as_bytes(), |_| {}).await;
        let error = loaded.expect_err(table).to_string();
        assert!(error.contains(reason), "{table}: {error}");
    }
    assert_eq!(count(&warehouse, "t JOIN copied USING (k)").await, 100);
}

#[tokio::test]
async fn a_field_that_sqlite_would_change_or_misread_is_refused() {
    let (_cluster, warehouse) = prepare(&[
        "CREATE TABLE t (k INTEGER PRIMARY KEY, n INT, id UUID, price DECIMAL, is_paid BOOLEAN)",
        "CREATE TABLE copied AS SELECT * FROM t",
    ])
    .await;
    for (table, csv) in [
        ("t", "k,n\n,1\n"),
        ("t", "k,n\n1,1.5\n"),
        ("t", "k,n\n1,inf\n"),
        ("t", "k,id\n1,00501\n"),
        ("t", "k,id\n1,12345678123456781234567812345678\n"),
        ("t", "k,is_paid\n1,maybe\n"),
        ("copied", "k,price\n1,NA\n"),
    ] {
        let error = load(&warehouse, csv, table, csv).await.expect_err(csv).to_string();
        assert!(error.starts_with("line 2: column"), "{error}");
    }

    load(&warehouse, "valid", "t", "k,id,is_paid\n1,501,t\n2,a-1,FALSE\n").await.unwrap();
    assert_eq!(count(&warehouse, "t WHERE is_paid AND id = '501'").await, 1);
}

/// Outside a `STRICT` table, `ANY` has numeric affinity, so `00501` was once stored as 501.
#[tokio::test]
async fn a_column_of_any_type_keeps_its_text_or_refuses_it() {
    let (_cluster, warehouse) = prepare(&[
        "CREATE TABLE flexible (k INT, v ANY)",
        "CREATE TABLE bytes (k INT, v BYTEA)",
        "CREATE TABLE exact (k INT, v ANY) STRICT",
        "CREATE TABLE untyped (k INT, v)",
    ])
    .await;
    let rows = |texts: &[&str]| file("k,v", texts.len(), |k| format!("{k},{}", texts[k]));
    let assert_kept = async |table: &str, texts: &[&str]| {
        load(&warehouse, table, table, &rows(texts)).await.unwrap();
        let found = warehouse.query(&format!("SELECT k, v FROM {table}")).await.unwrap();
        let mut printed = Vec::new();
        found
            .combine("SELECT * FROM results ORDER BY k")
            .unwrap()
            .write_csv(&mut printed, "")
            .unwrap();
        assert_eq!(String::from_utf8(printed).unwrap(), rows(texts));
    };

    let changing = ["00501", "1.50", "7.0", "1e3", "+1", "-0", " 5", "0.0000001"];
    for table in ["flexible", "bytes"] {
        for text in changing {
            let error = load(&warehouse, text, table, &rows(&[text])).await.expect_err(text);
            assert!(error.to_string().contains("SQLite would change into a number"), "{error}");
        }
        assert_kept(table, &["501", "-1.5", "a-1", "0x10", "inf"]).await;
    }

    // The table's name is not case-sensitive.
    assert_kept("EXACT", &changing).await;
    assert_kept("untyped", &changing).await;
}
