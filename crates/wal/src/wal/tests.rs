//! Tests that need the internals of a `Wal`, for example to inject disk errors.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use outrigger_testkit::eventually;

use crate::disk::plain::FaultInjector;
use crate::disk::{DiskError, DiskOp, FileId, Shortage};
use crate::group_wait::LogDriver;
use crate::lsn::PAGE_BYTES;
use crate::watermark::Watermark;
use crate::{Error, Lsn, Wal, WalOptions};

/// Small segments, no watermark between two steps of a test, and all reads go to the files.
fn options() -> WalOptions {
    let mut options = WalOptions { create: true, segment_bytes: 1 << 20, ..WalOptions::default() };
    options.log.idle_time = Duration::MAX;
    options.log.tail_bytes = 0;
    options
}

fn fail_with(wal: &Wal, fails: FaultInjector) {
    wal.shared().with_core(|core| core.expect("the log is open").disk.set_fault_injector(fails));
}

fn record(n: u64) -> Vec<u8> {
    n.to_le_bytes().repeat(12_500)
}

/// Appends record `n` and waits until it is durable.
fn put(wal: &Wal, n: u64) -> Result<Lsn, Error> {
    wal.wait_durable(wal.append(record(n))?.end).blocking()
}

/// Returns the number of records that can be read. They are the first ones, each as it was
/// appended.
fn readable(wal: &Wal) -> u64 {
    let mut reader = wal.reader(Lsn::ZERO).expect("the log begins there");
    let mut found = 0;
    while let Ok(Some(read)) = reader.next() {
        assert!(read.body == record(found), "record {found}");
        found += 1;
    }
    found
}

fn reopened(dir: &Path) -> Wal {
    Wal::open(dir, &options()).expect("the disk works again")
}

fn no_space() -> DiskError {
    DiskError::NoSpace { file: "a file".to_owned(), operation: "write" }
}

fn refused() -> DiskError {
    let shortage = Shortage::Descriptors;
    DiskError::Refused { file: "a file".to_owned(), operation: "open", shortage }
}

fn broken() -> DiskError {
    DiskError::Failed { file: "a file".to_owned(), operation: "write", cause: "broken".to_owned() }
}

#[test]
fn disk_error_poisons_the_log_and_acked_records_stay_readable() {
    // One operation fails, and then the disk works again. This handle acknowledges nothing more.
    // Acknowledged records can be read through it, and after the log was opened again.
    //
    // This includes a block write that finds no space. The file already has its size, so that is an
    // error of the device and not a full disk.
    type Which = fn(&DiskOp) -> bool;

    let cases: [(&str, Which, DiskError); 6] = [
        ("a block's write", |io| matches!(io, DiskOp::Write { .. }), broken()),
        ("a block's write, no room", |io| matches!(io, DiskOp::Write { .. }), no_space()),
        ("the next segment's creation", |io| matches!(io, DiskOp::Create(_)), broken()),
        ("its sync", |io| matches!(io, DiskOp::Sync(_)), broken()),
        ("its name", |io| matches!(io, DiskOp::Rename(..)), broken()),
        ("its name's sync", |io| matches!(io, DiskOp::SyncDir(_)), broken()),
    ];

    for (name, which, fault) in cases {
        let dir = tempfile::tempdir().expect("a directory");
        let wal = Wal::open(dir.path(), &options()).expect("a new log");
        let mut acked = 0;
        for n in 0..4 {
            put(&wal, n).expect("nothing has failed yet");
            acked += 1;
        }
        let once = AtomicBool::new(true);
        let answer = fault.clone();
        let fails = move |io: &DiskOp| {
            (which(io) && once.swap(false, Ordering::Relaxed)).then(|| answer.clone())
        };
        fail_with(&wal, Box::new(fails));
        let poisoned = Error::Poisoned { cause: fault };
        let error = loop {
            match put(&wal, acked) {
                Ok(_) => acked += 1,
                Err(error) => break error,
            }
        };
        assert_eq!(error, poisoned, "{name}");
        for n in 0..5 {
            assert_eq!(
                put(&wal, n),
                Err(poisoned.clone()),
                "{name}: a poisoned log accepted a record"
            );
            assert_eq!(wal.recycle_below(wal.durable()), Err(poisoned.clone()), "{name}");
        }
        assert_eq!(readable(&wal), acked, "{name}");
        assert_eq!(wal.close(), Err(poisoned), "{name}");

        let again = reopened(dir.path());
        let found = readable(&again);
        assert!(found >= acked, "{name}: {found} of {acked} acked records are there");
        put(&again, found).expect("the log accepts records again");
    }
}

