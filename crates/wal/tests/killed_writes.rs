//! Writes that the kernel carries out after their process was killed: the next process waits for
//! them.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, OpId, PlainDisk, PlainOptions};
use outrigger_wal::{Backend, FileId, SyncMode, WriteMethod};

const FILE: FileId = FileId::Segment(0);
const WRITES: u64 = 16;
const WRITE_BYTES: u64 = 4 << 20;
/// If this variable is set, the test process is the one that gets killed. It names the directory to
/// write in.
const DIRECTORY: &str = "OUTRIGGER_TEST_KILLED_IN";

fn open(dir: &Path) -> PlainDisk {
    let method = WriteMethod {
        backend: Backend::IoUring,
        direct: true,
        sync_mode: SyncMode::Dsync,
        in_flight: usize::try_from(WRITES).unwrap(),
    };
    PlainDisk::open(PlainOptions::new(dir).with_method(method).with_create(true)).unwrap()
}

/// Returns the last page of each write, in reverse order, because the last write lands last.
fn last_pages(disk: &mut PlainDisk) -> Vec<Bytes> {
    let ends = (1..=WRITES).rev().map(|n| n * WRITE_BYTES - 4096);
    ends.map(|at| disk.blocking().read(FILE, at, 4096).unwrap()).collect()
}

#[test]
fn recovery_waits_for_writes_of_a_killed_process() {
    if let Some(dir) = std::env::var_os(DIRECTORY) {
        let mut disk = open(Path::new(&dir));
        for n in 0..WRITES {
            let parts = vec![Bytes::from(vec![7; usize::try_from(WRITE_BYTES).unwrap()])];
            disk.submit(
                OpId(n),
                DiskOp::Write { file: FILE, at: n * WRITE_BYTES, parts, dsync: true },
            );
        }

        let own = rustix::process::getpid();
        rustix::process::kill_process(own, rustix::process::Signal::KILL).unwrap();
        return;
    }

    // A file system in memory would not do, because no write is ever in flight there.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for _ in 0..5 {
        let mut disk = open(dir.path());
        disk.blocking().run(DiskOp::Create(FILE)).unwrap();
        disk.blocking().run(DiskOp::Zero { file: FILE, at: 0, len: WRITES * WRITE_BYTES }).unwrap();
        disk.blocking().run(DiskOp::Sync(FILE)).unwrap();

        let status = Command::new(std::env::current_exe().unwrap())
            .env(DIRECTORY, dir.path())
            .output()
            .unwrap()
            .status;
        assert_eq!(status.signal(), Some(9));

        disk.wait_for_orphaned_writes(FILE).unwrap();
        let found = last_pages(&mut disk);

        // Truncating a file waits for such writes too, in another way.
        let path = dir.path().join(FILE.name());
        let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
        file.set_len(WRITES * WRITE_BYTES + 1).unwrap();
        file.set_len(WRITES * WRITE_BYTES).unwrap();
        assert!(found == last_pages(&mut disk), "writes landed after the wait");
    }
}
