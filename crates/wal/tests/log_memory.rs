//! Memory that a running log reports as held for the disk.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

use outrigger_wal::internals::disk::{Disk, DiskOp, MemoryDisk, OpId};
use outrigger_wal::internals::{CreateOptions, Log, RecoverOptions, create, recover};
use outrigger_wal::{Epoch, FileId, InstanceId, LogId, LogOptions, Micros, ShardId};

/// The disk is slow, and the last record does not fit into the segment. The log space before the
/// next segment is padded and takes no memory. The reported value is the stored size of the blocks,
/// and 0 once everything is durable.
#[test]
fn unwritten_bytes_counts_stored_bytes() {
    let mut disk = MemoryDisk::new();
    let log = LogId(7);
    let shard = ShardId(0);
    let segment_bytes = 1 << 20;
    create(&mut disk, &CreateOptions::new(log, shard, segment_bytes)).unwrap();

    let options = RecoverOptions::default()
        .with_log(Some(log))
        .with_shard(Some(shard))
        .with_segment_bytes(Some(segment_bytes));

    let recovered = recover(&mut disk, &options).unwrap().unwrap();
    let mut log = Log::new(recovered, LogOptions::default(), OpId(0));
    let mut blocks = Vec::new();
    let mut ios = Vec::new();
    let mut held = Vec::new();

    log.begin_epoch(Epoch { number: 1, nonce: 1 }, InstanceId(1)).unwrap();
    for _ in 0..5 {
        assert!(log.appender().append_batch(&[&[7; 230_000]]).is_ok());
    }

    let mut stored = 0;
    let mut padded = false;
    for now in 0..200 {
        log.poll(Micros(now), &mut blocks, &mut ios);
        stored += blocks.drain(..).map(|block| block.stored().len() as u64).sum::<u64>();
        assert_eq!(log.unwritten_bytes(), stored);

        padded |= log.end().since(log.durable()) > stored + 100_000;
        for (op, io) in ios.drain(..) {
            // Execute everything except the block writes, so that the next segment is created.
            if matches!(io, DiskOp::Write { file: FileId::Segment(_), .. }) {
                held.push((op, io));
            } else {
                disk.submit(op, io);
            }
        }

        let mut done = Vec::new();
        disk.reap(None, &mut done);
        for (op, result) in done.drain(..) {
            log.complete(Micros(now), op, &result, &mut ios);
        }

        // The log writes block by block, with two writes in flight. Complete one now and then.
        if now > 100 && !held.is_empty() {
            let (op, io) = held.remove(0);
            disk.submit(op, io);
            disk.reap(None, &mut done);

            let before = log.unwritten_bytes();
            for (op, result) in done.drain(..) {
                log.complete(Micros(now), op, &result, &mut ios);
            }
            stored -= before - log.unwritten_bytes();
        }
    }

    assert!(padded, "log space and stored bytes never differed");
    assert_eq!((log.durable(), log.unwritten_bytes()), (log.end(), 0));
}
