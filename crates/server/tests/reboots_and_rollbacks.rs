//! Real processes: hosts that are rebooted, replaced in place, or rolled back to disk snapshots.

use outrigger_testkit::eventually;

use crate::support::hosts::Hosts;

const KEYS: &str = "fts_probe_timeout = \"10s\"\nreplica_grace = \"1s\"\n\
                    standby = { host = \"sdw2\", data_dir = \"/data/sdw2/standby\" }";
const COORDINATOR: u16 = 1;
const STANDBY: u16 = 8;

fn wait_for_standby(cluster: &Hosts) {
    cluster.wait_for_state("-f", "streaming");
    eventually("the standby is in sync", || cluster.in_sync(-1) == 2);
}

#[test]
#[ignore = "slow"]
fn everything_comes_back_without_a_person() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    for host in 1..=3 {
        cluster.kill_host(host);
    }

    for host in 1..=3 {
        cluster.start_agent(host);
    }

    cluster.write(20);
    wait_for_standby(&cluster);
    cluster.kill(STANDBY);
    cluster.kill(COORDINATOR);
    cluster.write(20);
    wait_for_standby(&cluster);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_machine_that_was_replaced_in_place_gets_its_replicas_its_standby_and_its_vote_back() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    // The catalog has recycled the start of its log, as it does after minutes under load.
    eventually("the catalog has recycled its first segment", || {
        cluster.ask(&format!("config {}", "--set switchover_timeout=1000ms ".repeat(50))).ok();
        !cluster.path("data/sdw1/coordinator/wal/0000000000000000.seg").exists()
    });

    cluster.kill_host(2);
    cluster.wait_for_state("-e", "2 of 3 agents vote; losing one more stops all failovers");
    cluster.write(20);
    cluster.shell("cd data/sdw2 && rm -r agent primary mirror standby").ok();

    cluster.start_agent(2);
    cluster.ask("recover -a").ok();
    cluster.ask("recover -r -a").ok();
    cluster.wait_in_sync();

    // This needs the new standby, the new vote and a new mirror.
    cluster.fail_over_to_standby();
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_second_host_may_be_lost_as_soon_as_the_first_one_is_replaced() {
    let mut cluster = Hosts::cluster(4, 3, KEYS);
    cluster.write_cluster_file("cluster4.toml", 4, KEYS);
    cluster.kill_host(3);
    cluster.write(20);
    cluster.ask("recover -p sdw4 --cluster cluster4.toml -a").ok();

    cluster.kill_host(2);
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_new_host_that_is_lost_before_its_replicas_are_in_sync_is_replaced_too() {
    let mut cluster = Hosts::cluster(5, 3, KEYS);
    cluster.write_cluster_file("cluster5.toml", 5, KEYS);
    cluster.kill_host(3);
    cluster.write(20);

    // No instance can start on the new host.
    cluster.kill_host(4);
    cluster.shell("echo 'program = [\"/missing\"]' >> data/sdw4/etc/agent.toml").ok();
    cluster.start_agent(4);

    for _ in 0..2 {
        let result = cluster.ask("recover -p sdw4 --cluster cluster5.toml -a --timeout 5");
        assert_eq!(result.code, Some(1), "{}", result.err);
    }

    cluster.kill_host(4);
    cluster.wait_for_state("-e", "2 of 3 agents vote");
    cluster.ask("recover -p sdw5 --cluster cluster5.toml -a").ok();
    cluster.ask("remove-host sdw3 -a").ok();
    cluster.ask("remove-host sdw4 -a").ok();
    cluster.ask("recover -r -a").ok();
    cluster.wait_in_sync();
    cluster.assert_all_rows();
}

/// The old coordinator once commanded again in this situation, and acknowledged rows were lost.
#[test]
#[ignore = "slow"]
fn an_agent_that_was_rolled_back_lets_no_old_coordinator_start() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    cluster
        .shell("mkdir snapshot && cp data/sdw3/agent/agent-? data/sdw3/agent/voter-? snapshot")
        .ok();

    let restore = |cluster: &mut Hosts| {
        cluster.kill_host(3);
        cluster.shell("cp snapshot/* data/sdw3/agent").ok();
        cluster.start_agent(3);
    };

    cluster.kill_host(1);
    cluster.ask("activate-standby --standby sdw2:7000 -a").ok();
    cluster.write(50);
    cluster.kill_host(2);

    // Only the instances of the host know of the activation.
    restore(&mut cluster);
    cluster.start_agent(1);

    let log = cluster.path("data/sdw1/agent/instances/1.log");
    eventually("the old coordinator is refused", || {
        std::fs::read_to_string(&log).unwrap().contains("no primary can start")
    });

    // Now only the agent of sdw2 can tell it, because no coordinator runs.
    cluster.kill_host(1);
    cluster.shell("mv data/sdw2/standby away").ok();
    cluster.start_agent(2);
    restore(&mut cluster);
    eventually("the voter has caught up", || {
        cluster.shell("cmp snapshot/voter-0 data/sdw3/agent/voter-0").code == Some(1)
    });
    cluster.shell("mv -T away data/sdw2/standby").ok();

    cluster.start_agent(1);
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_standby_whose_disk_was_rolled_back_is_not_activated() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    cluster.kill_host(2);
    cluster.shell("cp -a data/sdw2/standby snapshot").ok();

    // Until its loss is recorded, the state would pass for that of the restarted standby.
    eventually("the standby is out of sync", || cluster.in_sync(-1) == 1);
    cluster.start_agent(2);
    wait_for_standby(&cluster);

    // The first save of the voter may still hold a commit LSN that the snapshot reaches.
    for millis in [1001, 1002] {
        cluster.shell("cp data/sdw3/agent/voter-0 seen").ok();
        cluster.ask(&format!("config --set switchover_timeout={millis}ms")).ok();
        eventually("the voter has saved its state", || {
            cluster.shell("cmp seen data/sdw3/agent/voter-0").code == Some(1)
        });
    }

    cluster.kill_host(1);
    cluster.kill_host(2);
    cluster.shell("rm -r data/sdw2/standby && mv snapshot data/sdw2/standby").ok();
    cluster.start_agent(2);
    eventually("the activation is refused", || {
        let result = cluster.ask("activate-standby --standby sdw2:7000 -a");
        assert_ne!(result.code, Some(0), "it was activated");
        result.err.contains("lacks commits")
    });

    cluster.start_agent(1);
    wait_for_standby(&cluster);
    assert!(cluster.ask("config").ok().contains("1s 2ms"));
}
