//! Waiting for direct writes that outlived the process that started them.
//!
//! When a process is killed, the kernel neither cancels nor waits for io_uring direct writes that
//! have already reached the device. Such a write can land after the directory lock was released,
//! and overwrite data of the next process. Blocking writes do not have this problem, because they
//! complete before their process exits. So where this wait is refused, a log writes with threads
//! by default.

use std::io;

use rustix::io::retry_on_intr;

use super::Files;
use crate::disk::{DiskError, FileId};
use crate::platform::{is_refused, platform};

impl Files {
    /// Returns when no direct write of a dead process is on its way to the file.
    pub(in crate::disk::plain) fn wait_for_orphaned_writes(
        &self,
        file: FileId,
    ) -> Result<(), DiskError> {
        self.with_file(file, "wait for earlier writes", |handle| {
            match retry_on_intr(|| platform().wait_for_orphaned_writes(&handle.file)) {
                Ok(()) => Ok(()),
                Err(error) if is_refused(error) => {
                    tracing::debug!(
                        %file, %error,
                        "this file system cannot wait for writes of an earlier process"
                    );
                    Ok(())
                }
                Err(error) => Err(io::Error::from(error)),
            }
        })
    }
}
