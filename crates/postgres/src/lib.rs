//! `outrigger-pg`: a group of nodes that PostgreSQL takes for a synchronous standby, and that keeps
//! only its log. It is built on the crate `outrigger` alone.
//!
//! docs/operating/postgresql.md is the guide, and docs/design/postgresql.md has the safety rules
//! and a map of the modules.
#![forbid(unsafe_code)]

mod certificates;
mod cli;
mod config;
mod log;
mod protocol;
mod rules;
mod service;
mod store;
#[cfg(any(test, feature = "testing"))]
mod testing;
#[cfg(test)]
mod tests;
mod version;

pub use cli::main;
#[cfg(any(test, feature = "testing"))]
pub use testing::{fuzz_client, fuzz_records, fuzz_server, fuzz_state};