#[test]
fn on_a_full_disk_acked_records_are_readable_and_writing_resumes_when_there_is_room() {
    let dir = tempfile::tempdir().expect("a directory");
    let wal = Wal::open(dir.path(), &options()).expect("a new log");
    put(&wal, 0).expect("there is room");
    let is_full = Arc::new(AtomicBool::new(true));
    let (refusal, refusals) = mpsc::channel();
    let full = Arc::clone(&is_full);
    let fails = move |io: &DiskOp| {
        let grows =
            matches!(io, DiskOp::Zero { file: FileId::Prepared(_), .. } | DiskOp::Allocate { .. });
        if !grows || !full.load(Ordering::Relaxed) {
            return None;
        }

        // The receiver may be gone, because the test is over.
        refusal.send(()).ok();
        Some(no_space())
    };
    fail_with(&wal, Box::new(fails));
    // More than the existing segments can take.
    let append = |n| wal.append(record(n)).expect("fewer bytes are pending than allowed").end;
    let ends: Vec<Lsn> = (1..40).map(append).collect();
    let last = ends[38];
    refusals.recv().expect("the log creates a segment");
    // The log retries, and is refused again.
    refusals.recv().expect("the log tries again to create a segment");
    // Other threads write the blocks that fit, so the refusals do not show that they are done.
    let acked = wal.wait_durable(ends[8]).blocking().expect("the first segment has room");
    assert!(acked < last, "{acked} of {last}");
    assert!(matches!(wal.disk_full(), Ok(Some(DiskError::NoSpace { .. }))));
    let before = readable(&wal);
    assert!((10..40).contains(&before), "{before}");

    is_full.store(false, Ordering::Relaxed);
    assert!(wal.wait_durable(last).blocking().expect("there is room") >= last);
    assert_eq!((readable(&wal), wal.disk_full()), (40, Ok(None)));
    wal.close().expect("all is written");
    assert_eq!(readable(&reopened(dir.path())), 40);
}

#[test]
fn a_refused_operation_pauses_the_log_and_is_repeated() {
    type Which = fn(&DiskOp) -> bool;

    let cases: [Which; 4] = [
        |io| matches!(io, DiskOp::Write { .. }),
        |io| matches!(io, DiskOp::Create(_)),
        |io| matches!(io, DiskOp::Zero { .. } | DiskOp::Allocate { .. }),
        |io| matches!(io, DiskOp::Sync(_)),
    ];

    for which in cases {
        let dir = tempfile::tempdir().expect("a directory");
        let wal = Wal::open(dir.path(), &options()).expect("a new log");
        put(&wal, 0).expect("nothing is refused yet");

        fail_with(&wal, Box::new(move |io| which(io).then(refused)));
        let mut last = Lsn::ZERO;
        for n in 1..30 {
            last = wal.append(record(n)).expect("the log is not poisoned").end;
        }
        eventually("the log names the cause", || wal.paused() == Ok(Some(refused())));
        assert!(wal.durable() < last);

        fail_with(&wal, Box::new(|_| None));
        wal.wait_durable(last).blocking().expect("the log continues");
        eventually("the pause is over", || wal.paused() == Ok(None));
        wal.close().expect("all is written");
        assert_eq!(readable(&reopened(dir.path())), 30);
    }
}

#[test]
fn a_truncation_waits_out_a_refusal_and_a_close_does_not_need_to() {
    let dir = tempfile::tempdir().expect("a directory");
    let wal = Wal::open(dir.path(), &options()).expect("a new log");
    let to = put(&wal, 0).expect("the disk works");
    for n in 1..15 {
        put(&wal, n).expect("the disk works");
    }

    // The gaps between the refusals grow, so each attempt gets further than the one before.
    let mut operations = 0_u32;
    let fails = move |io: &DiskOp| {
        let may_open = !matches!(io, DiskOp::Rename(..) | DiskOp::Remove(_) | DiskOp::SyncDir(_));
        operations += u32::from(may_open);
        (may_open && operations.is_power_of_two()).then(refused)
    };
    fail_with(&wal, Box::new(fails));
    let wal = wal.truncate(to).expect("the refusals end");
    put(&wal, 1).expect("the log continues");

    fail_with(&wal, Box::new(|io| matches!(io, DiskOp::Create(_)).then(refused)));
    wal.close().expect("every record is durable");
    assert_eq!(readable(&reopened(dir.path())), 2);
}

