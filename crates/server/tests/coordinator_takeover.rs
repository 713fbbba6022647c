//! Real processes: a standby takes over from a lost coordinator without an administrator, if the
//! cluster is set up so.

use crate::support::hosts::Hosts;

const KEYS: &str = "coordinator_failover = 'automatic'\n\
                    standby = { host = \"sdw2\", data_dir = \"/data/sdw2/standby\" }";

#[test]
#[ignore = "slow"]
fn a_standby_takes_over_by_itself_and_the_cluster_still_fails_over() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    cluster.write(50);
    // The first host has the coordinator, too.
    cluster.kill_host(1);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(50);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_coordinator_whose_disk_fails_makes_way_for_its_standby() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    cluster.ask("stop -a").ok();
    cluster.shell("cd data/sdw1/coordinator && rm probe && mkdir probe").ok();
    cluster.ask("start --cluster cluster.toml");
    cluster.wait_for_primary(-1, "sdw2");
    cluster.write(50);
    cluster.assert_all_rows();
}
