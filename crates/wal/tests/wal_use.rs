//! Appending, reading, truncating and recycling through the handle, on real files.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use outrigger_wal::{Compress, Error, Lsn, LsnRange, RecordFlag, Wal, WalOptions};
use proptest::prelude::*;

use crate::inputs_support::{all, must_finish, record};

fn options() -> WalOptions {
    let mut options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    options.log.idle_time = Duration::MAX;
    options
}

/// Returns options with which few blocks stay in memory, so that most reads go to the files.
fn options_without_memory_tail() -> WalOptions {
    let mut options = options();
    options.log.tail_bytes = 0;
    options
}

fn put(wal: &Wal, body: &[u8]) -> Range<Lsn> {
    let at = wal.append(body).unwrap();
    wal.wait_durable(at.end).blocking().unwrap();
    at.start..at.end
}

fn body(n: u64, len: usize) -> Vec<u8> {
    record(n, len.max(8))
}

fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        thread::park();
    }
}

#[test]
fn a_record_that_nobody_waits_for_becomes_durable() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();

    // While the next segment is being created, that work polls the log too.
    for n in 0..200 {
        let mut durable = wal.subscribe();
        let end = wal.append(body(n, 100)).unwrap().end;
        must_finish(
            "a record without a waiter",
            move || while durable.next_blocking().unwrap() < end {},
        );
    }
}

#[test]
fn twenty_segments_are_read_back_from_memory_and_from_disk() {
    let dir = tempfile::tempdir().unwrap();
    for options in [options_without_memory_tail(), options()] {
        let wal = Wal::open(dir.path(), &options).unwrap();
        let from = wal.end();
        let mut last = from;
        let mut places = Vec::new();

        while last.since(from) < 20 << 20 {
            let n = places.len() as u64;
            let at = wal.append(body(n, 40_000 + (places.len() % 7) * 9_000)).unwrap();
            places.push(at);
            last = at.end;
        }

        wal.wait_durable(last).blocking().unwrap();
        let mut reader = wal.reader(places[0].start).unwrap();
        for (n, at) in places.iter().enumerate() {
            let record = reader.next().unwrap().expect("the record is durable");
            assert_eq!((record.lsn, record.end), (at.start, at.end));
            assert!(record.body == body(n as u64, 40_000 + (n % 7) * 9_000));
        }

        assert_eq!(reader.next().unwrap(), None);
        wal.close().unwrap();
    }
}

#[test]
fn reader_resumes_at_the_end_of_any_record() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();

    let mut places = Vec::new();
    for n in 0..200 {
        // Nothing follows the last record yet, and it may not even be sealed.
        let mut early = wal.reader(wal.end()).unwrap();
        let at = wal.append(body(n, n as usize % 5 * 6_000)).unwrap();
        if n % 7 < 2 {
            assert_eq!(early.next_blocking().unwrap().lsn, at.start);
        }
        places.push(at);
    }
    wal.close().unwrap();

    let wal = Wal::open(dir.path(), &options()).unwrap();
    for (n, at) in places.iter().enumerate() {
        let next = wal.reader(at.end).unwrap().next().unwrap();
        assert_eq!(next.map(|record| record.lsn), places.get(n + 1).map(|at| at.start));
    }

    let last = wal.append_durable(b"last").unwrap().end;
    assert!(wal.recycle_below(last).unwrap() > Lsn::ZERO);
    let mut reader = wal.reader(last).unwrap();
    put(&wal, b"later");
    assert_eq!(reader.next_blocking().unwrap().body, "later");
}

