//! The benchmark of the SQLite example fails if a commit returns before a sync, or leaves no row.

use std::process::Command;

use outrigger_testkit::run;
use serde_json::Value;

#[test]
#[ignore = "slow"]
fn sqlite_is_measured_under_slow_syncs_and_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_outrigger-bench"));
    command.args(["engine", "--json", "--only=sqlite", "--rounds=1", "--seconds=0.2", "--dir"]);

    let report: Value = serde_json::from_str(&run(command.arg(dir.path())).ok()).unwrap();
    assert_eq!(report["cases"].as_array().unwrap().len(), 2, "{report}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}
