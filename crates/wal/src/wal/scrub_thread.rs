//! Thread that carries out the reads of a [`Scrub`].
//!
//! The reads bypass the page cache where the file system allows it. So they check the device, and
//! do not evict pages that other readers use. A read error becomes a corrupt range, and never fails
//! the log. The thread exits with its log.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{Mode, OFlags, open};

use super::driver::Shared;
use super::reader::read_at;
use crate::buffer_pool::BufferPool;
use crate::disk::{DiskError, FileId};
use crate::lsn::{LogId, Lsn, Micros};
use crate::platform::{is_direct_io_refused, platform};
use crate::scrub::{CorruptRange, Scrub, ScrubStep};

/// A running scrub.
#[derive(Debug, Default)]
pub(super) struct ScrubThread {
    shared: Arc<ScrubShared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug, Default)]
struct ScrubShared {
    corrupt_ranges: Mutex<Vec<CorruptRange>>,
    is_stopped: Mutex<bool>,
    stop: Condvar,
}

impl ScrubThread {
    /// Starts the thread. If that fails, a warning is logged and there is no scrub.
    pub(super) fn start(mut worker: ScrubWorker) -> Self {
        let shared = Arc::clone(&worker.shared);
        let started = thread::Builder::new().name("outrigger-scrub".to_owned()).spawn(move || {
            let began = Instant::now();
            let now = || Micros::from_elapsed(began.elapsed());
            while let Some(until) = worker.step(now()) {
                if worker.shared.wait_for_stop(until.since(now())) {
                    return;
                }
            }
        });
        if let Err(error) = &started {
            tracing::warn!(%error, "cannot start the scrub thread; old segments are not verified");
        }
        Self { shared, thread: Mutex::new(started.ok()) }
    }

    pub(super) fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        self.shared.corrupt_ranges.lock().clone()
    }

    /// Stops the thread and waits for its end, which takes one read at most. Does not wait when
    /// called on that thread.
    pub(super) fn stop(&self) {
        *self.shared.is_stopped.lock() = true;
        self.shared.stop.notify_all();
        let thread = self.thread.lock().take();

        // This may be the scrub thread: a query of the log can wake a task that closes it.
        if let Some(thread) = thread
            && thread.thread().id() != thread::current().id()
        {
            // The panic was already reported.
            drop(thread.join());
        }
    }
}

impl ScrubShared {
    /// Waits for this time. Returns whether the scrub was stopped.
    fn wait_for_stop(&self, time: Duration) -> bool {
        let mut is_stopped = self.is_stopped.lock();
        if !*is_stopped && !time.is_zero() {
            self.stop.wait_for(&mut is_stopped, time);
        }
        *is_stopped
    }
}

/// Carries out the steps of a [`Scrub`].
pub(super) struct ScrubWorker {
    scrub: Scrub,
    segment_bytes: u64,
    log: Weak<Shared>,
    dir: PathBuf,
    file: Option<(FileId, File)>,
    shared: Arc<ScrubShared>,
}

impl ScrubWorker {
    pub(super) fn new(
        log: &Arc<Shared>,
        dir: &Path,
        id: LogId,
        segment_bytes: u64,
        bytes_per_second: u64,
    ) -> Self {
        Self {
            scrub: Scrub::new(id, segment_bytes, bytes_per_second),
            segment_bytes,
            log: Arc::downgrade(log),
            dir: dir.to_owned(),
            file: None,
            shared: Arc::default(),
        }
    }

    /// Does the step that is due, and returns the time of the next one. Returns `None` if the log
    /// is closed.
    pub(super) fn step(&mut self, now: Micros) -> Option<Micros> {
        let (start, durable) = self.start_and_durable()?;
        let sealed = durable.0 - durable.0 % self.segment_bytes;
        let due = match self.scrub.next_step(now, &(start..Lsn(sealed))) {
            ScrubStep::Wait { until } => {
                // The segment may be deleted meanwhile, and its space is freed only with the last
                // open handle.
                self.file = None;
                until
            }
            ScrubStep::Read { file, at, len } => {
                let read = self.read(file, at, len);
                // ORDER: the log is queried after the read, so that a segment that was recycled
                // meanwhile is recognized.
                let (start, _) = self.start_and_durable()?;
                self.scrub.complete_read(now, start, read.as_ref());
                now
            }
        };

        let findings = self.scrub.corrupt_ranges();
        let mut published = self.shared.corrupt_ranges.lock();
        if *published != findings {
            *published = findings.to_vec();
        }
        Some(due)
    }

    /// Returns the start of the log, and the LSN up to which it is durable.
    fn start_and_durable(&self) -> Option<(Lsn, Lsn)> {
        let log = self.log.upgrade()?;
        log.with_core(|core| core.map(|core| (core.log.start(), core.log.durable())))
    }

    fn read(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        let read = self.try_read(file, at, len);
        read.map_err(|error| DiskError::of_open(Path::new(&file.name()), "read", &error))
    }

