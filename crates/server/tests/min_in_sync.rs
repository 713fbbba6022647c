//! A cluster with `min_in_sync = 2` answers no write from a single disk, and has a way out of every
//! wait that this causes.

use outrigger_testkit::eventually;

use crate::support::hosts::Hosts;

/// Kills the host with the mirror of one shard and the primary of the other.
fn lose_host(cluster: &mut Hosts) {
    cluster.kill_host(2);
    cluster.wait_for_state("-e", "content 0 takes no writes");
    cluster.wait_for_state("-e", "content 1 takes no writes");
}

#[test]
#[ignore = "slow"]
fn writes_wait_for_a_lost_replica_until_it_is_recovered_or_min_in_sync_is_lowered() {
    let mut cluster = Hosts::cluster(2, 2, "min_in_sync = 2\nfts_probe_timeout = \"10s\"");
    cluster.expect_refusal("stop -a --host sdw2", "lower `min_in_sync`");
    cluster.ask("restart -a --content 0").ok();
    cluster.write(100);

    lose_host(&mut cluster);
    eventually("the tables show that both mirrors are down", || {
        let table = cluster.ask("catalog gp_segment_configuration --json").json().remove(0);
        let mut segments = table.as_array().unwrap().iter().filter(|row| row["content"] != -1);
        segments
            .all(|row| row["mode"] == "n" && (row["status"] == "d") == (row["hostname"] == "sdw2"))
    });
    assert_eq!([cluster.in_sync(0), cluster.in_sync(1)], [1, 1]);
    assert_eq!(cluster.shell("timeout 2 outrigger kv delete absent").code, Some(124));
    for replica in [cluster.replicas(0), cluster.replicas(1)].concat() {
        if replica["host"] == "sdw2" {
            std::fs::remove_dir_all(replica["datadir"].as_str().unwrap()).unwrap();
        }
    }

    cluster.start_agent(2);
    cluster.ask_until_ok("recover -a -F");
    cluster.write(100);

    lose_host(&mut cluster);
    cluster.ask("config --set min_in_sync=1").ok();
    cluster.write(100);
    cluster.expect_refusal("config --set min_in_sync=2", "no mirror in sync");
    cluster.assert_all_rows();
}
