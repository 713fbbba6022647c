//! Random histories of a log directory, derived from arbitrary bytes. `fuzz/bodies/directory`
//! checks each of them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

#[path = "../../../fuzz/bodies/directory/mod.rs"]
mod directory;
#[path = "../../../fuzz/inputs.rs"]
mod inputs;

#[test]
fn random_log_histories_keep_every_acked_record() {
    assert!(inputs::run_inputs("directory", 30, 300, directory::run) > 0);
}

#[test]
#[ignore = "slow"]
fn many_random_log_histories_keep_every_acked_record() {
    assert!(inputs::run_inputs("directory", 200, 300, directory::run) > 0);
}
