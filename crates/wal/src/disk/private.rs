//! Files that only their owner can read, whatever the umask of the process is.
//!
//! A library controls neither the umask nor the mode of the directory that it is given. The shipped
//! crates therefore create every file through this module or with an explicit mode, and directories
//! with [`make_dir`](super::plain::make_dir). The functions in this module do not fsync.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Returns options that open a file for writing, and create a missing one with mode 0600.
#[must_use]
pub fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options
}

/// As [`File::create`], but a new file has mode 0600.
pub fn create_private(path: impl AsRef<Path>) -> io::Result<File> {
    private_options().truncate(true).open(path)
}

/// As [`std::fs::write`], but a new file has mode 0600.
pub fn write_private(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    create_private(path)?.write_all(bytes.as_ref())
}

/// Checks a file with a secret key. A missing file passes.
///
/// # Errors
/// [`ErrorKind::PermissionDenied`] if other users have access to it. As in PostgreSQL, the group of
/// a file that belongs to root may read it, so that a service can use a key that it cannot change.
pub fn check_key(path: &Path) -> io::Result<()> {
    match path.metadata() {
        Ok(metadata) => check_mode(&metadata),
        // Reading the key fails for the same reason, and reports it.
        Err(_) => Ok(()),
    }
}

fn check_mode(file: &Metadata) -> io::Result<()> {
    if !file.is_file() || is_private(file.mode(), file.uid()) {
        return Ok(());
    }

    let reason = format!(
        "other users of this machine have access to the key (mode {:04o}); use chmod 600, and \
         create a new key if somebody may have read it",
        file.mode() & 0o777
    );
    Err(io::Error::new(ErrorKind::PermissionDenied, reason))
}

const fn is_private(mode: u32, owner: u32) -> bool {
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_may_share_a_key_and_only_with_its_group() {
        let modes = [0o400, 0o600, 0o640, 0o660, 0o604];
        assert_eq!(modes.map(|mode| is_private(mode, 1000)), [true, true, false, false, false]);
        assert_eq!(modes.map(|mode| is_private(mode, 0)), [true, true, true, false, false]);
    }
}
