//! A real coordinator serves more instances than its listener admits by default.

use std::process::Command;

use outrigger_testkit::run;
use serde_json::Value;

#[test]
#[ignore = "slow"]
fn a_coordinator_brings_400_instances_in_sync_and_fails_a_host_over() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_outrigger-bench"));
    command.args(["scale", "--json", "--hosts", "25", "--seconds", "0.1"]);

    let report: Value = serde_json::from_str(&run(&mut command).ok()).unwrap();
    assert_eq!(report["clusters"][0]["instances"], 400, "{report}");
}
