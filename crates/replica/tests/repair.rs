//! Repair of a corrupt log from another replica, for every kind of corruption and with a kill at
//! any operation. Blocks that are not proved to be the original ones are never installed.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::{
    BlockRange, LogSource, RepairError, RepairJob, ReplicaSummary, TransferResponse,
    find_corrupt_ranges, read_blocks,
};
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, DiskOutput, MemoryDisk, OpId};
use outrigger_wal::internals::format::CleanMark;
use outrigger_wal::{Block, Dir, DiskError, FileId, Lsn, Shortage};

use crate::rebuild_support::{PRIMARY, Primary, SEGMENT, body, bytes_of, identity, replica_of};

/// A disk whose process is killed before one of its write operations.
struct KilledDisk {
    disk: MemoryDisk,
    left: u32,
    refused: Vec<OpId>,
}

impl Disk for KilledDisk {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        let reads = matches!(io, DiskOp::Read { .. } | DiskOp::Len(_) | DiskOp::List(_));
        if self.left == 0 {
            return self.refused.push(op);
        }

        if !reads {
            self.left -= 1;
        }
        self.disk.submit(op, io);
    }

    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        done.extend(self.refused.drain(..).map(|op| (op, Err(DiskError::Closed))));
        self.disk.reap(wait, done);
    }
}

fn filled() -> Primary {
    let mut primary = Primary::new(1);
    for _ in 0..3 {
        primary.fill(60);
    }
    assert!(primary.log.end() > Lsn(4 * SEGMENT));
    primary
}

fn repair_range(
    disk: &mut dyn Disk,
    from: &mut Primary,
    range: &Range<Lsn>,
) -> Result<u64, RepairError> {
    let mut job = RepairJob::start(disk, identity(PRIMARY).log, SEGMENT, range.clone())?;
    while let Some(missing) = job.missing() {
        let response = TransferResponse::decode(&body(&read_blocks(from, missing)));
        job.handle_response(disk, response.unwrap())?;
    }

    job.install(disk)?;
    Ok(job.received_bytes())
}

/// Repairs all corrupt ranges.
fn repair_all(disk: &mut dyn Disk, from: &mut Primary) -> Result<u64, RepairError> {
    let ranges = find_corrupt_ranges(disk, SEGMENT).map_err(|error| match error {
        outrigger_wal::Error::Io(fault) => RepairError::Disk(fault),
        other => panic!("{other}"),
    })?;
    let moved = ranges.iter().map(|range| repair_range(disk, from, range));
    moved.sum()
}

fn write(disk: &mut MemoryDisk, at: u64, bytes: &[u8]) {
    let file = FileId::Segment(at / SEGMENT);
    let at = at % SEGMENT;
    let parts = vec![Bytes::copy_from_slice(bytes)];
    disk.blocking().run(DiskOp::Write { file, at, parts, dsync: true }).unwrap();
}

fn flip(disk: &mut MemoryDisk, at: Lsn) {
    let file = FileId::Segment(at.0 / SEGMENT);
    let old = disk.blocking().read(file, at.0 % SEGMENT, 1).unwrap()[0];
    write(disk, at.0, &[old ^ 0x40]);
}

type Corruption = Box<dyn Fn(&mut MemoryDisk)>;

/// Kinds of corruption of a log, by name.
fn corruptions(primary: &Primary) -> Vec<(&'static str, Corruption)> {
    let blocks: Vec<Lsn> = primary.blocks.iter().map(Block::lsn).collect();
    let large = primary.blocks.iter().find(|block| block.stored().len() > 200_000).unwrap();
    let middle = blocks[blocks.len() / 2];
    let large = Lsn(large.lsn().0 + 150_000);
    let head = Lsn(2 * SEGMENT);
    let last = blocks[blocks.len() - 2];
    vec![
        ("a header", Box::new(move |disk| flip(disk, Lsn(middle.0 + 30)))),
        ("a large block's payload", Box::new(move |disk| flip(disk, large))),
        ("a segment's head", Box::new(move |disk| flip(disk, Lsn(head.0 + 100)))),
        ("the last block but one", Box::new(move |disk| flip(disk, Lsn(last.0 + 3)))),
        (
            "pages over two segments",
            Box::new(move |disk| {
                write(disk, head.0 - 3 * 4096, &[0; 3 * 4096]);
                write(disk, head.0, &[7; 2 * 4096]);
            }),
        ),
        (
            "two places",
            Box::new(move |disk| {
                flip(disk, Lsn(middle.0 + 30));
                flip(disk, large);
            }),
        ),
        ("a segment's file", Box::new(|disk| disk.blocking().remove(FileId::Segment(1)).unwrap())),
    ]
}

fn logs_equal(one: &mut MemoryDisk, other: &mut MemoryDisk) -> bool {
    let files = |disk: &mut MemoryDisk| disk.blocking().list(Dir::Log).unwrap().0;
    let names = files(one);
    names == files(other) && names.iter().all(|file| bytes_of(one, *file) == bytes_of(other, *file))
}