#[test]
fn reader_starts_only_at_record_boundaries() {
    let dir = tempfile::tempdir().unwrap();
    for options in [options_without_memory_tail(), options()] {
        let wal = Wal::open(dir.path(), &options).unwrap();
        let mut places = Vec::new();
        for n in 0..300 {
            places.push(wal.append(body(n, 10 + usize::try_from(n).unwrap() * 20)).unwrap());
            if n % 10 == 0 {
                wal.wait_durable(places.last().unwrap().end).blocking().unwrap();
            }
        }

        wal.wait_durable(places.last().unwrap().end).blocking().unwrap();
        for (n, at) in places.iter().enumerate() {
            let mut reader = wal.reader(at.start).unwrap();
            let record = reader.next().unwrap().unwrap();
            assert_eq!((record.lsn, record.end), (at.start, at.end));
            assert!(record.body == body(n as u64, 10 + n * 20));

            let second = reader.next().unwrap().map(|record| record.lsn);
            assert_eq!(second, places.get(n + 1).map(|at| at.start));
            for wrong in [at.start.0 + 1, at.start.0 + 2, at.end.0 - 1] {
                let refused = wal.reader(Lsn(wrong)).unwrap_err();
                assert_eq!(refused, Error::NotABoundary { lsn: Lsn(wrong), what: "record" });
            }
        }

        // A block boundary works too, such as the durable LSN.
        assert_eq!(wal.reader(wal.durable()).unwrap().next().unwrap(), None);
        wal.close().unwrap();
    }
}

#[test]
fn readers_follow_the_tail_from_threads_and_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let mut blocking = wal.reader(Lsn(0)).unwrap();
    let mut task = wal.reader(wal.durable()).unwrap();
    let records = 2000_u64;
    thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..records {
                assert!(wal.append(body(n, 100)).is_ok());
            }
        });
        scope.spawn(move || {
            for n in 0..records {
                assert!(blocking.next_blocking().unwrap().body == body(n, 100));
            }
        });
        scope.spawn(move || {
            for n in 0..records {
                assert!(block_on(task.next_durable()).unwrap().body == body(n, 100));
            }
        });
    });
}

#[test]
fn reader_yields_only_durable_records() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let mut reader = wal.reader(wal.durable()).unwrap();
    for n in 0..500 {
        let at = wal.append(body(n, 50)).unwrap();
        // The position of this reader may not even be sealed yet.
        let mut early = wal.reader(at.start).unwrap();
        if let Some(record) = reader.next().unwrap() {
            assert!(record.end <= wal.durable());
        }
        assert_eq!(early.next_blocking().unwrap().lsn, at.start);

        let wrong = Lsn(wal.end().0 + 1);
        let mut wrong = wal.reader(wrong).unwrap();
        put(&wal, b"another");
        assert!(matches!(wrong.next_blocking(), Err(Error::NotABoundary { .. })));
    }
}

#[test]
fn closing_the_log_ends_waiting_readers() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let mut reader = wal.reader(Lsn(0)).unwrap();
    let waiting = thread::spawn(move || reader.next_blocking());
    wal.close().unwrap();
    assert!(matches!(waiting.join().unwrap(), Err(Error::Closed)));
}

#[test]
fn a_batch_lies_in_one_block_and_keeps_its_order() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let at = wal.append_batch(&["a", "", "c"]).unwrap();
    wal.wait_durable(at.end).blocking().unwrap();

    let mut reader = wal.reader(at.start).unwrap();
    let read: Vec<_> = std::iter::from_fn(|| reader.next().unwrap()).collect();
    assert_eq!(
        read.iter().map(|record| &record.body[..]).collect::<Vec<_>>(),
        [&b"a"[..], b"", b"c"]
    );

    use RecordFlag::{BatchContinues, Record};

    assert_eq!(
        read.iter().map(|record| record.flag).collect::<Vec<_>>(),
        [BatchContinues, BatchContinues, Record]
    );
    assert_eq!(read.last().unwrap().end, at.end);

    let limit = usize::try_from(wal.max_record_bytes()).unwrap();
    let refused = wal.append(vec![0; limit + 1]).unwrap_err();
    assert!(refused.to_string().contains(&limit.to_string()), "{refused}");
    put(&wal, &vec![0; limit]);
}

