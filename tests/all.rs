//! The tests of the facade, the examples, the log's format and the tree, in one executable.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod accounts;
mod errors;
mod example_services;
mod format_allocations;
mod format_fixtures;
mod fuzz_corpora;
#[cfg(target_os = "linux")]
mod hostile_host;
mod linearizability;
mod mirror;
mod mirrored_log;
mod queue;
mod repository;
mod rolling_upgrade;
mod sqlite;
mod support;
mod users;