#[test]
fn any_corruption_is_repaired_even_if_the_repair_is_killed() {
    let mut primary = filled();
    for (what, harm) in corruptions(&primary) {
        let mut corrupt = replica_of(&mut primary.disk);
        harm(&mut corrupt);
        assert!(!logs_equal(&mut corrupt, &mut primary.disk), "{what}: nothing is corrupt");
        let mut repaired = replica_of(&mut corrupt);
        let moved = repair_all(&mut repaired, &mut primary)
            .unwrap_or_else(|error| panic!("{what}: {error}"));
        assert!(logs_equal(&mut repaired, &mut primary.disk), "{what}");
        assert!(moved > 0 && moved <= 2 * SEGMENT, "{what}: {moved}");

        let mut ended = false;
        for left in (0..40).chain((40..2000).step_by(61)) {
            let mut disk = KilledDisk { disk: replica_of(&mut corrupt), left, refused: Vec::new() };
            let result = repair_all(&mut disk, &mut primary);

            // The next process starts again, and overwrites the incomplete segment.
            let mut disk = disk.disk;
            repair_all(&mut disk, &mut primary)
                .unwrap_or_else(|error| panic!("{what}, {left}: {error}"));
            disk.blocking().run(DiskOp::Remove(FileId::REPAIRED_SEGMENT)).unwrap();
            assert!(
                logs_equal(&mut disk, &mut primary.disk),
                "{what}, killed after {left} operations"
            );
            ended |= result.is_ok();
        }
        assert!(ended, "{what}: the repair never reached its end");
    }
}

#[test]
fn blocks_that_the_other_replica_cannot_prove_are_not_installed() {
    let mut primary = filled();
    let at = primary.blocks[primary.blocks.len() / 2].lsn();
    let mut corrupt = replica_of(&mut primary.disk);
    flip(&mut corrupt, Lsn(at.0 + 30));

    let before = replica_of(&mut corrupt);
    let unharmed = |corrupt: &mut MemoryDisk| {
        RepairJob::discard(corrupt).unwrap();
        assert!(logs_equal(corrupt, &mut before.clone()));
    };

    // Another log with the same id, and other rows.
    let mut other = Primary::new(1);
    for row in 0..900 {
        other.put(&format!("other-{row}"), &[1; 5_000]);
    }

    let error = repair_all(&mut corrupt, &mut other).unwrap_err();
    assert!(!matches!(error, RepairError::Disk(_)), "{error}");
    unharmed(&mut corrupt);

    // The same block is corrupt on the other replica, in its payload.
    flip(&mut primary.disk, Lsn(at.0 + 96));
    let error = repair_all(&mut corrupt, &mut primary).unwrap_err();
    assert!(matches!(error, RepairError::AlsoCorrupt { at: lost, .. } if lost == at), "{error}");
    unharmed(&mut corrupt);
}

#[test]
fn the_last_block_is_repaired_only_after_a_clean_close() {
    let mut primary = filled();
    let last = primary.blocks.last().unwrap().lsn();
    let mut corrupt = replica_of(&mut primary.disk);
    flip(&mut corrupt, Lsn(last.0 + 20));

    // It looks like an incomplete write.
    assert_eq!(find_corrupt_ranges(&mut corrupt, SEGMENT).unwrap(), []);
    let mark =
        CleanMark { log: identity(PRIMARY).log, end: primary.log.end(), hash: primary.log.hash() };
    for disk in [&mut corrupt, &mut primary.disk] {
        let bytes = Bytes::copy_from_slice(&mark.encode());
        disk.blocking().replace(FileId::NEW_CLEAN_MARK, FileId::CleanMark, bytes).unwrap();
    }

    assert!(repair_all(&mut corrupt, &mut primary).unwrap() > 0);
    assert!(logs_equal(&mut corrupt, &mut primary.disk));
}

/// Otherwise the range would count as lost on every replica, and the shard would refuse writes.
#[test]
fn a_source_without_descriptors_does_not_report_its_blocks_as_corrupt() {
    struct Refusing(Primary);

    impl LogSource for Refusing {
        fn summary(&self) -> ReplicaSummary {
            self.0.summary()
        }

        fn read_segment(&mut self, file: FileId, _: u64, _: u32) -> Result<Bytes, DiskError> {
            let shortage = Shortage::Descriptors;
            Err(DiskError::Refused { file: file.name(), operation: "read", shortage })
        }
    }

    let mut source = Refusing(filled());
    let range = BlockRange { from: Lsn::ZERO, skip: 0, to: source.summary().durable };
    let response = read_blocks(&mut source, range);
    assert!(matches!(response, TransferResponse::Refused { retryable: true, .. }), "{response:?}");
}
