//! A cluster of real processes is expanded by two hosts under load, while a primary whose rows move
//! and the coordinator are killed. Every acknowledged row must exist exactly once afterwards.

use std::collections::BTreeSet;

use outrigger_testkit::eventually;

use crate::support::hosts::{Hosts, STANDBY};

const KEYS: &str = "segment_bytes = 8388608\nfts_probe_timeout = '10s'";

/// Writes a file with this many rows, and returns the command that loads it.
fn load_command(cluster: &Hosts, name: &str, rows: u32) -> String {
    let pad = "x".repeat(60);
    let text: String = (0..rows).map(|row| format!("{name}{row:06},{row} {pad}\n")).collect();
    std::fs::write(cluster.path(&format!("{name}.csv")), format!("id,value\n{text}")).unwrap();
    format!("kv load {name}.csv --key id --ack-log {name}.acks --timeout 60")
}

/// Returns a counter of the expansion, if one is in progress.
fn progress(cluster: &Hosts, counter: &str) -> Option<u64> {
    cluster.state()?["expanding"][counter].as_u64()
}

#[test]
#[ignore = "slow"]
fn an_expansion_keeps_every_acknowledged_row_exactly_once_despite_crashes() {
    let keys = format!("{KEYS}\n{STANDBY}");
    let cluster = Hosts::empty_cluster(6, 4, &keys);
    cluster.ask(&load_command(&cluster, "before", 15_000)).ok();
    let load = cluster.begin(&format!("{} --rate 1500", load_command(&cluster, "during", 12_000)));
    eventually("the second load has begun", || cluster.shell("test -s during.acks"));

    cluster.write_cluster_file("cluster.toml", 6, &keys);
    let first = cluster.ask("expand cluster.toml -a --no-wait").ok();
    let planned = eventually("the expansion has begun", || progress(&cluster, "buckets_planned"));
    let again = cluster.ask("expand cluster.toml -a --no-wait").ok();
    assert!(again.contains("goes on") && first.ends_with(&again), "{again}");

    let moved = eventually("a bucket has moved", || {
        progress(&cluster, "buckets_moved").filter(|moved| *moved > 0)
    });
    assert!(moved < planned && planned == 340, "{moved} of {planned}");

    // These are the primary of the first shard, from which rows move, and the coordinator.
    cluster.kill(2);
    cluster.kill(1);
    cluster.ask_until_ok("activate-standby -a --standby sdw2:7000");
    cluster.ask("expand cluster.toml -a").ok();
    assert!(cluster.state().unwrap()["expanding"].is_null(), "the command waits for the last row");
    load.finish().ok();

    let scanned = cluster.ask("kv scan --limit 1000000").ok();
    let found: Vec<_> = scanned.lines().filter_map(|line| line.split('\t').next()).collect();
    let rows: BTreeSet<_> = found.iter().copied().collect();
    assert_eq!(found.len(), rows.len(), "no row is there twice");

    let acks = cluster.shell("cat before.acks during.acks").json();
    for ack in &acks {
        assert!(rows.contains(ack["key"].as_str().unwrap()), "lost: {ack}");
    }
    assert_eq!((acks.len(), found.len()), (27_000, 27_000));
    assert_eq!(cluster.ask("kv count").ok().trim(), "27000");

    // The new shards have their share of the rows.
    for (shard, primary) in [(4, "sdw5:6000"), (5, "sdw6:6000")] {
        let count =
            cluster.ask(&format!("kv count --direct --content {shard} --at {primary}")).ok();
        assert!(count.trim().parse::<u64>().unwrap() > 3_000, "shard {shard}: {count}");
    }
}
