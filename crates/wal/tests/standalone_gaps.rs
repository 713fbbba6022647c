//! A standalone log that has lost a segment, or a part of one, before another segment. The row ids
//! are those of docs/design/recovery.md.
//!
//! A log once opened without the whole segment that it had been writing, and reported nothing,
//! although the prepared segment after the gap proved the loss. That proof holds only as long as no
//! crash leaves such a gap.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_sim::internals::{OpKind, SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, DiskOutput, OpId};
use outrigger_wal::internals::{
    DurabilityEvidence, RecoverOptions, VerifyOptions, recover, verify,
};
use outrigger_wal::{Dir, DiskError, Error, FileId, InstanceId, Lsn};

use crate::support::*;

/// The instance that writes every `Wal`.
const STANDALONE: InstanceId = InstanceId(0);

/// Returns a log that ends in segment `last`, with a prepared segment after it.
fn crashed_log(instance: InstanceId, last: u64) -> (Sealer, SimDisk) {
    let mut log = Sealer::begun_by(instance);
    while log.at.0 < last * SEGMENT + 100_000 {
        log.data(90_000);
    }

    let mut disk = SimDisk::new(SimDiskOptions::immediate(1));
    log.write(&mut disk);
    (log, disk)
}

/// As in a `Wal`, only the segments say which log this is.
fn standalone() -> RecoverOptions {
    RecoverOptions::default().with_instance(STANDALONE).with_standalone(true)
}

fn keep_only(disk: &SimDisk, file: FileId, bytes: Option<usize>) {
    match bytes {
        Some(bytes) => disk.set_file(file, &disk.file_bytes(file).unwrap()[..bytes]),
        None => disk.remove_file(file),
    }
}

// R39, V10
#[test]
fn a_missing_or_short_segment_with_a_successor_is_corruption_in_a_standalone_log() {
    for last in [0, 1] {
        for bytes in [None, Some(0), Some(50_000), Some(500_000)] {
            let (_, mut disk) = crashed_log(STANDALONE, last);
            let damaged = FileId::Segment(last);
            keep_only(&disk, damaged, bytes);

            let error = refused(&mut disk, &standalone());
            let is_named = matches!(error, Error::Corrupt { file, .. } if file == damaged);
            assert!(is_named, "{bytes:?} bytes of {damaged}: {error}");

            let findings = verify(&mut disk, &VerifyOptions::default()).unwrap().findings;
            let is_found = findings.iter().any(|finding| finding.file == damaged);
            assert!(is_found, "{bytes:?} bytes of {damaged}: {findings:?}");
        }
    }
}

// R17
#[test]
fn a_gap_among_the_prepared_segments_of_a_replica_is_no_corruption() {
    let (log, mut disk) = crashed_log(HERE, 0);
    prepare(&mut disk, [3]);
    assert!(verify(&mut disk, &VerifyOptions::default()).unwrap().is_sound());

    let error = refused(&mut disk, &standalone());
    assert!(matches!(error, Error::ReplicaLog { .. }), "{error}");

    let found = recovered(&mut disk, &options(HERE, DurabilityEvidence::default()));
    assert_eq!((found.end, found.segments), (log.at, vec![0]));
}

// R39
#[test]
fn no_interrupted_recovery_of_a_standalone_log_looks_like_a_lost_segment() {
    let mut cuts = PowerCuts::default();

    // The names of empty segments are made durable again.
    let (_, mut disk) = crashed_log(STANDALONE, 0);
    prepare(&mut disk, [2, 3]);
    cuts.interrupt_twice(&disk, &standalone());

    // They make room for a rewrite. The disk is so full that one of them is not enough.
    let (log, mut disk) = crashed_log(STANDALONE, 0);
    prepare(&mut disk, [2, 3]);
    write_bytes(&mut disk, log.at, &[7; 100]);
    sync(&mut disk);
    disk.set_capacity(Some(disk.used_bytes() - SEGMENT / 2));
    cuts.interrupt_twice(&disk, &standalone());

    // A truncation removes several segments.
    let (log, disk) = crashed_log(STANDALONE, 2);
    cuts.interrupt_twice(&disk, &standalone().with_truncate_at(Some(log.blocks[2].end())));

    assert!(cuts.count > 1000, "only {} power cuts", cuts.count);
}

// R41
#[test]
fn no_interrupted_recovery_leaves_a_successor_mark_without_the_segment() {
    let marked_log = || {
        let (log, mut disk) = crashed_log(STANDALONE, 1);
        run(&mut disk, DiskOp::Create(SUCCESSOR_MARK));
        sync(&mut disk);
        (log, disk)
    };

    // A truncation removes segments, so the log ends with a complete one for a while.
    let (log, disk) = marked_log();
    let mut cuts = PowerCuts::default();
    cuts.interrupt_twice(&disk, &standalone().with_truncate_at(Some(log.blocks[2].end())));
    assert!(cuts.count > 100, "only {} power cuts", cuts.count);

    // The log ends where an empty segment begins, and that segment is renamed away and back.
    let (log, mut disk) = marked_log();
    disk.remove_file(FileId::Segment(2));
    zero(&mut disk, Lsn(SEGMENT), log.at);
    sync(&mut disk);
    PowerCuts::default().interrupt_twice(&disk, &standalone());

    // That segment makes room for the rewrite of a torn one.
    flip(&mut disk, log.blocks.iter().rfind(|block| block.lsn().0 < SEGMENT).unwrap().lsn(), 0);
    sync(&mut disk);
    disk.set_capacity(Some(disk.used_bytes() + SEGMENT / 2));
    PowerCuts::default().interrupt_twice(&disk, &standalone());
}

