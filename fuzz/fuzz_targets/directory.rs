//! Interprets arbitrary bytes as a history of a log directory. `bodies/directory/mod.rs` has the
//! checks.
#![no_main]

#[path = "../bodies/directory/mod.rs"]
mod directory;

libfuzzer_sys::fuzz_target!(|input: &[u8]| directory::run(input));
