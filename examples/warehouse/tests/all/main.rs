//! The warehouse as real processes.
#![expect(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests")]

mod answers;
mod faults;

use std::path::Path;
use std::time::{Duration, Instant};

use outrigger_cluster::{Locator, ShardId};
use outrigger_testkit::{Cluster, ClusterSpec, Namespaces, TIMEOUT, eventually_async};
use outrigger_warehouse::{Demo, Warehouse, local_cluster};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const AIRPORTS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/server/data/airports.csv");

const ENDLESS: &str = "WITH c AS (VALUES (1) UNION ALL SELECT * FROM c) SELECT count(*) FROM c";

fn spec(keys: &str) -> ClusterSpec {
    local_cluster(env!("CARGO_BIN_EXE_warehouse").as_ref(), keys).unwrap()
}

async fn connect(cluster: &Cluster) -> Warehouse {
    let locator = Locator::new(&cluster.coordinators, None).unwrap().with_timeout(TIMEOUT);
    Warehouse::connect(&locator).await.unwrap()
}

/// Returns a cluster of two contents.
async fn small_cluster(namespaces: Option<Namespaces>) -> Cluster {
    let spec = ClusterSpec { hosts: 2, segments_per_host: 1, namespaces, ..spec(Demo::SETTINGS) };
    let mut cluster = Cluster::plan(spec).unwrap();
    cluster.create(&["init"]).await.unwrap();
    cluster
}

/// Returns once the server shows by a space that the statement is running.
async fn begin_endless_query(stream: &mut TcpStream) {
    stream.write_all(format!("{ENDLESS}\n").as_bytes()).await.unwrap();
    assert_eq!(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap(), b' ');
}

async fn assert_serves(warehouse: &Warehouse) {
    let answer = timeout(TIMEOUT, warehouse.query("SELECT 1")).await.unwrap();
    assert_eq!(answer.unwrap().rows.len(), 2);
}

async fn heal(cluster: &mut Cluster) {
    eventually_async("the agents and coordinators run", async || {
        cluster.start_agents()?;
        cluster.start_coordinators().await
    })
    .await;
    cluster.recover(TIMEOUT).await.unwrap();
}

/// Compares the replicas, stops the cluster, and has a plain SQLite check the files of each replica.
async fn check_replicas(cluster: &mut Cluster, table: &str, rows: usize) {
    heal(cluster).await;
    println!("{}", cluster.run(&["compare"]).await.unwrap());
    cluster.run(&["stop", "-a"]).await.unwrap();

    let mut stored = 0;
    for replica in cluster.shards().into_iter().flat_map(|shard| cluster.replicas(shard)) {
        let file = Path::new(&replica.location.data_dir).join("store/db");
        let database = rusqlite::Connection::open(&file).unwrap();
        let verdict = database.query_row("PRAGMA integrity_check", [], |row| row.get(0));
        assert_eq!(verdict, Ok("ok".to_owned()), "{}", file.display());

        let count = format!("SELECT count(*) FROM {table}");
        stored += database.query_row(&count, [], |row| row.get::<_, u32>(0)).unwrap() as usize;
    }
    assert_eq!(stored, 2 * rows);
}

