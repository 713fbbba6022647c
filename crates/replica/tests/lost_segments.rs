//! Segment files that are lost or truncated from outside.

use outrigger_replica::Identity;
use outrigger_replica::internals::{
    Action, ControlFile, CoreOptions, Event, Input, ReplicaCore, Rules,
};
use outrigger_wal::internals::disk::{DiskExt, DiskOp, DiskOutput, MemoryDisk, OpId};
use outrigger_wal::internals::{CreateOptions, Log, create, recover};
use outrigger_wal::{
    Dir, DurableMark, Epoch, Error, FileId, InstanceId, LogId, LogOptions, Lsn, Micros, ShardId,
};

const SEGMENT: u64 = 1 << 20;
const IDENTITY: Identity = Identity {
    cluster: outrigger_wal::ClusterId(1),
    shard: ShardId(2),
    instance: InstanceId(3),
    log: LogId(4),
    segment_bytes: SEGMENT,
};

/// A log that reaches into its sixth segment, and the control file of a replica that has all of it.
fn six_segments() -> (MemoryDisk, ControlFile) {
    let mut disk = MemoryDisk::new();
    let options = CreateOptions::new(IDENTITY.log, IDENTITY.shard, SEGMENT);
    create(&mut disk, &options).unwrap();

    let mut control = ControlFile { identity: IDENTITY, ..ControlFile::default() };
    let recovered = recover(&mut disk, &control.recover_options(Lsn::ZERO)).unwrap();
    let mut log = Log::new(recovered.expect("the log was created"), LogOptions::default(), OpId(0));
    log.begin_epoch(Epoch { number: 1, nonce: 5 }, IDENTITY.instance).unwrap();

    let mut sealed = Vec::new();
    let mut out = Vec::new();
    while log.durable() < Lsn(5 * SEGMENT + 100_000) {
        assert!(log.appender().append(&[7; 200_000]).is_ok());
        log.poll(Micros(0), &mut sealed, &mut out);
        while !out.is_empty() {
            for (op, io) in std::mem::take(&mut out) {
                let result = disk.blocking().run(io);
                assert!(log.complete(Micros(0), op, &result, &mut out));
            }
            log.poll(Micros(0), &mut sealed, &mut out);
        }
    }

    control.durable = DurableMark { epoch: 1, lsn: log.durable() };
    control.epochs = log.epochs().to_vec();
    (disk, control)
}

#[test]
fn a_missing_segment_that_the_store_needs_is_corruption() {
    // The other replicas have everything below segment 5, the store's last checkpoint is in segment
    // 1, and the file of segment 3 is lost. The other replicas say nothing about what may be
    // missing here.
    let (mut disk, mut control) = six_segments();
    control.retain_from = Lsn(5 * SEGMENT);
    disk.blocking().run(DiskOp::Remove(FileId::Segment(3))).unwrap();
    let before = disk.blocking().list(Dir::Log).unwrap();

    let options = control.recover_options(Lsn(SEGMENT + 8192));
    let refused = recover(&mut disk, &options).unwrap_err();
    let Error::Corrupt { lsn, .. } = refused else { panic!("expected corruption, not: {refused}") };
    assert_eq!(lsn, Lsn(3 * SEGMENT));
    assert_eq!(
        disk.blocking().list(Dir::Log).unwrap(),
        before,
        "the refused recovery has deleted something"
    );

    // With a checkpoint after it, segment 3 is not needed any more. It counts as recycled, like
    // segments 0 to 2.
    let options = control.recover_options(Lsn(4 * SEGMENT));
    let recovered = recover(&mut disk, &options).unwrap().expect("the log is there");
    assert_eq!(recovered.start, Lsn(4 * SEGMENT));
}

/// A replica with an empty store, whose whole log is committed, so it reads the log.
fn replica_with_unapplied_log() -> (MemoryDisk, ReplicaCore) {
    let (mut disk, mut control) = six_segments();
    control.commit = control.durable;
    control.create(&mut disk.blocking()).unwrap();

    let recovered = recover(&mut disk, &control.recover_options(Lsn::ZERO)).unwrap();
    let recovered = recovered.expect("the log is there");
    let options = CoreOptions::default();
    let now = Micros(0);
    (disk, ReplicaCore::new(recovered, (2, control), Lsn::ZERO, 7, Rules::all(), options, now))
}

#[test]
fn a_truncated_segment_file_fails_the_replica() {
    // The first segment's file is truncated while the replica runs. All of it was durable, so
    // missing bytes are corruption. The new length is 0, a header, inside a block, or after one.
    for len in [0, 96, 8192 + 50, 8192 + 5_000, 8192] {
        let (mut disk, mut core) = replica_with_unapplied_log();
        let whole = disk.blocking().read(FileId::Segment(0), 0, len).unwrap();
        disk.blocking().run(DiskOp::Create(FileId::Segment(0))).unwrap();
        let write =
            DiskOp::Write { file: FileId::Segment(0), at: 0, parts: vec![whole], dsync: false };
        disk.blocking().run(write).unwrap();

        let mut out = Vec::new();
        core.step(Micros(1), Input::Tick, &mut out);
        let mut reads = 0;
        let failed = loop {
            let actions = std::mem::take(&mut out);
            assert!(!actions.is_empty(), "{len}: the replica neither reads nor reports an error");
            let failed = actions.iter().find_map(|action| match action {
                Action::Event(Event::Failed { text, .. }) => Some(text.clone()),
                _ => None,
            });
            if let Some(text) = failed {
                break text;
            }

            for action in actions {
                let Action::Io(op, io) = action else { continue };
                if matches!(io, DiskOp::Read { .. }) {
                    reads += 1;
                }
                assert!(reads < 10, "{len}: the same bytes are read again and again");
                let result: Result<DiskOutput, _> = disk.blocking().run(io);
                core.step(Micros(1), Input::Io(op, result), &mut out);
            }
        };
        assert!(failed.contains("0000000000000000.seg is corrupt"), "{len}: {failed}");
        assert!(failed.contains("the file ends before the block"), "{len}: {failed}");
    }
}
