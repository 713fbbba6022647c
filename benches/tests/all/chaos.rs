//! Faults are injected into a cluster of real processes under load, from a fixed seed: on loopback,
//! and in network namespaces.

use std::process::Command;

use outrigger_testkit::run;
use serde_json::Value;

/// Runs eight cycles of faults, checks that nothing was lost, and returns the report.
fn chaos_loses_nothing(arguments: &[&str]) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_outrigger-bench"));
    command.args(["chaos", "--json", "--cycles", "8", "--longest-stop-ms", "1500"]).args(arguments);
    let report: Value = serde_json::from_str(&run(&mut command).ok()).unwrap();
    assert!(report["acked"].as_u64().unwrap() > 0, "{report}");
    assert!(report["acked_by_replicas"].as_u64().unwrap() > 0, "{report}");
    assert!(report["confirmed_verdicts"].as_u64().unwrap() > 0, "{report}");
    for counter in ["lost", "out_of_turn", "requests_failed"] {
        assert_eq!(report[counter], 0, "{report}");
    }
    assert_eq!((&report["compared"], &report["equal"]), (&4.into(), &4.into()), "{report}");
    assert_eq!(report["sound"], report["logs"], "{report}");
    report
}

#[test]
#[ignore = "slow"]
fn acknowledged_rows_survive_killed_and_stopped_processes() {
    chaos_loses_nothing(&["--seed", "3"]);
}

#[test]
#[ignore = "needs network namespaces and nftables"]
fn acknowledged_rows_survive_hosts_that_are_cut_off() {
    let report = chaos_loses_nothing(&["--seed", "24", "--networks", "2"]);
    assert!(
        report["faults"]["network"].as_u64() >= Some(1),
        "a whole network is lost too: {report}"
    );
}
