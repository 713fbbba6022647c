//! Selection of the I/O method for durable writes.
//!
//! A log uses the first of these methods that works: io_uring with direct I/O, threads with direct
//! I/O, or threads with buffered I/O. The order is fixed, because a benchmark short enough to run
//! at startup would measure mostly noise.

use std::env;
use std::fs::File;
use std::path::Path;

use super::FileId;
use super::method::{Backend, UnknownBackend, WriteMethod};
use super::probe::{can_wait_for_orphaned_writes, supports_direct_io};
use crate::platform::platform;

/// Environment variable with the method for all logs that set no backend: `io_uring`, `plain`, or
/// `buffered`, which is `plain` without direct I/O.
pub(crate) const BACKEND_VARIABLE: &str = "OUTRIGGER_WAL_BACKEND";

/// The file on which the methods are tried. Recovery removes it if a crash leaves it behind.
const SCRATCH_FILE: FileId = FileId::Prepared(u32::MAX - 32);

/// Settings that override the default method for durable writes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct MethodConstraints {
    /// Backend that submits the writes. Default: `OUTRIGGER_WAL_BACKEND`, or else an io_uring if
    /// writes are direct and `fallocate` works.
    pub backend: Option<Backend>,
    /// Whether writes bypass the page cache (`O_DIRECT`). Default: if the file system allows it.
    pub direct: Option<bool>,
    /// Largest number of writes in flight, 1 to 16. Default 2.
    pub in_flight: Option<usize>,
}

impl MethodConstraints {
    /// Adds the backend from `OUTRIGGER_WAL_BACKEND` if none is set.
    ///
    /// # Errors
    /// [`UnknownBackend`] if the variable names no known backend.
    pub fn with_environment(self) -> Result<Self, UnknownBackend> {
        self.or_named(&env::var(BACKEND_VARIABLE).unwrap_or_default())
    }

    fn or_named(mut self, name: &str) -> Result<Self, UnknownBackend> {
        if self.backend.is_some() || name.is_empty() {
            return Ok(self);
        }

        if name == "buffered" {
            self.backend = Some(Backend::Plain);
            self.direct.get_or_insert(false);
        } else if let Ok(backend) = name.parse() {
            self.backend = Some(backend);
        } else {
            let choices = "buffered, plain or io_uring";
            return Err(UnknownBackend { name: name.to_owned(), choices });
        }
        Ok(self)
    }

    crate::setters! {
        with_backend(backend: Option<Backend>);
        with_direct(direct: Option<bool>);
        with_in_flight(in_flight: Option<usize>);
    }
}

/// Returns the method for durable writes in `dir`, which must exist and be locked.
///
/// If the kernel refuses an io_uring later, the disk falls back to threads by itself.
#[must_use]
pub fn choose_method(dir: &Path, constraints: MethodConstraints) -> WriteMethod {
    let scratch = dir.join(SCRATCH_FILE.name());
    let direct = constraints.direct.unwrap_or_else(|| supports_direct_io(&scratch));
    let default = if !direct {
        WriteMethod::BUFFERED
    } else if can_wait_for_orphaned_writes(&scratch) {
        WriteMethod::RING
    } else {
        // A ring's writes outlive a killed process, and could overwrite what the next one commits.
        WriteMethod::DIRECT
    };

    // Before Linux 6.18, the feature shows only after a sync, such as that of the probe.
    warn_of_fast_commit(dir);

    WriteMethod {
        backend: constraints.backend.unwrap_or(default.backend),
        in_flight: constraints.in_flight.unwrap_or(default.in_flight).clamp(1, 16),
        ..default
    }
}

fn warn_of_fast_commit(dir: &Path) {
    // The caller reports a directory that cannot be opened.
    let Ok(opened) = File::open(dir) else { return };

    match platform().has_fast_commit(&opened) {
        Some(false) => {}
        Some(true) => tracing::warn!(
            dir = %dir.display(),
            "the log is on ext4 with fast_commit, where power cuts have lost synced data; the log \
             avoids the known cause at the cost of speed, but the feature should be turned off"
        ),
        None => tracing::warn!(
            dir = %dir.display(),
            "cannot tell whether this ext4 file system has fast_commit; make sure that it is off, \
             because with it a power cut can lose acknowledged records"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::probe::Probe;

    #[test]
    fn the_ring_is_chosen_where_direct_writes_work_and_no_file_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let method = choose_method(dir.path(), MethodConstraints::default());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        let is_direct = Probe::open(dir.path()).unwrap().is_direct();
        assert_eq!(method, if is_direct { WriteMethod::RING } else { WriteMethod::BUFFERED });
    }

    #[test]
    fn settings_override_the_order() {
        let dir = tempfile::tempdir().unwrap();
        let unset = MethodConstraints::default();
        let named = |name| choose_method(dir.path(), unset.or_named(name).unwrap());

        assert_eq!(named("io_uring").backend, Backend::IoUring);
        assert_eq!(named("plain").backend, Backend::Plain);
        assert_eq!(named("buffered"), WriteMethod::BUFFERED);
        unset.or_named("fastest").unwrap_err();

        let deeper = MethodConstraints { in_flight: Some(3), ..unset };
        assert_eq!(choose_method(dir.path(), deeper).in_flight, 3);
    }
}
