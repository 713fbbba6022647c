//! Replicas are compared while they run and take writes. Corruption in one log is repaired from the
//! other replica, even before the instance starts; corruption in both makes the shard read-only.

use std::fs::OpenOptions;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;

use outrigger_testkit::{CommandResult, eventually};
use outrigger_wal::internals::disk::{PlainDisk, PlainOptions};
use outrigger_wal::internals::salvage;
use outrigger_wal::{BlockBuilder, Lsn, RecordFlag, RunningHash, Seal};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::flip_bit;
use crate::support::hosts::{Hosts, MIRROR, PATIENT, PRIMARY};

/// Returns a cluster whose shard 0 has more than 3 MB of log.
fn loaded_cluster(keys: &str) -> Hosts {
    let cluster = Hosts::empty_cluster(2, 2, keys);
    cluster.ask(&cluster.wide_rows(0..18_000)).ok();
    cluster
}

fn compare(cluster: &Hosts) -> CommandResult {
    cluster.ask("compare --content 0 --json")
}

fn json(result: &CommandResult) -> Value {
    serde_json::from_str(&result.out).unwrap_or_else(|_| panic!("{}{}", result.out, result.err))
}

#[test]
#[ignore = "slow"]
fn replicas_are_equal_under_load_and_corruption_is_repaired() {
    let cluster = loaded_cluster(PATIENT);
    // Even under load the states are compared at one LSN.
    let load = cluster.begin(&cluster.wide_rows(18_000..40_000));
    for _ in 0..3 {
        let result = compare(&cluster);
        let found = &json(&result)["compared"][0];
        assert_eq!(
            (result.code, &found["result"]),
            (Some(0), &"equal".into()),
            "{found}{}",
            result.err
        );
        assert!(found["log_bytes"].as_u64().unwrap() > 3_000_000, "{found}");
        assert!(found["fingerprint"].is_string() && found["running_hash"].is_string(), "{found}");
    }
    assert_eq!(load.finish().code, Some(0));

    // The fingerprint depends on the rows, and not on the LSN.
    let fingerprint = || json(&compare(&cluster))["compared"][0]["fingerprint"].clone();
    let before = fingerprint();
    assert_eq!(fingerprint(), before);
    cluster.ask(&cluster.wide_rows(40_000..40_020)).ok();
    assert_ne!(fingerprint(), before);

    for replica in [MIRROR, PRIMARY] {
        flip_bit(&cluster.path(replica), 1);
        let result = compare(&cluster);
        assert_eq!(result.code, Some(1), "{}{}", result.out, result.err);
        let output = json(&result)["differences"][0].as_str().unwrap().to_owned();
        assert!(output.contains("is corrupt on") && output.contains("LSN 0/1"), "{output}");
        // The comparison has reported the corruption, and the instance repairs it.
        eventually("the corruption is repaired", || compare(&cluster));
    }
}

/// Leaves a torn tail as a kill under load may do: the second of two pending blocks was written,
/// the first was not.
fn leave_torn_write(dir: &Path) {
    let wal = dir.join("wal");
    let mut disk = PlainDisk::open(PlainOptions::new(&wal)).unwrap();
    let found = salvage(&mut disk, &mut |_, _| ControlFlow::Continue(())).unwrap();
    let last = found.runs().last().unwrap();
    let lsn = Lsn(last.to.0 + 4096);
    let mut block = BlockBuilder::new();
    block.push(b"never acknowledged", RecordFlag::Record);

    let block = block.seal(&Seal {
        log: found.log.unwrap(),
        lsn,
        epoch: *last.epochs.last().unwrap(),
        hash_before: RunningHash(7),
        durable: Lsn::ZERO,
        commit: Lsn::ZERO,
        sealed_micros: 0,
    });

    // The whole log is in its first segment.
    let file = OpenOptions::new().write(true).open(wal.join("0000000000000000.seg")).unwrap();
    file.write_all_at(block.stored(), lsn.0).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_lone_primary_repairs_its_log_despite_a_torn_tail() {
    let cluster = loaded_cluster(&format!("{PATIENT}\nsegment_bytes = 16777216"));
    // The agent starts the mirror again, but it stays out of the in-sync set.
    cluster.kill(4);
    cluster.wait_for_state("-e", "Downed Segments");
    cluster.ask(&cluster.wide_rows(18_000..18_020)).ok();
    cluster.wait_dropped(4);

    // The primary must not start again before its log is corrupt.
    cluster.signal_agent(1, Signal::STOP);
    cluster.kill(2);
    let dir = cluster.path(PRIMARY);
    leave_torn_write(&dir);
    flip_bit(&dir, 0);
    cluster.signal_agent(1, Signal::CONT);

    eventually("all rows are served again", || cluster.ask("kv count").out == "18020\n");
    cluster.ask("stop -a").ok();
    cluster.ask(&format!("wal verify {PRIMARY}")).ok();
}

#[test]
#[ignore = "slow"]
fn corruption_on_both_replicas_makes_the_shard_read_only() {
    let cluster = loaded_cluster(PATIENT);
    let shard = "--direct --content 0 --at sdw1:6000";
    let row = cluster.ask(&format!("kv scan --limit 1 {shard}")).ok();
    let (key, _) = row.split_once('\t').unwrap();

    // The mirror first, so that any check from now on finds both.
    flip_bit(&cluster.path(MIRROR), 2);
    flip_bit(&cluster.path(PRIMARY), 2);
    assert_eq!(compare(&cluster).code, Some(1));

    let output = eventually("a write is refused", || {
        let result = cluster.ask(&format!("kv put {key} value --timeout 5"));
        if result.code == Some(2) { Some(result.err) } else { None }
    });
    assert!(
        output.contains("read-only") && output.contains("corrupt on every replica"),
        "{output}"
    );
    assert!(output.contains("LSN 0/2"), "{output}");

    let state = cluster.ask("state -e");
    assert_eq!(state.code, Some(1));
    assert!(state.out.contains("corrupt log") && state.out.contains("refused"), "{}", state.out);

    // Only `-e` asks the instances for corruption, whereas the page and the metrics are like `-b`.
    cluster.wait_for_state("-b", "is failing: no writes to content 0");

    // Reads still work.
    cluster.ask(&format!("kv get {key}")).ok();
}
