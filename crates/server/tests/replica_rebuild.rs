//! Real processes: an administrator runs `outrigger rebuild` for a mirror with a lost data
//! directory or a corrupt log.

use std::collections::BTreeMap;
use std::path::Path;

use outrigger_testkit::eventually;
use serde_json::Value;

use crate::support::flip_bit;
use crate::support::hosts::{Hosts, MIRROR, PATIENT, PRIMARY};

const PRIMARY_FILE: &str = "data/sdw1/agent/instances/2.toml";
const MIRROR_FILE: &str = "data/sdw2/agent/instances/4.toml";

/// Loads this many rows, about half of them into shard 0, and stops the host of its mirror.
fn stop_mirror_after(cluster: &Hosts, rows: u32) {
    cluster.ask(&cluster.wide_rows(0..rows)).ok();
    cluster.ask("stop --host sdw2 -a").ok();
}

fn rebuild_command(options: &str) -> String {
    format!("rebuild --config {MIRROR_FILE} --from sdw1:6000 {options}")
}

/// Rebuilds the mirror, and returns its lines of progress.
fn rebuild(cluster: &Hosts, options: &str) -> Vec<Value> {
    cluster.ask(&rebuild_command(&format!("-a --progress json {options}"))).json()
}

fn expect_refused_start(cluster: &Hosts, reason: &str) {
    let refused = cluster.ask(&format!("instance --config {MIRROR_FILE}"));
    assert_eq!(refused.code, Some(2), "{}", refused.err);
    assert!(refused.err.contains(reason), "{}", refused.err);
}

/// Starts the rebuilt mirror, waits until it is in sync, and compares the two replicas.
fn assert_mirror_catches_up(cluster: &Hosts) {
    let report = cluster.ask("recover --content 0 -a --json").json().pop().unwrap();
    assert_eq!(report["recovered"][0]["type"], "incremental", "it was rebuilt again: {report}");
    cluster.ask("compare --content 0").ok();
    cluster.ask("stop -a").ok();

    let [primary, mirror] = [PRIMARY, MIRROR].map(|dir| cluster.stored_rows(dir));
    assert!(primary == mirror, "{} rows, and {} on the mirror", primary.len(), mirror.len());
    let [primary, mirror] = [PRIMARY, MIRROR].map(|dir| -> BTreeMap<u64, Value> {
        cluster.ask(&format!("wal verify {dir}")).ok();
        let lines = cluster.ask(&format!("wal dump {dir} --json")).json();
        lines.into_iter().map(|line| (line["lsn"].as_u64().unwrap(), line)).collect()
    });

    // Both logs must hold the same blocks where they overlap.
    let common: Vec<_> = mirror.iter().filter(|(lsn, _)| primary.contains_key(lsn)).collect();
    assert!(common.len() + 1 >= mirror.len().min(primary.len()));
    assert!(common.len() > 2);
    assert!(common.iter().all(|(lsn, block)| primary[lsn] == **block));
}