// R39
#[test]
fn a_recovery_gives_no_successor_to_a_segment_whose_removal_was_being_repeated() {
    let (_, mut disk) = crashed_log(STANDALONE, 0);
    for file in [FileId::Segment(2), FileId::RewrittenSegment(2), FileId::RewrittenSegment(3)] {
        disk.blocking().run(DiskOp::Create(file)).unwrap();
    }
    disk.blocking().run(DiskOp::SyncDir(Dir::Log)).unwrap();

    let mut cuts = PowerCuts::default();
    for moment in moments(&disk, &standalone()) {
        cuts.cut(&moment.disk);
    }
}

/// Cuts the power during recoveries, and checks what is left.
#[derive(Default)]
struct PowerCuts {
    count: u64,
    /// The lengths of the segments and of the successor mark in the directories that were checked.
    checked: BTreeSet<Vec<(FileId, usize)>>,
}

impl PowerCuts {
    /// Ends a recovery at each step, by a power cut, a kill or a failed sync. The recovery after
    /// that is ended at each step by a power cut.
    fn interrupt_twice(&mut self, disk: &SimDisk, options: &RecoverOptions) {
        for moment in moments(disk, options) {
            for seed in 0..4 {
                let mut ended = moment.disk.duplicate(seed);
                if seed > 0 && matches!(moment.next, DiskOp::SyncDir(_)) {
                    ended.fail_nth(OpKind::Sync, 1);
                    ended.submit(OpId(0), moment.next.clone());
                    ended.reap(None, &mut Vec::new());
                } else if seed > 0 {
                    break;
                }

                self.cut(&ended);
                ended.kill();
                for later in moments(&ended.reopen(), options) {
                    self.cut(&later.disk);
                }
            }

            let rebooted = moment.disk.duplicate(0);
            rebooted.power_cut_to(|_| true, |_| 0xFF);
            for later in moments(&rebooted.reopen(), options) {
                self.cut(&later.disk);
            }
        }
    }

    /// Tries every subset of the changes of names that are not durable.
    fn cut(&mut self, disk: &SimDisk) {
        let changes = disk.duplicate(0).power_cut_to(|_| true, |_| 0).names_kept;
        for survivors in 0..1_u64 << changes {
            let cut = disk.duplicate(0);
            cut.power_cut_to(|nth| survivors >> nth & 1 == 1, |_| 0);
            self.count += 1;
            self.check(&mut cut.reopen());
        }
    }

    fn check(&mut self, disk: &mut SimDisk) {
        let mut segments = Vec::new();
        for file in disk.files().into_iter().filter(|file| matches!(file, FileId::Segment(_))) {
            let len = disk.blocking().len(file).unwrap().unwrap();
            segments.push((file, usize::try_from(len).unwrap()));
        }
        let mark = disk.file_bytes(SUCCESSOR_MARK).map(|bytes| (SUCCESSOR_MARK, bytes.len()));
        if !self.checked.insert(segments.iter().copied().chain(mark).collect()) {
            return;
        }

        // `verify` reports a short segment even if it is the last one.
        let mut findings = verify(disk, &VerifyOptions::default()).unwrap().findings;
        findings.retain(|finding| segments.last() != Some(&(finding.file, 0)));
        assert_eq!(findings, [], "{segments:?}");

        disk.set_capacity(None);
        let found = recover(disk, &standalone());
        let found = found.unwrap_or_else(|error| panic!("{segments:?}: {error}"));
        assert!(found.unwrap().end > Lsn::ZERO);
    }
}

/// The disk before an operation that changes or syncs names.
struct Moment {
    disk: SimDisk,
    next: DiskOp,
}

/// Recovers a duplicate of the disk, and returns the moments of that recovery.
fn moments(disk: &SimDisk, options: &RecoverOptions) -> Vec<Moment> {
    let mut recorder = Recorder { disk: disk.duplicate(0), moments: Vec::new() };
    recover(&mut recorder, options).unwrap();
    recorder.moments
}

struct Recorder {
    disk: SimDisk,
    moments: Vec<Moment>,
}

impl Disk for Recorder {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        if OpKind::of(&io) == Some(OpKind::Name) || matches!(io, DiskOp::SyncDir(_)) {
            self.moments.push(Moment { disk: self.disk.duplicate(0), next: io.clone() });
        }
        self.disk.submit(op, io);
    }

    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        self.disk.reap(wait, done);
    }
}
