//! Interprets arbitrary bytes as a history of a log directory. `bodies/directory/mod.rs` has the
//! checks.
//!
//! The log accepts segments as small as these only under `cfg(fuzzing)`. They make recovery cheap,
//! and a few events are enough to fill, recycle and reuse them.
#![no_main]

#[path = "../bodies/directory/mod.rs"]
mod directory;
#[path = "../bodies/directory/mutation.rs"]
mod mutation;

const SEGMENT_BYTES: u64 = 64 << 10;
/// The mutator makes no longer histories.
const MAX_EVENTS: usize = 32;

libfuzzer_sys::fuzz_target!(|input: &[u8]| directory::run(input, SEGMENT_BYTES));
