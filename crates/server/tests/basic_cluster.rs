//! Coordinator, primary and mirror as real processes: rows, errors, a failover, and the data on
//! disk.

use std::collections::BTreeMap;
use std::io::Write;

use serde_json::Value;

use crate::support;
use crate::support::{Cluster, Process, ask, config, instance_keys, run, wait_in_sync, wait_until};

/// Returns the records of a log by LSN: key, and CRC-32 of the value.
fn puts(dir: &str) -> BTreeMap<u64, (String, u32)> {
    use base64::Engine;
    use outrigger_kv::store::{Op, Write};
    let mut found = BTreeMap::new();
    for block in run(&["wal", "dump", dir, "--json", "--data"]).json() {
        for record in block["records"].as_array().unwrap() {
            let data = base64::prelude::BASE64_STANDARD.decode(record["data"].as_str().unwrap());
            let write = Write::decode(&data.unwrap().into()).unwrap();
            if let Op::Put { key, value } = write.op {
                let key = String::from_utf8(key.to_vec()).unwrap();
                found.insert(record["lsn"].as_u64().unwrap(), (key, crc32fast::hash(&value)));
            }
        }
    }
    found
}

/// Returns the rows of a stopped instance.
fn rows(dir: &str) -> BTreeMap<String, String> {
    let lines = run(&["store", "dump", dir, "--json"]).json();
    assert!(lines[0]["applied_lsn"].as_u64().unwrap() > 0);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    lines[1..].iter().map(|row| (text(&row["key"]), text(&row["value"]))).collect()
}

#[test]
fn every_acknowledged_row_is_in_both_logs() {
    let cluster = Cluster::start();
    let kv = |arguments: &[&str]| cluster.ask(&[&["kv"], arguments].concat());
    assert!(kv(&["put", "a", "1"]).ok().starts_with("committed: epoch 1, LSN "));
    assert_eq!(kv(&["get", "a"]).ok(), "1\n");
    kv(&["put", "b", "2"]).ok();
    assert_eq!(kv(&["scan", "--from", "b"]).ok(), "b\t2\n");
    assert_eq!(kv(&["scan", "--limit", "1"]).ok(), "a\t1\n");
    kv(&["delete", "a"]).ok();
    assert_eq!(kv(&["get", "a"]).code, Some(1));
    assert_eq!(kv(&["count"]).ok(), "1\n");

    let (file, acks) = (cluster.path("rows.csv"), cluster.path("acks"));
    // Most rows of `x` wait for an earlier one, and are written together.
    let repeated: String = (4..1000).map(|n| format!("x,{n}\n")).collect();
    std::fs::write(&file, format!("id,name\nx,1\ny,2\n{repeated}x,3\n")).unwrap();
    let said = kv(&["load", &file, "--key", "id", "--ack-log", &acks]).ok();
    assert!(said.starts_with("999 of 999 rows committed"), "{said}");
    assert!(said.contains("997 with a key"), "{said}");
    assert_eq!(kv(&["get", "x"]).ok(), "{\"id\":\"x\",\"name\":\"3\"}\n", "the last one wins");
    let error = kv(&["load", &file, "--key", "nope"]).error(2);
    assert!(error.contains("no column \"nope\"") && error.contains("id, name"), "{error}");
    std::fs::write(&file, "id,name\nz,1\nw\n").unwrap();
    assert!(kv(&["load", &file, "--key", "id"]).error(2).contains("line 3"));
    assert_eq!(kv(&["get", "z"]).code, Some(1), "a malformed file stores nothing");
    std::fs::write(&file, "id,name\nw\nz,1\n").unwrap();
    let skipped = kv(&["load", &file, "--key", "id", "--skip-malformed"]);
    assert!(skipped.out.contains("line 2: column 2 (\"name\") is missing"), "{}", skipped.out);
    assert!(skipped.error(1).contains("1 malformed line"));
    assert_eq!(kv(&["get", "z"]).ok(), "{\"id\":\"z\",\"name\":\"1\"}\n");
    kv(&["delete", "z"]).ok();

    let state = cluster.ask(&["state", "--json"]).json();
    let replicas = state[0]["contents"][0]["copies"].as_array().unwrap();
    assert_eq!(replicas.iter().filter(|replica| replica["in_sync"] == true).count(), 2);
    assert!(cluster.ask(&["state"]).ok().contains("primary"));
    assert!(cluster.ask(&["promote", "--content", "0"]).error(2).contains("alive"));
    let running = run(&["store", "dump", &cluster.path("one")]).error(2);
    assert!(running.contains("in use by process"), "{running}");

    let Cluster { home, coordinator, primary, mirror } = cluster;
    let acks: Vec<Value> = std::fs::read_to_string(&acks)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(acks.len(), 999);
    for process in [primary, mirror, coordinator] {
        assert_eq!(process.stop(), Some(0));
    }
    for replica in ["one", "two"] {
        let dir = home.path().join(replica).display().to_string();
        let sound = run(&["wal", "verify", &dir, "--json"]).json();
        assert_eq!((&sound[0]["sound"], &sound[0]["clean"]), (&true.into(), &true.into()));
        let log = puts(&dir);
        for ack in &acks {
            let (key, crc32) = &log[&ack["lsn"].as_u64().unwrap()];
            assert_eq!(
                (ack["key"].as_str().unwrap(), &ack["value_crc32"]),
                (&**key, &(*crc32).into())
            );
            assert_eq!(ack["epoch"], 1);
        }
    }
    let stored = rows(&home.path().join("one").display().to_string());
    assert_eq!(stored.keys().collect::<Vec<_>>(), ["b", "x", "y"]);
    assert_eq!(stored["y"], "{\"id\":\"y\",\"name\":\"2\"}");
}

