//! Shared parts of the tests of bad input: a log in a directory, small file systems, and a time
//! limit.
#![allow(dead_code, reason = "each test file includes this module and uses a part of it")]

use std::path::Path;
use std::process::{Command, Output};
use std::sync::mpsc;
use std::time::Duration;

use outrigger_wal::{Lsn, Wal, WalOptions};
use parking_lot::Mutex;
use tempfile::TempDir;

/// Small segments, and no watermark between two steps of a test.
pub(crate) fn options() -> WalOptions {
    let mut options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    options.log.idle_time = Duration::MAX;
    options
}

/// Returns record `n`, whose bytes follow from its number.
pub(crate) fn record(n: u64, len: usize) -> Vec<u8> {
    n.to_le_bytes().repeat(len.div_ceil(8))[..len].to_vec()
}

/// Returns every record of the log.
pub(crate) fn all(wal: &Wal) -> Vec<Vec<u8>> {
    let mut reader = wal.reader(wal.start_lsn().unwrap()).unwrap();
    std::iter::from_fn(|| reader.next().unwrap()).map(|record| record.body.to_vec()).collect()
}

/// Appends a record and waits until it is durable.
pub(crate) fn put(wal: &Wal, body: &[u8]) -> Lsn {
    wal.append_durable(body).unwrap().end
}

/// Runs `run`, and fails the test if it takes more than a minute. It measures nothing.
pub(crate) fn must_finish<T: Send + 'static>(
    what: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || tell.send(run()));
    told.recv_timeout(Duration::from_secs(60)).unwrap_or_else(|error| match error {
        mpsc::RecvTimeoutError::Timeout => panic!("{what}: it does not finish"),
        mpsc::RecvTimeoutError::Disconnected => panic!("{what}: it panicked"),
    })
}

/// Runs one command at a time. Until `exec`, a child has the open files of all tests, and a file
/// system with a file that is open for writing cannot become read-only.
fn run_alone(command: &mut Command) -> std::io::Result<Output> {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    command.output()
}

/// Runs a command that must succeed, and returns its output.
pub(crate) fn succeed(command: &mut Command) -> String {
    let output = run_alone(command).unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// A file system with a limited size.
pub(crate) struct Mount(TempDir);

impl Mount {
    /// Mounts a file system in memory, which needs root.
    pub(crate) fn of_kib(kib: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let size = format!("size={kib}k");
        let args = ["-t", "tmpfs", "-o", &size, "tmpfs"];
        succeed(Command::new("mount").args(args).arg(dir.path()));
        Self(dir)
    }

    /// Mounts an image of 320 MiB, the least that XFS accepts, after formatting it with this command.
    pub(crate) fn of_image(mkfs: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        std::fs::File::create(&image).unwrap().set_len(320 << 20).unwrap();
        succeed(Command::new(mkfs[0]).args(&mkfs[1..]).arg(&image));
        succeed(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(dir.path()));
        Self(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Changes mount options, such as the size or whether it is read-only.
    pub(crate) fn remount(&self, options: &str) {
        let options = format!("remount,{options}");
        succeed(Command::new("mount").args(["-o", &options]).arg(self.path()));
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Unmount lazily, because a failed test may still have files open there.
        drop(run_alone(Command::new("umount").arg("-l").arg(self.path())));
    }
}
