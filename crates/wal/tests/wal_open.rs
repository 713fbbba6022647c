//! Opening a log in a directory, after every way in which it can have ended.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::fs::{self, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{Error, Lsn, Record, Wal, WalOptions};

/// A new log begins with three pages of control blocks. Its first record's block follows them.
const FIRST_DATA_BLOCK: Lsn = Lsn(3 * PAGE_BYTES);
/// A block with one short record takes one page.
const SECOND_DATA_BLOCK: Lsn = Lsn(4 * PAGE_BYTES);
/// An offset inside the header of the segment's head, which is the first block.
const IN_SEGMENT_HEAD: u64 = 50;
const SEGMENT_BYTES: u64 = 1 << 20;

fn options() -> WalOptions {
    let mut options = WalOptions::default().with_create(true).with_segment_bytes(SEGMENT_BYTES);
    // No watermark is sealed between two steps of a test.
    options.log.idle_time = Duration::MAX;
    options
}

fn put(wal: &Wal, body: &[u8]) -> Range<Lsn> {
    let at = wal.append(body).unwrap();
    assert!(wal.wait_durable(at.end).blocking().unwrap() >= at.end);
    at.start..at.end
}

fn all(wal: &Wal) -> Vec<Record> {
    let mut reader = wal.reader(wal.start_lsn().unwrap()).unwrap();
    std::iter::from_fn(|| reader.next().unwrap()).collect()
}

fn bodies(wal: &Wal) -> Vec<String> {
    all(wal).iter().map(|record| String::from_utf8_lossy(&record.body).into_owned()).collect()
}

fn flip(dir: &Path, at: u64) {
    let path = dir.join("0000000000000000.seg");
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
}

#[test]
fn durable_records_survive_a_drop_without_close() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..4 {
        let wal = Wal::open(dir.path(), &options()).unwrap();
        assert_eq!(bodies(&wal).len(), round);
        assert_eq!(wal.recovered().torn_tail, None);
        put(&wal, format!("{round}").as_bytes());
        drop(wal);
    }

    let wal = Wal::open(dir.path(), &options()).unwrap();
    assert_eq!(bodies(&wal), ["0", "1", "2", "3"]);
    assert!(!wal.recovered().was_clean);
}

#[test]
fn cleanly_closed_log_opens_without_recovery_and_loses_its_mark() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    // No caller waits for this record; closing the log writes it.
    let at = wal.append(b"one").unwrap();
    wal.close().unwrap();
    assert!(dir.path().join("clean").exists());
    assert_eq!(wal.durable(), SECOND_DATA_BLOCK);
    assert!(wal.wait_durable(at.end).blocking().is_ok());

    let wal = Wal::open(dir.path(), &options()).unwrap();
    assert!(wal.recovered().was_clean);
    assert_eq!(wal.recovered().end, SECOND_DATA_BLOCK);
    assert!(!dir.path().join("clean").exists());
    assert_eq!(bodies(&wal), ["one"]);
}

#[test]
fn closed_log_refuses_every_call() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let clone = wal.clone();
    let mut reader = wal.reader(Lsn(0)).unwrap();
    put(&wal, b"one");
    wal.close().unwrap();

    for wal in [&wal, &clone] {
        assert_eq!(wal.append(b"two"), Err(Error::Closed));
        assert_eq!(wal.try_append(b"two"), Err(Error::Closed));
        let beyond = wal.durable().saturating_add(1);
        assert_eq!(wal.wait_durable(beyond).blocking(), Err(Error::Closed));
        assert_eq!(wal.close(), Err(Error::Closed));
        assert_eq!(wal.recycle_below(Lsn(0)), Err(Error::Closed));
        assert!(matches!(wal.reader(Lsn(0)), Err(Error::Closed)));
        assert!(matches!(wal.truncate(wal.durable()), Err(Error::Closed)));
    }

    assert!(matches!(reader.next(), Err(Error::Closed)));
}

#[test]
fn directory_can_be_opened_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let refused = Wal::open(dir.path(), &options()).unwrap_err();
    assert!(matches!(refused, Error::Locked { .. }), "{refused}");
    assert!(refused.to_string().contains(&std::process::id().to_string()), "{refused}");

    wal.close().unwrap();

    // The closed handle still exists, but the directory is free.
    let again = Wal::open(dir.path(), &options()).unwrap();
    drop(wal);
    put(&again, b"one");

    let clone = again.clone();
    drop(again);
    assert!(matches!(Wal::open(dir.path(), &options()), Err(Error::Locked { .. })));

    drop(clone);
    assert_eq!(bodies(&Wal::open(dir.path(), &options()).unwrap()), ["one"]);
}

