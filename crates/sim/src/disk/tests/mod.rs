//! Tests of the simulated disk beyond the conformance tests: what survives a crash, and what does
//! not.

mod faults;
mod power;
mod time;

use bytes::Bytes;
use outrigger_wal::internals::disk::{DiskExt, DiskOp, DiskOutput};
use outrigger_wal::{DiskError, FileId};

use super::{SimDisk, SimDiskOptions};

const FILE: FileId = FileId::Segment(1);
const PAGES: u64 = 16;

fn run(disk: &mut SimDisk, io: DiskOp) -> Result<DiskOutput, DiskError> {
    disk.blocking().run(io)
}

fn run_ok(disk: &mut SimDisk, io: DiskOp) {
    assert_eq!(run(disk, io), Ok(DiskOutput::Done));
}

fn write_io(at: u64, bytes: impl Into<Bytes>) -> DiskOp {
    DiskOp::Write { file: FILE, at, parts: vec![bytes.into()], dsync: false }
}

fn dsync_write_io(at: u64, bytes: impl Into<Bytes>) -> DiskOp {
    DiskOp::Write { file: FILE, at, parts: vec![bytes.into()], dsync: true }
}

/// Writes `len` bytes of one value.
fn fill(disk: &mut SimDisk, at: u64, len: u64, value: u8) {
    run_ok(disk, write_io(at, vec![value; usize::try_from(len).unwrap()]));
}

/// Returns a disk with one durable file of `PAGES` pages that contain only ones.
fn disk_with_file(seed: u64) -> SimDisk {
    let disk = SimDisk::new(SimDiskOptions::immediate(seed));
    disk.set_file(FILE, &vec![1; usize::try_from(PAGES * 4096).unwrap()]);
    disk
}

fn shard(disk: &SimDisk) -> Bytes {
    disk.file_bytes(FILE).unwrap_or_default()
}

/// Returns the value of each sector. Fails if a sector contains different values.
fn sectors(disk: &SimDisk) -> Vec<u8> {
    shard(disk)
        .chunks(512)
        .map(|sector| {
            assert!(sector.iter().all(|byte| *byte == sector[0]), "a sector is torn");
            sector[0]
        })
        .collect()
}
