//! Verification of a directory without its instance, and the listing of its blocks. The row ids are
//! those of docs/design/recovery.md.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use outrigger_wal::internals::disk::{Disk, DiskOp, DiskOutput, MemoryDisk, OpId};
use outrigger_wal::internals::format::{BlockHeader, CleanMark, HEADER_BYTES, Kind};
use outrigger_wal::internals::{VerifyOptions, scan_blocks, verify};
use outrigger_wal::{Block, DiskError, Error, FileId, Finding, LogId, Lsn, VerifyReport};

use crate::support::*;
use crate::sweep::Sweep;

fn report(disk: &mut dyn Disk) -> VerifyReport {
    verify(disk, &VerifyOptions::default()).unwrap()
}

/// Returns the only finding.
fn finding(disk: &mut dyn Disk) -> Finding {
    let mut findings = report(disk).findings;
    assert_eq!(findings.len(), 1, "{findings:?}");
    findings.remove(0)
}

/// Returns a closed log over two segments, with every kind of block.
fn closed() -> (Sealer, MemoryDisk) {
    let mut log = Sealer::begun_by(HERE);
    log.data(5_000);
    let block = compressed(&log, 20_000);
    log.push(block);
    log.open(HERE);
    log.mark_all_durable();
    log.pad();
    log.begin(2, THERE);
    log.data(3);
    log.watermark();

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    log.close(&mut disk);
    (log, disk)
}

// V1
#[test]
fn verify_counts_a_sound_log_and_changes_nothing() {
    let (log, mut disk) = closed();
    let before = snapshot(&mut disk);
    let found = report(&mut disk);
    assert_eq!(snapshot(&mut disk), before);

    let stored: usize = log.blocks.iter().map(|block| block.stored().len()).sum();
    assert!(found.is_sound());
    assert!(found.clean);
    assert!(found.tail.is_none());
    assert_eq!((found.blocks, found.records), (log.blocks.len() as u64, 3));
    assert_eq!(found.bytes, stored as u64);
    assert_eq!((found.start, found.end, found.hash), (Lsn::ZERO, log.at, log.hash));
    assert_eq!((found.log, found.shard), (Some(LOG), Some(SHARD)));
    assert_eq!((found.epochs, found.segments), (log.epochs, vec![0, 1, 2]));
}

/// Segment files and a clean-close mark that are read without a copy.
struct ReadOnlyFiles {
    segments: Vec<Bytes>,
    mark: Bytes,
    done: Vec<(OpId, Result<DiskOutput, DiskError>)>,
}

impl Disk for ReadOnlyFiles {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        let of = |file| match file {
            FileId::Segment(number) => &self.segments[usize::try_from(number).unwrap()],
            _ => &self.mark,
        };
        let numbers = 0..self.segments.len() as u64;
        let done = match io {
            DiskOp::List(_) => DiskOutput::Files {
                ours: numbers.map(FileId::Segment).chain([FileId::CleanMark]).collect(),
                foreign: Vec::new(),
            },
            DiskOp::Len(file) => DiskOutput::Len(Some(of(file).len() as u64)),
            DiskOp::Read { file, at, len } => {
                let bytes = of(file);
                let from = usize::try_from(at).unwrap().min(bytes.len());
                let to = (from + len as usize).min(bytes.len());
                DiskOutput::Bytes(bytes.slice(from..to))
            }
            other => panic!("verify must not execute {other:?}"),
        };
        self.done.push((op, Ok(done)));
    }

    fn reap(
        &mut self,
        _wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        done.append(&mut self.done);
    }
}

/// Returns a log with every kind of block that is as short as possible. It has two segments, and
/// the second one begins with an epoch.
fn short_log() -> Sealer {
    let mut log = Sealer::begun_by(HERE);
    log.data(40);
    let block = compressed(&log, 20_000);
    log.push(block);
    log.open(HERE);
    log.mark_all_durable();
    log.watermark();
    log.pad();
    log.begin(2, THERE);
    log.data(3);
    log
}

// V2
#[test]
fn every_flipped_bit_of_a_closed_log_is_found() {
    verify_with_flipped_bits(Sweep::OneIn(97));
}

#[test]
#[ignore = "slow"]
fn every_flipped_bit_of_a_closed_log_is_found_in_full() {
    verify_with_flipped_bits(Sweep::Full);
}

