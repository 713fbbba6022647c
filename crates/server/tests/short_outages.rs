//! Real processes that were only paused rejoin without an administrator.

use outrigger_testkit::eventually;
use rustix::process::Signal;

use crate::support::hosts::{Hosts, STANDBY};

#[test]
#[ignore = "slow"]
fn a_paused_primary_mirror_and_standby_rejoin_by_themselves() {
    let keys = "fts_probe_timeout = '3s'\nfirst_heartbeat = '10s'\ndisk_probe_timeout = '30s'\n\
                short_outage = '1h'";
    let mut cluster = Hosts::cluster(3, 3, &format!("{keys}\n{STANDBY}"));
    let copies = |cluster: &Hosts| [-1, 0, 1].map(|shard| cluster.in_sync(shard));

    let on_second_host = [3, 5, 8];
    for dbid in on_second_host {
        cluster.signal(dbid, Signal::STOP);
    }
    cluster.write(24);
    eventually("all three have left the in-sync set", || copies(&cluster) == [1; 3]);

    for dbid in on_second_host {
        cluster.signal(dbid, Signal::CONT);
    }
    eventually("all three are in sync again", || copies(&cluster) == [2; 3]);
    cluster.assert_all_rows();
}
