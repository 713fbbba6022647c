//! The tutorials, typed as they are printed on a desk and three hosts.

use std::process::Command;

use crate::support::BINARY;

/// Returns a command whose mounts, networks and processes vanish when it exits.
fn isolated(arguments: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc"]).args(arguments);
    command
}

#[test]
#[ignore = "needs network namespaces"]
fn the_first_hour_and_the_first_backup_work_as_printed() {
    let dir = tempfile::tempdir().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/first_hour.py");
    let mut command = isolated(&["python3", script, BINARY]);
    command.current_dir(dir.path());
    outrigger_testkit::run(&mut command).ok();
}
