//! Takes arbitrary bytes as what the nodes of `outrigger-pg` store and tell each other.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| outrigger_postgres::fuzz_state(input));
