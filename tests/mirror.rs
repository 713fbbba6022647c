//! The example `mirror`, with the system calls of Linux and with those that macOS gets.

use std::process::Command;

use outrigger_testkit::run;

use crate::support::example_path;

const REPLAYED: &str = "the promoted mirror has replayed 1000 records";

#[test]
fn a_mirror_that_is_promoted_by_hand_has_every_commit() {
    let output = run(&mut Command::new(example_path("mirror"))).ok();
    assert!(output.contains(REPLAYED), "{output}");
}

#[cfg(debug_assertions)]
#[test]
fn a_log_is_replicated_without_the_calls_that_only_linux_has() {
    let output = run(Command::new(example_path("mirror")).env("OUTRIGGER_PORTABLE", "1")).ok();
    assert!(output.contains("plain, buffered, fdatasync"), "{output}");
    assert!(output.contains(REPLAYED), "{output}");
}
