//! Takes arbitrary bytes as what a client sends to `outrigger-pg`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| outrigger_postgres::fuzz_server(input));