#[test]
fn append_waits_for_space_and_try_append_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options();
    options.log.max_pending_bytes = 16 << 10;

    let wal = Wal::open(dir.path(), &options).unwrap();
    must_finish("an append is refused, and the others wait", move || {
        // On a fast disk most records are durable before the next one is appended.
        let mut accepted = Vec::new();
        let mut refused = 0;
        for n in (0..).step_by(2) {
            assert!(wal.append(body(n, 9_000)).is_ok());
            accepted.push(n);
            match wal.try_append(body(n + 1, 9_000)) {
                Ok(_) => accepted.push(n + 1),
                Err(Error::Full { pending, limit: 16384 }) => {
                    // The log's own count, because `Wal::durable` is published a little after the
                    // space is released. A record that was accepted at the limit takes three pages,
                    // and three more if it has to pad its segment and begin the next.
                    assert!(pending <= (16 + 12 + 12) << 10, "{pending} bytes are pending");
                    refused += 1;
                }
                Err(error) => panic!("{error}"),
            }

            if n >= 400 && refused > 0 {
                break;
            }
        }

        wal.wait_durable(wal.end()).blocking().unwrap();
        assert!(all(&wal).into_iter().eq(accepted.into_iter().map(|n| body(n, 9_000))));
        wal.close().unwrap();
    });
}

#[test]
fn recycled_records_are_refused_and_the_rest_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let places: Vec<_> = (0..50).map(|n| wal.append(body(n, 100_000)).unwrap()).collect();
    wal.wait_durable(places[49].end).blocking().unwrap();
    let mut after = wal.reader(Lsn(0)).unwrap();
    assert_eq!(wal.recycle_below(Lsn((3 << 20) - 1)).unwrap(), Lsn(2 << 20));
    assert_eq!(wal.recycle_below(Lsn(1 << 20)).unwrap(), Lsn(2 << 20));
    let recycled = |lsn, start| Error::Recycled { lsn, start };
    assert_eq!(wal.reader(Lsn(0)).unwrap_err(), recycled(Lsn(0), Lsn(2 << 20)));
    assert_eq!(after.next().unwrap_err(), recycled(Lsn(0), Lsn(2 << 20)));
    // Nothing after the durable LSN is recycled, whatever is requested.
    let start = wal.recycle_below(Lsn(u64::MAX)).unwrap();
    assert!(start <= wal.durable());
    wal.close().unwrap();

    let wal = Wal::open(dir.path(), &options()).unwrap();
    assert_eq!(wal.start_lsn().unwrap(), start);
    let mut reader = wal.reader(start).unwrap();
    let kept: Vec<_> = places.iter().filter(|at| at.start >= start).collect();
    for at in &kept {
        assert_eq!(reader.next().unwrap().unwrap().lsn, at.start);
    }
    assert!(!kept.is_empty());
    assert!(kept.len() < 50);
    put(&wal, b"goes on");
    let segments = std::fs::read_dir(dir.path())
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().ends_with(".seg"));
    assert!(segments.count() <= 3);
}

#[test]
fn truncated_log_continues_from_the_truncation_point() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let mut boundaries = Vec::new();
    for n in 0..30 {
        put(&wal, &body(n, 100_000));
        boundaries.push(wal.durable());
    }
    let to = boundaries[9];
    let end = wal.durable();
    let beyond = Lsn(end.0 + 4096);
    assert_eq!(
        wal.truncate(beyond).unwrap_err(),
        Error::CannotTruncate { to: beyond, before: Some(end), after: None }
    );

    let waiting = wal.wait_durable(end.saturating_add(1));
    let truncated = wal.truncate(to).unwrap();
    assert_eq!(waiting.blocking(), Err(Error::Closed));
    assert_eq!(wal.append(b"old handle"), Err(Error::Closed));
    let saved = truncated.recovered().truncated.expect("records were truncated");
    assert_eq!((saved.from, truncated.recovered().end), (to, to));
    put(&truncated, b"new");
    drop((wal, truncated));

    let wal = Wal::open(dir.path(), &options()).unwrap();
    let mut reader = wal.reader(Lsn(0)).unwrap();
    for n in 0..10 {
        assert!(reader.next().unwrap().unwrap().body == body(n, 100_000));
    }
    assert_eq!(&reader.next().unwrap().unwrap().body[..], b"new");
    assert_eq!(reader.next().unwrap(), None);
}

