//! Failed instances return by an incremental or a full recovery, and then to their preferred roles.

use serde_json::Value;

use super::start_cluster;
use crate::basic_cluster::{REPLICAS, puts};
use crate::support::hosts::{Hosts, MIRROR, PRIMARY, Workload};

scenarios! {
    a_failed_instance_stays_out_until_it_is_recovered_online_with_what_it_missed,
    #[ignore = "slow"]
    a_recovered_primary_gets_its_role_back_and_has_the_log_of_its_mirror,
    #[ignore = "slow"]
    a_full_recovery_copies_every_row,
}

fn a_failed_instance_stays_out_until_it_is_recovered_online_with_what_it_missed(
    workload: Workload,
) {
    let mut cluster = start_cluster(workload, 2, "");
    cluster.kill(2);
    cluster.wait_for_primary(0, "sdw2");
    let new_primary = cluster.pid(4);

    // The agent restarts the process, but that does not bring the instance back.
    cluster.wait_for_state("-e", "runs, but takes no part in replication");
    cluster.write(50);
    assert_eq!(cluster.in_sync(0), 1);

    let recovery = cluster.begin("recover -a --json");
    cluster.write(50);
    let report = recovery.finish().json().pop().unwrap();
    assert_eq!(report["recovered"][0]["type"], "incremental", "{report}");
    assert!(report["recovered"][0]["moved_bytes"].as_u64() > Some(0), "{report}");
    assert_eq!(cluster.pid(4), new_primary, "the recovery has restarted the primary");

    // The recovered instance can serve every row.
    cluster.kill(4);
    cluster.wait_for_primary(0, "sdw1");
    cluster.assert_all_rows();
}

fn a_recovered_primary_gets_its_role_back_and_has_the_log_of_its_mirror(workload: Workload) {
    let mut cluster = start_cluster(workload, 2, "");
    cluster.kill(2);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(20);

    cluster.ask("recover -a").ok();
    cluster.write(20);
    cluster.assert_all_rows();
    assert_eq!(cluster.replica(0, "primary")["host"], "sdw2");

    cluster.ask("recover -r -a").ok();
    assert_eq!(cluster.replica(0, "primary")["host"], "sdw1");
    cluster.write(20);
    cluster.assert_all_rows();
    cluster.wait_in_sync();

    cluster.ask("stop -a").ok();
    let logged = records(&cluster, PRIMARY);
    assert!(!logged.is_empty() && logged == records(&cluster, MIRROR));
    if workload == Workload::KeyValue {
        let written: usize = REPLICAS.iter().map(|[dir, _]| puts(&cluster, dir).len()).sum();
        assert_eq!(written, cluster.rows.len(), "each row is logged once");
    }
}

fn a_full_recovery_copies_every_row(workload: Workload) {
    let mut cluster = start_cluster(workload, 2, "");
    cluster.kill(2);
    cluster.wait_for_primary(0, "sdw2");
    cluster.write(20);

    let report = cluster.ask("recover -a -F --json").json().pop().unwrap();
    assert_eq!(report["recovered"][0]["type"], "full", "{report}");
    cluster.write(20);
    cluster.ask("compare").ok();

    cluster.kill(4);
    cluster.wait_for_primary(0, "sdw1");
    cluster.assert_all_rows();
}

/// Returns the records in the log of a stopped instance, with their LSNs and bytes.
fn records(cluster: &Hosts, dir: &str) -> Vec<Value> {
    let blocks = cluster.ask(&format!("wal dump {dir} --json --data")).json();
    blocks.iter().flat_map(|block| block["records"].as_array().unwrap().clone()).collect()
}
