//! The tests of the stores and formats, in one executable so that it is linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod fuzz_corpora;
mod long_runs;
mod rows;
mod store_conformance;
mod store_kill;
mod store_lsm;
mod store_support;
