//! The log files of instances: two for each, of a limited size.
//!
//! A separate thread enforces the limits, because a large file takes long to copy, and the agent
//! must answer requests for its vote meanwhile.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::SystemTime;

use outrigger_node::Error;
use outrigger_wal::internals::disk::private_options;

use crate::catalog::tables::Dbid;

/// The size at which a log file is copied to the second file, and emptied.
const MAX_BYTES: u64 = 64 << 20;
/// How many removed instances keep their files, which may show why the instances failed.
const MAX_REMOVED: usize = 8;

/// Opens the file for a process. If that fails, as on a full disk, it shares the agent's output.
pub(super) fn open(path: &Path) -> Stdio {
    match private_options().append(true).open(path) {
        Ok(file) => file.into(),
        Err(error) => {
            tracing::warn!(
                path = %path.display(), %error,
                "the log file of an instance cannot be opened, so its output goes to the agent's \
                 log"
            );
            Stdio::inherit()
        }
    }
}

/// The thread that limits the size and the number of the files. It ends when this is dropped.
pub(super) struct LogLimiter(SyncSender<BTreeSet<Dbid>>);

impl LogLimiter {
    pub(super) fn start(directory: PathBuf) -> Result<Self, Error> {
        let (requests, queue) = sync_channel(1);
        let thread = std::thread::Builder::new().name("log-files".to_owned()).spawn(move || {
            for present in queue {
                limit_directory(&directory, &present);
            }
        });

        let advice = "check the limits of processes and memory";
        thread.map_err(|cause| Error::system("a thread cannot be started", cause, advice))?;
        Ok(Self(requests))
    }

    /// Asks for a check without waiting for it. `present` has the instances that are not removed.
    pub(super) fn request(&self, present: BTreeSet<Dbid>) {
        // If the thread is busy, the next request does the same.
        drop(self.0.try_send(present));
    }
}

/// Limits the size of every log file, and the number of those that belong to removed instances.
fn limit_directory(directory: &Path, present: &BTreeSet<Dbid>) {
    let mut removed = Vec::new();
    for file in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = file.path();
        let Some(dbid) = instance_of_log(&path) else { continue };

        if let Err(error) = limit_to(&path, MAX_BYTES) {
            tracing::warn!(
                path = %path.display(), %error,
                "a log file cannot be rotated, so its old lines are dropped; free some disk space"
            );
        }

        if !present.contains(&dbid) {
            let modified = file.metadata().and_then(|file| file.modified()).ok();
            removed.push(RemovedLog { modified, path });
        }
    }

    removed.sort();
    for RemovedLog { path, .. } in removed.iter().rev().skip(MAX_REMOVED) {
        for extension in ["toml", "log.1", "log"] {
            // Not every instance has all of these files.
            drop(fs::remove_file(path.with_extension(extension)));
        }
    }
}

/// The log file of a removed instance. The oldest sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovedLog {
    modified: Option<SystemTime>,
    path: PathBuf,
}

/// Returns the instance whose current log file this is, if it is one.
fn instance_of_log(path: &Path) -> Option<Dbid> {
    let number = path.file_name()?.to_str()?.strip_suffix(".log")?;
    number.parse().ok().map(Dbid)
}

/// Empties a file that is too large. It is copied and not renamed, because a process has it open.
fn limit_to(path: &Path, max_bytes: u64) -> io::Result<()> {
    if !fs::metadata(path).is_ok_and(|file| file.len() > max_bytes) {
        return Ok(());
    }

    // The file is emptied even if the copy fails, because the limit matters most on a full disk.
    let copied = fs::copy(path, path.with_extension("log.1"));
    File::options().write(true).open(path)?.set_len(0)?;
    copied?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn a_log_file_is_bounded_even_if_its_old_lines_cannot_be_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("2.log");
        let older = dir.path().join("2.log.1");
        for (text, left) in [("first", ""), ("second", ""), ("3rd", "3rd")] {
            fs::write(&path, text).unwrap();
            limit_to(&path, 4).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), left);
        }

        assert_eq!(fs::read_to_string(&older).unwrap(), "second");
        fs::remove_file(&older).unwrap();
        fs::create_dir(&older).unwrap();
        limit_to(&path, 2).unwrap_err();
        assert_eq!(fs::read_to_string(&path).unwrap(), "");
    }

    #[test]
    fn only_the_newest_logs_of_removed_instances_stay() {
        let dir = tempfile::tempdir().unwrap();
        let path = |dbid: u16, extension: &str| dir.path().join(format!("{dbid}.{extension}"));
        for dbid in 1..=11 {
            for extension in ["log", "log.1", "toml"] {
                let written = UNIX_EPOCH + Duration::from_secs(100 - u64::from(dbid));
                File::create(path(dbid, extension)).unwrap().set_modified(written).unwrap();
            }
        }

        limit_directory(dir.path(), &[Dbid(11)].into());
        for extension in ["log", "log.1", "toml"] {
            let gone: Vec<_> = (1..=11).filter(|dbid| !path(*dbid, extension).exists()).collect();
            assert_eq!(gone, [9, 10], "{extension}");
        }
    }

    #[test]
    fn the_agent_does_not_wait_for_the_copy_of_a_log_file() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("2.log")).unwrap().set_len(MAX_BYTES + 1).unwrap();

        // The copy hangs until this test reads it.
        let older = dir.path().join("2.log.1");
        mkfifoat(CWD, &older, Mode::RWXU).unwrap();

        let limiter = LogLimiter::start(dir.path().to_owned()).unwrap();
        for _ in 0..3 {
            limiter.request([Dbid(2)].into());
        }
        assert!(io::copy(&mut File::open(older).unwrap(), &mut io::sink()).unwrap() > MAX_BYTES);
    }
}
