//! A process dies after it has marked a truncation in its control file, and before it has truncated
//! the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use outrigger_replica::Identity;
use outrigger_replica::internals::{ControlFile, LogCheck, Rules, Truncation, recover_log};
use outrigger_wal::internals::disk::{DiskExt, DiskOp, MemoryDisk, OpId};
use outrigger_wal::internals::{CreateOptions, Log, create, recover};
use outrigger_wal::{
    ClusterId, DurableMark, Epoch, FileId, InstanceId, LogId, LogOptions, Lsn, Micros,
    RecoveredLog, RunningHash, ShardId,
};

const IDENTITY: Identity = Identity {
    cluster: ClusterId(1),
    shard: ShardId(2),
    instance: InstanceId(3),
    log: LogId(4),
    segment_bytes: 1 << 20,
};

/// A log with some blocks: its disk, its control file, and the end and running hash of each block.
fn some_blocks() -> (MemoryDisk, ControlFile, Vec<(Lsn, RunningHash)>) {
    let mut disk = MemoryDisk::new();
    let Identity { log, shard, segment_bytes, .. } = IDENTITY;
    create(&mut disk, &CreateOptions::new(log, shard, segment_bytes)).unwrap();

    let mut control = ControlFile { identity: IDENTITY, ..ControlFile::default() };
    let recovered = recover(&mut disk, &control.recover_options(Lsn::ZERO)).unwrap();
    let mut log = Log::new(recovered.expect("the log was created"), LogOptions::default(), OpId(0));
    log.begin_epoch(Epoch { number: 1, nonce: 5 }, IDENTITY.instance).unwrap();

    let mut bounds = Vec::new();
    let mut sealed = Vec::new();
    let mut out = Vec::new();
    for _ in 0..6 {
        assert!(log.appender().append(&[7; 10_000]).is_ok());
        log.poll(Micros(0), &mut sealed, &mut out);
        while !out.is_empty() {
            for (op, io) in std::mem::take(&mut out) {
                let result = disk.blocking().run(io);
                assert!(log.complete(Micros(0), op, &result, &mut out));
            }
        }
        bounds.push((log.durable(), log.durable_hash()));
    }

    control.durable = DurableMark { epoch: 1, lsn: log.durable() };
    control.epochs = log.epochs().to_vec();
    (disk, control, bounds)
}

/// Recovers the log with a marked truncation, as the write of the mark has left it.
fn recover_marked(truncation: Truncation, commit: Lsn) -> (RecoveredLog, ControlFile, Lsn) {
    let (mut disk, mut control, bounds) = some_blocks();
    let (end, _) = *bounds.last().expect("there are blocks");
    control.truncation = Some(truncation);
    control.durable.lsn = control.durable.lsn.min(truncation.to);
    control.commit = DurableMark { epoch: 1, lsn: commit };
    let recovered =
        recover_log(&mut disk, &mut control, Lsn::ZERO, LogCheck::Recent, Rules::all(), None)
            .unwrap();
    (recovered.expect("the log is there"), control, end)
}

#[test]
fn a_marked_truncation_is_completed() {
    let (_, _, bounds) = some_blocks();
    let (to, hash) = bounds[2];
    for hash in [Some(hash), None] {
        let (recovered, control, _) = recover_marked(Truncation { to, hash }, Lsn::ZERO);
        assert_eq!(recovered.end, to);
        assert!(recovered.truncated.is_some());
        assert!(control.truncation.is_some());
    }
}

#[test]
fn a_marked_truncation_of_another_history_removes_nothing() {
    // The primary named the position to continue from, with its running hash. The process died
    // before it could see that its own hash is different. So the log after that position is not
    // the one that the primary meant.
    let (_, _, bounds) = some_blocks();
    let (to, hash) = bounds[2];
    let other = Some(RunningHash(hash.0 ^ 1));
    let (recovered, control, end) = recover_marked(Truncation { to, hash: other }, Lsn::ZERO);
    assert_eq!(recovered.end, end);
    assert!(recovered.truncated.is_none());
    assert!(control.truncation.is_none());
}

#[test]
fn an_impossible_marked_truncation_does_not_block_the_start() {
    // No block ends at the position, or committed log would be lost.
    let (_, _, bounds) = some_blocks();
    let inside = bounds[2].0.saturating_add(4096);
    for (to, commit) in [(inside, Lsn::ZERO), (bounds[1].0, bounds[3].0)] {
        let (recovered, control, end) = recover_marked(Truncation { to, hash: None }, commit);
        assert_eq!(recovered.end, end, "truncation to {to}");
        assert!(control.truncation.is_none());
    }
}

/// Only a refusal voids the mark. After a repair, the truncation still has to be completed.
#[test]
fn a_marked_truncation_outlasts_a_recovery_that_finds_corruption() {
    let (mut disk, mut control, bounds) = some_blocks();
    control.truncation = Some(Truncation { to: bounds[2].0, hash: None });
    let (Lsn(at), _) = bounds[0];
    disk.blocking().run(DiskOp::Zero { file: FileId::Segment(0), at, len: 4096 }).unwrap();

    let progress = Arc::default();
    let result = recover_log(
        &mut disk,
        &mut control,
        Lsn::ZERO,
        LogCheck::Recent,
        Rules::all(),
        Some(&progress),
    );
    assert!(result.unwrap_err().is_corruption());
    assert!(control.truncation.is_some());
    assert_eq!(progress.load(Ordering::Relaxed), at);
}
