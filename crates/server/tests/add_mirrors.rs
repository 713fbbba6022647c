//! Real processes: a running cluster without mirrors gets them in the default layout, all on the
//! next host.

use crate::support::hosts::Hosts;

#[test]
#[ignore = "slow"]
fn a_cluster_without_mirrors_gets_them_in_group_and_then_survives_a_host() {
    let keys = "fts_probe_timeout = \"10s\"\nmirroring = \"none\"";
    let mut cluster = Hosts::cluster(3, 3, keys);
    assert_eq!(cluster.replicas(0).len(), 1);

    cluster.ask("add-mirrors -a").ok();
    cluster.wait_in_sync();
    assert!(cluster.ask("state -m").ok().contains("Group"));

    // Next hosts, cyclically: shard 0 is on 1 and 2, shard 1 on 2 and 3, shard 2 on 3 and 1.
    for (shard, hosts) in [(0, ["sdw1", "sdw2"]), (1, ["sdw2", "sdw3"]), (2, ["sdw3", "sdw1"])] {
        let replicas = cluster.replicas(shard);
        let found: Vec<_> =
            replicas.iter().filter_map(|replica| replica["host"].as_str()).collect();
        assert_eq!(found, hosts, "content {shard}");
    }

    cluster.write(50);
    cluster.kill_host(3);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(50);
    cluster.assert_all_rows();
}