#[test]
fn a_truncation_reads_only_its_own_segment_and_keeps_the_others_readable() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options_without_memory_tail()).unwrap();
    let records = Vec::from_iter((0..40).map(|n| put(&wal, &body(n, 100_000))));

    // Whatever reads the first segment fails at this.
    let first = dir.path().join("0000000000000000.seg");
    let first = std::fs::File::options().write(true).open(first).unwrap();
    first.write_all_at(b"flipped", records[2].start.0 + 100).unwrap();

    let wal = wal.truncate(records[35].start).unwrap();
    assert_eq!(wal.start_lsn(), Ok(Lsn(0)));
    for (n, record) in (0..).zip(&records).take(35).skip(12) {
        let read = wal.reader(record.start).unwrap().next().unwrap().unwrap();
        assert!(read.body == body(n, 100_000));
    }
    assert!(wal.reader(records[2].start).and_then(|mut reader| reader.next()).is_err());
}

fn first_bytes(wal: &Wal) -> Vec<u8> {
    let mut reader = wal.reader(wal.start_lsn().unwrap()).unwrap();
    reader.durable().map(|record| record.unwrap().body[0]).collect()
}

#[test]
fn the_log_is_truncated_wherever_no_block_has_to_be_split_and_keeps_no_copies() {
    for compress in [Compress::Off, Compress::On] {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options();
        options.log.compress = compress;
        let wal = Wal::open(dir.path(), &options).unwrap();

        let first = wal.append_durable([1; 10]).unwrap();
        let batch = wal.append_batch(&[[2; 9000], [3; 9000]]).unwrap();
        wal.wait_durable(batch).blocking().unwrap();
        let lone = wal.append_durable([4; 10]).unwrap();
        let unsynced = wal.append([5; 10]).unwrap();

        let wal = wal.truncate(unsynced.start).unwrap();
        assert_eq!(first_bytes(&wal), [1, 2, 3, 4]);
        let wal = wal.truncate(lone.end).unwrap();
        assert_eq!(first_bytes(&wal), [1, 2, 3, 4]);
        let wal = wal.truncate(lone.start).unwrap();
        assert_eq!(first_bytes(&wal), [1, 2, 3]);

        let between = wal.reader(batch.start).unwrap().next().unwrap().unwrap().end;
        for to in [batch.start.saturating_add(1), between, Lsn(batch.end.0 - 1)] {
            let nearest =
                Error::CannotTruncate { to, before: Some(batch.start), after: Some(batch.end) };
            assert_eq!(wal.truncate(to).unwrap_err(), nearest);
        }

        let wal = wal.truncate(batch.end).unwrap();
        assert_eq!(first_bytes(&wal), [1, 2, 3]);
        let wal = wal.truncate(first.end).unwrap();
        assert_eq!(first_bytes(&wal), [1]);
        let wal = wal.truncate(Lsn::ZERO).unwrap();
        assert!(first_bytes(&wal).is_empty());

        // The start of a recycled log works like LSN 0.
        while wal.durable() < Lsn(1 << 20).saturating_add(1) {
            put(&wal, &[6; 200_000]);
        }
        let start = wal.recycle_below(wal.durable()).unwrap();
        assert!(matches!(wal.truncate(Lsn(start.0 - 1)), Err(Error::Recycled { .. })));
        let wal = wal.truncate(start).unwrap();
        put(&wal, &[7]);
        drop(wal);

        assert_eq!(first_bytes(&Wal::open(dir.path(), &options).unwrap()), [7]);
        assert_eq!(std::fs::read_dir(dir.path().join("saved")).unwrap().count(), 0);
    }
}

#[test]
fn the_log_is_truncated_at_a_record_that_starts_at_the_commit_lsn() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let first = wal.append_durable([1; 10]).unwrap();
    let second = wal.append_durable([2; 10]).unwrap();

    wal.set_commit(first.end);
    let inside = first.start.saturating_add(1);
    let nearest = Error::CannotTruncate { to: inside, before: None, after: Some(first.end) };
    assert_eq!(wal.truncate(inside).unwrap_err(), nearest);
    assert!(matches!(wal.truncate(first.start), Err(Error::BelowCommit { .. })));

    wal.set_commit(second.start);
    put(&wal, b"carries the commit LSN");
    assert_eq!(first_bytes(&wal.truncate(second.start).unwrap()), [1]);
}

