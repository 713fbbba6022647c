//! One replica of one shard: its decisions, its control file, its store, and the runtime that
//! drives them.
#![expect(missing_docs, reason = "a comment that would only repeat a name is left out")]
#![forbid(unsafe_code)]

pub mod commit_status;
#[cfg(feature = "compare")]
pub mod compare;
pub mod config;
#[cfg(feature = "testing")]
pub mod conformance;
pub mod control;
pub mod core;
mod epoch_table;
pub mod log_recovery;
pub mod panic;
pub mod rebuild;
pub mod repair;
pub mod rules;
pub mod runtime;
pub mod slot;
pub mod store;
pub mod transfer;
