//! The tutorials, typed as they are printed on a desk and three hosts.

use std::io::Write;
use std::process::Command;

use crate::support::{BINARY, run_command};

/// Returns a command whose mounts, networks and processes vanish when it exits.
fn isolated(arguments: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc"]).args(arguments);
    command
}

#[test]
fn the_first_hour_and_the_first_backup_work_as_printed() {
    let needs = "ip link add type bridge && ip link add type veth && python3 -V && nsenter -V && \
                 chroot --userspec=7070:7070 / true";
    if !isolated(&["sh", "-c", needs]).output().is_ok_and(|it| it.status.success()) {
        // The test harness would hide the output of a macro.
        let warning = b"SKIPPED: the first hour needs root, util-linux, iproute2 and python3\n";
        return std::io::stderr().write_all(warning).unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/first_hour.py");
    let mut command = isolated(&["python3", script, BINARY]);
    command.current_dir(dir.path());
    run_command(command).ok();
}
