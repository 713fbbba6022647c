//! Real processes: a mirror with a lost data directory or a corrupt log is rebuilt from its primary
//! under load.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support;
use crate::support::{Cluster, Process, ask, config, instance_keys, run, wait_in_sync, wait_until};

/// Returns the rows of a stopped instance.
fn rows(dir: &str) -> BTreeMap<String, String> {
    let lines = run(&["store", "dump", dir, "--json"]).json();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    lines[1..].iter().map(|row| (text(&row["key"]), text(&row["value"]))).collect()
}

/// Writes a file of rows of some 400 bytes.
fn table(path: &str, rows: std::ops::Range<u32>) {
    let mut text = "id,name\n".to_owned();
    for row in rows {
        text.push_str(&format!("{row:06},{row:0380}\n"));
    }
    std::fs::write(path, text).unwrap();
}

fn load(cluster: &Cluster, name: &str, rows: std::ops::Range<u32>) {
    let file = cluster.path(name);
    table(&file, rows);
    cluster.ask(&["kv", "load", &file, "--key", "id"]).ok();
}

/// Returns instance, cluster and log id of a data directory.
fn identity(dir: &Path) -> [String; 3] {
    let who = outrigger_replica::runtime::Replica::read_identity(dir).unwrap();
    [who.instance.to_string(), who.cluster.to_string(), who.log.to_string()]
}

/// Waits until the primary has dropped its mirror from the in-sync set.
fn wait_until_mirror_left_in_sync_set(cluster: &Process) {
    wait_until(|| {
        let state = ask(cluster, &["state", "--json"]).json();
        let replicas = state[0]["contents"][0]["copies"].as_array().unwrap();
        replicas.iter().filter(|replica| replica["in_sync"] == true).count() == 1
    });
}

fn rebuild(config: &Path, from: &Process, more: &[&str]) -> Vec<Value> {
    let config = config.display().to_string();
    let arguments = ["rebuild", "-a", "--config", &config, "--from", &from.address];
    run(&[&arguments[..], &["--progress", "json"], more].concat()).json()
}

/// Starts the mirror again, waits until it is in sync, and compares the two replicas.
fn check_same(cluster: Cluster, mirror: &Path) {
    let Cluster { home, coordinator, primary, mirror: old } = cluster;
    drop(old);
    let mirror = Process::start("instance", mirror, false);
    wait_in_sync(&coordinator);
    // An in-sync replica holds the whole log, but its store may lag a little.
    ask(&coordinator, &["kv", "put", "last", "one", "--sync", "applied"]).ok();
    // The primary stops first, because it reports its last commit to the mirror.
    assert_eq!(primary.stop(), Some(0));
    assert_eq!(mirror.stop(), Some(0));
    assert_eq!(coordinator.stop(), Some(0));
    let dir = |name: &str| home.path().join(name).display().to_string();
    let (theirs, mine) = (rows(&dir("one")), rows(&dir("two")));
    assert!(theirs == mine, "{} rows, and {} on the mirror", theirs.len(), mine.len());
    for name in ["one", "two"] {
        let report = run(&["wal", "verify", &dir(name), "--json"]).json();
        assert_eq!(report[0]["sound"], true, "{report:?}");
    }
    // Both logs must hold the same blocks where they overlap.
    let blocks = |name| -> BTreeMap<u64, Value> {
        let lines = run(&["wal", "dump", &dir(name), "--json"]).json();
        lines.into_iter().map(|line| (line["lsn"].as_u64().unwrap(), line)).collect()
    };
    let (mine, theirs) = (blocks("two"), blocks("one"));
    let common: Vec<_> = mine.iter().filter(|(lsn, _)| theirs.contains_key(lsn)).collect();
    assert!(common.len() + 1 >= mine.len().min(theirs.len()) && common.len() > 2);
    assert!(common.iter().all(|(lsn, block)| theirs[lsn] == **block));
}

fn stop_mirror(cluster: &mut Cluster, config: &Path) {
    // The process that replaces it here is stopped with the cluster.
    let gone = Process::start("coordinator", config, true);
    std::mem::replace(&mut cluster.mirror, gone).kill();
}

/// Returns the configuration of a process that replaces the killed mirror in `Cluster`.
fn placeholder(cluster: &Cluster) -> PathBuf {
    config(cluster.home.path(), "nobody", "")
}

