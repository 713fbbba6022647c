//! Waiting for direct writes that outlived the process that started them.
//!
//! When a process is killed, the kernel neither cancels nor waits for io_uring direct writes that
//! have already reached the device. Such a write can land after the directory lock was released,
//! and overwrite data of the next process. Blocking writes do not have this problem, because they
//! complete before their process exits.

use std::io;

use rustix::io::Errno;

use super::Files;
use crate::disk::{DiskError, FileId};
use crate::platform::platform;

impl Files {
    /// Returns when no direct write of a dead process is on its way to the file.
    pub(in crate::disk::plain) fn wait_for_orphaned_writes(
        &self,
        file: FileId,
    ) -> Result<(), DiskError> {
        self.with_file(file, "wait for earlier writes", |handle| {
            match platform().wait_for_orphaned_writes(&handle.file) {
                Ok(()) => Ok(()),
                Err(error @ (Errno::OPNOTSUPP | Errno::NOSYS)) => {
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