#[test]
fn interrupted_truncation_removes_only_a_suffix() {
    // The process dies before the nth disk operation, for each n. No record below the truncation
    // point is ever lost. Of the later records, a prefix survives.
    const RECORDS: u64 = 24;
    const KEPT: u64 = 7;
    let whole = tempfile::tempdir().expect("a directory");
    let wal = Wal::open(whole.path(), &options()).expect("a new log");
    let mut truncate_at = Lsn::ZERO;
    for n in 0..RECORDS {
        put(&wal, n).expect("the disk works");
        if n < KEPT {
            truncate_at = wal.durable();
        }
    }
    wal.close().expect("the disk works");

    let mut seen = std::collections::BTreeSet::new();
    for n in 0.. {
        let dir = tempfile::tempdir().expect("a directory");
        for entry in std::fs::read_dir(whole.path()).expect("it is there").flatten() {
            if entry.path().is_file() {
                let to = dir.path().join(entry.file_name());
                std::fs::copy(entry.path(), to).expect("it is copied");
            }
        }
        let wal = reopened(dir.path());
        let left = AtomicU64::new(n);
        let dies = move |_: &DiskOp| {
            let lives = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
            lives.is_err().then_some(DiskError::Closed)
        };
        fail_with(&wal, Box::new(dies));
        let outcome = wal.truncate(truncate_at);
        let is_truncated = outcome.is_ok();
        drop((wal, outcome));

        let again = reopened(dir.path());
        let found = readable(&again);
        assert!((KEPT..=RECORDS).contains(&found), "{found} records after {n} operations");
        assert!(again.recovered().end >= truncate_at);
        put(&again, found).expect("the log accepts records again");
        drop(again);
        assert_eq!(readable(&reopened(dir.path())), found + 1, "after {n} operations");
        seen.insert(found);
        if is_truncated {
            assert_eq!(found, KEPT);
            break;
        }
    }
    assert!(seen.contains(&RECORDS), "{seen:?}");
    assert!(seen.len() > 2, "{seen:?}");
}

#[test]
fn a_poisoned_log_fails_every_waiter_and_every_later_caller() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = WalOptions { create: true, segment_bytes: 1 << 20, ..WalOptions::default() };
    let wal = Wal::open(dir.path(), &options).expect("a new log");
    wal.wait_durable(wal.end()).blocking().expect("the log has begun to write");
    let mut reader = wal.reader(Lsn::ZERO).expect("a reader");
    let mut durable = wal.subscribe();
    let cause = broken();
    let poisoned = Error::Poisoned { cause: cause.clone() };

    let end = wal.shared().with_core(|core| {
        let log = &mut core.expect("the log is open").log;
        let end = log.appender().append(b"lost").expect("the log accepts records").end;
        let now = crate::Micros(0);
        let mut sealed = Vec::new();
        let mut out = Vec::new();

        while log.end() < end {
            // The writes are not carried out, and this one fails.
            log.poll(now, &mut sealed, &mut out);
            let (op, _) =
                out.iter().rfind(|(_, io)| matches!(io, DiskOp::Write { .. })).expect("one");
            let _is_ours = log.complete(now, *op, &Err(cause.clone()), &mut Vec::new());
        }
        end
    });
    let waiting = wal.wait_durable(end);
    wal.shared().drive();
    assert_eq!(waiting.blocking(), Err(poisoned.clone()));
    assert_eq!(wal.append(b"more"), Err(poisoned.clone()));
    assert_eq!(reader.next_blocking().map(|record| record.lsn), Err(poisoned.clone()));
    while let Ok(at) = durable.next_blocking() {
        assert!(at < end);
    }
    assert_eq!(wal.close(), Err(poisoned));
    assert_eq!(
        wal.append(b"more").map_err(|error| matches!(error, Error::Poisoned { .. })),
        Err(true)
    );
    assert!(!dir.path().join("clean").exists());
}

#[test]
fn append_during_a_concurrent_read_is_written() {
    // A reader holds the lock for a moment. The appender finds it taken, and leaves the write to
    // the reader. Nothing else happens on this log, so the record is written only if the reader
    // checks for it.
    let dir = tempfile::tempdir().expect("a directory");
    let wal = Wal::open(dir.path(), &options()).expect("a new log");

    for n in 0..20 {
        let end =
            wal.shared().with_core(|_| wal.append(record(n)).expect("the log accepts records").end);
        let waiting = wal.wait_durable(end);
        let (tell, told) = mpsc::channel();
        std::thread::spawn(move || tell.send(waiting.blocking()));
        let received = told.recv_timeout(Duration::from_secs(20));
        assert!(matches!(received, Ok(Ok(_))), "append {n}: {received:?}");
    }
}

#[test]
fn waiter_is_woken_only_for_its_own_record() {
    // Records of 16 KiB lie four or five pages apart. With only 32 futex words, each wake-up woke
    // eight threads.
    const THREADS: u64 = 64;

    for record_pages in [4, 5] {
        let end = |n: u64| Lsn(n * record_pages * PAGE_BYTES);
        let mark = Arc::new(Watermark::new(Lsn::ZERO));
        let threads: Vec<_> = (1..=THREADS)
            .map(|n| {
                let mark = Arc::clone(&mark);
                let end = end(n);
                std::thread::spawn(move || mark.wait(end).blocking())
            })
            .collect();
        eventually("all threads sleep", || {
            u64::from(mark.sleeping_threads(end(THREADS))) >= THREADS
        });
        assert_eq!(mark.sleeping_threads(end(1)), 1, "records of {record_pages} pages");

        mark.advance(end(THREADS));
        assert!(threads.into_iter().all(|thread| matches!(thread.join(), Ok(Ok(_)))));
    }
}
