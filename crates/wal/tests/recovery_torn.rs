//! Torn tails in every shape after a crash, and bytes that were not known to be durable. The row
//! ids are those of docs/design/recovery.md.

use outrigger_sim::internals::{SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::MemoryDisk;
use outrigger_wal::internals::{CreateOptions, DurabilityEvidence, create, recover};
use outrigger_wal::{Epoch, FileId, InstanceId, Lsn};

use crate::support::*;

/// Returns a log whose last three blocks are not known to be durable. They take 4 pages, 1 page and
/// 2 pages.
fn log_with_unsynced_tail(instance: InstanceId) -> (Sealer, [Lsn; 4]) {
    let mut log = Sealer::begun_by(instance);
    log.data(5_000);
    log.mark_all_durable();
    let a = log.data(15_000).lsn();
    let b = log.data(100).lsn();
    let c = log.data(6_000);
    (log, [a, b, c.lsn(), c.end()])
}

// R1
#[test]
fn log_without_a_torn_tail_is_unchanged() {
    let mut disk = MemoryDisk::new();
    let (log, _) = log_with_unsynced_tail(HERE);
    log.write(&mut disk);

    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.start, found.end, found.hash), (Lsn::ZERO, log.at, log.hash));
    assert_eq!((found.torn_tail, found.was_clean), (None, false));
    assert_eq!(found.epochs, log.epochs);
    assert_eq!((found.durable_floor, found.commit), (log.durable, log.commit));
    assert_eq!(found.segments, [0, 1]);
    assert_eq!(found.index.at_or_before(log.at), Some(Lsn::ZERO));
    assert_eq!((found.log, found.shard, found.segment_bytes), (LOG, SHARD, SEGMENT));
}

// R2
#[test]
fn new_log_is_recovered_only_if_its_identity_is_given() {
    let mut disk = MemoryDisk::new();
    let new = CreateOptions::new(LOG, SHARD, SEGMENT);
    create(&mut disk, &new).unwrap();

    let known = options(HERE, DurabilityEvidence::default());
    let found = recovered(&mut disk, &known);
    assert_eq!((found.end, found.segments.len()), (Lsn::ZERO, 1));

    let error = refused(&mut disk, &Default::default());
    assert!(error.to_string().contains("control file"), "{error}");
    assert!(create(&mut disk, &new).is_err(), "a log never replaces another one");
}

// R3
#[test]
fn a_directory_without_segments_is_no_log() {
    let mut disk = MemoryDisk::new();
    let known = options(HERE, DurabilityEvidence::default());
    assert_eq!(recover(&mut disk, &known).unwrap(), None);
}

// R4
#[test]
fn torn_tail_of_any_shape_is_truncated_saved_and_reported() {
    // Each bit tells whether one of the seven pages of the last three blocks survived.
    for survived in 0_u8..1 << 7 {
        let (log, [a, b, c, end]) = log_with_unsynced_tail(HERE);
        let mut disk = MemoryDisk::new();
        log.write(&mut disk);

        let lost = |page: u64| survived & 1 << page == 0;
        for page in (0..7).filter(|page| lost(*page)) {
            let at = a.saturating_add(page * 4096);
            zero(&mut disk, at, at.saturating_add(4096));
        }

        let mut keep = a;
        for (from, to) in [(a, b), (b, c), (c, end)] {
            let mut pages = from.since(a) / 4096..to.since(a) / 4096;
            if keep != from || pages.any(lost) {
                break;
            }
            keep = to;
        }

        let found = recovered(&mut disk, &options(HERE, log.control()));
        assert_eq!(found.end, keep, "pages that survived: {survived:07b}");
        let rest = usize::try_from(end.since(keep)).unwrap();
        let segment = disk_bytes(&mut disk, FileId::Segment(0));
        let from = usize::try_from(keep.0).unwrap();
        assert!(segment[from..].iter().all(|byte| *byte == 0), "{survived:07b}");

        let any_left = (keep.since(a) / 4096..7).any(|page| !lost(page));
        assert_eq!(found.torn_tail.is_some(), any_left, "{survived:07b}");
        if let Some(saved) = found.torn_tail {
            assert_eq!((saved.from, saved.file), (keep, Some(FileId::Saved(keep, 0))));
            let kept = disk_bytes(&mut disk, saved.file.unwrap());
            assert_eq!(kept.len() as u64, saved.bytes);
            assert!(kept.len() <= rest);
            assert!(kept.last() != Some(&0));
        }
    }
}

