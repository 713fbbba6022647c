//! Rebuilds a replica from a base backup, when it cannot catch up by streaming the log.
//!
//! The [source](crate::transfer) offers the files of a snapshot, and the log from there on. The
//! [`RebuildTarget`] fetches the chunks of those files that it lacks, and then the log. It reads both
//! back, opens the new store, and replaces the old files. After that the replica starts as a mirror
//! that is not in sync, and streams the rest.
//!
//! Guarantees (see `docs/design/repair.md`):
//! - A partly rebuilt replica never starts.
//! - The old files are set aside only after the new replica is complete and verified.
//! - A rebuild that is interrupted at any step can be resumed, and reaches the same result.
//! - A rebuilt member has every record that it had acknowledged, and still rejects epochs older
//!   than the one that it had accepted.
//! - The new store's files equal those of the source's snapshot, byte for byte.

mod checks;
mod error;
mod file_receiver;
mod finalize;
mod log_receiver;
mod plan;
mod promises;
mod staging;
pub(crate) mod state_file;
mod store_dir;
mod target;

pub use error::RebuildError;
pub use file_receiver::StagedFiles;
pub use plan::{RebuildAction, RebuildPlan};
pub use promises::{rebuilt_control, stale_source};
pub use staging::{Room, Staging, StagingDir};
pub use state_file::RebuildStep;
pub use target::RebuildTarget;
