//! One short test with real processes for each behaviour of WarehousePG's high availability. The
//! test of two networks is in `network_loss.rs`.
//!
//! These are the clusters that `cargo test` starts. All others belong to the slow tests.

use outrigger_testkit::{eventually, is_alive};

use crate::support::hosts::{Hosts, MIRROR, PRIMARY, STANDBY, TOLERANT};

/// Starts a cluster with rows, in which a busy machine causes no failover.
fn start_cluster(hosts: u8, keys: &str) -> Hosts {
    Hosts::cluster(hosts, hosts, &format!("{TOLERANT}\n{keys}"))
}

#[test]
fn a_mirror_on_another_host_has_every_acknowledged_row() {
    let cluster = start_cluster(2, "");
    assert_eq!(cluster.replica(0, "primary")["host"], "sdw1");
    assert_eq!(cluster.replica(0, "mirror")["host"], "sdw2");

    cluster.ask("compare").ok();
    cluster.ask("stop -a").ok();

    let mut mirrored = cluster.stored_rows(MIRROR);
    assert_eq!(mirrored, cluster.stored_rows(PRIMARY));
    mirrored.extend(cluster.stored_rows("data/sdw1/mirror/gpseg1"));
    assert!(mirrored.keys().eq(cluster.rows.keys()), "the mirrors have {:?}", mirrored.keys());
}

#[test]
fn with_group_mirroring_one_host_takes_over_all_primaries_of_a_lost_one() {
    let mut cluster = start_cluster(3, "mirroring = 'group'\nsegments_per_host = 2");

    cluster.kill_host(2);
    cluster.wait_for_primary(2, "sdw3");
    cluster.wait_for_primary(3, "sdw3");
    cluster.assert_all_rows();
}

#[test]
fn with_spread_mirroring_each_host_takes_over_one_primary_of_a_lost_one() {
    let mut cluster = start_cluster(3, "mirroring = 'spread'\nsegments_per_host = 2");

    cluster.kill_host(2);
    cluster.wait_for_primary(2, "sdw3");
    cluster.wait_for_primary(3, "sdw1");
    cluster.assert_all_rows();
}

#[test]
fn a_failed_primary_is_marked_down_and_its_mirror_takes_over() {
    let mut cluster = start_cluster(2, "");

    cluster.kill(2);
    cluster.wait_for_primary(0, "sdw2");
    cluster.wait_for_state("-Q", "Down");
    assert_eq!(cluster.replica(0, "mirror")["in_sync"], false);

    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
fn the_cluster_stays_up_while_every_content_has_a_live_instance() {
    let mut cluster = start_cluster(3, "");

    // This leaves one instance of each content: content 0 loses its primary, and the third host
    // has the mirror of content 1 and the primary of content 2.
    cluster.kill(2);
    cluster.kill_host(3);

    cluster.write(50);
    cluster.assert_all_rows();
    eventually("each content has one instance left", || {
        (0..3).all(|shard| cluster.in_sync(shard) == 1)
    });
}

#[test]
fn a_failed_instance_stays_out_until_it_is_recovered_online_with_what_it_missed() {
    let mut cluster = start_cluster(2, "");
    cluster.kill(2);
    cluster.wait_for_primary(0, "sdw2");
    let new_primary = cluster.pid(4);

    // The agent restarts the process, but that does not bring the instance back.
    cluster.wait_for_state("-e", "runs, but is left out");
    cluster.write(50);
    assert_eq!(cluster.in_sync(0), 1);

    let recovery = cluster.begin("recover -a --json");
    cluster.write(50);
    let report = recovery.finish().json().pop().unwrap();
    assert_eq!(report["recovered"][0]["type"], "incremental", "{report}");
    assert_eq!(cluster.pid(4), new_primary, "the recovery has restarted the primary");

    // The recovered instance can serve every row.
    cluster.kill(4);
    cluster.wait_for_primary(0, "sdw1");
    cluster.assert_all_rows();
}

#[test]
fn without_mirrors_a_lost_instance_shuts_the_cluster_down_until_it_is_back() {
    let mut cluster = start_cluster(3, "mirroring = 'none'");
    let survivor = cluster.pid(2);

    cluster.kill_host(3);
    cluster.wait_for_state("-e", "shut down automatically");
    eventually("the other instances have stopped", || !is_alive(survivor));

    cluster.start_agent(3);
    cluster.ask_until_ok("start");
    cluster.assert_all_rows();
}

#[test]
fn an_activated_standby_serves_clients_on_the_same_port() {
    let mut cluster = start_cluster(3, STANDBY);
    cluster.assert_rows_of("kv scan --limit 1000 --timeout 30 --coordinator sdw1:7000");

    cluster.kill_host(1);
    cluster.ask("activate-standby --standby sdw2:7000 -a").ok();

    cluster.write(20);
    cluster.assert_rows_of("kv scan --limit 1000 --timeout 30 --coordinator sdw2:7000");
}
