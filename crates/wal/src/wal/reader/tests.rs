//! Tests that use internal counters to check how much I/O readers cause, and which segments they
//! retain.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Reader;
use crate::format::HEADER_BYTES;
use crate::{Error, Lsn, LsnRange, Micros, Wal, WalOptions};

const SEGMENT: u64 = 1 << 20;

fn open(dir: &Path, tail_bytes: u64) -> Wal {
    let mut options = WalOptions {
        create: true,
        segment_bytes: SEGMENT,
        scrub_bytes_per_second: 0,
        ..WalOptions::default()
    };
    options.log.idle_time = Duration::MAX;
    options.log.tail_bytes = tail_bytes;
    Wal::open(dir, &options).unwrap()
}

fn body(n: usize) -> Vec<u8> {
    n.to_le_bytes().into_iter().cycle().take(1000 + n % 3 * 20_000).collect()
}

/// Appends durable records until this many segments are full, and half of another one.
fn fill(wal: &Wal, segments: u64) -> Vec<LsnRange> {
    let mut places = Vec::new();
    while wal.durable().0 < segments * SEGMENT + SEGMENT / 2 {
        places.push(*wal.append_durable(body(places.len())).unwrap());
    }
    places
}

fn reads(wal: &Wal) -> u64 {
    wal.handle.segment_cache.counts.reads.load(Ordering::Relaxed)
}

fn checks(wal: &Wal) -> u64 {
    wal.handle.segment_cache.counts.checks.load(Ordering::Relaxed)
}

/// Reads to the end. Each record must be the one that was appended there.
fn read_all(reader: &mut Reader, places: &[LsnRange]) {
    for (n, at) in places.iter().enumerate() {
        if n % 5 < 2 {
            let record = reader.next().unwrap().expect("it is durable");
            assert_eq!((record.lsn, record.end), (at.start, at.end));
            assert!(record.body == body(n), "record {n}");
        } else {
            let record = reader.next_ref().unwrap().expect("it is durable");
            assert_eq!((record.lsn, record.end), (at.start, at.end));
            assert!(record.body == body(n), "record {n}");
        }
    }

    assert_eq!(reader.next_ref().unwrap(), None);
    assert_eq!(reader.next().unwrap(), None);
}

#[test]
fn reader_at_the_tail_reads_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 2 * SEGMENT);
    let mut reader = wal.reader(wal.durable()).unwrap();
    for n in 0..300 {
        let at = wal.append_durable(body(n)).unwrap();
        // The reader may lag, as long as memory has what it missed.
        if n % 20 == 19 {
            while let Some(record) = reader.next().unwrap() {
                assert!(record.lsn <= at.start);
            }
        }
    }

    assert!(wal.durable() > Lsn(3 * SEGMENT));
    assert_eq!(reads(&wal), 0);

    // The counter works: records that are no longer in memory are read from the disk.
    assert!(wal.reader(Lsn::ZERO).unwrap().next().unwrap().is_some());
    assert!(reads(&wal) > 0);
}

#[test]
fn a_block_is_checked_once_for_all_readers() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 0);
    let places = fill(&wal, 3);
    read_all(&mut wal.reader(Lsn::ZERO).unwrap(), &places);

    let once = checks(&wal);
    assert!(once >= places.len() as u64, "{once} checks of {} blocks", places.len());
    let mut two = [wal.reader(Lsn::ZERO).unwrap(), wal.reader(Lsn::ZERO).unwrap()];
    for reader in &mut two {
        read_all(reader, &places);
    }
    assert_eq!(checks(&wal), once);
}

#[test]
fn mapped_block_is_verified_again_after_a_minute() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 0);
    fill(&wal, 1);

    let segment = wal.handle.segment_cache.get(0, wal.shared()).expect("the segment is sealed");
    let until = segment.populate(Lsn::ZERO, SEGMENT).unwrap();
    let minute = 60_000_000;
    for (now, times) in [(5, 1), (minute, 1), (minute + 6, 2), (2 * minute, 2), (3 * minute, 3)] {
        segment.block(Micros(now), Lsn::ZERO, until).unwrap();
        assert_eq!(checks(&wal), times, "{now}");
    }
}