#[test]
fn a_failed_load_still_records_every_acknowledged_row() {
    // The file is valid when it is checked, and gets a bad line while its rows are being loaded.
    let cluster = Cluster::start();
    let (file, acks) = (cluster.path("rows.csv"), cluster.path("acks"));
    // Larger than the read-ahead, so that the end is only read when the last row is due.
    let pad = "x".repeat(128 << 10);
    let rows: String = (0..150).map(|n| format!("{n},{pad}\n")).collect();
    std::fs::write(&file, format!("id,pad\n{rows}")).unwrap();
    let kv = ["kv", "load", &file, "--key", "id", "--ack-log", &acks, "--rate", "20"];
    let load = cluster.begin(&kv);
    wait_until(|| std::fs::read_to_string(&acks).is_ok_and(|text| !text.is_empty()));
    let mut bad = std::fs::File::options().append(true).open(&file).unwrap();
    bad.write_all(b"no second field\n").unwrap();
    let error = load.end().error(2);
    assert!(error.contains("line 152: column 2"), "{error}");
    // Every row before the bad line is committed, and so is in the acknowledgement log.
    let acked = std::fs::read_to_string(&acks).unwrap().lines().count();
    let stored: usize = cluster.ask(&["kv", "count"]).ok().trim().parse().unwrap();
    assert_eq!((acked, stored), (150, 150));
}

#[test]
fn a_killed_primary_is_replaced_and_catches_up() {
    let cluster = Cluster::start();
    cluster.ask(&["kv", "put", "before", "1"]).ok();
    let Cluster { home, coordinator, primary, mirror } = cluster;
    primary.kill();
    // Without agents, an administrator has to promote the mirror.
    wait_until(|| ask(&coordinator, &["state"]).ok().contains("the primary is not connected"));
    // A coordinator that was just started does not know yet which instances are alive.
    wait_until(|| ask(&coordinator, &["promote", "--content", "0"]).code == Some(0));
    let kv = |arguments: &[&str]| ask(&coordinator, &[&["kv"], arguments].concat()).ok();
    assert!(kv(&["put", "after", "2"]).starts_with("committed: epoch 2"));
    assert_eq!(kv(&["get", "before"]), "1\n");
    // The command only waits, and says what for if that takes too long.
    let waited = ask(&coordinator, &["recover", "--timeout", "0.2"]).error(1);
    assert!(waited.contains("not in sync within 0.2 s"), "{waited}");
    // Started without --init, and on another port.
    let again = config(home.path(), "one", &instance_keys(&coordinator));
    let old = Process::start("instance", &again, false);
    wait_in_sync(&coordinator);
    kv(&["put", "both", "3"]);
    for process in [mirror, old, coordinator] {
        assert_eq!(process.stop(), Some(0));
    }
    let [one, two] =
        ["one", "two"].map(|replica| puts(home.path().join(replica).to_str().unwrap()));
    assert_eq!(one, two);
    assert_eq!(
        one.values().map(|(key, _)| key.as_str()).collect::<Vec<_>>(),
        ["before", "after", "both"]
    );
}

