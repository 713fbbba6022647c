//! Switchovers and rolling restarts.

use rustix::process::Signal;

use super::start_cluster;
use crate::support::hosts::{Hosts, PATIENT, Workload};
use crate::support::runbook::situation;

scenarios! {
    #[ignore = "slow"]
    a_restart_replaces_the_processes_of_a_content_a_host_or_the_cluster,
    #[ignore = "slow"]
    a_content_switches_over_and_restarts_only_while_it_has_a_mirror,
}

fn a_restart_replaces_the_processes_of_a_content_a_host_or_the_cluster(workload: Workload) {
    let mut cluster = start_cluster(workload, 3, "");
    let pids = |cluster: &Hosts| Vec::from_iter((2..=7).map(|dbid| cluster.pid(dbid)));

    for (scope, expected) in
        [("--content 0", &[2, 5][..]), ("--host sdw2", &[3, 5]), ("", &[2, 3, 4, 5, 6, 7])]
    {
        let before = pids(&cluster);
        cluster.ask(&format!("restart {scope} -a")).ok();
        let restarted = (2..).zip(&before).filter(|(dbid, pid)| cluster.pid(*dbid) != **pid);
        assert_eq!(Vec::from_iter(restarted.map(|(dbid, _)| dbid)), expected, "{scope}");

        cluster.write(20);
        cluster.assert_all_rows();
    }
    cluster.ask("compare").ok();
}

fn a_content_switches_over_and_restarts_only_while_it_has_a_mirror(workload: Workload) {
    let mut cluster = Hosts::running(workload, 3, 3, PATIENT);
    cluster.write(200);
    let primary = |cluster: &Hosts| cluster.replica(1, "primary")["dbid"].clone();
    let mut book = situation("Follow or cancel an operation");

    // Without its agent the restart cannot get past its first step.
    cluster.signal_agent(3, Signal::STOP);
    book.run(&mut cluster, "restart");
    assert!(book.run(&mut cluster, "operations").contains("restarting dbid 6"));

    cluster.kill(1);
    cluster.signal_agent(3, Signal::CONT);
    cluster.ask_until_ok("operations");
    book.run(&mut cluster, "operations follow");
    assert!(book.run(&mut cluster, "operations cancel").contains("is not running"));

    let mut book = situation("Switch over or restart one content");
    book.run(&mut cluster, "switchover");
    assert_eq!(primary(&cluster), 6);

    let pids =
        |cluster: &Hosts| cluster.shell("cut -d' ' -f1 data/*/agent/instances/[36].pid").ok();
    let before = pids(&cluster);
    book.run(&mut cluster, "restart");
    assert!(pids(&cluster).lines().zip(before.lines()).all(|(new, old)| new != old));
    assert_eq!(primary(&cluster), 6, "a restart keeps the roles");

    let mut book = situation("Upgrade the hosts");
    book.run(&mut cluster, "restart");
    book.run(&mut cluster, "version");
    cluster.kill_host(2);
    cluster.write(50);
    cluster.expect_refusal("switchover --content 1 -a", "no running mirror in sync");
    cluster.expect_refusal("restart --content 1 -a", "nothing was restarted");
    cluster.expect_refusal("restart --host sdw9 -a", "has no instance");
    cluster.assert_all_rows();
}