#[test]
fn a_lost_directory_does_not_become_an_empty_log() {
    let dir = tempfile::tempdir().unwrap();
    let strict = options().with_create(false);
    for path in [dir.path().to_owned(), dir.path().join("missing")] {
        let refused = Wal::open(&path, &strict).unwrap_err();
        assert!(
            matches!(&refused, Error::NoLog { directory } if *directory == path.display().to_string())
        );
    }

    assert!(!dir.path().join("missing").exists());
    drop(Wal::open(dir.path(), &options()).unwrap());
    Wal::open(dir.path(), &strict).unwrap();
}

#[test]
fn existing_log_keeps_its_segment_size_and_shard() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let id = wal.id();
    wal.close().unwrap();

    let larger = options().with_segment_bytes(2 * SEGMENT_BYTES);
    let wal = Wal::open(dir.path(), &larger).unwrap();
    assert_eq!(wal.id(), id);
    assert_eq!(wal.max_record_bytes(), 1 << 18, "a quarter of the original segment size");

    drop(wal);
    let other = options().with_shard(outrigger_wal::ShardId(7));
    assert!(matches!(Wal::open(dir.path(), &other), Err(Error::WrongShard { .. })));

    let odd = options().with_segment_bytes(3 * SEGMENT_BYTES);
    let empty = tempfile::tempdir().unwrap();
    assert!(matches!(Wal::open(empty.path(), &odd), Err(Error::Config { .. })));
}

#[test]
fn torn_tail_is_saved_and_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    put(&wal, b"one");
    let two = put(&wal, b"two");
    drop(wal);
    flip(dir.path(), two.start.0);

    let wal = Wal::open(dir.path(), &options()).unwrap();
    let torn = wal.recovered().torn_tail.expect("the last block is torn");
    assert_eq!((torn.from, torn.to), (SECOND_DATA_BLOCK, two.end));
    let saved = fs::read(dir.path().join("saved").join(torn.file.unwrap().name())).unwrap();
    assert_eq!(saved.len() as u64, torn.bytes);
    assert_eq!(bodies(&wal), ["one"]);
    put(&wal, b"three");
    drop(wal);
    let wal = Wal::open(dir.path(), &options()).unwrap();
    assert_eq!(wal.recovered().torn_tail, None);
    assert_eq!(bodies(&wal), ["one", "three"]);
}

#[test]
fn corrupt_durable_byte_is_refused_and_nothing_is_changed() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let one = put(&wal, b"one");
    put(&wal, b"two");
    drop(wal);
    flip(dir.path(), one.end.0 - 1);

    for _ in 0..2 {
        let refused = Wal::open(dir.path(), &options()).unwrap_err();
        assert!(matches!(refused, Error::Corrupt { lsn: FIRST_DATA_BLOCK, .. }), "{refused}");
    }

    flip(dir.path(), one.end.0 - 1);
    assert_eq!(bodies(&Wal::open(dir.path(), &options()).unwrap()), ["one", "two"]);
}

#[test]
fn corrupt_head_is_never_mistaken_for_a_new_log() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    put(&wal, b"one");
    drop(wal);
    flip(dir.path(), IN_SEGMENT_HEAD);
    let refused = Wal::open(dir.path(), &options()).unwrap_err();
    assert!(!matches!(refused, Error::NoLog { .. }), "{refused}");

    flip(dir.path(), IN_SEGMENT_HEAD);
    assert_eq!(bodies(&Wal::open(dir.path(), &options()).unwrap()), ["one"]);
}

#[test]
fn stale_blocks_after_the_end_are_neither_read_nor_reported() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    put(&wal, b"one");
    let end = wal.durable();
    drop(wal);
    let path = dir.path().join("0000000000000000.seg");
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut block = vec![0; 4096];
    file.read_exact_at(&mut block, FIRST_DATA_BLOCK.0).unwrap();
    file.write_all_at(&block, end.0).unwrap();
    file.write_all_at(&block, end.0 + PAGE_BYTES).unwrap();

    let wal = Wal::open(dir.path(), &options()).unwrap();
    assert_eq!((wal.recovered().end, wal.recovered().torn_tail), (end, None));
    put(&wal, b"two");
    assert_eq!(bodies(&wal), ["one", "two"]);
}

#[test]
fn interrupted_creation_is_restarted() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("prepared-0000.tmp"), [7; 5000]).unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    put(&wal, b"one");
    assert_eq!(bodies(&wal), ["one"]);
}

#[test]
fn idle_log_records_that_its_last_record_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let mut quick = options();
    quick.log.idle_time = Duration::from_millis(1);

    let wal = Wal::open(dir.path(), &quick).unwrap();
    let mut durable = wal.subscribe();
    let one = put(&wal, b"one");

    // The timer seals a watermark. Nothing else moves the durable LSN past this block.
    let watermark_end = one.end.page_up().unwrap().saturating_add(PAGE_BYTES);
    let mut reached = Lsn::ZERO;
    while reached < watermark_end {
        reached = durable.next_blocking().unwrap();
    }

    drop(wal);
    flip(dir.path(), one.start.0);
    assert!(Wal::open(dir.path(), &options()).unwrap_err().is_corruption());
}
