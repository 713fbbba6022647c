//! Decodes arbitrary bytes as requests and responses. `bodies/formats.rs` lists them.
#![no_main]

#[expect(dead_code, reason = "the other lists belong to other targets")]
#[path = "../bodies/formats.rs"]
mod formats;

libfuzzer_sys::fuzz_target!(|input: &[u8]| formats::run(&formats::request(), input));
