//! Faults around a running log: a full disk, a missing directory, dropped handles and waits, clocks
//! that jump.
//!
//! No acknowledged record is lost, and no caller waits forever.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::fs;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use outrigger_testkit::eventually;
use outrigger_wal::{Error, Lsn, Wal};

use crate::inputs_support::{Mount, all, must_finish, options, put, record};
use crate::sweep::Sweep;
use crate::wal_support::Story;

#[test]
#[ignore = "needs root"]
fn appends_wait_on_a_full_disk_and_resume_when_space_is_freed() {
    let place = Mount::of_kib(6 << 10);
    let dir = place.path().join("log");
    let mut options = options();
    options.log.max_pending_bytes = 1 << 20;
    let wal = Wal::open(&dir, &options).unwrap();
    let mut appended = 0;
    // Pending bytes are limited: further appends are refused and change nothing.
    let full = loop {
        match wal.try_append(record(appended, 50_000)) {
            Ok(_) => appended += 1,
            // Four segments fit beside the reserve, so until they are full a refusal only means
            // that the disk lags.
            Err(Error::Full { .. }) if wal.end() < Lsn(4 << 20) => {
                let wait = wal.wait_durable(wal.end());
                must_finish("the disk has space for more", move || wait.blocking().unwrap());
            }
            Err(error) => break error,
        }
    };

    // The last accepted record may have had to pad its segment by almost its own size.
    assert!(
        matches!(full, Error::Full { pending, limit } if pending <= limit + 2 * 60_000),
        "{full}"
    );
    assert!(full.is_retryable());

    let has_room = Arc::new(AtomicBool::new(false));
    let waits = wal.clone();
    let seen = Arc::clone(&has_room);
    let waiting = std::thread::spawn(move || {
        let at = waits.append_durable(record(appended, 50_000)).unwrap();
        assert!(
            seen.load(Ordering::SeqCst),
            "an append was accepted although too much was pending"
        );
        at.end
    });
    has_room.store(true, Ordering::SeqCst);
    place.remount("size=65536k");
    let last = must_finish("there is space again", move || waiting.join().unwrap());
    assert!(wal.durable() >= last);
    assert_eq!(all(&wal).len() as u64, appended + 1);
    wal.close().unwrap();
    let again = Wal::open(&dir, &options).unwrap();
    assert!(all(&again).iter().zip(0..).all(|(body, n)| *body == record(n, 50_000)));
}

