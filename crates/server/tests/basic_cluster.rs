//! A cluster of two hosts as real processes: rows, errors, and the data on disk.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::Command;

use outrigger_cluster::internals::INIT_VARIABLE;
use outrigger_testkit::{Process, eventually, is_alive};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::hosts::{Hosts, MIRROR, PATIENT, PRIMARY};
use crate::support::{BINARY, run};

/// The data directories of primary and mirror, by shard.
pub(crate) const REPLICAS: [[&str; 2]; 2] =
    [[PRIMARY, MIRROR], ["data/sdw2/primary/gpseg1", "data/sdw1/mirror/gpseg1"]];

/// Returns the records of a log by LSN: key, and CRC-32 of the value.
pub(crate) fn puts(cluster: &Hosts, dir: &str) -> BTreeMap<u64, (String, u32)> {
    use base64::Engine;
    use outrigger_kv::internals::{Op, Write};

    let mut found = BTreeMap::new();
    for block in cluster.ask(&format!("wal dump {dir} --json --data")).json() {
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

/// Returns the lines that `kv load --ack-log acks` has written for a shard.
fn acknowledged(cluster: &Hosts, shard: usize) -> Vec<Value> {
    let acks = cluster.shell("cat acks").json();
    acks.into_iter().filter(|ack| ack["content"] == shard).collect()
}

#[test]
#[ignore = "slow"]
fn every_acknowledged_row_is_in_both_logs() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    let kv = |line: &str| cluster.ask(&format!("kv {line}"));
    assert!(kv("put a 1").ok().starts_with("committed: epoch 1, LSN "));
    assert_eq!(kv("get a").ok(), "1\n");
    kv("put b 2").ok();
    assert_eq!(kv("scan --from b").ok(), "b\t2\n");
    assert_eq!(kv("scan --limit 1").ok(), "a\t1\n");
    kv("delete a").ok();
    assert_eq!(kv("get a").code, Some(1));
    assert_eq!(kv("count").ok(), "1\n");

    let file = cluster.path("rows.csv");
    // Most rows of `x` wait for an earlier one, and are written together.
    let repeated: String = (4..1000).map(|row| format!("x,{row}\n")).collect();
    std::fs::write(&file, format!("id,name\nx,1\ny,2\n{repeated}x,3\n")).unwrap();
    let output = kv("load rows.csv --key id --ack-log acks").ok();
    assert!(output.starts_with("999 of 999 rows committed"), "{output}");
    assert!(output.contains("997 with a duplicate key"), "{output}");
    assert_eq!(kv("get x").ok(), "{\"id\":\"x\",\"name\":\"3\"}\n", "the last one wins");
    let error = kv("load rows.csv --key nope").error(2);
    assert!(error.contains("no column \"nope\"") && error.contains("id, name"), "{error}");
    std::fs::write(&file, "id,name\nz,1\nw\n").unwrap();
    assert!(kv("load rows.csv --key id").error(2).contains("line 3"));
    assert_eq!(kv("get z").code, Some(1), "a malformed file stores nothing");
    std::fs::write(&file, "id,name\nw\nz,1\n").unwrap();
    let skipped = kv("load rows.csv --key id --skip-malformed");
    assert!(skipped.out.contains("line 2: column 2 (\"name\") is missing"), "{}", skipped.out);
    assert!(skipped.error(1).contains("1 malformed line"));
    assert_eq!(kv("get z").ok(), "{\"id\":\"z\",\"name\":\"1\"}\n");
    kv("delete z").ok();

    assert_eq!(cluster.in_sync(0), 2);
    cluster.expect_refusal("promote --content 0", "alive");
    cluster.expect_refusal(&format!("store dump {PRIMARY}"), "in use by process");

    cluster.ask("stop -a").ok();
    assert_eq!(cluster.shell("cat acks").json().len(), 999);
    let mut stored = BTreeMap::new();
    for (shard, dirs) in REPLICAS.into_iter().enumerate() {
        for dir in dirs {
            let sound = cluster.ask(&format!("wal verify {dir} --json")).json();
            assert_eq!((&sound[0]["sound"], &sound[0]["clean"]), (&true.into(), &true.into()));
            let log = puts(&cluster, dir);
            for ack in acknowledged(&cluster, shard) {
                let (key, crc32) = &log[&ack["lsn"].as_u64().unwrap()];
                assert_eq!((&ack["key"], &ack["value_crc32"]), (&(**key).into(), &(*crc32).into()));
                assert_eq!(ack["epoch"], 1);
            }
        }

        stored.append(&mut cluster.stored_rows(dirs[0]));
    }
    assert_eq!(stored.keys().collect::<Vec<_>>(), ["b", "x", "y"]);
    assert_eq!(stored["y"], "{\"id\":\"y\",\"name\":\"2\"}");
}

#[test]
#[ignore = "slow"]
fn a_failed_load_still_records_every_acknowledged_row() {
    // The file is valid when it is checked, and gets a bad line while its rows are being loaded.
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    let file = cluster.path("rows.csv");
    let acks = cluster.path("acks");

    // Larger than the read-ahead, so that the end is only read when the last row is due.
    let pad = "x".repeat(128 << 10);
    let rows: String = (0..150).map(|row| format!("{row},{pad}\n")).collect();
    std::fs::write(&file, format!("id,pad\n{rows}")).unwrap();

    let load = cluster.begin("kv load rows.csv --key id --ack-log acks --rate 20");
    eventually("a row is acknowledged", || {
        std::fs::read_to_string(&acks).is_ok_and(|text| !text.is_empty())
    });

    let mut bad = std::fs::File::options().append(true).open(&file).unwrap();
    bad.write_all(b"no second field\n").unwrap();
    let error = load.finish().error(2);
    assert!(error.contains("line 152: column 2"), "{error}");
    assert!(error.contains("at least 150 of 150 rows are stored"), "{error}");

    // Every row before the bad line is committed, and so is in the acknowledgement log.
    assert_eq!(std::fs::read_to_string(&acks).unwrap().lines().count(), 150);
    assert_eq!(cluster.ask("kv count").ok(), "150\n");
}

#[test]
#[ignore = "slow"]
fn a_store_failure_stops_the_instance() {
    // The store's directory is gone, so its memory cannot be written to disk once it has grown.
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    let primary = cluster.pid(2);
    std::fs::remove_dir_all(cluster.path(PRIMARY).join("store")).unwrap();

    let pad = "x".repeat(200 << 10);
    let rows: String = (0..200).map(|row| format!("{row},{pad}\n")).collect();
    std::fs::write(cluster.path("rows.csv"), format!("id,pad\n{rows}")).unwrap();
    cluster.ask("kv load rows.csv --key id --timeout 30").ok();
    eventually("the primary exits", || !is_alive(primary));
    cluster.wait_for_state("-e", "Roles Switched");
    assert_eq!(cluster.ask("kv count").ok(), "200\n");
}

#[test]
#[ignore = "slow"]
fn a_load_keeps_the_order_of_equal_keys_and_ends_at_a_refused_row() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    let file = cluster.path("rows.csv");
    let rows: String = (0..20_000).map(|row| format!("{},{row}\n", row % 10)).collect();
    std::fs::write(&file, format!("id,n\n{rows}")).unwrap();
    cluster.ask("kv load rows.csv --key id").ok();
    assert!(cluster.ask("kv get 7").ok().contains("19997"));

    // The first row is too large for this log, and the second one waits for its place.
    std::fs::write(&file, format!("id,n\na,{}\nb,1\n", "x".repeat(300 << 10))).unwrap();
    let error = cluster.ask("kv load rows.csv --key id --in-flight 1").error(1);
    assert!(error.contains("the load ended early"), "{error}");
}

