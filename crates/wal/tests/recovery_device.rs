//! Recovery accepts only bytes that the device has, whatever the page cache shows, and it writes no
//! more than necessary. The row ids are those of docs/design/recovery.md.

use std::time::Duration;

use outrigger_sim::internals::{OpKind, SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, DiskOutput, OpId};
use outrigger_wal::internals::{CreateOptions, RecoverOptions, create, recover};
use outrigger_wal::{Block, Dir, DiskError, Error, FileId, Lsn, RecoveredLog};

use crate::support::*;

/// The marker that recovery keeps until the names of rewritten segments are durable.
const UNSYNCED_NAMES: FileId = FileId::Prepared(u32::MAX - 2);

/// A simulated disk that records which segments were rewritten.
struct WatchedDisk {
    disk: SimDisk,
    rewritten: Vec<u64>,
    /// Whether it is impossible to read past the page cache, as on a file system without
    /// `O_DIRECT`.
    is_device_unreadable: bool,
    refused: Vec<OpId>,
    /// Whether the page cache drops its clean pages as soon as recovery starts to make its result
    /// durable.
    drops_clean_pages: bool,
    /// A block that appears in its file when recovery flushes a segment.
    late_block: Option<Block>,
}

impl WatchedDisk {
    /// Returns the disk as the next process finds it.
    fn after_a_kill(disk: &SimDisk) -> Self {
        disk.kill();
        Self {
            disk: disk.reopen(),
            rewritten: Vec::new(),
            is_device_unreadable: false,
            refused: Vec::new(),
            drops_clean_pages: false,
            late_block: None,
        }
    }

    fn recover(&mut self, options: &RecoverOptions) -> RecoveredLog {
        recover(self, options).unwrap().unwrap()
    }
}

impl Disk for WatchedDisk {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        if self.drops_clean_pages
            && matches!(io, DiskOp::ReadDevice { .. } | DiskOp::Create(FileId::RewrittenSegment(_)))
        {
            self.disk.drop_clean_pages();
        }

        if matches!(io, DiskOp::Sync(FileId::Segment(_)))
            && let Some(block) = self.late_block.take()
        {
            write_block(&mut self.disk, &block);
        }

        match &io {
            DiskOp::Create(FileId::RewrittenSegment(number)) => self.rewritten.push(*number),
            DiskOp::ReadDevice { .. } if self.is_device_unreadable => return self.refused.push(op),
            _ => {}
        }
        self.disk.submit(op, io);
    }

    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        let unknown = || DiskError::NotFound { file: "a device".to_owned() };
        done.extend(self.refused.drain(..).map(|op| (op, Err(unknown()))));
        if done.is_empty() {
            self.disk.reap(wait, done);
        }
    }
}

/// Returns a log in one segment. Its first half is known to be durable, and the rest was written
/// but not synced.
fn half_synced_log(seed: u64) -> (Sealer, SimDisk) {
    let mut log = Sealer::begun_by(HERE);
    log.data(90_000);
    log.data(200);
    log.mark_all_durable();

    let mut disk = SimDisk::new(SimDiskOptions::immediate(seed));
    log.write(&mut disk);
    let synced = log.blocks.len();
    for bytes in [100, 30_000, 70_000, 300] {
        let block = log.data(bytes);
        write_block(&mut disk, &block);
    }

    assert_eq!(log.blocks.len(), synced + 4);
    (log, disk)
}

fn known(log: &Sealer) -> RecoverOptions {
    let mut known = options(HERE, log.control());
    known.evidence.durable = durable_mark(1, log.durable);
    known
}

/// Recovers once more after a power cut, with evidence that the log was durable up to the first
/// end.
fn after_a_power_cut(disk: &SimDisk, log: &Sealer, found: &RecoveredLog) -> RecoveredLog {
    disk.power_cut();
    let mut options = known(log);
    options.evidence.durable = durable_mark(1, found.end);
    recover(&mut disk.reopen(), &options).unwrap().unwrap()
}

