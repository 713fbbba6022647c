//! A log on file systems that do not simply overwrite a file in place.
//!
//! A full disk once stopped a log for good in the middle of a segment: on btrfs, and on XFS after
//! its directory had been copied. On ext4 with `fast_commit`, power cuts lost acknowledged records
//! in segments that were only allocated.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use outrigger_testkit::eventually;
use outrigger_wal::internals::disk::{DiskExt, DiskOp, PlainDisk, PlainOptions};
use outrigger_wal::{FileId, Wal, WalOptions};

use crate::inputs_support::{self, Mount, all, must_finish, put, record, succeed};

const RECORD_BYTES: usize = 100_000;

/// A segment holds 40 records, and is larger than what a full file system keeps free.
fn options() -> WalOptions {
    inputs_support::options().with_segment_bytes(4 << 20)
}

/// Writes a file until the file system is full, and returns its path.
fn fill(place: &Mount) -> PathBuf {
    let path = place.path().join("filler");
    let mut filler = File::create(&path).unwrap();
    for len in [4 << 20, 64 << 10, 4096] {
        let bytes = vec![1; len];
        while filler.write_all(&bytes).and_then(|()| filler.sync_data()).is_ok() {}
    }
    path
}

fn put_records(wal: &Wal, numbers: std::ops::Range<u64>) {
    let wal = wal.clone();
    must_finish("the log has room for the records", move || {
        for n in numbers {
            put(&wal, &record(n, RECORD_BYTES));
        }
    });
}

/// Leaves a closed log that ends in its second segment, and a copy that shares its space.
fn create_and_copy(dir: &Path, copy: &Path) {
    let wal = Wal::open(dir, &options()).unwrap();
    put_records(&wal, 0..45);
    wal.close().unwrap();

    // A copy does not share space that is only allocated, and the log may or may not have written
    // the rest of its last segment by now.
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.extension().is_some_and(|extension| extension == "seg") {
            let mut segment = File::options().write(true).open(&path).unwrap();
            segment.write_all(&fs::read(&path).unwrap()).unwrap();
            segment.sync_all().unwrap();
        }
    }

    // btrfs shares space only between files that agree about copy-on-write.
    fs::create_dir(copy).unwrap();
    drop(Command::new("chattr").arg("+C").arg(copy).output());
    succeed(Command::new("cp").args(["-a", "--reflink=auto"]).arg(dir.join(".")).arg(copy));
}

#[test]
#[ignore = "needs root"]
fn a_log_on_btrfs_commits_while_the_disk_is_full() {
    let place = Mount::of_image(&["mkfs.btrfs"]);
    let wal = Wal::open(place.path().join("log"), &options()).unwrap();

    fill(&place);
    put_records(&wal, 0..35);
}

#[test]
#[ignore = "needs root"]
fn a_log_and_its_copy_get_their_own_space_when_they_are_opened() {
    let place = Mount::of_image(&["mkfs.xfs"]);
    let dirs = ["log", "copy"].map(|name| place.path().join(name));
    create_and_copy(&dirs[0], &dirs[1]);
    succeed(Command::new("cp").arg("-a").arg(&dirs[0]).arg(place.path().join("third")));

    let logs = dirs.map(|dir| Wal::open(dir, &options()).unwrap());
    for wal in &logs {
        put_records(wal, 45..46);
    }

    fill(&place);
    for wal in &logs {
        put_records(wal, 46..75);
    }
}

#[test]
#[ignore = "needs root"]
fn a_copied_log_without_room_opens_paused() {
    for mkfs in ["mkfs.xfs", "mkfs.btrfs"] {
        let place = Mount::of_image(&[mkfs]);
        let dir = place.path().join("log");
        create_and_copy(&dir, &place.path().join("copy"));
        let filler = fill(&place);

        // With the room of its spare files, the log might not have to pause.
        for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.extension().is_some_and(|extension| extension == "tmp") {
                fs::rename(&path, place.path().join(path.file_name().unwrap())).unwrap();
            }
        }

        let wal = Wal::open(&dir, &options()).unwrap();
        let waiting = wal.append(record(45, RECORD_BYTES)).unwrap();
        eventually("the log is paused", || wal.disk_full().unwrap().is_some());
        assert!(wal.durable() < waiting.end, "{mkfs}: {:?}", wal.disk_full());
        assert_eq!(all(&wal).len(), 45, "{mkfs}");

        fs::remove_file(filler).unwrap();
        put_records(&wal, 46..90);
        wal.close().unwrap();

        let wal = Wal::open(&dir, &options()).unwrap();
        assert!(all(&wal).into_iter().eq((0..90).map(|n| record(n, RECORD_BYTES))), "{mkfs}");
    }
}

#[test]
#[ignore = "needs root"]
fn space_is_written_with_zeros_only_if_ext4_has_fast_commit() {
    for (feature, is_allocated) in [("fast_commit", false), ("^fast_commit", true)] {
        let place = Mount::of_image(&["mkfs.ext4", "-O", feature]);
        let mut disk = PlainDisk::open(PlainOptions::new(place.path())).unwrap();
        let mut disk = disk.blocking();

        // Before Linux 6.18, the feature shows only after a sync.
        let file = FileId::Prepared(0);
        disk.run(DiskOp::Create(file)).unwrap();
        disk.run(DiskOp::Zero { file, at: 0, len: 4096 }).unwrap();
        disk.run(DiskOp::Sync(file)).unwrap();
        disk.run(DiskOp::Allocate { file, at: 4096, len: 1 << 20 }).unwrap();
        disk.run(DiskOp::Sync(file)).unwrap();

        let path = place.path().join(file.name());
        let extents = succeed(Command::new("filefrag").arg("-v").arg(path));
        assert_eq!(extents.contains("unwritten"), is_allocated, "{feature}: {extents}");
    }
}
