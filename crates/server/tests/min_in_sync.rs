//! A cluster with `min_in_sync = 2` answers no write from a single disk, and has a way out of every
//! wait that this causes.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::hosts::Hosts;
use crate::support::wait_until;

/// Kills a replica of shard 0, and returns its data directory once the
/// coordinator says that writes wait.
fn kill(cluster: &Hosts, role: &str) -> String {
    let replica = cluster.replicas(0).into_iter().find(|it| it["role"] == role).unwrap();
    cluster.kill(replica["dbid"].as_u64().unwrap().try_into().unwrap());
    cluster.wait_for_state("--json", "writes wait for `min_in_sync`");
    replica["datadir"].as_str().unwrap().to_owned()
}

#[test]
fn writes_wait_for_a_lost_replica_until_it_is_recovered_or_the_floor_is_lowered() {
    let mut cluster = Hosts::cluster(2, 2, "min_in_sync = 2\nfts_probe_timeout = \"10s\"");
    kill(&cluster, "mirror");
    let on_all_shards = "for k in $(seq 9); do timeout 2 outrigger kv delete x$k || exit; done";
    assert_eq!(cluster.shell(on_all_shards).code, Some(124));
    wait_until(|| cluster.ask("recover -a").code == Some(0));
    cluster.write(100);

    std::fs::remove_dir_all(kill(&cluster, "primary")).unwrap();
    wait_until(|| cluster.ask("recover -a -F").code == Some(0));
    cluster.write(100);

    kill(&cluster, "mirror");
    cluster.ask("config --set min_in_sync=1").ok();
    cluster.write(100);
    cluster.expect_refusal("config --set min_in_sync=2", "no mirror in sync");
    cluster.assert_all_rows();
}