#[test]
fn segment_is_not_recycled_while_a_reader_maps_it() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 0);
    let places = fill(&wal, 4);
    let floor = Lsn(3 * SEGMENT + 1);
    let mut reader = wal.reader(Lsn(SEGMENT)).unwrap();
    let first = reader.next_ref().unwrap().expect("there are more").lsn;
    assert!(first > Lsn(SEGMENT));

    // The segments before it are recycled.
    assert_eq!(wal.recycle_below(floor).unwrap(), Lsn(SEGMENT));
    assert_eq!(wal.recycle_below(floor).unwrap(), Lsn(SEGMENT));
    assert_eq!(
        wal.reader(Lsn::ZERO).unwrap_err(),
        Error::Recycled { lsn: Lsn::ZERO, start: Lsn(SEGMENT) }
    );

    while reader.next_ref().unwrap().is_some_and(|record| record.lsn < Lsn(2 * SEGMENT)) {}
    assert_eq!(wal.recycle_below(floor).unwrap(), Lsn(2 * SEGMENT));

    // At the end of the log the reader maps no segment, and a returned record has its own memory.
    let kept = reader.next().unwrap().expect("there are more");
    while reader.next_ref().unwrap().is_some() {}
    assert_eq!(wal.recycle_below(floor).unwrap(), Lsn(3 * SEGMENT));

    let n = places.iter().position(|at| at.start == kept.lsn).expect("it was appended");
    assert!(kept.body == body(n));
}

#[test]
fn reader_of_a_closed_log_still_pins_its_segment_after_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 0);
    fill(&wal, 3);

    let mut reader = wal.reader(Lsn::ZERO).unwrap();
    let borrowed = reader.next_ref().unwrap().expect("there is one");
    wal.close().unwrap();

    let again = open(dir.path(), 0);
    assert_eq!(again.recycle_below(Lsn(2 * SEGMENT + 1)).unwrap(), Lsn::ZERO);
    assert!(borrowed.body == body(0));

    drop((reader, wal));
    assert_eq!(again.recycle_below(Lsn(2 * SEGMENT + 1)).unwrap(), Lsn(2 * SEGMENT));
}

#[test]
fn truncation_does_not_change_a_borrowed_record() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 0);
    let places = fill(&wal, 3);
    let after = places.iter().position(|at| at.start > Lsn(SEGMENT + SEGMENT / 2)).unwrap();

    // Each record has a block of its own.
    let to = Lsn(places[after - 3].start.0 - HEADER_BYTES as u64);
    let mut reader = wal.reader(places[after].start).unwrap();
    let borrowed = reader.next_ref().unwrap().expect("there is one");
    let truncated = wal.truncate(to).unwrap();
    fill(&truncated, 3);
    assert!(borrowed.body == body(after));
}

#[test]
fn unmappable_segment_is_read_with_plain_reads() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 0);
    let places = fill(&wal, 2);

    // Another process holds an exclusive lock, so it might change the file.
    let file = File::open(dir.path().join("0000000000000000.seg")).unwrap();
    file.lock().unwrap();
    read_all(&mut wal.reader(Lsn::ZERO).unwrap(), &places);
    let is_mapped = |number| wal.handle.segment_cache.get(number, wal.shared()).is_some();
    assert!(!is_mapped(0));
    assert!(is_mapped(1));
}

#[test]
fn file_of_a_mapped_segment_is_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path(), 0);
    fill(&wal, 1);

    let mut reader = wal.reader(Lsn::ZERO).unwrap();
    let borrowed = reader.next_ref().unwrap().expect("there is one");
    for segments in 2..8 {
        fill(&wal, segments);
        assert_eq!(wal.recycle_below(wal.durable()).unwrap(), Lsn::ZERO);
        assert!(borrowed.body == body(0));
    }
}