fn disk_bytes(disk: &mut MemoryDisk, file: FileId) -> Vec<u8> {
    snapshot(disk)[&file].to_vec()
}

// R5
#[test]
fn half_written_page_is_truncated() {
    let (log, [.., c, _]) = log_with_unsynced_tail(HERE);
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);

    let sector = c.saturating_add(512);
    write_bytes(&mut disk, sector, &[0; 512]);
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!(found.end, c);
    assert_eq!(found.torn_tail.map(|saved| saved.from), Some(c));
}

// R7
#[test]
fn surviving_later_block_proves_corruption_only_if_sealed_here() {
    for (sealer, durable, is_corruption) in [
        (HERE, false, false),
        (HERE, true, true),
        // A mirror gets a block once the block before it is durable on the primary.
        (THERE, false, false),
        (THERE, true, false),
    ] {
        let mut log = Sealer::begun_by(sealer);
        log.mark_all_durable();
        let a = log.data(5_000);
        if durable {
            log.durable = log.at;
        }

        log.data(100);
        let mut disk = MemoryDisk::new();
        log.write(&mut disk);
        zero(&mut disk, a.lsn(), a.end());

        let known = options(HERE, log.control());
        if is_corruption {
            assert_eq!(corrupt_lsn(&refused(&mut disk, &known)), a.lsn());
        } else {
            assert_eq!(recovered(&mut disk, &known).end, a.lsn());
        }
    }
}

// R7
#[test]
fn own_blocks_that_a_later_primary_sends_back_prove_nothing() {
    let mut log = Sealer::begun_by(HERE);
    let torn = log.data(5_000);
    log.durable = log.at;
    log.data(100);

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    zero(&mut disk, torn.lsn(), torn.end());

    let mut control = log.control();
    control.accepted_epoch = control.epochs[0].epoch.number;
    assert_eq!(corrupt_lsn(&refused(&mut disk, &options(HERE, control.clone()))), torn.lsn());

    control.accepted_epoch += 1;
    assert_eq!(recovered(&mut disk, &options(HERE, control)).end, torn.lsn());
}

// R8
#[test]
fn commit_lsn_after_the_end_binds_only_in_sync_replicas() {
    for in_sync in [true, false] {
        let mut log = Sealer::begun_by(THERE);
        let a = log.data(5_000);
        log.mark_all_durable();
        log.data(100);

        let mut disk = MemoryDisk::new();
        log.write(&mut disk);
        zero(&mut disk, a.lsn(), a.lsn().saturating_add(4096));

        let mut known = options(HERE, log.control());
        known.evidence.in_sync = in_sync;
        if in_sync {
            assert_eq!(corrupt_lsn(&refused(&mut disk, &known)), a.lsn());
        } else {
            let found = recovered(&mut disk, &known);
            assert_eq!((found.end, found.commit), (a.lsn(), Lsn::ZERO));
        }
    }
}

// R9
#[test]
fn torn_tail_over_several_segments_is_removed_completely() {
    let mut log = Sealer::begun_by(HERE);
    let torn = log.data(5_000);
    while log.at.0 < 3 * SEGMENT {
        log.data(200_000);
    }

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    flip(&mut disk, torn.lsn().saturating_add(2_000), 3);

    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!(found.end, torn.lsn());
    assert_eq!(found.segments, [0]);

    let saved = found.torn_tail.expect("three segments were torn");
    assert_eq!(saved.bytes, log.at.0 - torn.lsn().0 - padding_of_last(&log));
}

fn padding_of_last(log: &Sealer) -> u64 {
    log.blocks.last().map_or(0, |block| block.padding_bytes() as u64)
}

// R9
#[test]
fn log_ending_at_a_segment_boundary_keeps_the_prepared_segment() {
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    log.pad();

    let end = log.at;
    log.data(5_000);
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    flip(&mut disk, end.saturating_add(200), 0);
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end.0, found.segments.as_slice()), (SEGMENT, [0, 1, 2].as_slice()));
}

// R10
#[test]
fn stale_blocks_in_a_recycled_file_are_neither_saved_nor_reported() {
    let mut old = Sealer::begun_by(HERE);
    while old.at.0 < SEGMENT {
        old.data(30_000);
    }

    let mut disk = MemoryDisk::new();
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    log.write(&mut disk);

    // The file of segment 1 was segment 0 before.
    for block in old.blocks.iter().filter(|block| block.end().0 <= SEGMENT) {
        let mut page = block.stored().to_vec();
        page.resize(page.len() + block.padding_bytes(), 0);
        write_at(&mut disk, FileId::Segment(1), block.lsn().0, &page);
    }

    let before = disk_bytes(&mut disk, FileId::Segment(1));
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end, found.torn_tail), (log.at, None));
    assert_eq!(found.segments, [0, 1]);
    assert_eq!(disk_bytes(&mut disk, FileId::Segment(1)), before);
}