async fn fail_over_and_restore(mirroring: &str) {
    let archive = tempfile::tempdir().unwrap();
    let url = format!("file://{}", archive.path().display());
    let keys = format!("{}\nmirroring = {mirroring:?}", Demo::SETTINGS);
    let mut cluster = Cluster::plan(spec(&format!("{keys}\narchive = {url:?}"))).unwrap();

    let demo = Demo { file: Some(AIRPORTS.into()), key: "faa".into(), group_by: "tzone".into() };
    demo.run(&mut cluster).await.unwrap();

    let all = "SELECT count(*), * FROM input GROUP BY faa ORDER BY faa";
    let before = connect(&cluster).await.query(all).await.unwrap();
    assert_eq!(before.rows.len(), 1458);
    let rows: u64 = before.rows.iter().map(|row| row[0].as_u64().unwrap()).sum();
    let rows = rows.try_into().unwrap();

    cluster.wait_archived(TIMEOUT).await.unwrap();
    check_replicas(&mut cluster, "input", rows).await;
    drop(cluster);

    let mut restored = Cluster::plan(spec(&keys)).unwrap();
    restored.create(&["backup", "restore", "--from", &url, "--to", "latest"]).await.unwrap();
    assert_eq!(connect(&restored).await.query(all).await.unwrap(), before);
    check_replicas(&mut restored, "input", rows).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_warehouse_with_group_mirrors_answers_like_one_sqlite_and_is_restored() {
    fail_over_and_restore("group").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_warehouse_with_spread_mirrors_answers_like_one_sqlite_and_is_restored() {
    fail_over_and_restore("spread").await;
}

#[tokio::test]
#[ignore = "needs network namespaces and nftables"]
async fn a_query_that_is_running_when_its_network_fails_ends_and_the_other_network_serves() {
    let namespaces = Namespaces::new(2).unwrap();
    let cluster = small_cluster(Some(namespaces)).await;
    let locator = Locator::new(&cluster.coordinators, None).unwrap().with_timeout(TIMEOUT);
    let warehouse = Warehouse::connect(&locator).await.unwrap();

    for network in 0..2 {
        let mut addresses = locator.primary(ShardId(0)).await.unwrap().addresses;
        assert_eq!(addresses.len(), 2);
        addresses.sort_by_key(|address| !Namespaces::is_on(network, address));
        let mut stream = eventually_async("a connection uses the network", async || {
            let stream = locator.connect(&addresses).await.unwrap();
            (stream.peer_addr().unwrap().to_string() == addresses[0]).then_some(stream)
        })
        .await;
        begin_endless_query(&mut stream).await;

        namespaces.drop_network(network).unwrap();
        timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.unwrap().unwrap_err();
        assert_serves(&warehouse).await;
        namespaces.restore().unwrap();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_statement_is_interrupted_when_its_client_or_its_epoch_has_gone() {
    let cluster = small_cluster(None).await;
    let locator = Locator::new(&cluster.coordinators, None).unwrap().with_timeout(TIMEOUT);
    let warehouse = Warehouse::connect(&locator).await.unwrap();
    cluster.recover(TIMEOUT).await.unwrap();
    let primary = locator.primary(ShardId(0)).await.unwrap();

    let mut stream = locator.connect(&primary.addresses).await.unwrap();
    begin_endless_query(&mut stream).await;
    drop(stream);
    assert_serves(&warehouse).await;

    // A client that has only closed its sending half still waits for its answer.
    let mut stream = locator.connect(&primary.addresses).await.unwrap();
    begin_endless_query(&mut stream).await;
    stream.shutdown().await.unwrap();
    let mut probes = [0; 4];
    stream.read_exact(&mut probes).await.unwrap();
    assert_eq!(&probes, b"    ");

    let switch_over = ["switchover", "--content", "0", "-a"];
    cluster.run(&switch_over).await.unwrap();
    let mut answer = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    assert!(answer.contains("unavailable"), "{answer}");

    eventually_async("the roles are switched back", async || cluster.run(&switch_over).await).await;
    assert_serves(&warehouse).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn surplus_locators_neither_displace_an_established_one_nor_count_as_refused() {
    const FULL: &str = "wait for routes already";

    let cluster = small_cluster(None).await;
    let locator = |connections| Locator::new(vec![&cluster.coordinators[0]; connections], None);
    let established = locator(1).unwrap();
    let routes = established.with_timeout(TIMEOUT).routes().await.unwrap();

    let _crowd = locator(300).unwrap();
    let error = eventually_async("the coordinator is full", async || {
        let surplus = locator(1).unwrap().with_timeout(Duration::from_millis(200));
        surplus.routes().await.err().filter(|error| error.to_string().contains(FULL))
    })
    .await;
    assert!(error.to_string().contains("no acting coordinator answers"), "{error}");

    // The error of a wait names each address that has no connection.
    let established = established.with_timeout(Duration::ZERO);
    for _ in 0..3 {
        let start = Instant::now();
        eventually_async("the routes are confirmed", async || {
            if let Err(error) = established.changed(&routes).await {
                assert!(!error.to_string().contains(FULL), "{error}");
            }
            start.elapsed() > established.routes_age().unwrap()
        })
        .await;
    }
}

#[tokio::test]
async fn a_load_that_is_repeated_with_its_id_adds_only_the_missing_batches() {
    let cluster = small_cluster(None).await;

    let execute = async |sql| cluster.run(&["execute", sql]).await.unwrap();
    execute("CREATE TABLE airports (faa, name, lat, lon, alt INTEGER, tz, dst, tzone)").await;
    execute(
        "CREATE TRIGGER obstacle BEFORE INSERT ON airports WHEN new.faa = 'SFO'
         BEGIN SELECT raise(FAIL, 'fog'); END",
    )
    .await;

    let load = ["load", "airports", AIRPORTS, "--key", "faa", "--id", "first"];
    assert!(cluster.run(&load).await.unwrap_err().to_string().contains("fog"));
    execute("DROP TRIGGER obstacle").await;
    cluster.run(&load).await.unwrap();
    cluster.run(&["query", "DELETE FROM airports"]).await.unwrap_err();

    let query = "SELECT count(*) AS n, max(alt) AS alt FROM airports";
    let combine = "SELECT sum(n), max(alt) FROM results";
    let printed = cluster.run(&["query", query, "--combine", combine]).await.unwrap();
    assert_eq!(printed, "sum(n),max(alt)\n1458,9078");
}

#[tokio::test]
async fn with_tls_only_a_client_with_a_certificate_gets_rows() {
    let dir = tempfile::tempdir().unwrap();
    let tls = Some(dir.path().join("tls"));
    let spec = ClusterSpec { hosts: 2, segments_per_host: 1, tls, ..spec(Demo::SETTINGS) };
    let mut cluster = Cluster::plan(spec).unwrap();
    cluster.create(&["init"]).await.unwrap();

    let certificate = dir.path().join("tls/operator-admin");
    let locator = Locator::new(&cluster.coordinators, Some(&certificate)).unwrap();
    let locator = locator.with_timeout(TIMEOUT);
    let warehouse = Warehouse::connect(&locator).await.unwrap();
    let answer = warehouse.run(ShardId(0), "SELECT 'private'").await.unwrap();
    assert_eq!(answer["rows"][0][0], "private");

    let primary = locator.primary(ShardId(0)).await.unwrap();
    let mut stranger = locator.connect(&primary.addresses).await.unwrap();
    stranger.write_all(b"SELECT 'private'\n").await.unwrap();
    let mut answer = Vec::new();
    stranger.read_to_end(&mut answer).await.ok();
    assert!(!String::from_utf8_lossy(&answer).contains("private"));
}
