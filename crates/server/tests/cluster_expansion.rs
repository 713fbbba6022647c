//! A cluster of real processes is expanded by two hosts under load, while a primary whose rows move
//! and the coordinator are killed. Every acknowledged row must exist exactly once afterwards.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::support::{begin, cluster_file, run, start_agent, wait_until};

const COORDINATORS: &str = "127.0.8.1:7000,127.0.8.2:7000";

fn file(home: &Path, hosts: u8) -> String {
    let hosts: Vec<_> = (1..=hosts).map(|host| vec![format!("127.0.8.{host}")]).collect();
    cluster_file(home, &hosts, Some("h2"))
}

fn kill(home: &Path, host: u32, dbid: u32) {
    let path = home.join(format!("h{host}/agent/instances/{dbid}.pid"));
    let text = std::fs::read_to_string(path).unwrap();
    let pid = text.split_whitespace().next().and_then(|pid| pid.parse().ok());
    let pid = pid.and_then(rustix::process::Pid::from_raw).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
}

/// Returns how many buckets have moved, and of how many. The outer `None` means that nobody
/// answers, the inner one that no expansion is in progress.
fn expanding() -> Option<Option<(u64, u64)>> {
    let ran = run(&["state", "--json", "--coordinator", COORDINATORS]);
    let state: Value = serde_json::from_str(ran.out.lines().next()?).ok()?;
    let at = &state["expanding"];
    let count = |name: &str| at[name].as_u64();
    Some(count("buckets_moved").zip(count("buckets_planned")))
}

#[test]
fn an_expansion_keeps_every_acknowledged_row_exactly_once_despite_crashes() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let agents = (1..=6).map(|host| start_agent(home, host, &format!("127.0.8.{host}")));
    let _agents: Vec<_> = agents.collect();
    let small = file(home, 4);
    wait_until(|| run(&["init", &small, "-a"]).code == Some(0));
    let kv =
        |arguments: &[&str]| run(&[&["kv"], arguments, &["--coordinator", COORDINATORS]].concat());
    let csv = |name: &str, rows: u32| {
        let pad = "x".repeat(60);
        let text: String = (0..rows).map(|row| format!("{name}{row:06},{row} {pad}\n")).collect();
        let path = home.join(format!("{name}.csv"));
        std::fs::write(&path, format!("id,value\n{text}")).unwrap();
        path.display().to_string()
    };
    let acks = |name: &str| home.join(name).display().to_string();
    let before = ["load", &csv("before", 15_000), "--key", "id", "--ack-log", &acks("one")];
    kv(&before).ok();
    let (rows, second) = (csv("while", 12_000), acks("two"));
    let load = ["kv", "load", &rows, "--key", "id", "--ack-log", &second, "--rate", "1500"];
    let whom = ["--timeout", "60", "--coordinator", COORDINATORS];
    let load = begin(&[&load[..], &whom].concat(), home);
    wait_until(|| std::fs::read_to_string(&second).is_ok_and(|text| !text.is_empty()));

    let large = file(home, 6);
    let expand = |more: &[&str]| {
        run(&[&["expand", &large, "-a", "--coordinator", COORDINATORS], more].concat()).ok()
    };
    let first = expand(&["--no-wait"]);
    wait_until(|| expanding().flatten().is_some());
    let again = expand(&["--no-wait"]);
    assert!(again.contains("goes on") && first.ends_with(&again), "{again}");
    let mut killed_at = None;
    wait_until(|| {
        killed_at = expanding().flatten();
        killed_at.is_some_and(|(moved, _)| moved > 0)
    });
    let (moved, planned) = killed_at.unwrap();
    assert!(moved < planned && planned == 340, "{moved} of {planned}");
    // The primary of the first shard, from which rows move, then the coordinator.
    kill(home, 1, 2);
    kill(home, 1, 1);
    let standby = ["activate-standby", "-a", "--standby", "127.0.8.2:7000"];
    wait_until(|| run(&standby).code == Some(0));
    expand(&[]);
    assert_eq!(expanding(), Some(None), "the command waits for the last row");

    load.end().ok();
    let scanned = kv(&["scan", "--limit", "1000000"]).ok();
    let found: Vec<_> = scanned.lines().filter_map(|line| line.split('\t').next()).collect();
    let rows: BTreeSet<_> = found.iter().copied().collect();
    assert_eq!(found.len(), rows.len(), "no row is there twice");
    let mut acked = 0;
    for name in ["one", "two"] {
        for line in std::fs::read_to_string(home.join(name)).unwrap().lines() {
            let ack: Value = serde_json::from_str(line).unwrap();
            assert!(rows.contains(ack["key"].as_str().unwrap()), "lost: {line}");
            acked += 1;
        }
    }
    assert_eq!((acked, found.len()), (27_000, 27_000));
    assert_eq!(kv(&["count"]).ok().trim(), "27000");
    // All shards hold rows, each only its own share.
    let counts: Vec<u64> = ["127.0.8.5:6000", "127.0.8.6:6000"]
        .iter()
        .zip(["4", "5"])
        .map(|(at, shard)| {
            let direct = ["kv", "count", "--direct", "--content", shard, "--at", at];
            run(&direct).ok().trim().parse().unwrap()
        })
        .collect();
    assert!(counts.iter().all(|count| *count > 3_000), "{counts:?}");
}