// R10
#[test]
fn a_live_block_among_stale_ones_is_found() {
    let mut old = Sealer::begun_by(HERE);
    old.data(400_000);
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);

    let end = log.at;
    log.pad();
    log.data(5_000);

    let live = log.data(100);
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    zero(&mut disk, Lsn(SEGMENT), Lsn(2 * SEGMENT));

    let stale = old.blocks.last().unwrap();
    write_at(&mut disk, FileId::Segment(1), 0, stale.stored());
    write_block(&mut disk, &live);
    zero(&mut disk, end, end.saturating_add(4096));

    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end, found.segments.as_slice()), (end, [0].as_slice()));
    assert!(found.torn_tail.expect("one block was torn").to > live.lsn());
}

// R11
#[test]
fn blocks_of_another_history_do_not_continue_the_chain() {
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    let mut other = log.clone();
    other.data(9_000);

    let ghost = other.data(100);
    let end = log.data(9_100).end();
    assert_eq!(end, ghost.lsn());

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    write_block(&mut disk, &ghost);

    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end, found.hash), (end, log.hash));
    assert_eq!(found.torn_tail.map(|saved| saved.from), Some(end));
}

// R11
#[test]
fn blocks_of_an_older_epoch_do_not_continue_the_chain() {
    let mut log = Sealer::begun_by(HERE);
    log.begin(5, HERE);
    let end = log.at;
    log.epoch = Epoch { number: 4, ..log.epoch };
    log.data(100);

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    assert_eq!(recovered(&mut disk, &options(HERE, log.control())).end, end);
}

// R11
#[test]
fn an_epoch_may_begin_with_a_segment() {
    let mut log = Sealer::begun_by(THERE);
    log.data(5_000);
    log.pad();
    log.begin(2, HERE);
    log.open(HERE);
    log.data(5_000);
    log.watermark();

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end, found.epochs), (log.at, log.epochs));
}

// R12
#[test]
fn durable_mark_of_an_older_epoch_is_capped_at_the_next_epoch() {
    let (mut log, [a, .., end]) = log_with_unsynced_tail(THERE);
    let mut known = options(HERE, log.control());
    known.evidence.durable = durable_mark(1, end);
    log.at = a;

    let first_epoch = log.epochs[0];
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    flip(&mut disk, a, 0);
    assert_eq!(corrupt_lsn(&refused(&mut disk, &known)), a);

    // The same mark counts for less once the control file lists the epoch that diverged at `a`.
    known.evidence.epochs.push(outrigger_wal::EpochEntry {
        epoch: Epoch { number: 2, nonce: 7 },
        start: a,
        ..first_epoch
    });
    let found = recovered(&mut disk, &known);
    assert_eq!((found.end, found.durable_floor), (a, a));
}

// R26
#[test]
fn saved_bytes_are_never_overwritten() {
    let (log, [a, ..]) = log_with_unsynced_tail(HERE);
    let mut disk = MemoryDisk::new();
    let known = options(HERE, log.control());
    for serial in 0..3 {
        log.write(&mut disk);
        write_bytes(&mut disk, a, &[serial + 1; 10]);
        recover(&mut disk, &known).unwrap();
    }

    for serial in 0..3 {
        let kept = disk_bytes(&mut disk, FileId::Saved(a, serial));
        assert_eq!(u32::from(kept[0]), serial + 1);
    }
}

// R9
#[test]
fn a_torn_tail_that_ends_with_its_segment_leaves_the_prepared_one() {
    let log = Sealer::begun_by(HERE);
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    write_bytes(&mut disk, Lsn(SEGMENT - 4), b"torn");

    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!(found.torn_tail.unwrap().to, Lsn(SEGMENT));
    assert_eq!(found.segments, [0, 1]);
}

// R10
#[test]
fn a_stale_block_right_after_the_end_does_not_continue_the_log() {
    let mut log = Sealer::begun_by(HERE);
    let stale = log.data(100);
    log.mark_all_durable();
    log.watermark();

    let mut disk = SimDisk::new(SimDiskOptions::immediate(1));
    log.write(&mut disk);
    write_bytes(&mut disk, log.at, stale.stored());
    assert_eq!(recovered(&mut disk, &options(HERE, log.control())).end, log.at);
}
