//! Real processes: a standby takes over from a lost coordinator without an administrator, if the
//! cluster is set up so.

use crate::support::hosts::Hosts;

#[test]
fn a_standby_takes_over_by_itself_and_the_cluster_still_fails_over() {
    let keys = "coordinator_failover = 'automatic'\nstandby = { host = \"sdw2\", data_dir = \"/data/sdw2/standby\" }";
    let mut cluster = Hosts::cluster((3, 3), keys);
    cluster.write(50);
    // The first host has the coordinator, too.
    cluster.kill_host(1);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(50);
    cluster.assert_all_rows();
}
