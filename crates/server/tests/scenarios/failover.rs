//! Mirrors take over from lost primaries, and the standby from a lost coordinator.

use outrigger_testkit::{eventually, is_alive};

use super::start_cluster;
use crate::support::hosts::{MIRROR, PRIMARY, STANDBY, Workload};

scenarios! {
    a_mirror_on_another_host_has_every_acknowledged_row,
    with_group_mirroring_one_host_takes_over_all_primaries_of_a_lost_one,
    with_spread_mirroring_each_host_takes_over_one_primary_of_a_lost_one,
    a_failed_primary_is_marked_down_and_its_mirror_takes_over,
    the_cluster_stays_up_while_every_content_has_a_live_instance,
    without_mirrors_a_lost_instance_shuts_the_cluster_down_until_it_is_back,
    an_activated_standby_serves_clients_on_the_same_port,
}

fn a_mirror_on_another_host_has_every_acknowledged_row(workload: Workload) {
    let cluster = start_cluster(workload, 2, "");
    assert_eq!(cluster.replica(0, "primary")["host"], "sdw1");
    assert_eq!(cluster.replica(0, "mirror")["host"], "sdw2");

    cluster.ask("compare").ok();
    cluster.ask("stop -a").ok();

    let mut mirrored = cluster.stored_rows(MIRROR);
    assert_eq!(mirrored, cluster.stored_rows(PRIMARY));
    mirrored.extend(cluster.stored_rows("data/sdw1/mirror/gpseg1"));
    assert!(mirrored.keys().eq(cluster.rows.keys()), "the mirrors have {:?}", mirrored.keys());
}

fn with_group_mirroring_one_host_takes_over_all_primaries_of_a_lost_one(workload: Workload) {
    let mut cluster = start_cluster(workload, 3, "mirroring = 'group'\nsegments_per_host = 2");

    cluster.kill_host(2);
    cluster.wait_for_primary(2, "sdw3");
    cluster.wait_for_primary(3, "sdw3");
    cluster.assert_all_rows();
}

fn with_spread_mirroring_each_host_takes_over_one_primary_of_a_lost_one(workload: Workload) {
    let mut cluster = start_cluster(workload, 3, "mirroring = 'spread'\nsegments_per_host = 2");

    cluster.kill_host(2);
    cluster.wait_for_primary(2, "sdw3");
    cluster.wait_for_primary(3, "sdw1");
    cluster.assert_all_rows();
}

fn a_failed_primary_is_marked_down_and_its_mirror_takes_over(workload: Workload) {
    let mut cluster = start_cluster(workload, 2, "");

    cluster.kill(2);
    cluster.wait_for_primary(0, "sdw2");
    cluster.wait_for_state("-Q", "Down");
    assert_eq!(cluster.replica(0, "mirror")["in_sync"], false);

    cluster.write(20);
    cluster.assert_all_rows();
}

fn the_cluster_stays_up_while_every_content_has_a_live_instance(workload: Workload) {
    let mut cluster = start_cluster(workload, 3, "");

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

fn without_mirrors_a_lost_instance_shuts_the_cluster_down_until_it_is_back(workload: Workload) {
    let mut cluster = start_cluster(workload, 3, "mirroring = 'none'");
    let survivor = cluster.pid(2);

    cluster.kill_host(3);
    cluster.wait_for_state("-e", "shut down automatically");
    eventually("the other instances have stopped", || !is_alive(survivor));

    cluster.start_agent(3);
    cluster.ask_until_ok("start");
    cluster.assert_all_rows();
}

fn an_activated_standby_serves_clients_on_the_same_port(workload: Workload) {
    let mut cluster = start_cluster(workload, 3, STANDBY);
    cluster.assert_all_rows_at("sdw1:7000");

    cluster.kill_host(1);
    cluster.ask("activate-standby --standby sdw2:7000 -a").ok();

    cluster.write(20);
    cluster.assert_all_rows_at("sdw2:7000");
}