#[test]
#[ignore = "slow"]
fn all_processes_killed_at_once_come_back_with_every_row() {
    let mut cluster = Hosts::cluster(2, 2, PATIENT);
    for host in 1..=2 {
        cluster.kill_host(host);
    }

    for host in 1..=2 {
        cluster.start_agent(host);
    }

    cluster.assert_all_rows();
    cluster.ask_until_ok("recover -a");
}

#[test]
#[ignore = "slow"]
fn a_process_that_cannot_start_says_why_and_what_to_do() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    for (verb, dbid, port) in [("coordinator", 1, "sdw1:7000"), ("instance", 2, "sdw1:6000")] {
        // Each attempt uses the file of a running process, with the changes of a sed script.
        let attempt = |script: &str, environment: &str| {
            let original = format!("data/sdw1/agent/instances/{dbid}.toml");
            cluster.shell(&format!("sed '{script}' {original} > changed.toml")).ok();
            cluster.shell(&format!("{environment} outrigger {verb} --config changed.toml")).error(2)
        };
        let init = format!("{INIT_VARIABLE}=true");
        let listen = |host: &str| format!("s/^listen.*/listen = [\"{host}:0\"]/");
        let other_port = listen("127.0.0.1");
        let other_dir = format!("s|^data_dir.*|data_dir = \"/data/{verb}\"|");
        let elsewhere = format!("{other_port};{other_dir}");
        let dir = cluster.path(&format!("data/{verb}"));

        assert!(attempt(&other_port, "").contains("in use by process"));
        let error = attempt(&other_dir, &init);
        assert!(
            error.contains(&cluster.localize(port)) && error.contains("listened on"),
            "{error}"
        );
        assert!(!dir.exists(), "nothing was made");
        let error = attempt(&listen("0.0.0.0"), "");
        assert!(error.contains("is not a loopback address"), "plaintext in public: {error}");
        let error = attempt("2i lisen = 1", "");
        assert!(error.contains("line 2: unknown field `lisen`"), "{error}");

        assert!(attempt(&elsewhere, "").contains("holds no instance"));
        std::fs::create_dir(&dir).unwrap();
        let error = attempt(&elsewhere, "");
        assert!(error.contains("holds no instance"), "an empty directory is a lost one: {error}");
        std::fs::write(dir.join("mine"), "x").unwrap();
        assert!(attempt(&elsewhere, &init).contains("is not empty"));
        assert_eq!(std::fs::read(dir.join("mine")).unwrap(), b"x");
    }

    cluster.expect_refusal("instance --config none.toml", "none.toml: cannot be read");
}

