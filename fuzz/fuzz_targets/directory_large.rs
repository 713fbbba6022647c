//! Like `directory`, but with longer histories and segments of a size that real logs can have.
//!
//! This target is much slower, but it reaches the code that reads, copies or preallocates a segment
//! in several pieces.
#![no_main]

#[path = "../bodies/directory/mod.rs"]
mod directory;
#[path = "../bodies/directory/mutation.rs"]
mod mutation;

const SEGMENT_BYTES: u64 = outrigger_wal::MIN_SEGMENT_BYTES;
/// The mutator makes no longer histories.
const MAX_EVENTS: usize = 100;

libfuzzer_sys::fuzz_target!(|input: &[u8]| directory::run(input, SEGMENT_BYTES));
