//! Runs the fuzz targets on stable Rust, with their corpora and some generated inputs.
//!
//! `crates/net/tests` does the same for frames, `crates/cluster/tests` for heartbeats,
//! `crates/wal/tests` for log directories, and `crates/kv/tests` for all other formats.
#![allow(clippy::cast_possible_truncation, reason = "the targets derive small numbers from bytes")]

#[path = "../fuzz/bodies/block.rs"]
mod block;
#[path = "../fuzz/bodies/control.rs"]
mod control;
#[path = "../fuzz/bodies/handshake.rs"]
mod handshake;
#[path = "../fuzz/inputs.rs"]
mod inputs;
#[path = "../fuzz/bodies/segment.rs"]
mod segment;

#[test]
fn any_bytes_can_be_decoded_as_a_block() {
    inputs::run_inputs("block", 20_000, 6_000, block::run);
}

#[test]
fn any_first_page_of_a_segment_can_be_opened() {
    inputs::run_inputs("segment", 500, 4_097, segment::run);
}

#[test]
fn any_bytes_can_be_read_as_control_file_slots() {
    inputs::run_inputs("control", 20_000, 1_000, control::run);
}

#[test]
fn any_two_handshakes_agree_or_are_refused_correctly() {
    inputs::run_inputs("handshake", 50_000, 80, handshake::run);
}
