//! Exclusive lock on a data directory.
//!
//! The lock is taken on the directory itself, because a lock file alone could be deleted while it
//! is held. The file `lock` in the directory is locked as well, and contains the holder's process
//! id.
//!
//! While a [`DirLock`] exists, nobody else can lock the same directory, in this process or in
//! another one. The operating system releases the lock when the process dies.
//!
//! The lock is advisory, and has no effect on network file systems that do not support locking.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::plain::no_follow;

/// Name of the lock file. [`super::DiskOp::List`] does not report it as a foreign file.
pub const LOCK_NAME: &str = "lock";

/// The most that is read of a lock file, in bytes: enough for any process id.
const MAX_PID_BYTES: u64 = 16;

/// How long a lock that is taken is retried. The lock of a killed process lasts until the kernel
/// has closed its files, and those of a child that it was spawning.
const MAX_WAIT: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Exclusive lock on a directory; dropping it releases the lock.
#[derive(Debug)]
pub struct DirLock {
    dir: PathBuf,
    directory: File,
    file: File,
}

/// Reason why a directory could not be locked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another process, or another part of this one, has locked the directory.
    #[error(
        "{dir}: in use by {}; stop it, or use another directory",
        describe_holder(*holder)
    )]
    InUse {
        /// The directory.
        dir: String,
        /// The id of the process that holds the lock, if it is known.
        holder: Option<u32>,
    },
    /// The lock file could not be created, opened or locked.
    #[error("{dir}: cannot be locked: {cause}; check that the directory exists and is writable")]
    Failed {
        /// The directory.
        dir: String,
        /// Error of the operating system.
        cause: std::io::Error,
    },
}

fn describe_holder(pid: Option<u32>) -> String {
    match pid {
        Some(pid) => format!("process {pid}"),
        None => "another process".to_owned(),
    }
}

impl DirLock {
    /// Locks the directory, which must exist, and writes this process's id into the lock file.
    ///
    /// # Errors
    /// [`LockError::InUse`] if the directory stays locked for 250 ms, [`LockError::Failed`] if the
    /// lock file cannot be used.
    pub fn acquire(dir: &Path) -> Result<Self, LockError> {
        let failed = |cause| LockError::Failed { dir: dir.display().to_string(), cause };
        let dir = &std::path::absolute(dir).map_err(failed)?;
        let directory = File::open(dir).map_err(failed)?;
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(no_follow())
            .open(dir.join(LOCK_NAME))
            .map_err(failed)?;

        let began = Instant::now();
        // ORDER: the file comes first, because its process id is current only while it is locked.
        // Another program, such as `flock`, may have locked the directory alone.
        for (locked, has_process_id) in [(&file, true), (&directory, false)] {
            while let Err(error) = locked.try_lock() {
                match error {
                    TryLockError::WouldBlock if began.elapsed() < MAX_WAIT => {
                        std::thread::sleep(RETRY_INTERVAL);
                    }
                    TryLockError::WouldBlock => {
                        let holder = if has_process_id { holder(&file) } else { None };
                        return Err(LockError::InUse { dir: dir.display().to_string(), holder });
                    }
                    TryLockError::Error(cause) => return Err(failed(cause)),
                }
            }
        }

        // The id is only for messages, so a full disk must not prevent the lock.
        let id = format!("{}\n", std::process::id());
        let written = file.rewind().and_then(|()| file.write_all(id.as_bytes()));
        let len = if written.is_ok() { id.len() as u64 } else { 0 };
        file.set_len(len).ok();
        Ok(Self { dir: dir.to_owned(), directory, file })
    }

    /// Returns the locked directory as an absolute path. Whoever holds the lock should use this
    /// path, because the process may change its working directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing the files is not enough, because a child process holds a duplicate of every
        // descriptor between `fork` and `exec`, and with it the lock. If unlocking fails, the lock
        // ends with the last duplicate.
        self.file.unlock().ok();
        self.directory.unlock().ok();
    }
}

/// Reads the process id from the lock file; `None` if it holds no number.
fn holder(file: &File) -> Option<u32> {
    let mut text = String::new();
    file.take(MAX_PID_BYTES).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_second_open_fails_and_names_directory_and_process() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::acquire(dir.path()).unwrap();
        assert_eq!(lock.dir(), dir.path());

        let error = DirLock::acquire(dir.path()).unwrap_err();
        assert!(
            matches!(&error, LockError::InUse { holder: Some(pid), .. } if *pid == std::process::id())
        );

        let text = error.to_string();
        assert!(text.contains(&dir.path().display().to_string()), "{text}");
        assert!(text.contains(&format!("process {}", std::process::id())), "{text}");
    }

    #[test]
    fn a_deleted_lock_file_frees_no_directory() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::acquire(dir.path()).unwrap();
        std::fs::remove_file(dir.path().join(LOCK_NAME)).unwrap();
        let error = DirLock::acquire(dir.path()).unwrap_err();
        assert!(matches!(&error, LockError::InUse { holder: None, .. }));
        drop(lock);
        DirLock::acquire(dir.path()).unwrap();
    }

    #[test]
    fn an_earlier_holder_is_not_blamed_for_the_lock_of_another_program() {
        let dir = tempfile::tempdir().unwrap();
        drop(DirLock::acquire(dir.path()).unwrap());

        let foreign = File::open(dir.path()).unwrap();
        foreign.lock().unwrap();
        let error = DirLock::acquire(dir.path()).unwrap_err();
        assert!(matches!(error, LockError::InUse { holder: None, .. }), "{error}");
    }

    #[test]
    fn a_dropped_lock_can_be_taken_again() {
        let dir = tempfile::tempdir().unwrap();
        drop(DirLock::acquire(dir.path()).unwrap());
        drop(DirLock::acquire(dir.path()).unwrap());
        let mode = std::fs::metadata(dir.path().join(LOCK_NAME)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    /// A child process holds a duplicate of the lock's descriptor until `exec`, and with it the
    /// lock.
    #[test]
    fn child_processes_being_spawned_do_not_hold_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::acquire(dir.path()).unwrap();
        let _inherited = [&lock.directory, &lock.file].map(|file| file.try_clone().unwrap());
        drop(lock);
        DirLock::acquire(dir.path()).unwrap();
    }

    #[test]
    fn garbage_in_the_lock_file_names_no_process() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::acquire(dir.path()).unwrap();
        std::fs::write(dir.path().join(LOCK_NAME), [0xFF; 4096]).unwrap();
        let error = DirLock::acquire(dir.path()).unwrap_err();
        assert!(matches!(&error, LockError::InUse { holder: None, .. }));
        assert!(error.to_string().contains("another process"));
        drop(lock);
    }

    #[test]
    fn a_missing_directory_and_a_symlink_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("nowhere");
        assert!(matches!(DirLock::acquire(&missing), Err(LockError::Failed { .. })));

        let other_file = dir.path().join("aside");
        std::fs::write(&other_file, "mine").unwrap();
        std::os::unix::fs::symlink(&other_file, dir.path().join(LOCK_NAME)).unwrap();
        assert!(matches!(DirLock::acquire(dir.path()), Err(LockError::Failed { .. })));
        assert_eq!(std::fs::read(&other_file).unwrap(), b"mine");
    }
}
