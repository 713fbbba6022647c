//! The tests that run `outrigger-bench`, in one executable.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod chaos;
mod engine;
mod interruption;
mod scale;
