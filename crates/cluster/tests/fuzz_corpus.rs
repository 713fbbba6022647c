//! Runs the fuzz target for requests on stable Rust.
#![allow(clippy::cast_possible_truncation, reason = "inputs are drawn from random numbers")]

#[path = "../../../fuzz/inputs.rs"]
mod inputs;
#[path = "../../../fuzz/bodies/request.rs"]
mod request;

#[test]
fn any_bytes_can_be_decoded_as_a_request() {
    inputs::run_inputs("request", 20_000, 400, request::run);
}
