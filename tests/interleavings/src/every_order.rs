//! Tests with few threads in every possible order, including the effects of weak memory.

use std::sync::Arc;

use crate::combining_lock::CombiningLock;
use crate::error::Error;
use crate::lsn::Lsn;
use crate::sync::{AtomicU64, Mutex, Ordering, thread};
use crate::watermark::Watermark;
use loom::future::block_on;
use loom::model;
use loom::model::Builder;

/// A thread that begins to wait while its LSN is reached is woken or does not sleep at all.
#[test]
#[ignore = "slow"]
fn a_waiting_thread_wakes_when_its_lsn_is_reached() {
    model(|| {
        let mark = Arc::new(Watermark::new(Lsn(0)));
        let waits = {
            let mark = Arc::clone(&mark);
            thread::spawn(move || mark.wait(Lsn(5)).blocking())
        };
        mark.advance(Lsn(5));
        assert_eq!(waits.join().unwrap().unwrap(), Lsn(5));
    });
}

#[test]
#[ignore = "slow"]
fn threads_that_share_a_word_are_both_woken() {
    let mut bounded = Builder::new();
    bounded.preemption_bound = Some(3);
    bounded.check(|| {
        let mark = Arc::new(Watermark::new(Lsn(0)));
        let threads = [5, 9].map(|lsn| {
            let mark = Arc::clone(&mark);
            thread::spawn(move || mark.wait(Lsn(lsn)).blocking().unwrap() >= Lsn(lsn))
        });
        mark.advance(Lsn(5));
        mark.advance(Lsn(9));
        assert!(threads.into_iter().all(|thread| thread.join().unwrap()));
    });
}

#[test]
#[ignore = "slow"]
fn a_waiting_task_wakes_when_its_lsn_is_reached() {
    model(|| {
        let mark = Arc::new(Watermark::new(Lsn(0)));
        let waits = {
            let mark = Arc::clone(&mark);
            thread::spawn(move || block_on(mark.wait(Lsn(5))))
        };
        mark.advance(Lsn(5));
        assert_eq!(waits.join().unwrap().unwrap(), Lsn(5));
    });
}

#[test]
#[ignore = "slow"]
fn waiters_get_the_error_when_the_log_fails() {
    model(|| {
        let mark = Arc::new(Watermark::new(Lsn(0)));
        let thread = {
            let mark = Arc::clone(&mark);
            thread::spawn(move || mark.wait(Lsn(5)).blocking())
        };
        mark.fail(Error::Closed);
        assert!(matches!(thread.join().unwrap(), Err(Error::Closed)));
        assert!(matches!(block_on(mark.wait(Lsn(5))), Err(Error::Closed)));
    });
}

/// When all threads have returned, all submitted work is done, whichever thread did it.
#[test]
#[ignore = "slow"]
fn submitted_work_is_always_done() {
    model(|| {
        let submitted = Arc::new(AtomicU64::new(0));
        let lock = Arc::new(CombiningLock::new(0));
        let drive = |lock: &CombiningLock<u64>, submitted: &AtomicU64| {
            submitted.fetch_add(1, Ordering::Relaxed);
            lock.drive(|done| *done = submitted.load(Ordering::Relaxed), |()| {});
        };
        let other = {
            let lock = Arc::clone(&lock);
            let submitted = Arc::clone(&submitted);
            thread::spawn(move || drive(&lock, &submitted))
        };

        drive(&lock, &submitted);
        other.join().unwrap();
        assert_eq!(lock.visit(|done| *done).0, 2);
    });
}

/// When several threads append and then wait, one of them is told to flush, and it also flushes for
/// the others. This is a small model of the log: it counts records and writes them when the lock is
/// free.
#[test]
#[ignore = "slow"]
fn one_appender_flushes_for_all_and_no_record_is_left() {
    #[derive(Default)]
    struct End {
        pending: u64,
        caller_must_flush: bool,
    }

    let append = |end: &Mutex<End>, lock: &CombiningLock<u64>| {
        end.lock().pending += 1;

        // Other threads can run here.
        let is_due = std::mem::take(&mut end.lock().caller_must_flush);
        if is_due {
            let take = |written: &mut u64| loop {
                let mut end = end.lock();
                let taken = std::mem::take(&mut end.pending);
                end.caller_must_flush = taken == 0;
                if end.caller_must_flush {
                    return;
                }
                *written += taken;
            };
            lock.drive(take, |()| {});
        }
    };

    model(move || {
        let end = Arc::new(Mutex::new(End { pending: 0, caller_must_flush: true }));
        let lock = Arc::new(CombiningLock::new(0));
        let other = {
            let lock = Arc::clone(&lock);
            let end = Arc::clone(&end);
            thread::spawn(move || append(&end, &lock))
        };

        append(&end, &lock);
        other.join().unwrap();
        assert_eq!(lock.visit(|written| *written).0, 2);
    });
}