#[test]
fn a_store_failure_stops_the_instance() {
    // The store's folder is gone, so its memory cannot be written to disk once it has grown.
    let cluster = Cluster::start();
    std::fs::remove_dir_all(cluster.home.path().join("one/store")).unwrap();
    let pad = "x".repeat(200 << 10);
    let rows: String = (0..80).map(|n| format!("{n},{pad}\n")).collect();
    let file = cluster.path("rows.csv");
    std::fs::write(&file, format!("id,pad\n{rows}")).unwrap();
    // The instance may end before all rows are loaded.
    cluster.ask(&["kv", "load", &file, "--key", "id", "--timeout", "1"]);
    let Cluster { primary, .. } = cluster;
    assert_eq!(primary.wait_for_exit(), Some(2));
}

#[test]
fn a_load_keeps_the_order_of_equal_keys_and_ends_at_a_refused_row() {
    let cluster = Cluster::start();
    let file = cluster.path("rows.csv");
    let rows: String = (0..20_000).map(|n| format!("{},{n}\n", n % 10)).collect();
    std::fs::write(&file, format!("id,n\n{rows}")).unwrap();
    cluster.ask(&["kv", "load", &file, "--key", "id"]).ok();
    assert!(cluster.ask(&["kv", "get", "7"]).ok().contains("19997"));
    // The first row is too large for this log, and the second one waits for its place.
    std::fs::write(&file, format!("id,n\na,{}\nb,1\n", "x".repeat(300 << 10))).unwrap();
    let error = cluster.ask(&["kv", "load", &file, "--key", "id", "--in-flight", "1"]).error(1);
    assert!(error.contains("the load ended early"), "{error}");
}

#[test]
fn all_processes_killed_at_once_come_back_with_every_row() {
    let cluster = Cluster::start();
    cluster.ask(&["kv", "put", "a", "1"]).ok();
    let Cluster { home, coordinator, primary, mirror } = cluster;
    let port = coordinator.address.clone();
    for process in [coordinator, primary, mirror] {
        process.kill();
    }
    let path = config(home.path(), "c", "");
    let text = std::fs::read_to_string(&path).unwrap().replace("127.0.0.1:0", &port);
    std::fs::write(&path, text).unwrap();
    let coordinator = Process::start("coordinator", &path, false);
    let _one = Process::start("instance", &home.path().join("one.toml"), false);
    let _two = Process::start("instance", &home.path().join("two.toml"), false);
    assert_eq!(ask(&coordinator, &["kv", "get", "a", "--timeout", "60"]).ok(), "1\n");
    wait_in_sync(&coordinator);
}

#[test]
fn a_process_that_cannot_start_says_why_and_what_to_do() {
    let home = tempfile::tempdir().unwrap();
    let start = |verb: &str, path: &std::path::Path, init: bool| {
        let path = path.to_str().unwrap();
        let arguments: &[&str] = &[verb, "--config", path, "--init"];
        run(if init { arguments } else { &arguments[..3] })
    };
    let path = config(home.path(), "c", "");
    let error = start("coordinator", &path, false).error(2);
    assert!(error.contains("holds no instance") && error.contains("--init"), "{error}");
    std::fs::create_dir(home.path().join("c")).unwrap();
    let error = start("coordinator", &path, false).error(2);
    assert!(error.contains("holds no instance"), "an empty directory is a lost one: {error}");
    std::fs::write(home.path().join("c/mine"), "x").unwrap();
    assert!(start("coordinator", &path, true).error(2).contains("is not empty"));
    assert_eq!(std::fs::read(home.path().join("c/mine")).unwrap(), b"x");

    let typo = config(home.path(), "t", "lisen = \"x\"\n");
    let error = start("coordinator", &typo, true).error(2);
    assert!(error.contains("line 3: unknown key lisen; did you mean listen?"), "{error}");
    let error = start("instance", &home.path().join("none.toml"), true).error(2);
    assert!(error.contains("none.toml: cannot be read"), "{error}");

    let coordinator = Process::start("coordinator", &config(home.path(), "k", ""), true);
    let second = run(&["coordinator", "--config", home.path().join("k.toml").to_str().unwrap()]);
    assert!(second.error(2).contains("in use by process"));
    let taken = config(home.path(), "p", "");
    let text =
        std::fs::read_to_string(&taken).unwrap().replace("127.0.0.1:0", &coordinator.address);
    std::fs::write(&taken, text).unwrap();
    let error = start("coordinator", &taken, true).error(2);
    assert!(error.contains(&coordinator.address) && error.contains("listened on"), "{error}");
    assert!(!home.path().join("p").exists(), "nothing was made");
}

