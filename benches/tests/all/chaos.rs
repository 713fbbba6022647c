//! Faults are injected into a cluster of real processes under load, from a fixed seed: on loopback,
//! and in network namespaces.

use std::process::{Command, Output, Stdio};

use serde_json::Value;

fn chaos(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_outrigger-bench"));
    command.args(["chaos", "--json"]).args(arguments).stdin(Stdio::null());
    command.output().unwrap()
}

fn assert_no_loss(done: &Output) -> Value {
    let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
    assert_eq!(done.status.code(), Some(0), "{stderr}\n{}", String::from_utf8_lossy(&done.stdout));
    let found: Value = serde_json::from_slice(&done.stdout).unwrap();
    assert!(found["acked"].as_u64().unwrap() > 0, "{found}");
    assert!(found["acked_by_replicas"].as_u64().unwrap() > 0, "{found}");
    for nothing in ["lost", "out_of_turn", "requests_failed"] {
        assert_eq!(found[nothing], 0, "{found}");
    }
    assert_eq!((&found["compared"], &found["equal"]), (&4.into(), &4.into()), "{found}");
    assert_eq!(found["sound"], found["logs"], "{found}");
    found
}

#[test]
fn acknowledged_rows_survive_killed_and_stopped_processes() {
    assert_no_loss(&chaos(&["--cycles", "8", "--seed", "1", "--longest-stop-ms", "1500"]));
}

#[test]
fn acknowledged_rows_survive_hosts_that_are_cut_off() {
    let done =
        chaos(&["--cycles", "8", "--seed", "24", "--networks", "2", "--longest-stop-ms", "1500"]);
    let stderr = String::from_utf8_lossy(&done.stderr);
    if stderr.contains("no network namespaces") {
        // Nothing was tested, which the output has to show.
        eprintln!("SKIPPED: hosts in network namespaces: {stderr}");
        return;
    }
    let found = assert_no_loss(&done);
    assert!(found["faults"]["network"].as_u64() >= Some(1), "a whole network is lost too: {found}");
}
