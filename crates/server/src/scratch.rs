//! Temporary directories for copies of stores.

use crate::Error;

/// Creates a directory for restored stores.
pub(crate) fn scratch_dir() -> Result<tempfile::TempDir, Error> {
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let dir = tempfile::Builder::new().prefix("outrigger-scratch-").permissions(mode).tempdir();
    dir.map_err(|cause| {
        let advice = "set TMPDIR to a directory with room for the rows of one content";
        Error::path(std::env::temp_dir(), format_args!("cannot be written: {cause}"), advice)
    })
}
