//! Raw device: writes and syncs in a loop, without our code.
//!
//! The file is like a log segment: completely allocated, and written once. The best method differs
//! by device and file system; a log is compared with the best one.

mod device;
mod ring;

use std::fs::{File, OpenOptions};
use std::io::IoSlice;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_server::Error;
use rustix::fs::OFlags;
use rustix::io::{ReadWriteFlags, pwritev2};

use super::latency::Measurement;

pub(super) use device::{Device, MAX_WRITE_BYTES, RunLimit, WriteMethod, WritePattern};

/// As large as a log segment.
const FILE_BYTES: u64 = 64 << 20;
const PAGE_BYTES: usize = 4096;

/// How a loop writes and syncs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum LoopMethod {
    /// `pwrite`, then `fdatasync`.
    Fdatasync,
    /// `pwritev2` with `RWF_DSYNC`.
    Dsync,
    /// `pwrite` of whole pages, with `O_DIRECT` and `O_DSYNC`.
    Direct,
}

impl LoopMethod {
    pub(super) const ALL: [Self; 3] = [Self::Fdatasync, Self::Dsync, Self::Direct];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Fdatasync => "pwrite_fdatasync",
            Self::Dsync => "pwritev2_dsync",
            Self::Direct => "direct_dsync",
        }
    }
}

#[derive(Debug)]
pub(super) struct WriteLoop {
    method: LoopMethod,
    file: File,
    /// Contains `bytes` page-aligned bytes, from `aligned` on.
    buffer: Vec<u8>,
    aligned: usize,
    bytes: usize,
    offset: u64,
}

impl WriteLoop {
    /// Creates a loop with a file of its own; `None` if the file system does not support the
    /// method.
    pub(super) fn new(
        dir: &Path,
        name: &str,
        method: LoopMethod,
        record_bytes: usize,
    ) -> Result<Option<Self>, Error> {
        let path = dir.join(name);
        create_zeroed(&path)?;
        let mut options = OpenOptions::new();
        options.write(true);
        let mut bytes = record_bytes.max(1);
        if method == LoopMethod::Direct {
            options.custom_flags((OFlags::DIRECT | OFlags::DSYNC).bits().cast_signed());
            bytes = bytes.next_multiple_of(PAGE_BYTES);
        }
        let file = match options.open(&path) {
            Ok(file) => file,
            Err(_) if method == LoopMethod::Direct => return Ok(None),
            Err(cause) => return Err(Error::file("cannot be opened", &path, cause)),
        };
        let buffer = vec![b'r'; bytes + PAGE_BYTES];
        let aligned = buffer.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
        let mut write_loop = Self { method, file, buffer, aligned, bytes, offset: 0 };
        match write_loop.write() {
            Ok(()) => Ok(Some(write_loop)),
            Err(_) if method != LoopMethod::Fdatasync => Ok(None),
            Err(cause) => Err(Error::file("cannot be written", &path, cause)),
        }
    }

    /// Writes one record durably.
    fn write(&mut self) -> std::io::Result<()> {
        if self.offset + self.bytes as u64 > FILE_BYTES {
            self.offset = 0;
        }
        let record = self.buffer.get(self.aligned..).and_then(|rest| rest.get(..self.bytes));
        let record = record.unwrap_or_default();
        match self.method {
            LoopMethod::Fdatasync => {
                self.file.write_all_at(record, self.offset)?;
                self.file.sync_data()?;
            }
            LoopMethod::Direct => self.file.write_all_at(record, self.offset)?,
            LoopMethod::Dsync => {
                let parts = [IoSlice::new(record)];
                let written = pwritev2(&self.file, &parts, self.offset, ReadWriteFlags::DSYNC)?;
                if written != record.len() {
                    return Err(std::io::ErrorKind::WriteZero.into());
                }
            }
        }
        self.offset += self.bytes as u64;
        Ok(())
    }

    /// Writes for this long.
    pub(super) fn run(
        &mut self,
        time: Duration,
        measurement: &mut Measurement,
    ) -> Result<(), Error> {
        let began = Instant::now();
        while began.elapsed() < time {
            let at = Instant::now();
            self.write().map_err(failed)?;
            measurement.record(at.elapsed());
        }
        measurement.add_elapsed(began.elapsed());
        Ok(())
    }
}

fn failed(cause: std::io::Error) -> Error {
    Error::system("cannot write the raw file", cause, "check the disk")
}

fn create_zeroed(path: &Path) -> Result<(), Error> {
    let made = || -> std::io::Result<()> {
        let file = File::create(path)?;
        let zeros = vec![0; 1 << 20];
        for chunk in 0..FILE_BYTES / zeros.len() as u64 {
            file.write_all_at(&zeros, chunk * zeros.len() as u64)?;
        }
        file.sync_all()
    };
    made().map_err(|cause| Error::file("cannot be made", path, cause))
}

/// Two files that are written at the same time. Each step takes as long as the slower write, which
/// is the cost of a primary and a mirror on the same device.
#[derive(Debug)]
pub(super) struct TwoFileLoop {
    own_file: WriteLoop,
    start: Option<SyncSender<()>>,
    done: Receiver<std::io::Result<()>>,
    thread: Option<JoinHandle<()>>,
}

impl TwoFileLoop {
    pub(super) fn new(
        dir: &Path,
        method: LoopMethod,
        record_bytes: usize,
    ) -> Result<Option<Self>, Error> {
        let (one, other) = (
            WriteLoop::new(dir, "raw-one", method, record_bytes)?,
            WriteLoop::new(dir, "raw-other", method, record_bytes)?,
        );
        let (Some(own_file), Some(mut other_file)) = (one, other) else { return Ok(None) };
        let (start, started) = sync_channel(1);
        let (results, done) = sync_channel(1);
        let work = move || {
            while started.recv().is_ok() {
                if results.send(other_file.write()).is_err() {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("other file".to_owned()).spawn(work);
        let thread = thread.map_err(failed)?;
        Ok(Some(Self { own_file, start: Some(start), done, thread: Some(thread) }))
    }

    /// Writes for this long.
    pub(super) fn run(
        &mut self,
        time: Duration,
        measurement: &mut Measurement,
    ) -> Result<(), Error> {
        let began = Instant::now();
        while began.elapsed() < time {
            let at = Instant::now();
            let sent = self.start.as_ref().is_some_and(|start| start.send(()).is_ok());
            self.own_file.write().map_err(failed)?;
            let gone = || failed(std::io::Error::other("the other file's thread is gone"));
            if !sent {
                return Err(gone());
            }
            self.done.recv().map_err(|_| gone())?.map_err(failed)?;
            measurement.record(at.elapsed());
        }
        measurement.add_elapsed(began.elapsed());
        Ok(())
    }
}

impl Drop for TwoFileLoop {
    fn drop(&mut self) {
        self.start = None;
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}
