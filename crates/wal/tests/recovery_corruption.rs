//! Corruption of bytes that were durable: recovery refuses the log with position and cause, and
//! changes nothing. The row ids are those of docs/design/recovery.md.

use outrigger_wal::internals::disk::{DiskExt, DiskOp, MemoryDisk};
use outrigger_wal::internals::format::{CleanMark, HEADER_BYTES};
use outrigger_wal::internals::{DurabilityEvidence, recover};
use outrigger_wal::{Block, Error, FileId, Lsn};

use crate::support::*;

/// Returns a log of some blocks that are all durable according to the control file.
fn durable_log() -> (Sealer, MemoryDisk, DurabilityEvidence) {
    let mut log = Sealer::begun_by(THERE);
    log.data(5_000);
    log.data(100);
    log.open(THERE);
    log.data(300);

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    let mut control = log.control();
    control.durable = durable_mark(1, log.at);
    (log, disk, control)
}

// R13, R14
#[test]
fn flipped_bit_is_corruption_only_below_the_durable_floor() {
    let (log, mut disk, control) = durable_log();
    let last = log.blocks.last().unwrap();
    let fields = [
        ("magic", 0, 8),
        ("version", 8, 2),
        ("header length", 10, 2),
        ("kind", 12, 1),
        ("flags", 13, 2),
        ("checksum algorithm", 15, 1),
        ("compression", 16, 1),
        ("reserved", 17, 3),
        ("header checksum", 20, 4),
        ("payload checksum", 24, 4),
        ("true length", 28, 4),
        ("stored length", 32, 4),
        ("record count", 36, 4),
        ("LSN", 40, 8),
        ("epoch", 48, 8),
        ("running hash", 56, 16),
        ("durable LSN", 72, 8),
        ("commit LSN", 80, 8),
        ("sealed", 88, 8),
        ("payload", 96, 300),
    ];

    let known = options(HERE, control);
    let unknown = options(HERE, DurabilityEvidence::default());
    for (field, from, len) in fields {
        for at in from..from + len {
            let at = last.lsn().saturating_add(at);
            let bit = (at.0 % 8) as u8;
            flip(&mut disk, at, bit);

            let error = refused(&mut disk, &known);
            assert_eq!(corrupt_lsn(&error), last.lsn(), "{field}: {error}");
            let mut other_disk = MemoryDisk::new();
            log.write(&mut other_disk);
            flip(&mut other_disk, at, bit);

            let found = recover(&mut other_disk, &unknown).unwrap().unwrap();
            assert_eq!(found.end, last.lsn(), "{field}");
            assert!(found.torn_tail.is_some(), "{field}");
            flip(&mut disk, at, bit);
        }
    }

    assert_eq!(recovered(&mut disk, &known).end, log.at);
}

// R15
#[test]
fn zeroed_durable_block_is_corruption() {
    let (log, mut disk, control) = durable_log();
    for block in &log.blocks {
        let mut other_disk = MemoryDisk::new();
        log.write(&mut other_disk);
        zero(&mut other_disk, block.lsn(), block.lsn().saturating_add(4096));
        let error = refused(&mut other_disk, &options(HERE, control.clone()));
        assert_eq!(corrupt_lsn(&error), block.lsn());
    }
    recovered(&mut disk, &options(HERE, control));
}

// R13
#[test]
fn corruption_error_names_file_lsn_cause_and_evidence() {
    let (log, mut disk, control) = durable_log();
    flip(&mut disk, log.blocks[2].lsn().saturating_add(200), 0);
    let error = refused(&mut disk, &options(HERE, control)).to_string();
    for part in [
        "0000000000000000.seg",
        &log.blocks[2].lsn().to_string(),
        "payload does not match its checksum",
        &log.at.to_string(),
        "control file",
        "another replica",
    ] {
        assert!(error.contains(part), "{part}: {error}");
    }
}

// R13
#[test]
fn commit_lsn_in_the_control_file_binds_only_in_sync_replicas() {
    let (log, mut disk, mut control) = durable_log();
    control.commit = control.durable.take();
    let last = log.blocks.last().unwrap().lsn();
    flip(&mut disk, last, 0);
    control.in_sync = true;

    let error = refused(&mut disk, &options(HERE, control.clone()));
    assert_eq!(corrupt_lsn(&error), last);
    control.in_sync = false;
    let found = recovered(&mut disk, &options(HERE, control));
    assert_eq!((found.end, found.commit), (last, log.at));
}

// R16
#[test]
fn misplaced_durable_block_is_corruption() {
    let (log, mut disk, control) = durable_log();
    let [.., from, to] = log.blocks.as_slice() else {
        panic!("two blocks");
    };

    write_bytes(&mut disk, to.lsn(), from.stored());
    let error = refused(&mut disk, &options(HERE, control));
    assert_eq!(corrupt_lsn(&error), to.lsn());
    assert!(error.to_string().contains("stale"), "{error}");
}

