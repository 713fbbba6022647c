//! Rebuild of a replica from another one, for when its log cannot be continued.
//!
//! The [source](crate::transfer) offers a snapshot of its state, as ranges with hashes, and the log
//! around it. The [`RebuildTarget`] compares the ranges with its old store and fetches those that differ.
//! It then builds a new store, fetches the log, verifies both, and replaces the old files. After
//! that the replica starts as a mirror that is not in sync, and streams the rest. A full rebuild
//! fetches everything.
//!
//! Guarantees (see docs/design/recovery.md):
//! - A replica whose rebuild is not complete never starts.
//! - The old files are set aside only after the new replica is complete and verified.
//! - A rebuild that is interrupted at any step can be continued, and reaches the same result.
//! - A member that is rebuilt gets all that it has acknowledged, and keeps its promise.
//! - The new state has the hash of the source's whole state.

mod checks;
mod error;
mod fetch;
mod file_receiver;
mod finalize;
mod log_receiver;
mod overlay;
mod plan;
mod promises;
mod restore_thread;
mod staging;
mod state_file;
mod store_dir;
mod streaming_restore;
mod target;

pub use error::RebuildError;
pub use file_receiver::StoreFileSink;
pub use plan::{Progress, RebuildAction, RebuildMode, RebuildPlan};
pub use promises::{rebuilt_control, stale_source};
pub use staging::{Staging, StagingDir};
pub use state_file::RebuildStep;
pub use streaming_restore::RestoreSink;
pub use target::RebuildTarget;
