//! What keeps an instance from using its data directory, although the data may be sound.
//!
//! A failure with such a cause is no reason to replace the data.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use outrigger_node::Error;
use rustix::fs::{Access, AtFlags, CWD, accessat, statvfs};

/// A disk with less room counts as full.
const MIN_FREE_BYTES: u64 = 1 << 20;
/// Enough of a log for the last message of a process, and a backtrace after it.
const TAIL_BYTES: u64 = 8 << 10;

/// Returns what an administrator has to correct, if anything.
pub(super) fn find(dir: &Path) -> Option<Error> {
    // Other entries, such as `lost+found`, need not belong to the instance.
    let parts = ["control-0", "control-1", "wal", "store"].map(|part| dir.join(part));
    inaccessible(dir)
        .or_else(|| parts.iter().find_map(|part| search(part)))
        .or_else(|| full_disk(dir))
}

/// Returns an error that says so if the disk of a directory is full.
pub(super) fn full_disk(dir: &Path) -> Option<Error> {
    let disk = statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
    let is_full = disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES;
    let what = is_full.then_some("its disk is full").or_else(|| missing_inodes(dir))?;
    Some(Error::file(what, dir, ErrorKind::StorageFull.into()))
}

/// Says so if the disk of a directory has no free inodes. A process sees only a full disk then.
pub(super) fn missing_inodes(dir: &Path) -> Option<&'static str> {
    let disk = statvfs(dir).ok()?;
    (disk.f_files > 0 && disk.f_favail == 0).then_some("its disk has no inodes left (`df -i`)")
}

/// Says so if the log of an aborted process ends with a failed allocation. The standard library
/// aborts at once then, so the process cannot write an exit report.
pub(super) fn refused_memory(log: &Path) -> Option<String> {
    let (mut file, mut tail) = (File::open(log).ok()?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(TAIL_BYTES))).ok()?;
    file.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
    String::from_utf8_lossy(&tail).contains("memory allocation of ").then(|| {
        "it was refused memory; raise its limit (`ulimit -v`), or lower `cache_bytes` and \
         `memtable_bytes`"
            .to_owned()
    })
}

fn search(path: &Path) -> Option<Error> {
    inaccessible(path).or_else(|| path.read_dir().ok()?.flatten().find_map(|it| search(&it.path())))
}

fn inaccessible(path: &Path) -> Option<Error> {
    let access = Access::READ_OK | Access::WRITE_OK;
    let cause = io::Error::from(accessat(CWD, path, access, AtFlags::empty()).err()?);
    matches!(
        cause.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::NotADirectory
    )
    .then(|| Error::file("cannot be used", path, cause))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use rustix::process::{Uid, geteuid};

    use super::*;

    #[test]
    fn refused_memory_is_found_at_the_end_of_a_log_only() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let (other, refusal) = ("a line\n".repeat(2_000), "memory allocation of 8 bytes failed\n");
        fs::write(&log, format!("{other}{refusal}")).unwrap();
        assert!(refused_memory(log.path()).is_some());
        fs::write(&log, format!("{refusal}{other}")).unwrap();
        assert_eq!(refused_memory(log.path()), None);
    }

    #[test]
    fn an_unreadable_file_is_an_obstacle_and_a_missing_one_is_not() {
        let check = || {
            // Root may read everything.
            if geteuid().is_root() {
                rustix::thread::set_thread_uid(Uid::from_raw(65_534)).unwrap();
            }
            let dir = tempfile::tempdir_in("/tmp").unwrap();
            let file = dir.path().join("store/table");
            fs::create_dir(dir.path().join("store")).unwrap();
            fs::write(&file, "rows").unwrap();
            assert!(find(dir.path()).is_none());
            fs::set_permissions(&file, Permissions::from_mode(0o000)).unwrap();
            assert!(find(dir.path()).unwrap().to_string().starts_with(file.to_str().unwrap()));
        };
        std::thread::spawn(check).join().unwrap();
    }
}