fn three_segments() -> (Sealer, MemoryDisk) {
    let mut log = Sealer::begun_by(HERE);
    while log.at.0 < 2 * SEGMENT {
        log.data(200_000);
    }
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    (log, disk)
}

// R17
#[test]
fn missing_segment_before_a_written_one_is_always_corruption() {
    let (log, mut disk) = three_segments();
    run(&mut disk, DiskOp::Remove(FileId::Segment(1)));
    let error = refused(&mut disk, &options(HERE, log.control()));
    assert_eq!(corrupt_lsn(&error), Lsn(SEGMENT));
    assert!(error.to_string().contains("missing"), "{error}");
}

// R17
#[test]
fn missing_last_segments_are_corruption_below_the_durable_floor() {
    let (log, mut disk) = three_segments();
    let mut control = log.control();
    control.durable = durable_mark(1, log.at);

    for number in [3, 2, 1] {
        run(&mut disk, DiskOp::Remove(FileId::Segment(number)));
    }

    let error = refused(&mut disk, &options(HERE, control.clone()));
    assert_eq!(corrupt_lsn(&error), Lsn(SEGMENT));
    run(&mut disk, DiskOp::Remove(FileId::Segment(0)));
    let error = refused(&mut disk, &options(HERE, control));
    assert_eq!(corrupt_lsn(&error), Lsn::ZERO);
}

// R17
#[test]
fn missing_first_segments_raise_the_log_start() {
    let (log, mut disk) = three_segments();
    run(&mut disk, DiskOp::Remove(FileId::Segment(0)));
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.start, found.end), (Lsn(SEGMENT), log.at));
    assert_eq!((found.hash, found.epochs), (log.hash, log.epochs));
}

// R17
#[test]
fn prepared_segments_after_a_gap_are_removed() {
    let (log, mut disk) = three_segments();
    prepare(&mut disk, [4, 6]);
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end, found.segments.as_slice()), (log.at, [0, 1, 2].as_slice()));
}

// R18
#[test]
fn short_segment_is_corrupt_if_durable_and_rewritten_otherwise() {
    let (log, mut disk) = three_segments();
    let bytes = snapshot(&mut disk)[&FileId::Segment(1)].clone();
    let shorten = |disk: &mut MemoryDisk, by: usize| {
        run(disk, DiskOp::Create(FileId::Segment(1)));
        write_at(disk, FileId::Segment(1), 0, &bytes[..bytes.len() - by]);
    };

    // A file that ends within a Pad has lost nothing.
    shorten(&mut disk, 8192);
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end, found.torn_tail), (log.at, None));
    assert_eq!(snapshot(&mut disk)[&FileId::Segment(1)], bytes);

    shorten(&mut disk, 300_000);
    let short = Lsn(2 * SEGMENT - 300_000);
    let mut blocks = log.blocks.iter();
    let torn = blocks.rfind(|block| block.lsn() < short).unwrap();
    let mut control = log.control();
    control.durable = durable_mark(1, log.at);

    let error = refused(&mut disk, &options(HERE, control));
    assert_eq!(corrupt_lsn(&error), torn.lsn());
    let found = recovered(&mut disk, &options(HERE, log.control()));
    assert_eq!((found.end, found.segments.as_slice()), (torn.lsn(), [0, 1].as_slice()));
    assert_eq!(snapshot(&mut disk)[&FileId::Segment(1)].len() as u64, SEGMENT);
}

// R18
#[test]
fn a_segment_that_is_too_long_is_refused() {
    let (log, mut disk) = three_segments();
    write_at(&mut disk, FileId::Segment(1), SEGMENT, &[1]);
    let error = refused(&mut disk, &options(HERE, log.control()));
    assert!(matches!(error, Error::Foreign { .. }), "{error}");
}

// R19
#[test]
fn corrupt_first_segment_head_is_always_refused() {
    let (log, mut disk) = three_segments();
    run(&mut disk, DiskOp::Remove(FileId::Segment(0)));
    flip(&mut disk, Lsn(SEGMENT + 100), 2);
    let error = refused(&mut disk, &options(HERE, log.control()));
    assert_eq!(corrupt_lsn(&error), Lsn(SEGMENT));
}

// R20
#[test]
fn segment_of_another_log_shard_or_size_is_refused() {
    let (log, mut disk) = three_segments();
    let mut known = options(HERE, log.control());
    known.log = Some(outrigger_wal::LogId(9));

    let error = refused(&mut disk, &known);
    assert!(matches!(error, Error::WrongLog { found, .. } if found == LOG));
    known = options(HERE, log.control());
    known.shard = Some(outrigger_wal::ShardId(9));

    let error = refused(&mut disk, &known);
    assert!(matches!(error, Error::WrongShard { found, .. } if found == SHARD));
    known = options(HERE, log.control());
    known.segment_bytes = Some(2 * SEGMENT);
    assert!(matches!(refused(&mut disk, &known), Error::Config { .. }));
}