#[test]
fn a_wiped_mirror_is_rebuilt_under_load_and_gets_in_sync() {
    // Log is recycled as early as possible, so only log that is retained for the mirror is still
    // there when it returns.
    let mut cluster = Cluster::start_with(
        "segment_bytes = 1048576\nretain_bytes = 0\nmemtable_bytes = 1048576\n",
    );
    load(&cluster, "first.csv", 0..8_000);
    let dir = cluster.home.path().join("two");
    let [instance, to, log] = identity(&dir);
    let stand_in = placeholder(&cluster);
    stop_mirror(&mut cluster, &stand_in);
    std::fs::remove_dir_all(&dir).unwrap();
    wait_until_mirror_left_in_sync_set(&cluster.coordinator);

    let more = format!(
        "{}retain_bytes = 0\nmemtable_bytes = 1048576\n",
        instance_keys(&cluster.coordinator)
    );
    let mirror = config(cluster.home.path(), "two", &more);
    let file = cluster.path("second.csv");
    table(&file, 4_000..20_000);
    let load = cluster.begin(&["kv", "load", &file, "--key", "id"]);
    let who = ["--instance", &instance, "--cluster", &to, "--log", &log];
    let slowly = [&["--max-rate", "8000000"], &who[..]].concat();
    let told = rebuild(&mirror, &cluster.primary, &slowly);
    let last = told.last().unwrap();
    assert_eq!((&last["step"], &last["mode"]), (&"ready".into(), &"full".into()), "{last}");
    assert!(last["moved_bytes"].as_u64().unwrap() > 3_000_000, "{last}");
    assert_eq!(last["done_bytes"], last["total_bytes"], "{last}");
    for step in ["fetching", "logging", "verifying", "placing"] {
        assert!(told.iter().any(|line| line["step"] == step), "{step} is not told: {told:?}");
    }
    assert_eq!(load.end().code, Some(0));
    for gone in ["rebuild", "rebuilding", "set-aside"] {
        assert!(!dir.join(gone).exists(), "{gone} is left");
    }
    check_same(cluster, &mirror);
}

#[test]
fn a_mirror_with_a_corrupt_log_refuses_to_start_until_it_is_rebuilt() {
    let mut cluster = Cluster::start();
    load(&cluster, "first.csv", 0..12_000);
    let stand_in = placeholder(&cluster);
    stop_mirror(&mut cluster, &stand_in);
    wait_until_mirror_left_in_sync_set(&cluster.coordinator);
    let mirror = config(cluster.home.path(), "two", &instance_keys(&cluster.coordinator));
    let dir = cluster.home.path().join("two");

    // Flips a bit far below the durable LSN, in a block's payload.
    let mut segments: Vec<_> = std::fs::read_dir(dir.join("wal"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|ending| ending == "seg"))
        .collect();
    segments.sort();
    let mut file = std::fs::OpenOptions::new().read(true).write(true).open(&segments[0]).unwrap();
    let mut byte = [0];
    file.seek(SeekFrom::Start(73 * 4096 + 150)).unwrap();
    file.read_exact(&mut byte).unwrap();
    file.seek(SeekFrom::Start(73 * 4096 + 150)).unwrap();
    file.write_all(&[byte[0] ^ 0x08]).unwrap();
    drop(file);
    let config = mirror.display().to_string();
    let refused = run(&["instance", "--config", &config]);
    assert_eq!(refused.code, Some(2), "{}", refused.err);
    assert!(refused.err.contains("corrupt"), "{}", refused.err);

    load(&cluster, "second.csv", 3_000..3_010);
    let told = rebuild(&mirror, &cluster.primary, &["--mode", "differential", "--keep-old"]);
    let last = told.last().unwrap();
    assert_eq!((&last["step"], &last["mode"]), (&"ready".into(), &"differential".into()), "{last}");
    let (moved, total) = (&last["moved_bytes"], &last["total_bytes"]);
    // The last checkpoint of the store was some time ago, and a log segment is fetched as a whole.
    assert!(moved.as_u64().unwrap() < total.as_u64().unwrap(), "{last}");
    assert!(dir.join("set-aside").join("wal").is_dir());
    let unconfirmed = run(&["rebuild", "--config", &config, "--from", &cluster.primary.address]);
    assert!(unconfirmed.error(2).contains("use -a"));
    std::fs::write(dir.join("wal/notes"), "precious").unwrap();
    rebuild(&mirror, &cluster.primary, &[]);
    assert!(dir.join("found-in-wal/notes").is_file());
    assert!(dir.join("set-aside.1/wal").is_dir(), "a later rebuild has deleted what was kept");
    check_same(cluster, &mirror);
}

