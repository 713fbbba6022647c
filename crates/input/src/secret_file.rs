//! Refuses a file with a secret that every user of the machine can use.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::error::FileError;

const OTHERS_READ_OR_WRITE: u32 = 0o006;
const OTHERS_SEARCH: u32 = 0o001;

/// Checks a file that holds a secret, such as a private key or a password.
///
/// Access for the file's group is allowed, because that is how systemd's credentials, a pod's
/// `fsGroup` and Debian's `ssl-cert` hand a secret to a service.
///
/// # Errors
/// The file cannot be examined, or every user may read or write it and no directory above it keeps
/// them out.
pub fn check_not_public(path: &Path) -> Result<(), FileError> {
    let unreadable = |cause| FileError::unreadable(path, cause);
    let file = path.metadata().map_err(unreadable)?;
    if !file.is_file() || file.mode() & OTHERS_READ_OR_WRITE == 0 {
        return Ok(());
    }

    let is_reachable = match file.nlink() {
        // It exists only as a descriptor, as a memfd does.
        0 => false,
        1 => is_reachable_for_all(path).map_err(unreadable)?,
        // Its other names could be in any directory.
        _ => true,
    };
    if !is_reachable {
        return Ok(());
    }

    let cause = format!(
        "holds a secret, but every user of this machine has access to it (mode {:04o}); use chmod \
         600, or in a pod `defaultMode: 0440` with an `fsGroup`, and replace the secret if \
         somebody may have read it",
        file.mode() & 0o777
    );
    Err(FileError::invalid(path, None, cause))
}

/// Only the directories above the file itself count, because others need not use the same links.
fn is_reachable_for_all(path: &Path) -> io::Result<bool> {
    let resolved = match path.canonicalize() {
        // A directory above the working directory keeps even this user out.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(false),
        resolved => resolved?,
    };

    for directory in resolved.ancestors().skip(1) {
        if directory.metadata()?.mode() & OTHERS_SEARCH == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::path::PathBuf;

    use tempfile::TempDir;

    use super::*;

    fn chmod(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// Returns a directory that every user can reach, which `TMPDIR` may not be.
    fn public_directory() -> TempDir {
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        chmod(dir.path(), 0o755);
        dir
    }

    fn secret_in(dir: &Path, mode: u32) -> PathBuf {
        let path = dir.join("secret");
        fs::write(&path, "").unwrap();
        chmod(&path, mode);
        path
    }

    #[test]
    fn a_secret_may_be_shared_with_a_group_but_not_with_every_user() {
        let dir = public_directory();
        let path = secret_in(dir.path(), 0o600);
        for mode in [0o400, 0o600, 0o440, 0o640] {
            chmod(&path, mode);
            check_not_public(&path).unwrap();
        }

        for mode in [0o644, 0o444, 0o604, 0o602] {
            chmod(&path, mode);
            let error = check_not_public(&path).unwrap_err().to_string();
            assert!(error.contains(&format!("has access to it (mode {mode:04o})")), "{error}");
        }
    }

    #[test]
    fn any_directory_above_a_secret_can_keep_others_out() {
        let dir = public_directory();
        let inner = dir.path().join("inner");
        fs::create_dir(&inner).unwrap();
        let path = secret_in(&inner, 0o644);

        for (outer_mode, inner_mode, is_accepted) in [
            (0o755, 0o700, true),
            (0o750, 0o755, true),
            (0o755, 0o755, false),
            // Others cannot list these directories, but can open a file whose name they know.
            (0o711, 0o711, false),
        ] {
            chmod(dir.path(), outer_mode);
            chmod(&inner, inner_mode);
            assert_eq!(check_not_public(&path).is_ok(), is_accepted, "{outer_mode:o}");
        }
    }

    #[test]
    fn a_link_hides_no_public_secret_and_exposes_no_private_one() {
        let public = public_directory();
        let private = public_directory();
        chmod(private.path(), 0o700);
        let exposed = secret_in(public.path(), 0o644);
        let hidden = secret_in(private.path(), 0o644);

        symlink(&exposed, private.path().join("link")).unwrap();
        check_not_public(&private.path().join("link")).unwrap_err();
        symlink(&hidden, public.path().join("link")).unwrap();
        check_not_public(&public.path().join("link")).unwrap();

        fs::hard_link(&hidden, public.path().join("second")).unwrap();
        check_not_public(&hidden).unwrap_err();
    }

    #[test]
    fn a_secret_may_come_through_a_pipe() {
        use std::os::fd::AsRawFd;

        let (reader, _writer) = io::pipe().unwrap();
        check_not_public(Path::new(&format!("/dev/fd/{}", reader.as_raw_fd()))).unwrap();
    }
}
