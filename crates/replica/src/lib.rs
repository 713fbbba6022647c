//! One replica of one shard: its decisions, its control file, its store, and the runtime that
//! drives them.
//!
//! # Layout
//! - [`core`]: the deterministic state machine of a replica, without I/O
//! - [`control`]: the control file
//! - [`slot`]: the layout of the control file's slots, and of other small files
//! - [`commit_status`]: whether a write that ended in doubt was committed
//! - [`log_recovery`]: recovery of the log at the start
//! - [`rules`]: the safety rules by name
//! - [`store`]: the state that the log drives, and stores that hold it
//! - [`compare`]: comparison of two running replicas
//! - [`rebuild`]: rebuild of a replica from another one, differential or full
//! - [`repair`]: repair of corrupt log from another replica
//! - [`runtime`]: a replica over real files, sockets and threads
//! - [`mod@panic`]: panics in the code of an embedder
//! - [`conformance`]: the test suite for stores
#![forbid(unsafe_code)]

pub mod commit_status;
pub mod compare;
pub mod config;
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
