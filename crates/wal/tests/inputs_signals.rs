//! A log under a flood of signals, which interrupt system calls: no record is lost and no call
//! fails.
//!
//! Interrupted calls are only a part of the problem. While a signal is pending, the kernel cannot
//! start the worker that performs a ring write for a thread. After three attempts it returns the
//! write as cancelled. A log that took this for a disk error stopped working.
//!
//! The test needs a process of its own, because any thread of the process may receive the signal.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod inputs_support;

use std::ffi::c_int;
use std::sync::atomic::{AtomicU64, Ordering};

use inputs_support::{all, must_finish, options, put, record};
use outrigger_wal::Wal;

const SIGALRM: c_int = 14;

static SIGNALS: AtomicU64 = AtomicU64::new(0);

unsafe extern "C" {
    fn signal(signal: c_int, handler: extern "C" fn(c_int)) -> usize;
    fn siginterrupt(signal: c_int, interrupts: c_int) -> c_int;
    fn ualarm(first_micros: u32, then_micros: u32) -> u32;
}

extern "C" fn count_signal(_: c_int) {
    SIGNALS.fetch_add(1, Ordering::Relaxed);
}

#[test]
fn signals_during_writes_lose_no_record() {
    let dir = tempfile::tempdir().unwrap();

    // SAFETY: the handler only counts, which a signal handler may do. Interrupted calls are not
    // restarted automatically.
    let began = unsafe {
        signal(SIGALRM, count_signal);
        siginterrupt(SIGALRM, 1)
    };
    assert_eq!(began, 0);

    // SAFETY: the function takes only numbers. A signal comes every 15 microseconds. With one every
    // 200, only one run in many had a write that was cancelled.
    unsafe { ualarm(15, 15) };

    let path = dir.path().to_owned();
    must_finish("a log under signals", move || {
        let mut kept = 0;
        while kept < 3_000 || SIGNALS.load(Ordering::Relaxed) < 1_000 {
            let wal = Wal::open(&path, &options()).unwrap();
            assert_eq!(all(&wal).len() as u64, kept);
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        for n in 0..150 {
                            // Only a large write that no caller performs goes through the ring.
                            let bytes = if n % 15 == 0 { 70_000 } else { 2_000 };
                            put(&wal, &record(7, bytes));
                        }
                    });
                }
            });

            kept += 600;

            // The log ends cleanly every other time. Otherwise the next opening recovers it.
            if kept % 1_200 == 0 {
                wal.close().unwrap();
            }
        }
    });

    // SAFETY: as above; this stops the signals.
    unsafe { ualarm(0, 0) };
}
