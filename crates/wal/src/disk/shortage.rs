//! Shortages: resources that the operating system lacks for the moment.
//!
//! The process belongs to the embedder, whose own connections or files can use up its descriptors
//! at any time. That says nothing about the disk or the data, so the work pauses and is repeated.
//! This is the only place that decides which errors of the operating system mean a shortage.

use std::fmt;
use std::io::{self, ErrorKind};
use std::time::Duration;

use rustix::io::Errno;

use super::DiskError;

/// A resource that the operating system lacks for the moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Shortage {
    /// The disk is full, or a quota is used up (`ENOSPC`, `EDQUOT`).
    DiskSpace,
    /// The process or the system has no free file descriptor (`EMFILE`, `ENFILE`).
    Descriptors,
    /// The kernel lacks memory (`ENOMEM`, `ENOBUFS`).
    Memory,
    /// No thread can be started.
    Threads,
}

impl Shortage {
    /// Time after which work that the operating system has refused is tried again.
    #[doc(hidden)]
    pub const RETRY_DELAY: Duration = Duration::from_millis(50);

    /// Returns the shortage that an error reports, if any.
    ///
    /// The error does not say how much of the call was done. After a failed write or fsync the
    /// contents of the file are unknown whatever the cause, so do not repeat such a call.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        if let Some(fault) = DiskError::within(error) {
            return fault.shortage();
        }

        match (error.kind(), Errno::from_io_error(error)) {
            (ErrorKind::StorageFull | ErrorKind::QuotaExceeded, _) => Some(Self::DiskSpace),
            (_, Some(Errno::MFILE | Errno::NFILE)) => Some(Self::Descriptors),
            (ErrorKind::OutOfMemory, _) | (_, Some(Errno::NOBUFS)) => Some(Self::Memory),
            _ => None,
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DiskSpace => "the disk is full",
            Self::Descriptors => "no file descriptor is free",
            Self::Memory => "the kernel lacks memory",
            Self::Threads => "no thread can be started",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_write_that_lacked_memory_is_final_but_an_open_is_not() {
        let path = Path::new("file");
        let errors = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS, Errno::IO];
        let errors = errors.map(io::Error::from);

        let of_open = errors.each_ref().map(|error| DiskError::of_open(path, "open", error));
        let descriptors = Some(Shortage::Descriptors);
        let memory = Some(Shortage::Memory);
        let expected = [descriptors, descriptors, memory, memory, None];
        assert_eq!(of_open.each_ref().map(DiskError::shortage), expected);

        for error in &errors {
            assert_eq!(DiskError::of_write(path, "sync", error).shortage(), None, "{error}");
        }

        // A write that first has to open the file reports that refusal unchanged.
        for refused in of_open {
            let passed_on = io::Error::from(refused.clone());
            assert_eq!(Shortage::of(&passed_on), refused.shortage());
            assert_eq!(DiskError::of_write(path, "write", &passed_on), refused);
        }
    }
}