// R23
#[test]
fn bytes_already_on_the_device_are_flushed_and_not_rewritten() {
    for seed in 0..40 {
        let (log, disk) = half_synced_log(seed);
        let mut watched = WatchedDisk::after_a_kill(&disk);
        let found = watched.recover(&known(&log));
        assert_eq!((found.end, watched.rewritten.as_slice()), (log.at, [].as_slice()));
        let again = after_a_power_cut(&watched.disk, &log, &found);
        assert_eq!((again.end, again.hash, again.torn_tail), (found.end, found.hash, None));
    }
}

// R10
#[test]
fn stale_bytes_after_a_valid_block_are_zeroed() {
    for block in [1, 3] {
        let (log, mut disk) = half_synced_log(1);
        let torn = &log.blocks[block];
        let from = torn.lsn().saturating_add(torn.stored().len() as u64);
        write_bytes(&mut disk, from, &vec![7; torn.padding_bytes()]);
        sync(&mut disk);

        let mut watched = WatchedDisk::after_a_kill(&disk);
        let found = watched.recover(&known(&log));
        assert_eq!((found.end, watched.rewritten.as_slice()), (log.at, [0].as_slice()));

        let bytes = watched.disk.file_bytes(FileId::Segment(0)).unwrap();
        let from = usize::try_from(from.0).unwrap();
        let to = usize::try_from(torn.end().0).unwrap();
        assert!(from < to);
        assert!(bytes[from..to].iter().all(|byte| *byte == 0));
    }
}

// R35
#[test]
fn segment_with_bytes_missing_on_the_device_is_rewritten() {
    for seed in 0..40 {
        let (log, mut disk) = half_synced_log(seed);
        disk.fail_nth(OpKind::Sync, 1);
        assert!(disk.blocking().run(DiskOp::Sync(FileId::Segment(0))).is_err());
        let mut watched = WatchedDisk::after_a_kill(&disk);
        let found = watched.recover(&known(&log));
        assert_eq!((found.end, watched.rewritten.as_slice()), (log.at, [0].as_slice()));
        assert_eq!(after_a_power_cut(&watched.disk, &log, &found).end, found.end);
    }
}

// R35
#[test]
fn bytes_evicted_from_the_page_cache_are_not_accepted() {
    let mut caught = 0;
    for seed in 0..40 {
        let (log, mut disk) = half_synced_log(seed);
        disk.fail_nth(OpKind::Sync, 1);
        assert!(disk.blocking().run(DiskOp::Sync(FileId::Segment(0))).is_err());

        let mut watched = WatchedDisk::after_a_kill(&disk);
        watched.drops_clean_pages = true;
        watched.is_device_unreadable = seed % 2 == 0;

        let found = match recover(&mut watched, &known(&log)) {
            Ok(found) => found.unwrap(),
            Err(error) => {
                assert!(matches!(error, Error::Io(DiskError::Failed { .. })), "{error}");
                caught += 1;
                watched.recover(&known(&log))
            }
        };
        assert!(found.end >= log.durable);
        assert_eq!(after_a_power_cut(&watched.disk, &log, &found).end, found.end);
    }

    assert!(caught > 0);
}

// R36
#[test]
fn segment_is_rewritten_if_the_device_cannot_be_read() {
    for seed in 0..10 {
        let (log, disk) = half_synced_log(seed);
        let mut watched = WatchedDisk::after_a_kill(&disk);
        watched.is_device_unreadable = true;
        let found = watched.recover(&known(&log));
        assert_eq!((found.end, watched.rewritten.as_slice()), (log.at, [0].as_slice()));
        assert_eq!(after_a_power_cut(&watched.disk, &log, &found).end, found.end);
    }
}