#[test]
fn committed_records_are_never_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let boundaries: Vec<_> = (0..5)
        .map(|n| {
            put(&wal, &body(n, 10));
            wal.durable()
        })
        .collect();

    let commit = boundaries[2];
    wal.set_commit(commit);
    let refused = |to| Error::BelowCommit { to, commit };
    assert_eq!(wal.truncate(boundaries[1]).unwrap_err(), refused(boundaries[1]));

    put(&wal, b"carries the commit LSN");
    drop(wal);
    let wal = Wal::open(dir.path(), &options()).unwrap();
    assert_eq!(wal.truncate(boundaries[1]).unwrap_err(), refused(boundaries[1]));

    let truncated = wal.truncate(commit).unwrap();
    assert_eq!(truncated.recovered().end, commit);
}

#[test]
fn dropped_wait_does_not_disturb_others() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    for n in 0..100 {
        let at = wal.append(body(n, 64)).unwrap();
        drop(wal.wait_durable(at.end));
        assert!(block_on(wal.wait_durable(at.end)).unwrap() >= at.end);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// All producers see one order, whatever they append and whether they wait or not. Each
    /// producer's records keep their own order in it, and every record is there once.
    #[test]
    fn many_producers_make_one_order(
        producers in prop::collection::vec(
            prop::collection::vec((1_usize..4, 8_usize..3000, any::<bool>()), 1..40), 1..8),
        target in 200_u32..60_000,
        in_flight in 1_usize..5,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options_without_memory_tail();
        options.log.target_block_bytes = target;
        options.disk.in_flight = Some(in_flight);
        let wal = Wal::open(dir.path(), &options).unwrap();
        let appended: Vec<(LsnRange, Vec<Vec<u8>>)> = thread::scope(|scope| {
            let threads: Vec<_> = producers.iter().enumerate().map(|(who, plan)| {
                let wal = &wal;
                scope.spawn(move || {
                    let mut mine = Vec::new();
                    for (n, (records, len, waits)) in plan.iter().enumerate() {
                        let batch: Vec<_> = (0..*records)
                            .map(|part| body((who * 1_000_000 + n * 10 + part) as u64, *len))
                            .collect();
                        let at = wal.append_batch(&batch).unwrap();
                        if *waits {
                            wal.wait_durable(at.end).blocking().unwrap();
                        }
                        mine.push((at, batch));
                    }
                    assert!(mine.is_sorted_by_key(|(at, _)| at.start));
                    mine
                })
            }).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        let expected: BTreeMap<Lsn, (Lsn, Vec<Vec<u8>>)> =
            appended.into_iter().map(|(at, batch)| (at.start, (at.end, batch))).collect();
        prop_assert_eq!(expected.len(), producers.iter().map(Vec::len).sum::<usize>());
        wal.close().unwrap();

        let wal = Wal::open(dir.path(), &options).unwrap();
        let mut reader = wal.reader(Lsn(0)).unwrap();
        for (start, (end, batch)) in &expected {
            let mut at = *start;
            for body in batch {
                let record = reader.next().unwrap().unwrap();
                prop_assert_eq!(record.lsn, at);
                prop_assert!(record.body == *body);
                at = record.end;
            }
            prop_assert_eq!(at, *end);
        }
        prop_assert_eq!(reader.next().unwrap(), None);
    }
}

#[test]
fn a_reader_iterates_up_to_the_durable_end_and_goes_on_later() {
    let dir = tempfile::tempdir().unwrap();
    let options = WalOptions::default().with_create(true);
    let wal = Wal::open(dir.path().join("log"), &options).unwrap();

    let mut reader = wal.reader(wal.start_lsn().unwrap()).unwrap();
    for words in [&["one", "two"][..], &["three"]] {
        for word in words {
            wal.append_durable(word).unwrap();
        }
        let read = reader.durable().map(|record| record.unwrap().body);
        assert!(read.eq(words.iter().map(|word| word.as_bytes())));
    }
    wal.close().unwrap();
}

#[test]
fn a_read_only_log_shows_the_records_of_its_owner_and_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    wal.append_durable("one").unwrap();

    let second = wal.append_durable("two").unwrap();
    let bodies = |from| {
        let mut log = Wal::read_only(dir.path()).unwrap();
        log.records(from).unwrap().map(|record| record.unwrap().body).collect::<Vec<_>>()
    };
    assert_eq!(bodies(Lsn::ZERO), ["one", "two"]);

    wal.append_durable("three").unwrap();
    wal.close().unwrap();
    let files = || {
        let paths = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), std::fs::read(path).ok())).collect::<BTreeMap<_, _>>()
    };
    let before = files();

    assert_eq!(bodies(second.start), ["two", "three"]);
    let mut log = Wal::read_only(dir.path()).unwrap();
    let mut salvaged = 0;
    assert!(log.verify().unwrap().clean);
    assert!(log.salvage(|_| salvaged += 1).unwrap().is_complete());
    assert_eq!(salvaged, 3);
    assert!(files() == before);
}