#[test]
#[ignore = "needs root"]
fn a_log_on_a_full_disk_is_reopened_and_recycled_without_help() {
    for is_closed in [true, false] {
        let place = Mount::of_kib(5 << 10);
        let dir = place.path().join("log");
        let wal = Wal::open(&dir, &options()).unwrap();
        for n in 0..120 {
            let _range = wal.append(record(n, 50_000)).unwrap();
        }
        eventually("the log has filled its disk", || {
            wal.disk_full().unwrap().is_some() && wal.durable() >= Lsn((3 << 20) - 100_000)
        });

        let acked = all(&wal);
        if is_closed {
            assert!(wal.close().unwrap_err().is_retryable(), "records were dropped");
        }
        drop(wal);

        // This opening writes nothing, and has nothing to drop when it closes.
        let wal = Wal::open(&dir, &options()).unwrap();
        assert_eq!(wal.recovered().was_clean, is_closed);
        assert!(all(&wal).starts_with(&acked));
        wal.close().unwrap();

        let wal = Wal::open(&dir, &options()).unwrap();
        must_finish("recycling makes room", move || {
            for n in 0..200 {
                wal.recycle_below(wal.durable()).unwrap();
                put(&wal, &record(n, 50_000));
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn crashed_log_on_a_full_disk_opens_once_space_is_freed() {
    let place = Mount::of_kib(8 << 10);
    let dir = place.path().join("log");
    let wal = Wal::open(&dir, &options()).unwrap();
    for n in 0..10 {
        put(&wal, &record(n, 50_000));
    }

    drop(wal);

    // Recovery would use the room of the reserve, or of an empty segment.
    for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
        if fs::read(&path).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0)) {
            fs::remove_file(path).unwrap();
        }
    }

    let filler = place.path().join("filler");
    // Fill the file system completely.
    let mut filling = fs::File::create(&filler).unwrap();
    while std::io::Write::write(&mut filling, &[1; 4096]).is_ok_and(|written| written > 0) {}

    for _ in 0..3 {
        let refused = Wal::open(&dir, &options()).unwrap_err();
        assert!(refused.is_retryable(), "{refused}");
    }

    fs::remove_file(filler).unwrap();
    drop(filling);
    let again = Wal::open(&dir, &options()).unwrap();
    assert_eq!(all(&again), (0..10).map(|n| record(n, 50_000)).collect::<Vec<_>>());
}

#[test]
fn every_call_returns_the_first_error_until_the_log_is_reopened() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("log");
    let away = home.path().join("away");
    let wal = Wal::open(&dir, &options()).unwrap();
    let mut reader = wal.reader(Lsn::ZERO).unwrap();
    put(&wal, &record(0, 50_000));
    // No further segment can be created.
    fs::rename(&dir, &away).unwrap();
    let mut acked = 1;
    let error = loop {
        match wal.append_durable(record(acked, 50_000)) {
            Ok(_) => acked += 1,
            Err(error) => break error,
        }
    };
    let Error::Poisoned { cause } = &error else { panic!("expected a poisoned log, not: {error}") };
    assert!(cause.to_string().contains(dir.to_str().unwrap()), "{cause}");
    // The error stays, although the cause is gone.
    fs::rename(&away, &dir).unwrap();
    for _ in 0..3 {
        let beyond = wal.durable().saturating_add(1);
        assert_eq!(wal.append(b"more").unwrap_err(), error);
        assert_eq!(wal.try_append(b"more").unwrap_err(), error);
        assert_eq!(wal.append_batch(&["more", "and more"]).unwrap_err(), error);
        assert_eq!(wal.append_durable(b"more").unwrap_err(), error);
        assert_eq!(wal.wait_durable(beyond).blocking().unwrap_err(), error);
        assert_eq!(wal.recycle_below(beyond).unwrap_err(), error);
    }
    let mut read = 0;
    let end = loop {
        match reader.next_blocking() {
            Ok(found) => assert_eq!(found.body, record(read, 50_000)),
            Err(error) => break error,
        }
        read += 1;
    };
    assert_eq!((end, read), (error.clone(), acked), "acknowledged records can be read");
    assert_eq!(wal.close().unwrap_err(), error);
    assert_eq!(wal.append(b"more").unwrap_err(), error);

    let again = Wal::open(&dir, &options()).unwrap();
    let found = all(&again);
    assert!(found.len() as u64 >= acked, "{} of {acked} acknowledged records", found.len());
    assert!(found.iter().zip(0..).all(|(body, n)| *body == record(n, 50_000)));
    put(&again, b"it goes on");
}

#[test]
fn dropping_a_log_answers_every_waiter_and_keeps_acked_records() {
    let dir = tempfile::tempdir().unwrap();
    let mut kept: Vec<Vec<u8>> = Vec::new();
    for round in 0..30 {
        let wal = Wal::open(dir.path(), &options()).unwrap();
        assert_eq!(all(&wal), kept);
        let bodies: Vec<_> =
            (0..20).map(|n| record(round * 20 + n, 3_000 * (n as usize + 1))).collect();
        let waits: Vec<_> = bodies
            .iter()
            .map(|body| {
                let at = wal.append(body).unwrap();
                wal.wait_durable(at.end)
            })
            .collect();

        drop(wal);
        let answers = must_finish("waits for a dropped log", move || {
            waits.into_iter().map(outrigger_wal::DurableWait::blocking).collect::<Vec<_>>()
        });
        let acked = answers.iter().take_while(|answer| answer.is_ok()).count();
        assert!(answers[acked..].iter().all(|answer| *answer == Err(Error::Closed)));

        let wal = Wal::open(dir.path(), &options()).unwrap();
        let found = all(&wal);
        assert!(found.len() >= kept.len() + acked, "round {round}: an acknowledged record is lost");

        kept.extend(bodies);
        assert!(kept.starts_with(&found), "round {round}");
        kept = found;
    }
}

/// Counts wake-ups.
#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn dropped_wait_is_forgotten_and_its_record_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let woken = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&woken));
    let own = Arc::strong_count(&woken);

    for n in 0..200 {
        // This LSN is after the end of the log, so the wait is pending whatever the disk does.
        let beyond = wal.end().page_up().unwrap().saturating_add(1);
        {
            let mut dropped = pin!(wal.wait_durable(beyond));
            for _ in 0..3 {
                let poll = dropped.as_mut().poll(&mut Context::from_waker(&waker));
                assert!(matches!(poll, Poll::Pending), "{poll:?}");
            }
        }

        assert_eq!(Arc::strong_count(&woken), own, "a dropped wait still holds its waker");
        let at = wal.append(record(n, 100)).unwrap();

        // The wait is dropped while its record is being written.
        drop(pin!(wal.wait_durable(at.end)).poll(&mut Context::from_waker(Waker::noop())));
        if n % 10 == 0 {
            let wal = wal.clone();
            let end = at.end;
            must_finish("another wait for the same record", move || {
                wal.wait_durable(end).blocking().unwrap()
            });
        }
    }

    assert_eq!(woken.0.load(Ordering::SeqCst), 0, "a dropped wait was woken");
    wal.close().unwrap();
    assert_eq!(all(&Wal::open(dir.path(), &options()).unwrap()).len(), 200);
}

#[test]
fn wall_clock_jumps_change_nothing() {
    compare_runs_under_three_clocks(Sweep::OneIn(10));
}

#[test]
#[ignore = "slow"]
fn wall_clock_jumps_change_nothing_in_full() {
    compare_runs_under_three_clocks(Sweep::Full);
}

fn compare_runs_under_three_clocks(sweep: Sweep) {
    let run = |seed: u64, clock: &dyn Fn(u64) -> u64| {
        let mut story = Story::new(seed);
        let mut places = Vec::new();
        for life in 0..3 {
            for step in 0..200 {
                story.log.set_wall_clock(clock(life * 200 + step));
                story.live(1);
            }

            places.push((story.log.end(), story.log.durable()));

            // This compares every record.
            story.crash();
            places.push((story.log.end(), story.log.durable()));
        }

        (places, story.known.len(), story.disk.operations())
    };

    for seed in 0..sweep.share_of(20) {
        let steady = run(seed, &|step| 1_700_000_000_000_000 + step);
        let back = run(seed, &|step| u64::MAX / (step + 1));
        let wild = run(seed, &|step| [0, u64::MAX, 1, 1 << 63][step as usize % 4]);
        assert_eq!(steady, back);
        assert_eq!(steady, wild);
    }
}
