//! Waiting for direct writes that outlived the process that started them.
//!
//! Killing a process neither cancels nor awaits a direct write of its io_uring that has reached the
//! device. The write can land after the process and its locks are gone, perhaps over bytes of the
//! next process. Writes of threads complete before their process exits.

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
