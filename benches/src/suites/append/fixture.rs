//! Fixture of the append suite: a log whose segments were written before, and the raw device.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use outrigger_testkit::{Error, error_at};
use outrigger_wal::{Lsn, Wal, WalOptions};
use tokio::runtime::{Builder, Runtime};

use crate::suites::comparison::BaselineRunner;
use crate::suites::latency::Measurement;
use crate::suites::raw::{Device, RunLimit, WriteMethod, WritePattern};
use crate::suites::{InterruptFlag, ScratchDir};

/// Bytes of a bulk round.
pub(super) const BULK_BYTES: u64 = 1 << 30;
/// Bytes that are written through the log before anything is measured.
const WARM_BYTES: u64 = 512 << 20;
/// Log that stays between two rounds.
const RETAINED_BYTES: u64 = 256 << 20;
/// Bytes after which old segments are recycled during a bulk round.
const RECYCLE_BYTES: u64 = 32 << 20;
/// Size of the raw files: as much as the log keeps.
pub(super) const RAW_BYTES: u64 = RETAINED_BYTES;
/// Time limit for the creation of the next segment.
const MAX_WAIT: Duration = Duration::from_secs(60);
const PAGE_BYTES: usize = 4096;

pub(super) struct Fixture {
    interrupts: InterruptFlag,
    pub(super) device: Device,
    pub(super) wal: Wal,
    /// For asynchronous cases.
    pub(super) runtime: Runtime,
    pub(super) rounds: u32,
    /// Last, because its files must be closed before it is removed.
    scratch: ScratchDir,
}

impl Fixture {
    /// Creates the log and the device, and writes through both once.
    pub(super) fn new(dir: &Path, rounds: u32) -> Result<Self, Error> {
        let interrupts = InterruptFlag::new()?;
        let scratch = ScratchDir::new(dir)?;
        let device = Device::new(scratch.path(), RAW_BYTES)?;
        let directory = scratch.path().join("wal");
        let wal =
            Wal::open(&directory, &wal_options()).map_err(|error| error_at(&directory, error))?;
        let runtime = Builder::new_current_thread().build()?;
        let fixture = Self { interrupts, device, wal, runtime, rounds, scratch };
        fixture.fill(WARM_BYTES)?;
        fixture.recycle()?;
        Ok(fixture)
    }

    pub(super) fn log_dir(&self) -> PathBuf {
        self.case_dir("wal")
    }

    /// Adds the log's directory to its error.
    pub(super) fn failed(&self, error: outrigger_wal::Error) -> Error {
        error_at(&self.log_dir(), error)
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        self.interrupts.check()
    }

    /// Appends this many bytes in records of 1 KiB, and waits once. Old segments are recycled
    /// meanwhile, as in a program that takes checkpoints.
    pub(super) fn fill(&self, bytes: u64) -> Result<(), Error> {
        let record = [b'a'; 1024];
        for number in 0..bytes / 1024 {
            let _range = self.wal.append(record).map_err(|error| self.failed(error))?;
            if (number * 1024).is_multiple_of(RECYCLE_BYTES) {
                self.recycle()?;
            }
        }

        self.wal.wait_durable(self.wal.end()).blocking().map_err(|error| self.failed(error))?;
        Ok(())
    }

    /// Returns the directory for the files of a case.
    pub(super) fn case_dir(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    pub(super) fn remove_dir(&self, dir: &Path) -> Result<(), Error> {
        let cleared = std::fs::remove_dir_all(dir);
        cleared.map_err(|cause| error_at(dir, cause))
    }

    /// Recycles old segments, which the log overwrites next.
    pub(super) fn recycle(&self) -> Result<(), Error> {
        let keep_from = Lsn(self.wal.durable().0.saturating_sub(RETAINED_BYTES));
        self.wal.recycle_below(keep_from).map_err(|error| self.failed(error))?;
        Ok(())
    }

    /// Waits until the log has created its next segment, so that no case pays for the work of the
    /// last one.
    pub(super) fn wait_for_next_segment(&self) -> Result<(), Error> {
        let next = self.wal.end().0 / wal_options().segment_bytes + 1;
        wait_for_segment(&self.log_dir(), next)
    }

    /// Returns how the baseline can write this much: at once, or in as many writes as our log has
    /// in flight.
    pub(super) fn patterns(&self, bytes: usize) -> Vec<WritePattern> {
        let max_in_flight = self.writes_in_flight();
        let mut patterns =
            vec![WritePattern { write_bytes: round_up_to_pages(bytes), in_flight: 1 }];
        if max_in_flight > 1 && bytes > PAGE_BYTES {
            patterns.push(WritePattern {
                write_bytes: round_up_to_pages(bytes.div_ceil(max_in_flight)),
                in_flight: max_in_flight,
            });
        }
        patterns
    }

    /// Describes how the log writes.
    pub(super) fn method(&self) -> String {
        self.wal.write_method().to_string()
    }

    /// Returns how many writes our log has in flight at most.
    pub(super) fn writes_in_flight(&self) -> usize {
        self.wal.write_method().in_flight
    }

    pub(super) fn close(self) -> Result<(), Error> {
        self.wal.close().map_err(|error| self.failed(error))
    }
}

impl BaselineRunner for Fixture {
    fn rounds(&self) -> u32 {
        self.rounds
    }

    fn before_round(&self) -> Result<(), Error> {
        self.check()?;
        self.recycle()
    }

    fn run_baseline(
        &self,
        method: WriteMethod,
        pattern: WritePattern,
        limit: RunLimit,
    ) -> Result<Option<Measurement>, Error> {
        self.device.run(method, pattern, limit)
    }
}

pub(super) fn syncs(wal: &Wal) -> u64 {
    wal.writes().unwrap_or(0)
}

/// Returns the options of every log in the suite: the defaults.
pub(super) fn wal_options() -> WalOptions {
    WalOptions::default().with_create(true)
}

/// Waits until the log in this directory has created the segment with this number.
pub(super) fn wait_for_segment(directory: &Path, number: u64) -> Result<(), Error> {
    let path = directory.join(format!("{number:016x}.seg"));
    let began = Instant::now();
    while !path.exists() {
        if began.elapsed() > MAX_WAIT {
            return Err(error_at(&path, "was not created in time"));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Appends this many bytes in records of 1 KiB, and waits once.
pub(super) fn fill(wal: &Wal, bytes: u64) -> Result<(), outrigger_wal::Error> {
    let record = [b'a'; 1024];
    for _ in 0..bytes / 1024 {
        let _range = wal.append(record)?;
    }
    wal.wait_durable(wal.end()).blocking()?;
    Ok(())
}

const fn round_up_to_pages(bytes: usize) -> usize {
    bytes.next_multiple_of(PAGE_BYTES)
}