#[test]
#[ignore = "slow"]
fn an_unreachable_coordinator_is_an_error_within_the_timeout() {
    let nobody = ["--coordinator", "127.0.0.1:1", "--timeout", "0.3"];
    for verb in [&["state"][..], &["promote", "--content", "0"], &["recover"]] {
        let error = run(&[verb, &nobody].concat()).error(2);
        assert!(error.contains("127.0.0.1:1: the request to the coordinator failed"), "{error}");
    }

    let error = run(&[&["kv", "get", "a"][..], &nobody].concat()).error(2);
    assert!(error.contains("no primary answered"), "{error}");
    let error = run(&[&["kv", "put", "a", "1"][..], &nobody].concat()).error(2);
    assert!(error.contains("error: the write was not sent"), "{error}");
}

#[test]
#[ignore = "slow"]
fn every_shard_can_be_read_directly_without_a_coordinator() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    cluster.ask(&format!("{} --ack-log acks", cluster.wide_rows(0..100))).ok();
    assert_eq!(cluster.ask("kv count").ok(), "100\n");

    let scanned = cluster.ask("kv scan").ok();
    let keys: Vec<_> = scanned.lines().filter_map(|line| line.split('\t').next()).collect();
    assert_eq!(keys, (0..100).map(|row| format!("{row:06}")).collect::<Vec<_>>());

    // Its agent would start the coordinator again.
    cluster.signal_agent(1, Signal::STOP);
    cluster.kill(1);

    for (shard, primary) in ["sdw1:6000", "sdw2:6000"].into_iter().enumerate() {
        let acks = acknowledged(&cluster, shard);
        let key = acks[0]["key"].as_str().unwrap();
        let kv = |line: &str| {
            cluster.ask(&format!("kv {line} --direct --content {shard} --at {primary}")).ok()
        };
        assert_eq!(kv("count").trim().parse(), Ok(acks.len()));

        kv(&format!("get {key}"));
        kv(&format!("put {key} again"));
    }

    let error = cluster.ask("kv get 000000 --content 0");
    assert_eq!(error.code, Some(2), "a content is named with --direct alone: {}", error.err);
}

/// If a log line cannot be written because the disk is full, the thread that writes it must not
/// end.
#[test]
#[ignore = "slow"]
fn a_full_disk_for_log_lines_does_not_stop_the_process() {
    let home = tempfile::tempdir().unwrap();
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let config = home.path().join("agent.toml");
    let dir = home.path().join("agent");
    let text = "log = \"debug\"\nlisten = ";
    std::fs::write(&config, format!("data_dir = {dir:?}\n{text}[\"{free}\"]\n")).unwrap();

    let nowhere = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut agent = Process::spawn(
        Command::new(BINARY).args(["agent", "--config"]).arg(config).stderr(nowhere),
    )
    .unwrap();
    eventually("the agent listens", || {
        assert!(agent.is_running(), "the agent has exited");
        std::net::TcpStream::connect(free)
    });
}
