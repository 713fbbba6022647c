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

use outrigger_wal::MIN_SEGMENT_BYTES;

fn run_history(input: &[u8]) {
    directory::run(input, MIN_SEGMENT_BYTES);
}

#[test]
fn random_log_histories_keep_every_acked_record() {
    assert!(inputs::run_inputs("directory_large", 30, 300, run_history) > 0);
}

#[test]
#[ignore = "slow"]
fn many_random_log_histories_keep_every_acked_record() {
    assert!(inputs::run_inputs("directory_large", 200, 300, run_history) > 0);
}

#[test]
#[ignore = "slow"]
fn histories_with_failures_in_a_row_keep_every_acked_record() {
    let count = std::env::var("OUTRIGGER_FUZZ_INPUTS").map_or(100, |count| count.parse().unwrap());
    for seed in 0..count {
        let input = history_with_failures_in_a_row(&mut fastrand::Rng::with_seed(seed));
        assert!(std::panic::catch_unwind(|| run_history(&input)).is_ok(), "seed {seed}");
    }
}

/// Uniform bytes seldom fill several segments, or let the recovery from one failure meet the next.
fn history_with_failures_in_a_row(rng: &mut fastrand::Rng) -> Vec<u8> {
    // These are the numbers of `apply_event`: mostly fills, crashes, truncations and failing syncs.
    const KINDS: [u8; 25] = [
        0, 7, 7, 7, 7, 14, 14, 15, 16, 17, 19, 19, 19, 22, 23, 23, 23, 24, 25, 25, 25, 25, 26, 28,
        29,
    ];

    let mut input = vec![rng.u8(..), rng.u8(..), rng.u8(..)];
    for _ in 0..30 {
        input.extend(match rng.choice(KINDS).unwrap() {
            fill @ 7 => [fill, rng.u8(..), rng.u8(128..)],
            failure @ 24..=26 => [failure, rng.u8(..10), 0],
            uninterrupted if rng.bool() => [uninterrupted, rng.u8(..), 0],
            kind => [kind, rng.u8(..), rng.u8(..)],
        });
    }
    input
}