#[test]
fn an_unreachable_coordinator_is_an_error_within_the_timeout() {
    let nobody = ["--coordinator", "127.0.0.1:1", "--timeout", "0.3"];
    for verb in [&["state"][..], &["promote", "--content", "0"], &["recover"]] {
        let error = run(&[verb, &nobody].concat()).error(2);
        assert!(error.contains("127.0.0.1:1: the request to the coordinator failed"), "{error}");
    }
    let error = run(&[&["kv", "get", "a"][..], &nobody].concat()).error(2);
    assert!(error.contains("no primary answered"), "{error}");
}

#[test]
fn every_shard_can_be_read_directly_without_a_coordinator() {
    let home = tempfile::tempdir().unwrap();
    let coordinator = Process::start("coordinator", &config(home.path(), "c", ""), true);
    let instance = |name: &str, shard: u32| {
        let keys = format!("{}content = {shard}\n", instance_keys(&coordinator));
        Process::start("instance", &config(home.path(), name, &keys), true)
    };
    let primaries = [instance("zero", 0), instance("one", 1)];
    // The first shard held all rows; the second one gets its share when they move.
    wait_until(|| {
        let history = ask(&coordinator, &["catalog", "gp_configuration_history", "--json"]);
        history.out.contains("expansion ended: 512 buckets")
    });
    let file = home.path().join("rows.csv");
    let rows: String = (0..100).map(|n| format!("{n:03},{n}\n")).collect();
    std::fs::write(&file, format!("id,n\n{rows}")).unwrap();
    let acks = home.path().join("acks").display().to_string();
    let load = ["kv", "load", &file.display().to_string(), "--key", "id", "--ack-log", &acks];
    ask(&coordinator, &load).ok();
    assert_eq!(ask(&coordinator, &["kv", "count"]).ok(), "100\n");
    let scanned = ask(&coordinator, &["kv", "scan"]).ok();
    let keys: Vec<_> = scanned.lines().filter_map(|line| line.split('\t').next()).collect();
    assert_eq!(keys, (0..100).map(|n| format!("{n:03}")).collect::<Vec<_>>());
    // The acknowledgements say where each row is.
    let acks = std::fs::read_to_string(&acks).unwrap();
    let acks = acks.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut on = [Vec::new(), Vec::new()];
    for ack in acks {
        let shard = usize::try_from(ack["content"].as_u64().unwrap()).unwrap();
        on[shard].push(ack["key"].as_str().unwrap().to_owned());
    }
    coordinator.kill();
    for (shard, (keys, primary)) in on.iter().zip(&primaries).enumerate() {
        assert!(!keys.is_empty(), "content {shard} holds no row");
        let number = shard.to_string();
        let straight = ["--direct", "--content", &number, "--at", &primary.address];
        let count = run(&[&["kv", "count"][..], &straight].concat()).ok();
        assert_eq!(count.trim().parse(), Ok(keys.len()));
        run(&[&["kv", "get", &keys[0]][..], &straight].concat()).ok();
        run(&[&["kv", "put", &keys[0], "again"][..], &straight].concat()).ok();
    }
    let error = run(&["kv", "get", "000", "--content", "0"]);
    assert_eq!(error.code, Some(2), "a content is named with --direct alone: {}", error.err);
}

/// If a log line cannot be written because the disk is full, the thread that writes it must not
/// end.
#[test]
fn a_full_disk_for_log_lines_does_not_stop_the_process() {
    let home = tempfile::tempdir().unwrap();
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let config = home.path().join("agent.toml");
    let (dir, text) = (home.path().join("agent"), "log = \"debug\"\nlisten = ");
    std::fs::write(&config, format!("data_dir = {dir:?}\n{text}[\"{free}\"]\n")).unwrap();
    let nowhere = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut agent = std::process::Command::new(support::BINARY)
        .args(["agent", "--config", config.to_str().unwrap()])
        .stderr(nowhere)
        .spawn()
        .unwrap();
    wait_until(|| {
        assert_eq!(agent.try_wait().unwrap(), None, "it has ended");
        std::net::TcpStream::connect(free).is_ok()
    });
    agent.kill().unwrap();
    agent.wait().unwrap();
}
