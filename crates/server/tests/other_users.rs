//! Real processes on a host that has several users: a service's, a stranger, and root.

use std::process::Command;

use outrigger_testkit::{Process, eventually};

use crate::support::hosts::{Hosts, PATIENT, STANDBY};

const STRANGER: u32 = 61_002;

/// Starts a stranger's process with the arguments of an instance on `sdw1`. It keeps root as its
/// effective user at first, as a setuid program does, and then runs this Python statement.
fn decoy(cluster: &Hosts, dbid: u16, statement: &str) -> Process {
    let script = format!("import os, time; {statement}; print('ready', flush=True); time.sleep(900)");
    let mut command = Command::new("setpriv");
    command.args(["--ruid", &STRANGER.to_string(), "/usr/bin/python3", "-c", &script, "--config"]);
    command.arg(cluster.path(&format!("data/sdw1/agent/instances/{dbid}.toml")));

    let mut decoy = Process::capture(&mut command).unwrap();
    decoy.read_until("ready");
    decoy
}

#[test]
#[ignore = "needs root"]
fn a_strangers_process_is_not_taken_for_an_instance() {
    let mut cluster = Hosts::cluster(3, 3, PATIENT);
    cluster.kill_host(1);
    cluster.shell("rm data/sdw1/agent/instances/*.pid").ok();

    // The second one becomes root altogether, as `sudo` does before it asks for a password.
    let mut decoys = [
        decoy(&cluster, 1, &format!("os.seteuid({STRANGER})")),
        decoy(&cluster, 1, "os.setuid(0)"),
    ];
    cluster.start_agent(1);
    eventually("the coordinator answers", || cluster.state());
    cluster.assert_all_rows();
    assert!(decoys.iter_mut().all(Process::is_running));
}

#[test]
#[ignore = "needs root"]
fn a_strangers_process_does_not_make_a_repaired_host_serve_its_old_generation() {
    let mut cluster = Hosts::cluster(2, 2, &format!("{PATIENT}\n{STANDBY}"));
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw1");
    cluster.kill_host(1);
    cluster.start_agent(2);
    cluster.ask("standby activate --cluster cluster.toml -a --timeout 60 --lost sdw1").ok();
    cluster.kill_host(2);

    let _decoy = decoy(&cluster, 2, &format!("os.seteuid({STRANGER})"));
    cluster.start_agent(1);
    cluster.wait_for_state("--cluster cluster.toml", "sdw2, which may have taken over");
    assert_ne!(cluster.ask("kv put apart old --timeout 2").code, Some(0));
}
