//! A cluster of real processes is expanded by two hosts under load, while a primary whose rows move
//! and the coordinator are killed. Every acknowledged row must exist exactly once afterwards.
//! The new mirrors are placed as the cluster file says.

use std::collections::BTreeSet;

use outrigger_testkit::eventually;

use crate::support::hosts::{Hosts, PATIENT, STANDBY};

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

#[test]
#[ignore = "slow"]
fn an_expansion_keeps_the_replicas_of_a_content_in_different_racks() {
    let cluster = Hosts::empty_cluster(6, 2, PATIENT);
    // Group mirroring would pair neighbours, which share a rack.
    let rack_of = |host: &str| if ["sdw1", "sdw3", "sdw4"].contains(&host) { "a" } else { "b" };

    cluster.write_cluster_file("racks.toml", 6, "mirroring = 'rack'");
    let mut file = std::fs::read_to_string(cluster.path("racks.toml")).unwrap();
    for host in ["sdw1", "sdw2", "sdw3", "sdw4", "sdw5", "sdw6"] {
        let name = format!("name = \"{host}\"\n");
        file = file.replace(&name, &format!("{name}rack = '{}'\n", rack_of(host)));
    }
    std::fs::write(cluster.path("racks.toml"), file).unwrap();

    let plan = cluster.ask("expand racks.toml --dry-run").ok();
    let mut places = BTreeSet::new();
    for line in plan.lines() {
        let cells: Vec<_> = line.split_whitespace().collect();
        if let [_, content, "primary" | "mirror", host, ..] = cells[..] {
            places.insert((content, rack_of(host)));
        }
    }
    assert_eq!(places.len(), 8, "four new contents are in two racks each: {plan}");
}