    fn try_read(&mut self, file: FileId, at: u64, len: u32) -> io::Result<Bytes> {
        let len = usize::try_from(len).map_err(io::Error::other)?;
        let mut buffer = BufferPool::default().acquire(len);
        buffer.resize(len, 0);

        let direct = platform().direct_io().unwrap_or(OFlags::empty());
        let filled = match self.read_into(&mut buffer, file, at, direct) {
            // This file system does not support reads past the page cache.
            Err(error) if is_direct_io_refused(&error) => {
                self.read_into(&mut buffer, file, at, OFlags::empty())?
            }
            read => read?,
        };

        buffer.truncate(filled);
        Ok(buffer.freeze())
    }

    /// Opens the file with `flags` unless it is open, and keeps it open if the read succeeds.
    fn read_into(
        &mut self,
        buffer: &mut [u8],
        file: FileId,
        at: u64,
        flags: OFlags,
    ) -> io::Result<usize> {
        let opened = match self.file.take() {
            Some((id, opened)) if id == file => opened,
            _ => open_for(&self.dir.join(file.name()), flags)?,
        };

        let filled = read_at(&opened, buffer, at)?;
        self.file = Some((file, opened));
        Ok(filled)
    }
}

fn open_for(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(open(path, flags, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use outrigger_testkit::eventually;

    use super::*;
    use crate::{Wal, WalOptions};

    const SEGMENT: u64 = 1 << 20;

    fn options(scrub_bytes_per_second: u64) -> WalOptions {
        let segment_bytes = SEGMENT;
        WalOptions { create: true, segment_bytes, scrub_bytes_per_second, ..WalOptions::default() }
    }

    fn put(wal: &Wal) {
        let at = wal.append_durable([7; 50_000]).unwrap();
        assert!(at.end <= wal.durable());
    }

    fn fill(wal: &Wal, to: u64) {
        while wal.durable() < Lsn(to) {
            put(wal);
        }
    }

    fn flip(dir: &Path, segment: u64, at: u64) {
        let path = dir.join(FileId::Segment(segment).name());
        let file = File::options().read(true).write(true).open(path).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 4], at).unwrap();
    }

    /// Lets more than an hour pass, which is one pass over everything.
    fn run_full_pass(worker: &mut ScrubWorker, now: &mut Micros, mut beside: impl FnMut()) {
        let end = now.plus(Duration::from_secs(3_700));
        while *now < end {
            *now =
                worker.step(*now).expect("the log is open").max(now.plus(Duration::from_micros(1)));
            beside();
        }
    }

    #[test]
    fn flipped_bit_in_a_sealed_segment_is_reported_until_it_is_recycled() {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(dir.path(), &options(0)).unwrap();
        let shared = &wal.handle.shared;
        let id = wal.id();
        let mut worker = ScrubWorker::new(shared, dir.path(), id, SEGMENT, 100 << 20);
        fill(&wal, 5 * SEGMENT / 2);
        let mut now = Micros(0);
        // Segments are written, filled and recycled during the pass.
        let mut steps = 0;
        run_full_pass(&mut worker, &mut now, || {
            steps += 1;
            if steps < 100 {
                put(&wal);
                wal.recycle_below(Lsn(wal.durable().0.saturating_sub(3 * SEGMENT))).unwrap();
            }
        });
        assert!(steps > 100);
        assert_eq!(worker.scrub.corrupt_ranges(), []);

        let bad = wal.start_lsn().unwrap().0 / SEGMENT + 1;
        flip(dir.path(), bad, 300_000);
        run_full_pass(&mut worker, &mut now, || ());
        let [found] = worker.scrub.corrupt_ranges() else {
            panic!("{:?}", worker.scrub.corrupt_ranges())
        };
        let at = Lsn(bad * SEGMENT + 300_000);
        assert_eq!(found.file, FileId::Segment(bad));
        assert!(found.from <= at && at < found.to && found.to.since(found.from) < 60_000);
        assert_eq!(*worker.shared.corrupt_ranges.lock(), worker.scrub.corrupt_ranges());
        // The log keeps working.
        fill(&wal, wal.durable().0 + 2 * SEGMENT);
        wal.recycle_below(wal.durable()).unwrap();
        worker.step(now).expect("the log is open");
        assert_eq!(worker.scrub.corrupt_ranges(), []);
        wal.close().unwrap();
        assert_eq!(worker.step(now), None);
    }

    #[test]
    fn open_log_scrubs_itself_and_can_be_closed_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(dir.path(), &options(0)).unwrap();
        fill(&wal, 5 * SEGMENT / 2);
        wal.close().unwrap();

        // The bit is in the padding after a block, which is not checked when the log is opened.
        flip(dir.path(), 0, 4095);
        let wal = Wal::open(dir.path(), &options(1 << 40)).unwrap();
        eventually("the scrub finds the flipped bit", || !wal.corrupt_ranges().is_empty());
        assert!(wal.corrupt_ranges().iter().all(|found| found.file == FileId::Segment(0)));

        wal.close().unwrap();

        // A scrub that would rest for hours is woken by the close.
        Wal::open(dir.path(), &options(1)).unwrap().close().unwrap();
    }
}
