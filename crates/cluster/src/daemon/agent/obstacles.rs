//! Finds out why an instance has failed, where the instance itself cannot tell.
//!
//! An *obstacle* keeps an instance from using its data directory although the data may be sound: a
//! full disk, wrong permissions, or a read-only file system. It is no reason to replace the data.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use outrigger_node::Error;
use outrigger_replica::internals::DataPart;
use outrigger_replica::internals::layout::{CONTROL, LOG, STORE};
use outrigger_wal::internals::disk::is_volume_entry;
use rustix::fs::{Access, AtFlags, CWD, accessat, statvfs};

/// A disk with less room counts as full.
const MIN_FREE_BYTES: u64 = 1 << 20;
/// Temporary files come and go, so a few inodes may be free just after a process has found none.
const MIN_FREE_INODES: u64 = 64;
/// Enough of a log for the last message of a process, and a backtrace after it.
const TAIL_BYTES: u64 = 8 << 10;

/// Returns an obstacle in a data directory, as an error that says what to correct.
pub(super) fn find(dir: &Path) -> Option<Error> {
    // Other entries, such as `lost+found`, need not belong to the instance.
    let parts = [CONTROL[0], CONTROL[1], LOG, STORE].map(|part| dir.join(part));
    inaccessible(dir)
        .or_else(|| parts.iter().find_map(|part| find_inaccessible(part)))
        .or_else(|| full_disk(dir))
}

/// Returns an error that says so if one of the disks of a data directory is full.
pub(super) fn full_disk(dir: &Path) -> Option<Error> {
    DataPart::work_dirs(dir).iter().find_map(|dir| full_file_system(dir))
}

fn full_file_system(dir: &Path) -> Option<Error> {
    let disk = statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
    let is_full = disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES;
    let what = if is_full { "its disk is full" } else { missing_inodes(dir)? };
    Some(Error::file(what, dir, ErrorKind::StorageFull.into()))
}

/// Returns a message if a directory's disk is out of inodes. A process sees only a full disk then.
pub(super) fn missing_inodes(dir: &Path) -> Option<&'static str> {
    let mut disks = DataPart::work_dirs(dir).into_iter().flat_map(statvfs);
    if !disks.any(|disk| disk.f_files > 0 && disk.f_favail < MIN_FREE_INODES) {
        return None;
    }
    Some("its disk is out of inodes (see `df -i`)")
}

/// Returns the last message in a log that did not come from the logger. The standard library aborts
/// at once after a failed allocation or a stack overflow, so this stands in for an exit report.
pub(super) fn abort_message(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let mut tail = Vec::new();
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES))).ok()?;
    file.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;

    let tail = String::from_utf8_lossy(&tail);

    // The first line may be incomplete.
    let (_, whole_lines) = tail.split_once('\n')?;
    let lines = whole_lines.lines().rev().filter(|line| !line.is_empty());

    // The reason is the first line of the last run of such lines. A backtrace may follow it.
    let last_run = lines.skip_while(|line| is_from_logger(line));
    last_run.take_while(|line| !is_from_logger(line)).last().map(str::to_owned)
}

/// Returns whether a line begins like those of the logger: with a date, or as a JSON object.
fn is_from_logger(line: &str) -> bool {
    line.starts_with(|first: char| first.is_ascii_digit() || first == '{')
}

/// Returns the first file or directory at or below `path` that the agent's user cannot use.
fn find_inaccessible(path: &Path) -> Option<Error> {
    if let Some(error) = inaccessible(path) {
        return Some(error);
    }

    let entries = path.read_dir().ok()?.flatten();
    entries
        .filter(|entry| !is_volume_entry(&entry.file_name()))
        .find_map(|entry| find_inaccessible(&entry.path()))
}

fn inaccessible(path: &Path) -> Option<Error> {
    let access = Access::READ_OK | Access::WRITE_OK;
    let cause = io::Error::from(accessat(CWD, path, access, AtFlags::empty()).err()?);
    match cause.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::NotADirectory => {
            Some(Error::file("cannot be used", path, cause))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use rustix::process::{Uid, geteuid};

    use super::*;

    #[test]
    fn the_reason_of_an_abort_is_found_at_the_end_of_a_log_only() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let logged = "2026 INFO a\n".repeat(999);
        let reason = "memory allocation of 8 bytes failed";
        fs::write(&log, format!("{logged}{reason}\nnote: a backtrace\n2026 INFO b\n")).unwrap();
        assert_eq!(abort_message(log.path()).as_deref(), Some(reason));
        fs::write(&log, format!("{logged}{reason}\n{logged}")).unwrap();
        assert_eq!(abort_message(log.path()), None);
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
