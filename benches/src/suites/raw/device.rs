//! Raw device with several writes in flight, by every available method.
//!
//! Writes go to places that were written before, as in a recycled log segment, and follow one
//! another as in a log. Time or size limits a run, and all writes are finished when it returns.
//! [`super::ring`] makes the calls of io_uring.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use outrigger_testkit::{Error, error_at};
use rustix::fs::{Advice, OFlags, fadvise};
use rustix::io::{ReadWriteFlags, pwritev2};
use serde::{Deserialize, Serialize};

use super::huge_pages::HugePages;
use super::ring::Ring;
use crate::suites::latency::Measurement;

pub(crate) const MAX_WRITE_BYTES: usize = 1 << 20;

/// How writes are submitted and made durable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum WriteMethod {
    /// `pwrite`, then `fdatasync`, on threads.
    CachedFdatasync,
    /// `pwritev2` with `RWF_DSYNC`, on threads.
    CachedDsync,
    /// The same with `O_DIRECT`.
    DirectDsync,
    /// The same with `O_DIRECT`, and through io_uring.
    RingDsync,
    /// `pwrite`, and one `fdatasync` after all writes.
    CachedSyncedOnce,
    /// `O_DIRECT` and io_uring, and one `fdatasync` after all writes.
    RingSyncedOnce,
}

impl WriteMethod {
    /// Methods with which each write is durable when it completes.
    pub(crate) const EACH_DURABLE: [Self; 4] =
        [Self::CachedFdatasync, Self::CachedDsync, Self::DirectDsync, Self::RingDsync];
    pub(crate) const ALL: [Self; 6] = [
        Self::CachedFdatasync,
        Self::CachedDsync,
        Self::DirectDsync,
        Self::RingDsync,
        Self::CachedSyncedOnce,
        Self::RingSyncedOnce,
    ];

    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::CachedFdatasync => "buffered, fdatasync",
            Self::CachedDsync => "buffered, RWF_DSYNC",
            Self::DirectDsync => "O_DIRECT, RWF_DSYNC, threads",
            Self::RingDsync => "O_DIRECT, RWF_DSYNC, io_uring",
            Self::CachedSyncedOnce => "buffered, one fdatasync at the end",
            Self::RingSyncedOnce => "O_DIRECT, io_uring, one fdatasync at the end",
        }
    }

    const fn is_direct(self) -> bool {
        matches!(self, Self::DirectDsync | Self::RingDsync | Self::RingSyncedOnce)
    }
}

/// Size of writes, and how many are in flight at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct WritePattern {
    /// Whole pages, at most [`MAX_WRITE_BYTES`].
    pub(crate) write_bytes: usize,
    /// At least 1.
    pub(crate) in_flight: usize,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum RunLimit {
    Time(Duration),
    /// When this much is written.
    Bytes(u64),
}

/// Two files that were written once, one for buffered and one for direct writes, and the data that
/// is written to them.
#[derive(Debug)]
pub(crate) struct Device {
    cached: File,
    direct: Option<File>,
    file_bytes: u64,
    data: &'static [u8],
}

impl Device {
    /// Creates the files, each of this size.
    pub(crate) fn new(dir: &Path, file_bytes: u64) -> Result<Self, Error> {
        let data = test_data()?;
        let make = |name: &str, flags: OFlags| {
            let path = dir.join(name);
            let filled = fill(&path, file_bytes, data);
            filled.map_err(|cause| error_at(&path, cause))?;
            let mut options = OpenOptions::new();
            let options = options.read(true).write(true).custom_flags(flags.bits().cast_signed());
            Ok::<_, Error>(options.open(&path))
        };

        let cached = make("raw-cached", OFlags::empty())?.map_err(failed)?;

        // A file system without `O_DIRECT` refuses to open the file.
        let direct = make("raw-direct", OFlags::DIRECT)?.ok();
        Ok(Self { cached, direct, file_bytes, data })
    }

    /// Makes one durable write of whole pages, the `number`th of a log. Returns `false` if the
    /// system does not support the method.
    pub(crate) fn write_one(
        &self,
        method: WriteMethod,
        write_bytes: usize,
        number: u64,
    ) -> io::Result<bool> {
        let file = if method.is_direct() { self.direct.as_ref() } else { Some(&self.cached) };
        let Some(file) = file else { return Ok(false) };
        let data = self.data.get(..write_bytes).unwrap_or(self.data);
        self.write_at(file, number, data).map(|()| true)
    }

    /// Makes the `number`th durable write of a log, with direct I/O if the file system has that.
    pub(super) fn write_buffer(&self, number: u64, data: &[u8]) -> io::Result<()> {
        self.write_at(self.direct.as_ref().unwrap_or(&self.cached), number, data)
    }

    fn write_at(&self, file: &File, number: u64, data: &[u8]) -> io::Result<()> {
        let at = number % (self.file_bytes / MAX_WRITE_BYTES as u64) * MAX_WRITE_BYTES as u64;
        let written = pwritev2(file, &[IoSlice::new(data)], at, ReadWriteFlags::DSYNC)?;
        if written == data.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }

    /// Reads a file from the device, in chunks of [`MAX_WRITE_BYTES`]. Returns its size.
    pub(crate) fn read_uncached(
        &self,
        mut on_chunk: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<u64> {
        fadvise(&self.cached, 0, None, Advice::DontNeed)?;
        let mut buffer = vec![0; MAX_WRITE_BYTES];
        for at in (0..self.file_bytes).step_by(MAX_WRITE_BYTES) {
            self.cached.read_exact_at(&mut buffer, at)?;
            on_chunk(&buffer)?;
        }
        Ok(self.file_bytes)
    }

    /// Runs writes, and records the latency of each. Returns `None` if the system does not support
    /// the method.
    pub(crate) fn run(
        &self,
        method: WriteMethod,
        pattern: WritePattern,
        limit: RunLimit,
    ) -> Result<Option<Measurement>, Error> {
        let file = if method.is_direct() { self.direct.as_ref() } else { Some(&self.cached) };
        let Some(file) = file else { return Ok(None) };
        let Some(data) = self.data.get(..pattern.write_bytes) else { return Ok(None) };

        let offsets = WriteOffsets::new(self.file_bytes, pattern.write_bytes as u64, limit);
        let began = Instant::now();
        let latencies = match method {
            WriteMethod::RingDsync | WriteMethod::RingSyncedOnce => {
                let Ok(mut ring) = Ring::new(pattern.in_flight) else { return Ok(None) };
                let dsync = method == WriteMethod::RingDsync;
                ring.write(file, data, dsync, pattern.in_flight, || offsets.next())
                    .map_err(failed)?
            }
            _ => write_with_threads(method, file, data, pattern.in_flight, &offsets)
                .map_err(failed)?,
        };

        if matches!(method, WriteMethod::CachedSyncedOnce | WriteMethod::RingSyncedOnce) {
            file.sync_data().map_err(failed)?;
        }

        let mut measured = Measurement::new()?;
        measured.add_elapsed(began.elapsed());
        for latency in latencies {
            measured.record(latency);
        }
        Ok(Some(measured))
    }
}

/// Offsets of the next writes, shared by all threads.
#[derive(Debug)]
struct WriteOffsets {
    next: AtomicU64,
    in_file: u64,
    write_bytes: u64,
    end: Option<Instant>,
    writes: u64,
}

impl WriteOffsets {
    fn new(file_bytes: u64, write_bytes: u64, limit: RunLimit) -> Self {
        let (end, writes) = match limit {
            RunLimit::Time(time) => (Instant::now().checked_add(time), u64::MAX),
            RunLimit::Bytes(bytes) => (None, bytes / write_bytes.max(1)),
        };
        let in_file = (file_bytes / write_bytes.max(1)).max(1);
        Self { next: AtomicU64::new(0), in_file, write_bytes, end, writes }
    }

    /// Returns the next offset, or `None` when the run is over.
    fn next(&self) -> Option<u64> {
        if self.end.is_some_and(|end| Instant::now() >= end) {
            return None;
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        (number < self.writes).then_some(number % self.in_file * self.write_bytes)
    }
}

fn write_with_threads(
    method: WriteMethod,
    file: &File,
    data: &[u8],
    threads: usize,
    offsets: &WriteOffsets,
) -> io::Result<Vec<Duration>> {
    let write = || {
        let mut latencies = Vec::new();
        while let Some(offset) = offsets.next() {
            let began = Instant::now();
            match method {
                WriteMethod::CachedFdatasync => {
                    file.write_all_at(data, offset)?;
                    file.sync_data()?;
                }
                WriteMethod::CachedSyncedOnce => file.write_all_at(data, offset)?,
                _ => {
                    let written =
                        pwritev2(file, &[IoSlice::new(data)], offset, ReadWriteFlags::DSYNC)?;
                    if written != data.len() {
                        return Err(io::ErrorKind::WriteZero.into());
                    }
                }
            }

            latencies.push(began.elapsed());
        }

        Ok(latencies)
    };
    if threads <= 1 {
        return write();
    }

    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(write)).collect();
        let mut all = Vec::new();
        for thread in threads {
            let panicked = |_| io::Error::other("a writing thread panicked");
            all.append(&mut thread.join().map_err(panicked)??);
        }
        Ok(all)
    })
}

fn fill(path: &Path, file_bytes: u64, data: &[u8]) -> io::Result<()> {
    let file = File::create(path)?;
    for at in (0..file_bytes).step_by(data.len().max(1)) {
        file.write_all_at(data, at)?;
    }
    file.sync_all()
}

/// Returns page-aligned data that compresses badly. It is never freed, so that a write may outlive
/// its caller.
fn test_data() -> io::Result<&'static [u8]> {
    let data = Box::leak(Box::new(HugePages::new(MAX_WRITE_BYTES)?)).bytes();
    fastrand::Rng::with_seed(1).fill(data);
    Ok(data)
}

fn failed(cause: io::Error) -> Error {
    format!("cannot write the raw file: {cause}").into()
}
