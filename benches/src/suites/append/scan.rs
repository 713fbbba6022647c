//! Scan: reads every record of a log and verifies the checksums, compared with `read()` of the same
//! files.
//!
//! For an uncached scan, the files are removed from the page cache just before. The result says how
//! many bytes came from the device.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::Instant;

use outrigger_testkit::{Error, error_at};
use rustix::fs::{Advice, fadvise};

use super::fixture::{Fixture, fill};
use crate::suites::comparison::median;
use crate::suites::latency::as_f64;
use crate::suites::row::{Aim, Row};

/// Log that is read.
const LOG_BYTES: u64 = 512 << 20;
const READ_BYTES: usize = 1 << 20;

/// Measures a scan from the page cache. The files are read once before.
pub(super) fn cached(fixture: &Fixture) -> Result<Row, Error> {
    let scan = Scan::new(fixture)?;
    scan.read_files()?;
    let row = scan.measure(|_| Ok(()))?;
    Ok(row.with_aim("MB/s", Aim::AtLeast(5000.0)))
}

/// Measures a scan from the device.
pub(super) fn uncached(fixture: &Fixture) -> Result<Row, Error> {
    let scan = Scan::new(fixture)?;
    let read_before = device_bytes();
    let row = scan.measure(Scan::drop_page_cache)?;
    let read = device_bytes().saturating_sub(read_before);
    let wanted = LOG_BYTES * 2 * u64::from(fixture.rounds);
    let note = format!("{} of {} MiB came from the device", read >> 20, wanted >> 20);
    Ok(Row { note: Some(note), ..row }.with_aim("MB/s", Aim::RatioAtLeast(0.7)))
}

/// Part of the log, and its files.
struct Scan<'a> {
    fixture: &'a Fixture,
    files: Vec<PathBuf>,
}

impl<'a> Scan<'a> {
    /// Recycles the log, and appends [`LOG_BYTES`].
    fn new(fixture: &'a Fixture) -> Result<Self, Error> {
        let failed = |error| fixture.failed(error);
        fixture.wal.recycle_below(fixture.wal.durable()).map_err(failed)?;
        fill(&fixture.wal, LOG_BYTES).map_err(failed)?;

        let segment_bytes = super::fixture::wal_options().segment_bytes;
        let first = fixture.wal.start_lsn().map_err(failed)?.0 / segment_bytes;
        let last = fixture.wal.durable().0.saturating_sub(1) / segment_bytes;
        let name = |number| fixture.log_dir().join(format!("{number:016x}.seg"));
        Ok(Self { fixture, files: (first..=last).map(name).collect() })
    }

    fn measure(&self, prepare: impl Fn(&Self) -> Result<(), Error>) -> Result<Row, Error> {
        let mut ours = Vec::new();
        let mut raw = Vec::new();
        for _ in 0..self.fixture.rounds {
            self.fixture.check()?;
            prepare(self)?;
            raw.push(rate(|| self.read_files())?);
            prepare(self)?;
            ours.push(rate(|| self.read_records())?);
        }

        Ok(Row {
            ratios: ours.iter().zip(&raw).map(|(ours, raw)| ours / raw).collect(),
            ours: median(ours),
            raw: Some(median(raw)),
            raw_method: Some(format!("read(), {} KiB at once", READ_BYTES / 1024)),
            ..Row::default()
        })
    }

    /// Returns the bytes of all records.
    fn read_records(&self) -> Result<u64, Error> {
        let wal = &self.fixture.wal;
        let read = || {
            let mut reader = wal.reader(wal.start_lsn()?)?;
            let mut bytes = 0;
            while let Some(record) = reader.next_ref()? {
                bytes += record.body.len() as u64;
            }
            Ok::<_, outrigger_wal::Error>(bytes)
        };
        read().map_err(|error| self.fixture.failed(error))
    }

    /// Returns the bytes of all files.
    fn read_files(&self) -> Result<u64, Error> {
        let mut buffer = vec![0; READ_BYTES];
        let mut bytes = 0;
        for path in &self.files {
            let failed = |cause| error_at(path, cause);
            let mut file = File::open(path).map_err(failed)?;
            loop {
                match file.read(&mut buffer).map_err(failed)? {
                    0 => break,
                    read => bytes += read as u64,
                }
            }
        }

        Ok(bytes)
    }

    /// Removes these files from the page cache, and no others: the machine may have other work.
    fn drop_page_cache(&self) -> Result<(), Error> {
        for path in &self.files {
            let failed = |cause| error_at(path, cause);
            let file = File::open(path).map_err(failed)?;
            fadvise(&file, 0, None, Advice::DontNeed).map_err(|error| failed(error.into()))?;
        }
        Ok(())
    }
}

/// Returns megabytes per second.
fn rate(read: impl FnOnce() -> Result<u64, Error>) -> Result<f64, Error> {
    let began = Instant::now();
    let bytes = read()?;
    Ok(as_f64(bytes) / 1e6 / began.elapsed().as_secs_f64())
}

/// Returns the bytes that this process has read from devices.
fn device_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("read_bytes:"));
    line.and_then(|bytes| bytes.trim().parse().ok()).unwrap_or(0)
}