// R20
#[test]
fn segment_of_another_log_is_refused_even_after_the_end() {
    let (log, mut disk) = three_segments();
    let head = log.blocks.first().unwrap();
    let mut theirs = head.segment_head_entry().unwrap();
    theirs.log = outrigger_wal::LogId(9);
    theirs.start = Lsn(3 * SEGMENT);

    let mut seal = log.seal();
    seal.log = theirs.log;
    seal.lsn = theirs.start;

    let theirs = Block::segment_head(&theirs, &seal);
    write_block(&mut disk, &theirs);
    let error = refused(&mut disk, &options(HERE, log.control()));
    assert!(matches!(error, Error::WrongLog { .. }), "{error}");
}

// R20
#[test]
fn segment_number_past_the_last_lsn_is_refused() {
    // Blocks of such a segment would have no LSN, or none would be left for the next segment.
    let last = u64::MAX / SEGMENT;
    for (number, is_possible) in
        [(u64::MAX, false), (last + 1, false), (last, false), (last - 1, false), (last - 2, true)]
    {
        let (log, mut disk) = three_segments();
        prepare(&mut disk, [number]);
        let known = options(HERE, log.control());
        if is_possible {
            // The segment is empty and follows a gap, so it is deleted like other prepared ones.
            assert_eq!(recovered(&mut disk, &known).segments, [0, 1, 2]);
            continue;
        }

        let error = refused(&mut disk, &known);
        let Error::Foreign { name, cause } = &error else {
            panic!("{number}: expected a refusal, not: {error}");
        };

        assert_eq!(*name, FileId::Segment(number).name());
        assert!(cause.contains("past the last possible LSN"), "{cause}");
    }
}

// R20
#[test]
fn a_segment_under_another_segments_name_is_refused() {
    let (log, mut disk) = three_segments();
    let mut control = log.control();
    control.durable = durable_mark(1, log.at);
    let bytes = snapshot(&mut disk)[&FileId::Segment(0)].clone();
    write_at(&mut disk, FileId::Segment(1), 0, &bytes);
    let error = refused(&mut disk, &options(HERE, control));
    assert_eq!(corrupt_lsn(&error), Lsn(SEGMENT));
}

// R22
#[test]
fn newer_format_is_refused_at_and_after_the_end() {
    // The changed fields are the version, a flag that must not be ignored, the kind, the checksum
    // algorithm, the compression, and a reserved byte.
    for (offset, value) in [(8, 2), (14, 1), (12, 77), (15, 2), (16, 9), (17, 1)] {
        for after in [0, 4096] {
            let (log, mut disk, _) = durable_log();
            let seal = outrigger_wal::Seal { lsn: log.at.saturating_add(after), ..log.seal() };
            let mut bytes = Block::watermark(&seal).stored().to_vec();
            bytes[offset] = value;

            let mut crc = crc32fast::Hasher::new();
            bytes[20..24].fill(0);
            crc.update(&LOG.0.to_le_bytes());
            crc.update(&bytes[..HEADER_BYTES]);
            bytes[20..24].copy_from_slice(&crc.finalize().to_le_bytes());
            write_bytes(&mut disk, seal.lsn, &bytes);

            let error = refused(&mut disk, &options(HERE, log.control()));
            assert!(
                matches!(error, Error::NewerFormat { lsn, .. } | Error::UnknownFeature { lsn, .. } if lsn == seal.lsn),
                "{error}"
            );
            assert!(error.to_string().contains("upgrade"), "{error}");
        }
    }
}

// R22
#[test]
fn a_clean_close_mark_of_a_newer_release_is_refused() {
    // These are the bytes of the version, and all reserved ones.
    for offset in (8..12).chain(56..64) {
        let (log, mut disk, control) = durable_log();
        let mut mark = CleanMark { log: LOG, end: log.at, hash: log.seal().hash_before }.encode();
        mark[offset] = 2;
        mark[12..16].fill(0);
        let checksum = crc32fast::hash(&mark);
        mark[12..16].copy_from_slice(&checksum.to_le_bytes());

        let mark = mark.to_vec().into();
        disk.blocking().replace(FileId::NEW_CLEAN_MARK, FileId::CleanMark, mark).unwrap();

        match refused(&mut disk, &options(HERE, control)) {
            Error::NewerFormat { file: FileId::CleanMark, .. } if offset < 10 => {}
            Error::UnknownFeature { file: FileId::CleanMark, .. } if offset >= 10 => {}
            error => panic!("byte {offset}: {error}"),
        }
    }
}

#[test]
fn a_log_that_another_instance_wrote_is_not_recovered_as_a_standalone_one() {
    let mut disk = MemoryDisk::new();
    Sealer::begun_by(THERE).write(&mut disk);
    let mut options = options(HERE, DurabilityEvidence::default());
    options.is_standalone = true;

    let error = refused(&mut disk, &options);
    assert!(matches!(error, Error::ReplicaLog { .. }), "{error}");
}