#[test]
fn a_read_only_log_that_is_kept_sees_a_truncation_by_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let kept = wal.append_durable("kept").unwrap();
    wal.append_durable("truncated").unwrap();

    // Each of these has read the segment that the truncation replaces.
    let [mut reading, mut verifying, mut salvaging] = [(); 3].map(|()| {
        let mut log = Wal::read_only(dir.path()).unwrap();
        assert_eq!(log.records(Lsn::ZERO).unwrap().count(), 2);
        log
    });

    let wal = wal.truncate(kept.end).unwrap();
    wal.append_durable("new").unwrap();
    wal.append_durable("newer").unwrap();

    let read = reading.records(Lsn::ZERO).unwrap().map(|record| record.unwrap().body);
    assert_eq!(read.collect::<Vec<_>>(), ["kept", "new", "newer"]);
    assert_eq!(verifying.verify().unwrap().end, wal.durable());

    let mut salvaged = Vec::new();
    salvaging.salvage(|record| salvaged.push(record.body)).unwrap();
    assert_eq!(salvaged, ["kept", "new", "newer"]);
}

/// An export once returned 2 of 200 records, and looked complete.
#[test]
fn a_read_only_log_reports_that_recycling_has_overtaken_it() {
    // Without spare segments the old files are deleted, and with them they are overwritten.
    for spare_segments in [0, 8] {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options();
        options.log.spare_segments = spare_segments;
        let wal = Wal::open(dir.path(), &options).unwrap();
        let fill = || {
            for n in 0..30 {
                put(&wal, &record(n, 100_000));
            }
        };
        let overtake = || {
            fill();
            wal.recycle_below(wal.durable()).unwrap();
            fill();
            fill();
        };
        fill();

        let mut log = Wal::read_only(dir.path()).unwrap();
        let mut records = log.records(Lsn::ZERO).unwrap();
        records.next().unwrap().unwrap();
        overtake();
        let last = records.last().unwrap().map(|record| record.lsn);
        assert!(matches!(last, Err(Error::Recycled { .. })), "{last:?}");

        let mut overtake = Some(overtake);
        let salvaged = log.salvage(|_| overtake.take().map_or((), |overtake| overtake()));
        assert!(matches!(salvaged, Err(Error::Recycled { .. })), "{salvaged:?}");
    }
}

/// 250 records of 100 bytes once kept 500 MB of the log's buffers alive.
#[test]
fn a_record_from_a_reader_shares_no_memory_with_the_log() {
    for options in [options(), options_without_memory_tail()] {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(dir.path(), &options).unwrap();
        for n in 0..12 {
            let batch = [record(n, 100), record(n, 100_000)];
            wal.wait_durable(wal.append_batch(&batch).unwrap()).blocking().unwrap();
        }

        let mut log = Wal::read_only(dir.path()).unwrap();
        let mut kept = Vec::new();
        kept.extend(wal.reader(Lsn::ZERO).unwrap().durable().map(Result::unwrap));
        kept.extend(log.records(Lsn::ZERO).unwrap().map(Result::unwrap));
        log.salvage(|record| kept.push(record)).unwrap();
        assert_eq!(kept.len(), 3 * 24);

        for record in kept {
            let bytes = record.body.len();
            let capacity = record.body.try_into_mut().ok().map(|body| body.capacity());
            assert_eq!(capacity, Some(bytes));
        }
    }
}
