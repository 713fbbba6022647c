//! Synchronous access to the files of an open [`PlainDisk`], bypassing its operation queue.
//!
//! Each operation runs on the calling thread, and its completion goes to a separate queue. Both
//! interfaces share their open files, so a rename through one is visible through the other. Inline
//! and queued operations are not ordered, and the caller must keep them from conflicting.

use std::time::Duration;

use super::PlainDisk;
use crate::disk::{Disk, DiskError, DiskOp, DiskOutput, FileId, OpId};

/// Synchronous second interface to a disk's files; see [`PlainDisk::inline_disk`].
pub struct InlineDisk {
    disk: PlainDisk,
    done: Vec<(OpId, Result<DiskOutput, DiskError>)>,
}

impl std::fmt::Debug for InlineDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InlineDisk").finish_non_exhaustive()
    }
}

impl PlainDisk {
    /// Returns a second interface to the same files, with its own completions, for one caller.
    #[must_use]
    pub fn inline_disk(&self) -> InlineDisk {
        InlineDisk { disk: self.clone(), done: Vec::new() }
    }
}

impl Disk for InlineDisk {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        self.done.push((op, self.disk.owner.pool.execute_inline(&io)));
    }

    fn wait_for_orphaned_writes(&mut self, file: FileId) -> Result<(), DiskError> {
        self.disk.wait_for_orphaned_writes(file)
    }

    fn shared_bytes(&mut self, file: FileId) -> Result<u64, DiskError> {
        self.disk.shared_bytes(file)
    }

    fn reap(&mut self, _: Option<Duration>, done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>) {
        done.append(&mut self.done);
    }
}