// R37
#[test]
fn block_hidden_by_the_page_cache_does_not_reappear() {
    for seed in 0..20 {
        let (mut log, mut disk) = half_synced_log(seed);
        sync(&mut disk);
        let end = log.at;
        let hidden = log.data(100);
        write_block(&mut disk, &hidden);
        sync(&mut disk);
        zero(&mut disk, hidden.lsn(), hidden.end());
        disk.fail_nth(OpKind::Sync, 1);
        assert!(disk.blocking().run(DiskOp::Sync(FileId::Segment(0))).is_err());

        let mut watched = WatchedDisk::after_a_kill(&disk);
        let found = watched.recover(&known(&log));
        assert_eq!((found.end, found.torn_tail), (end, None), "the page cache shows zeros there");
        assert_eq!(after_a_power_cut(&watched.disk, &log, &found).end, end);
    }
}

// R38
#[test]
fn unsynced_segment_name_is_made_durable() {
    for seed in 0..40 {
        let (log, mut disk) = half_synced_log(seed);
        let next = FileId::Segment(2);
        run(&mut disk, DiskOp::Create(next));
        run(&mut disk, DiskOp::Zero { file: next, at: 0, len: SEGMENT });
        run(&mut disk, DiskOp::Sync(next));
        disk.fail_nth(OpKind::Sync, 1);
        assert!(disk.blocking().run(DiskOp::SyncDir(Dir::Log)).is_err());

        let mut watched = WatchedDisk::after_a_kill(&disk);
        let found = watched.recover(&known(&log));
        assert_eq!(found.segments, [0, 1, 2]);

        watched.disk.power_cut();
        let files = watched.disk.reopen().files();
        let segments = [0, 1, 2].map(FileId::Segment);
        assert!(segments.iter().all(|segment| files.contains(segment)), "seed {seed}: {files:?}");
    }
}

// R38
#[test]
fn unsynced_name_of_an_empty_log_is_made_durable() {
    for seed in 0..40 {
        let mut disk = SimDisk::new(SimDiskOptions::immediate(seed));
        // The first sync is that of the file, the second that of the directory.
        disk.fail_nth(OpKind::Sync, 2);

        let made = CreateOptions::new(LOG, SHARD, SEGMENT);
        assert!(create(&mut disk, &made).is_err());
        let mut watched = WatchedDisk::after_a_kill(&disk);
        let options = options(HERE, Sealer::new().control());
        assert_eq!(watched.recover(&options).end, Lsn::ZERO);

        watched.disk.power_cut();
        assert!(watched.disk.reopen().files().contains(&FileId::Segment(0)));
    }
}

// R32
#[test]
fn recovery_with_a_failed_directory_sync_is_repeated_in_full() {
    for seed in 0..10 {
        for nth in 1.. {
            let (log, mut disk) = half_synced_log(seed);
            write_bytes(&mut disk, log.at, b"torn");
            let mut watched = WatchedDisk::after_a_kill(&disk);
            watched.disk.fail_nth(OpKind::Sync, nth);

            // Whether recovery handles the error or not, the next one must not trust what it left.
            drop(recover(&mut watched, &known(&log)));
            if watched.disk.clear_scripted_faults() {
                assert!(
                    nth > 4,
                    "recovery syncs the saved bytes, the rewritten segment, and both names"
                );
                break;
            }

            let mut watched = WatchedDisk::after_a_kill(&watched.disk);
            let found = watched.recover(&known(&log));
            let again = after_a_power_cut(&watched.disk, &log, &found);
            assert_eq!(
                (found.end, again.end, again.torn_tail),
                (log.at, log.at, None),
                "{nth}, {seed}"
            );
        }
    }
}

/// Returns a synced log whose blocks reach into a second segment, and prove nothing durable.
fn log_in_two_segments() -> (Sealer, SimDisk) {
    let mut log = Sealer::begun_by(HERE);
    log.data(100);
    log.pad();
    log.data(100);
    log.data(100);

    let mut disk = SimDisk::new(SimDiskOptions::immediate(1));
    log.write(&mut disk);
    (log, disk)
}

