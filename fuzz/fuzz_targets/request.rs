//! Decodes arbitrary bytes as requests and responses. `bodies/request.rs` has the checks.
#![no_main]

#[path = "../bodies/request.rs"]
mod request;

libfuzzer_sys::fuzz_target!(|input: &[u8]| request::run(input));
