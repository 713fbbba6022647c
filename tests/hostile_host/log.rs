//! The standalone log in the hostile host: its writers, its reader, and the final check.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::thread::{self, Scope};
use std::time::Duration;

use outrigger::wal::{Lsn, MIN_SEGMENT_BYTES, Wal, WalOptions};
use outrigger_testkit::eventually;
use parking_lot::Mutex;

use super::host::Host;

const WRITERS: usize = 2;
/// The writer that blocks after each append. The other one waits in the library.
const BLOCKING_WRITER: u8 = 0;
/// Marks the records that only take space.
const FILLER: u8 = u8::MAX;
const PAUSE: Duration = Duration::from_millis(5);

pub(super) struct Log {
    wal: Wal,
    /// The number of durable records of each writer.
    acknowledged: [AtomicU64; WRITERS],
    read: Mutex<Read>,
}

/// How far the log has been read and checked.
#[derive(Default)]
struct Read {
    end: Lsn,
    records: [u64; WRITERS],
}

impl Log {
    pub(super) fn open(host: &Host) -> Self {
        Self { wal: open(host), acknowledged: Default::default(), read: Mutex::default() }
    }

    pub(super) fn start_load<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        goes_on: &'scope (impl Fn() -> bool + Sync),
    ) {
        for (writer, acknowledged) in (0..).zip(&self.acknowledged) {
            scope.spawn(move || {
                while goes_on() {
                    self.write(writer, acknowledged.load(Ordering::Relaxed));
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(PAUSE);
                }
            });
        }

        scope.spawn(move || {
            while goes_on() {
                let mut read = self.read.lock();
                if let Err(error) = read.catch_up(&self.wal) {
                    assert!(error.is_retryable(), "{error}");
                }
                self.wal.recycle_below(read.end).unwrap();
                drop(read);
                thread::sleep(PAUSE * 10);
            }
        });
    }

    /// Appends more than the segments hold that the log has prepared.
    pub(super) fn fill_segments(&self) {
        let record = vec![FILLER; 128 << 10];
        let end = self.wal.end().saturating_add(4 * MIN_SEGMENT_BYTES);
        while self.wal.append(&record).unwrap().end < end {}
    }

    pub(super) fn wait_for_progress(&self) {
        for acknowledged in &self.acknowledged {
            let before = acknowledged.load(Ordering::Relaxed);
            eventually("the log commits", || acknowledged.load(Ordering::Relaxed) > before + 1);
        }
    }

    /// Opens the log again, and returns the number of records, none of which is missing.
    pub(super) fn check(self, host: &Host) -> u64 {
        self.wal.close().unwrap();
        drop(self.wal);

        let mut read = self.read.into_inner();
        read.catch_up(&open(host)).unwrap();
        assert_eq!(read.records, self.acknowledged.map(AtomicU64::into_inner));
        read.records.iter().sum()
    }

    fn write(&self, writer: u8, number: u64) {
        let record = [&[writer][..], &number.to_le_bytes()].concat();
        if writer != BLOCKING_WRITER {
            self.wal.append_durable(record).unwrap();
            return;
        }

        // The thread starts the write, and then never calls the log again until it is durable.
        let end = self.wal.append(record).unwrap().end;
        drop(pin!(self.wal.wait_durable(end)).poll(&mut Context::from_waker(Waker::noop())));
        eventually("a write ends without its thread", || self.wal.durable() >= end);
    }
}

impl Read {
    fn catch_up(&mut self, wal: &Wal) -> Result<(), outrigger::wal::Error> {
        for record in wal.reader(self.end)?.durable() {
            let record = record?;
            if let [writer, number @ ..] = &record.body[..]
                && *writer != FILLER
            {
                let expected = &mut self.records[usize::from(*writer)];
                assert_eq!(u64::from_le_bytes(number.try_into().unwrap()), *expected);
                *expected += 1;
            }
            self.end = record.end;
        }
        Ok(())
    }
}

fn open(host: &Host) -> Wal {
    let options = WalOptions::default().with_create(true).with_segment_bytes(MIN_SEGMENT_BYTES);
    host.open_relative("log", |dir| Wal::open(dir, &options).unwrap())
}