#[test]
#[ignore = "slow"]
fn a_wiped_mirror_is_rebuilt_under_load_and_gets_in_sync() {
    // Log is recycled as early as possible, so only log that is retained for the mirror is still
    // there when it returns.
    let cluster = Hosts::empty_cluster(2, 2, &format!("{PATIENT}\nretain_bytes = 0"));
    cluster.ask("config --set memtable_bytes=1048576").ok();
    cluster.ask("restart -a").ok();
    stop_mirror_after(&cluster, 18_000);
    let dir = cluster.path(MIRROR);
    std::fs::remove_dir_all(&dir).unwrap();

    let load = cluster.begin(&cluster.wide_rows(8_000..32_000));
    let progress = rebuild(&cluster, "--max-rate 8000000");
    let last = progress.last().unwrap();
    assert_eq!((&last["step"], &last["mode"]), (&"ready".into(), &"full".into()), "{last}");
    assert!(last["moved_bytes"].as_u64().unwrap() > 3_000_000, "{last}");
    assert_eq!(last["done_bytes"], last["total_bytes"], "{last}");
    for step in ["fetching", "logging", "verifying", "placing"] {
        assert!(
            progress.iter().any(|line| line["step"] == step),
            "{step} is not reported: {progress:?}"
        );
    }
    load.finish().ok();
    for gone in ["rebuild", "rebuilding", "set-aside"] {
        assert!(!dir.join(gone).exists(), "{gone} is left");
    }
    assert_mirror_catches_up(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_mirror_with_a_corrupt_log_refuses_to_start_until_it_is_rebuilt() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    stop_mirror_after(&cluster, 24_000);
    let dir = cluster.path(MIRROR);
    flip_bit(&dir, 0);
    expect_refused_start(&cluster, "corrupt");

    cluster.ask(&cluster.wide_rows(3_000..3_020)).ok();
    let progress = rebuild(&cluster, "--keep-old");
    let last = progress.last().unwrap();
    assert_eq!((&last["step"], &last["mode"]), (&"ready".into(), &"full".into()), "{last}");
    assert!(dir.join("set-aside").join("wal").is_dir());
    cluster.expect_refusal(&rebuild_command(""), "use -a");
    std::fs::write(dir.join("wal/notes"), "precious").unwrap();

    // The mirror has the primary's tables now, so they are not fetched again.
    let last = rebuild(&cluster, "").pop().unwrap();
    let saved = last["total_bytes"].as_u64().unwrap() - last["moved_bytes"].as_u64().unwrap();
    assert!(saved > fetched_bytes(&dir) / 2, "{last}");
    assert!(dir.join("found-in-wal/notes").is_file());
    assert!(dir.join("set-aside.1/wal").is_dir(), "a later rebuild has deleted what was kept");
    assert_mirror_catches_up(&cluster);
}

/// Returns the size of the tables that were fetched.
fn fetched_bytes(dir: &Path) -> u64 {
    let tables = std::fs::read_dir(dir.join("store/tables")).into_iter().flatten().flatten();
    tables.filter_map(|table| Some(table.metadata().ok()?.len())).sum()
}

/// Stops the mirror, and kills its rebuild after that has fetched some of the rows.
fn interrupt_rebuild(cluster: &Hosts) {
    stop_mirror_after(cluster, 24_000);
    let dir = cluster.path(MIRROR);
    let mut slow = cluster.begin(&rebuild_command("-a --progress json --max-rate 600000"));
    slow.read_until("fetching");

    // More than two chunks.
    eventually("the rebuild has fetched some tables", || {
        fetched_bytes(&dir.join("rebuilding")) > 600_000
    });
    // SIGKILL.
    drop(slow);
}

#[test]
#[ignore = "slow"]
fn a_replica_returns_to_its_old_files_if_its_interrupted_rebuild_has_no_source() {
    let mut cluster = Hosts::empty_cluster(2, 2, PATIENT);
    interrupt_rebuild(&cluster);
    cluster.kill_host(1);

    let mut mirror = cluster.begin(&format!("instance --config {MIRROR_FILE}"));
    mirror.read_until("listening");
    assert!(!cluster.path(MIRROR).join("rebuilding").exists());
}

#[test]
#[ignore = "slow"]
fn a_killed_rebuild_blocks_startup_and_can_be_resumed() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    let dir = cluster.path(MIRROR);
    interrupt_rebuild(&cluster);

    expect_refused_start(&cluster, "a rebuild of this replica was interrupted");
    assert!(dir.join("wal").is_dir(), "what was there is where it was");
    let progress = rebuild(&cluster, "");
    let last = progress.last().unwrap();
    assert_eq!(last["step"], "ready");

    // Data that was fetched before the kill is not fetched again.
    let saved = last["total_bytes"].as_u64().unwrap() - last["moved_bytes"].as_u64().unwrap();
    assert!(saved > 300_000, "{last}");
    assert_mirror_catches_up(&cluster);
}

#[test]
#[ignore = "slow"]
fn running_and_in_sync_replicas_are_not_rebuilt_and_a_mirror_is_no_source() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    cluster.expect_refusal(&rebuild_command("-a --timeout 1"), "in use by process");

    // The same instances in other directories.
    for (file, source, reason) in [
        (MIRROR_FILE, "sdw1:6000", "cannot rebuild an in-sync replica"),
        (PRIMARY_FILE, "sdw1:6000", "cannot be rebuilt from itself"),
        (PRIMARY_FILE, "sdw2:8000", "does not serve as primary"),
    ] {
        let script = "s|^data_dir.*|data_dir = \"/data/clone\"|";
        cluster.shell(&format!("rm -rf data/clone; sed '{script}' {file} > clone.toml")).ok();
        let command = format!("rebuild -a --config clone.toml --from {source} --timeout 1");
        cluster.expect_refusal(&command, reason);
    }
}

#[test]
#[ignore = "slow"]
fn a_rebuild_does_not_replace_files_that_merely_have_our_names() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    cluster.ask("stop --host sdw2 -a").ok();
    cluster.shell(&format!("rm -r {MIRROR} && mkdir -p {MIRROR}/store")).ok();
    cluster.expect_refusal(&rebuild_command("--timeout 1"), "is not empty");
}
