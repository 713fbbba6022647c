//! Temporary directories for copies of stores.

use crate::Error;

/// Creates a directory for restored stores.
pub(crate) fn scratch_dir() -> Result<tempfile::TempDir, Error> {
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let dir = tempfile::Builder::new().prefix("outrigger-scratch-").permissions(mode).tempdir();
    dir.map_err(|cause| Error::file("cannot be written", &std::env::temp_dir(), cause))
}