fn verify_with_flipped_bits(sweep: Sweep) {
    // The test flips each bit of every stored byte and of the mark. In the padding after a block it
    // flips one bit per byte, a different one each time.
    let log = short_log();
    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    let files = snapshot(&mut disk);
    let mut segments: Vec<_> = [0, 1].map(|n| files[&FileId::Segment(n)].to_vec()).into();
    let mark = log.mark().encode();
    let sound = |segments: &mut Vec<Vec<u8>>, mark: &[u8]| {
        let borrowed = std::mem::take(segments).into_iter().map(Bytes::from).collect();
        let mark = Bytes::copy_from_slice(mark);
        let mut disk = ReadOnlyFiles { segments: borrowed, mark, done: Vec::new() };
        let is_sound = report(&mut disk).is_sound();
        let back =
            |bytes: Bytes| Vec::from(bytes.try_into_mut().expect("the bytes are no longer shared"));
        *segments = disk.segments.into_iter().map(back).collect();
        is_sound
    };
    assert!(sound(&mut segments, &mark));

    let mut found = BTreeMap::<_, u64>::new();
    for block in &log.blocks {
        let segment = usize::try_from(block.lsn().0 / SEGMENT).unwrap();
        let from = usize::try_from(block.lsn().0 % SEGMENT).unwrap();
        let stored = block.stored().len();
        for at in (0..stored + block.padding_bytes()).step_by(sweep.step()) {
            let bits = if at < stored { 0..8 } else { at % 8..at % 8 + 1 };
            for bit in bits {
                segments[segment][from + at] ^= 1 << bit;
                let place = format!("{} at {}, byte {at}, bit {bit}", block.kind(), block.lsn());
                assert!(!sound(&mut segments, &mark), "{place}");
                segments[segment][from + at] ^= 1 << bit;
                *found.entry(block.kind().as_str()).or_default() += 1;
            }
        }
    }
    for at in (0..mark.len()).step_by(sweep.step()) {
        for bit in 0..8 {
            let mut mark = mark;
            mark[at] ^= 1 << bit;
            assert!(!sound(&mut segments, &mark), "mark: byte {at}, bit {bit}");
        }
    }
    assert!(sound(&mut segments, &mark));
    let kinds = ["data", "epoch_begin", "open", "pad", "segment_head", "watermark"];
    assert_eq!(found.keys().copied().collect::<Vec<_>>(), kinds);
    assert!(found.values().all(|bits| *bits > sweep.share_of(4096)), "{found:?}");
}

// V3
#[test]
fn bytes_in_unused_space_are_no_finding() {
    let (log, mut disk) = closed();
    let block = &log.blocks[3];
    let stored = block.stored().len() + block.padding_bytes();
    write_bytes(&mut disk, block.lsn().saturating_add(stored as u64), &[9; 50]);
    write_bytes(&mut disk, log.at.saturating_add(10_000), &[9; 50]);
    assert!(report(&mut disk).is_sound());
}

// V4
#[test]
fn one_finding_does_not_hide_the_next() {
    let (log, mut disk) = closed();
    let flips = [2, 3, 8];
    for number in flips {
        flip(&mut disk, log.blocks[number].lsn().saturating_add(99), 1);
    }

    flip(&mut disk, log.blocks[4].lsn().saturating_add(2_000), 1);
    let found: Vec<_> = report(&mut disk).findings.iter().map(|finding| finding.lsn).collect();
    let padding = log.blocks[4].lsn().saturating_add(log.blocks[4].stored().len() as u64);
    let expected = [log.blocks[2].lsn(), padding, log.blocks[8].lsn()];
    assert_eq!(found, expected);
}

// V5
#[test]
fn clean_mark_that_contradicts_the_log_is_found() {
    let (mut log, mut disk) = closed();
    let right = log.mark();
    let mark = CleanMark { log: LogId(9), ..right };
    write_mark(&mut disk, &mark.encode());
    assert_eq!(finding(&mut disk).file, FileId::CleanMark);

    write_mark(&mut disk, &right.encode()[..20]);
    assert_eq!(finding(&mut disk).file, FileId::CleanMark);
    write_mark(&mut disk, &right.encode());
    write_block(&mut disk, &log.watermark());
    assert_eq!(finding(&mut disk).lsn, right.end);

    log.at = right.end.saturating_add(8192);
    zero(&mut disk, right.end, log.at);
    write_block(&mut disk, &log.watermark());
    assert!(finding(&mut disk).cause.contains("after the end"));
}