// R36, R38
#[test]
fn blocks_after_the_durable_floor_are_rewritten_unless_their_bytes_and_name_are_proven() {
    let rewritten = |floor: u64, fault: fn(&mut WatchedDisk)| {
        let (mut log, disk) = log_in_two_segments();
        log.durable = Lsn(floor);
        let mut watched = WatchedDisk::after_a_kill(&disk);
        fault(&mut watched);
        assert_eq!(watched.recover(&known(&log)).end, log.at);
        watched.rewritten
    };

    // Only a durable block in a segment proves that its name is durable.
    assert_eq!(rewritten(8192, |_| {}), [1]);
    assert_eq!(rewritten(SEGMENT, |_| {}), [1]);
    assert!(rewritten(SEGMENT + 8192, |_| {}).is_empty());

    // Not even that does, if an earlier recovery may have given the name to another file.
    assert_eq!(rewritten(8192, |disk| run(disk, DiskOp::Create(UNSYNCED_NAMES))), [1, 0]);

    assert_eq!(rewritten(8192, |disk| disk.is_device_unreadable = true), [1, 0]);
    assert_eq!(rewritten(SEGMENT, |disk| disk.is_device_unreadable = true), [1]);
}

// R37
#[test]
fn the_end_of_a_log_is_checked_on_the_device_even_if_all_its_blocks_are_durable() {
    let (mut log, mut disk) = log_in_two_segments();
    log.mark_all_durable();
    run(&mut disk, DiskOp::Remove(FileId::Segment(2)));

    let mut watched = WatchedDisk::after_a_kill(&disk);
    watched.is_device_unreadable = true;
    watched.recover(&known(&log));
    assert_eq!(watched.rewritten, [1]);
}

#[test]
fn recovery_fails_if_a_valid_block_appears_that_it_has_not_read() {
    // The block follows the end of the log, replaces the last block, or replaces the one before.
    for blocks_from_there in 0..3 {
        let (mut log, mut disk) = half_synced_log(1);
        run(&mut disk, DiskOp::Remove(FileId::Segment(1)));
        let late_block = log.clone().data(200);
        for _ in 0..blocks_from_there {
            write_block(&mut disk, &log.data(100));
        }

        let mut watched = WatchedDisk::after_a_kill(&disk);
        watched.late_block = Some(late_block);
        let error = recover(&mut watched, &known(&log)).unwrap_err();
        assert!(matches!(error, Error::Io(DiskError::Failed { .. })), "{error}");
    }
}

// R29
#[test]
fn files_that_recovery_has_deleted_stay_deleted_after_a_power_cut() {
    for seed in 0..8 {
        let (log, mut disk) = half_synced_log(seed);
        run(&mut disk, DiskOp::Remove(FileId::Segment(1)));
        run(&mut disk, DiskOp::Create(FileId::Prepared(3)));
        sync(&mut disk);

        let mut watched = WatchedDisk::after_a_kill(&disk);
        watched.recover(&known(&log));
        watched.disk.power_cut();
        assert!(!watched.disk.reopen().files().contains(&FileId::Prepared(3)), "seed {seed}");
    }
}

// R34
#[test]
fn an_unreadable_sector_in_unused_space_does_not_stop_recovery() {
    let (mut log, mut disk) = log_in_two_segments();
    log.mark_all_durable();
    disk.break_sector(FileId::Segment(0), 64 << 10);
    assert_eq!(recover(&mut disk, &known(&log)).unwrap().unwrap().end, log.at);
}

// R17, R18
#[test]
fn a_prepared_segment_is_kept_only_at_its_full_size() {
    for (len, segments) in [(SEGMENT, vec![0, 1, 2]), (4096, vec![0, 1])] {
        let (log, mut disk) = log_in_two_segments();
        let file = FileId::Segment(2);
        run(&mut disk, DiskOp::Create(file));
        run(&mut disk, DiskOp::Zero { file, at: 0, len });
        sync(&mut disk);

        assert_eq!(WatchedDisk::after_a_kill(&disk).recover(&known(&log)).segments, segments);
    }
}