/// Returns the size of the tables that were fetched.
fn fetched_bytes(dir: &Path) -> u64 {
    let tables = std::fs::read_dir(dir.join("store/tables")).into_iter().flatten().flatten();
    tables.filter_map(|table| Some(table.metadata().ok()?.len())).sum()
}

#[test]
fn a_killed_rebuild_blocks_startup_and_can_be_resumed() {
    let mut cluster = Cluster::start();
    load(&cluster, "first.csv", 0..12_000);
    let stand_in = placeholder(&cluster);
    stop_mirror(&mut cluster, &stand_in);
    wait_until_mirror_left_in_sync_set(&cluster.coordinator);
    let mirror = config(cluster.home.path(), "two", &instance_keys(&cluster.coordinator));
    let text = mirror.display().to_string();
    let from = &cluster.primary.address;
    let full = ["rebuild", "-a", "--config", &text, "--from", from, "--mode", "full"];
    let mut slow = support::begin(
        &[&full[..], &["--progress", "json", "--max-rate", "600000"]].concat(),
        cluster.home.path(),
    );
    slow.wait_for("fetching");
    // More than two ranges.
    wait_until(|| fetched_bytes(&cluster.home.path().join("two/rebuilding")) > 600_000);
    // SIGKILL.
    drop(slow);

    let error = run(&["instance", "--config", &text]).error(2);
    assert!(error.contains("a rebuild of this replica was interrupted"), "{error}");
    let dir = cluster.path("two");
    assert!(Path::new(&dir).join("wal").is_dir(), "what was there is where it was");
    let told = rebuild(&mirror, &cluster.primary, &["--mode", "full"]);
    let last = told.last().unwrap();
    assert_eq!(last["step"], "ready");
    // Data that was fetched before the kill is not fetched again.
    let saved = last["total_bytes"].as_u64().unwrap() - last["moved_bytes"].as_u64().unwrap();
    assert!(saved > 300_000, "{last}");
    check_same(cluster, &mirror);
}

#[test]
fn running_and_in_sync_mirrors_are_not_rebuilt() {
    let cluster = Cluster::start();
    let mirror = config(cluster.home.path(), "two", &instance_keys(&cluster.coordinator));
    let text = mirror.display().to_string();
    let from = &cluster.primary.address;
    let arguments = ["rebuild", "-a", "--config", &text, "--from", from, "--timeout", "1"];
    let error = run(&arguments).error(2);
    assert!(error.contains("in use by process"), "{error}");

    // The same instance id in another directory.
    let [instance, to, log] = identity(&cluster.home.path().join("two"));
    let more = format!("{}log = \"error\"\n", instance_keys(&cluster.coordinator));
    let other = config(cluster.home.path(), "clone", &more);
    let text = other.display().to_string();
    let who = ["--instance", &instance, "--cluster", &to, "--log", &log];
    let arguments = ["rebuild", "-a", "--config", &text, "--from", from, "--timeout", "1"];
    let error = run(&[&arguments[..], &who].concat()).error(2);
    assert!(error.contains("cannot rebuild an in-sync replica"), "{error}");
}

#[test]
fn a_mirror_serves_no_base_backup() {
    let cluster = Cluster::start();
    load(&cluster, "first.csv", 0..12_000);
    let [_, to, log] = identity(&cluster.home.path().join("two"));
    let third = config(cluster.home.path(), "three", &instance_keys(&cluster.coordinator));
    let text = third.display().to_string();
    let from = &cluster.mirror.address;
    let who = ["--instance", "3333", "--cluster", &to, "--log", &log];
    let arguments = ["rebuild", "-a", "--config", &text, "--from", from, "--timeout", "1"];
    let error = run(&[&arguments[..], &who].concat()).error(2);
    assert!(error.contains("does not serve as primary"), "{error}");
}