// V6
#[test]
fn a_missing_or_short_segment_is_found() {
    let (_, mut disk) = closed();
    run(&mut disk, DiskOp::Remove(FileId::Segment(1)));
    assert_eq!(finding(&mut disk).lsn, Lsn(SEGMENT));
    run(&mut disk, DiskOp::Remove(FileId::CleanMark));
    run(&mut disk, DiskOp::Remove(FileId::Segment(2)));
    let sound = report(&mut disk);
    assert!(sound.is_sound(), "{sound:?}");
    assert!(sound.end == Lsn(SEGMENT), "{sound:?}");

    let (_, mut disk) = closed();
    let bytes = snapshot(&mut disk)[&FileId::Segment(2)].clone();
    run(&mut disk, DiskOp::Create(FileId::Segment(2)));
    write_at(&mut disk, FileId::Segment(2), 0, &bytes[4096..]);
    assert_eq!(finding(&mut disk).file, FileId::Segment(2));
    for number in [0, 1, 2] {
        run(&mut disk, DiskOp::Remove(FileId::Segment(number)));
    }
    assert!(finding(&mut disk).cause.contains("missing"));
    run(&mut disk, DiskOp::Remove(FileId::CleanMark));
    let error = verify(&mut disk, &VerifyOptions::default()).unwrap_err();
    assert!(matches!(error, Error::NoLog { .. }), "{error}");
}

// V7
#[test]
fn torn_tail_is_distinguished_from_lost_committed_blocks() {
    for (durable, commit) in [(false, false), (true, false), (true, true)] {
        let mut log = Sealer::begun_by(HERE);
        let torn = log.data(5_000);
        if durable {
            log.durable = log.at;
        }
        if commit {
            log.commit = log.at;
        }

        log.data(100);
        let mut disk = MemoryDisk::new();
        log.write(&mut disk);
        flip(&mut disk, torn.lsn().saturating_add(99), 0);

        if commit {
            assert_eq!(finding(&mut disk).lsn, torn.lsn());
            continue;
        }

        let found = report(&mut disk);
        assert!(found.is_sound());
        assert!(!found.clean);
        let tail = found.tail.expect("a torn tail");
        assert_eq!((found.end, tail.from), (torn.lsn(), torn.lsn()));
        assert_eq!(tail.suspicion.is_some(), durable);
    }
}

// V8
#[test]
fn records_that_do_not_decode_are_found() {
    let mut log = Sealer::begun_by(HERE);
    // A faulty sealer wrote this block: its header counts one record more than there is.
    let plain = log.data(100);
    log.blocks.pop();

    let header = BlockHeader { record_count: 2, ..*plain.header() };
    let stored = [header.encode(LOG).as_slice(), &plain.stored()[HEADER_BYTES..]].concat();
    log.at = plain.lsn();
    log.push(Block::open(Bytes::from(stored), plain.lsn(), LOG).unwrap());

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    log.close(&mut disk);
    assert_eq!(finding(&mut disk).lsn, plain.lsn());
}

// V9
#[test]
fn blocks_are_listed_from_any_lsn() {
    let (log, mut disk) = closed();
    for block in &log.blocks {
        for from in [block.lsn(), Lsn(block.end().0 - 1)] {
            let found: Vec<_> =
                scan_blocks(&mut disk, from).unwrap().map(|block| block.unwrap().lsn()).collect();
            let rest = log.blocks.iter().map(Block::lsn);
            assert_eq!(found, rest.filter(|lsn| *lsn >= block.lsn()).collect::<Vec<_>>());
        }
    }

    let mut all = scan_blocks(&mut disk, Lsn::ZERO).unwrap();
    let kinds: Vec<_> = all.by_ref().map(|block| block.unwrap().kind()).collect();
    assert_eq!(kinds[0], Kind::SegmentHead);
    assert_eq!(all.end_cause().map(|(lsn, _)| lsn), Some(log.at));
}

// V9
#[test]
fn listing_a_corrupt_closed_log_returns_an_error() {
    let (log, mut disk) = closed();
    flip(&mut disk, log.blocks[2].lsn(), 0);
    let mut all = scan_blocks(&mut disk, Lsn::ZERO).unwrap();
    assert!(all.by_ref().take(2).all(|block| block.is_ok()));
    let error = all.next().unwrap().unwrap_err();
    assert_eq!(corrupt_lsn(&error), log.blocks[2].lsn());
    assert!(all.next().is_none());
}
