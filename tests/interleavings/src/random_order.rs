//! Tests with many threads in random order: `cargo test -p outrigger-interleavings --features
//! shuttle`.

use std::sync::Arc;

use crate::combining_lock::CombiningLock;
use crate::lsn::Lsn;
use crate::sync::{AtomicU64, Ordering, thread};
use crate::watermark::Watermark;
use shuttle::check_random;
use shuttle::future::block_on;

const RUNS: usize = 20_000;

#[test]
fn all_waiting_threads_and_tasks_wake() {
    check_random(
        || {
            let mark = Arc::new(Watermark::new(Lsn(0)));
            let threads: Vec<_> = (1..=8)
                .map(|n| {
                    let mark = Arc::clone(&mark);

                    // Some waiters share a word, some share a page, and some share neither.
                    let lsn = Lsn(n * 3000 + (n % 3) * 32 * 4096);
                    thread::spawn(move || {
                        let wait = mark.wait(lsn);
                        let reached = if n % 2 == 0 { wait.blocking() } else { block_on(wait) };
                        assert!(reached.unwrap() >= lsn);
                    })
                })
                .collect();

            for page in 1..=80 {
                mark.advance(Lsn(page * 4096));
            }
            threads.into_iter().for_each(|thread| thread.join().unwrap());
        },
        RUNS,
    );
}

#[test]
fn submitted_work_is_always_done_with_many_threads() {
    check_random(
        || {
            let submitted = Arc::new(AtomicU64::new(0));
            let lock = Arc::new(CombiningLock::new(0));
            let threads: Vec<_> = (0..6)
                .map(|_| {
                    let submitted = Arc::clone(&submitted);
                    let lock = Arc::clone(&lock);
                    thread::spawn(move || {
                        submitted.fetch_add(1, Ordering::Relaxed);
                        lock.drive(|done| *done = submitted.load(Ordering::Relaxed), |()| {});
                    })
                })
                .collect();
            threads.into_iter().for_each(|thread| thread.join().unwrap());
            assert_eq!(lock.visit(|done| *done).0, 6);
        },
        RUNS,
    );
}
