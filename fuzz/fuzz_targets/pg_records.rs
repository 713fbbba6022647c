//! Takes arbitrary bytes as what shapes and corrupts PostgreSQL's log.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| outrigger_postgres::fuzz_records(input));
