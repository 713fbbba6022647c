//! Benchmark that selects the fastest method for durable writes on a device.
//!
//! The selected method is known to work in the log's directory. If nothing can be measured, the
//! result is [`WriteMethod::BUFFERED`], which works everywhere. Each device is measured once per
//! process, in about 40 ms. On a slow or busy device, no new measurement starts after 100 ms.
//!
//! Every candidate does the same work through the [`Disk`] trait: small writes one at a time, then
//! larger writes with several in flight. The candidates alternate, and the best round of each one
//! counts. So a scheduling pause or a burst of other I/O spoils only one round of one candidate.
//! Time alone does not decide: the benchmark cannot show what a group commit gains from fewer and
//! larger writes.

use std::collections::BTreeMap;
use std::env;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::method::{Backend, WriteMethod};
use super::plain::{PlainDisk, PlainOptions};
use super::{Disk, DiskError, DiskExt, DiskOp, FileId, OpId};

/// Environment variable with the backend for all logs that set none: `plain` or `io_uring`.
pub const BACKEND_VARIABLE: &str = "OUTRIGGER_WAL_BACKEND";

/// Scratch files, one for each candidate. Recovery removes files with these names.
const SCRATCH_FILES: std::ops::Range<u32> = u32::MAX - 32..u32::MAX - 16;
const FILE_BYTES: u64 = 1 << 20;
/// Each round does both kinds of writes, so the latency of a lone caller weighs as much as
/// throughput.
const ROUNDS: u32 = 5;
const SMALL_WRITES: u64 = 4;
const LARGE_WRITES: u64 = 6;
const LARGE_BYTES: usize = 64 << 10;
const PAGE: usize = 4096;
/// Time after which no further round starts.
const MAX_BENCHMARK_TIME: Duration = Duration::from_millis(100);

/// Constraints on the write method; the benchmark decides what is `None`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct MethodConstraints {
    /// Backend that submits the writes. Default: `OUTRIGGER_WAL_BACKEND`, or else the fastest.
    pub backend: Option<Backend>,
    /// Whether writes bypass the page cache (`O_DIRECT`).
    pub direct: Option<bool>,
    /// Largest number of writes in flight, 1 to 16.
    pub in_flight: Option<usize>,
}

/// `OUTRIGGER_WAL_BACKEND` names no known backend. The text says which ones there are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnknownBackend(pub(crate) String);

impl MethodConstraints {
    /// Adds the backend from `OUTRIGGER_WAL_BACKEND` if none is set.
    ///
    /// # Errors
    /// [`UnknownBackend`] if the variable names no known backend.
    pub fn with_environment(mut self) -> Result<Self, UnknownBackend> {
        if self.backend.is_none() {
            let named = env::var(BACKEND_VARIABLE).ok().filter(|name| !name.is_empty());
            let backend = named.map(|name| name.parse()).transpose();
            self.backend = backend.map_err(UnknownBackend)?;
        }
        Ok(self)
    }

    pub(super) fn allows(self, method: &WriteMethod) -> bool {
        self.backend.is_none_or(|backend| backend == method.backend)
            && self.direct.is_none_or(|direct| direct == method.direct)
    }

    /// Returns the method if the constraints leave nothing to measure.
    pub(super) fn exact_method(self) -> Option<WriteMethod> {
        let backend = self.backend?;
        let direct = self.direct?;
        let in_flight = self.in_flight?;
        Some(WriteMethod { backend, direct, in_flight, ..WriteMethod::BUFFERED })
    }
}

/// Best time of each method on one device.
type Measurements = Vec<(WriteMethod, Duration)>;

/// Returns the fastest method for durable writes in `dir` that meets the constraints. `dir` must
/// exist.
#[must_use]
pub fn choose_method(dir: &Path, constraints: MethodConstraints) -> WriteMethod {
    if let Some(method) = constraints.exact_method() {
        return method;
    }

    let tried = measurements(dir);
    let best = tried.iter().filter(|(method, _)| constraints.allows(method)).copied().reduce(
        |best, (method, elapsed)| {
            let is_better =
                elapsed.saturating_mul(100) < best.1.saturating_mul(max_percent_of_best(&method));
            if is_better { (method, elapsed) } else { best }
        },
    );

    // Nothing of the requested kind could be measured: take the request as it is. The disk falls
    // back by itself if the method does not work.
    let (method, _) = best.unwrap_or((
        WriteMethod {
            backend: constraints.backend.unwrap_or(Backend::Plain),
            direct: constraints.direct.unwrap_or(false),
            ..WriteMethod::BUFFERED
        },
        Duration::ZERO,
    ));

    WriteMethod {
        in_flight: constraints.in_flight.unwrap_or(method.in_flight).clamp(1, 16),
        ..method
    }
}

/// Returns the times for the device of `dir`, measured once per process.
fn measurements(dir: &Path) -> Measurements {
    static DEVICES: OnceLock<Mutex<BTreeMap<u64, Measurements>>> = OnceLock::new();

    let Ok(device) = dir.metadata().map(|meta| meta.dev()) else { return Measurements::new() };

    // Held during the benchmark: two benchmarks at once would disturb each other.
    let mut devices = DEVICES.get_or_init(Mutex::default).lock();
    if let Some(tried) = devices.get(&device) {
        return tried.clone();
    }

    let tried = measure_methods(dir);
    for (method, elapsed) in &tried {
        tracing::debug!(%method, micros = elapsed.as_micros(), "measured a write method");
    }

    devices.insert(device, tried.clone());
    tried
}

/// Measures each candidate that works in `dir`, and keeps its best round.
fn measure_methods(dir: &Path) -> Measurements {
    let began = Instant::now();
    let is_over = || began.elapsed() >= MAX_BENCHMARK_TIME;
    let mut trials = Vec::new();
    let mut tried = Measurements::new();

    for (file, method) in SCRATCH_FILES.map(FileId::Prepared).zip(CANDIDATES) {
        if is_over() {
            break;
        }

        match Trial::start(dir, file, method) {
            Ok(Some((trial, elapsed))) => {
                trials.push(trial);
                tried.push((method, elapsed));
            }
            Ok(None) => {}
            Err(fault) => {
                tracing::debug!(%method, %fault, "write method not available here");
            }
        }
    }

    for _ in 1..ROUNDS {
        for (trial, (_, quickest)) in trials.iter_mut().zip(&mut tried) {
            if is_over() {
                return tried;
            }

            // The method worked before, so this is a fault of the disk, which the log will meet and
            // report itself.
            let Ok(elapsed) = trial.run_round() else { return tried };
            *quickest = elapsed.min(*quickest);
        }
    }

    tried
}

/// How much of the current best time a method may take to replace the current best, in percent.
const fn max_percent_of_best(method: &WriteMethod) -> u32 {
    match method {
        // Twice as many writes are half as large, and cost twice the processor time.
        WriteMethod { in_flight: 3.., .. } => 60,
        // The page cache copies each byte once more, and the kernel's writeback competes with the
        // log's writes.
        WriteMethod { direct: false, .. } => 65,
        _ => 80,
    }
}

/// Candidates, in the order of their results on real logs.
pub(super) const CANDIDATES: [WriteMethod; 6] = [
    WriteMethod::RING,
    WriteMethod::DIRECT,
    WriteMethod { in_flight: 4, ..WriteMethod::RING },
    WriteMethod { in_flight: 4, ..WriteMethod::DIRECT },
    WriteMethod::BUFFERED,
    WriteMethod { sync_mode: super::method::SyncMode::Fdatasync, ..WriteMethod::BUFFERED },
];

/// One method under test, with its own scratch file.
struct Trial {
    disk: PlainDisk,
    file: FileId,
    _scratch: ScratchFile,
}

impl Trial {
    /// Opens the file and runs the first round, so that even a slow device yields a time for the
    /// first candidates. Returns `None` if the method does not work in `dir`.
    fn start(
        dir: &Path,
        file: FileId,
        method: WriteMethod,
    ) -> Result<Option<(Self, Duration)>, DiskError> {
        let options = PlainOptions { method, threads: method.in_flight, ..PlainOptions::new(dir) };
        let mut disk = PlainDisk::open(options)?;
        if disk.method() != method {
            return Ok(None);
        }

        let scratch = ScratchFile(dir.join(file.name()));
        disk.blocking().run(DiskOp::Create(file))?;
        disk.blocking().run(DiskOp::Zero { file, at: 0, len: FILE_BYTES })?;
        disk.blocking().run(DiskOp::Sync(file))?;

        if method.direct && !disk.uses_direct_io(file) {
            return Ok(None);
        }

        let mut trial = Self { disk, file, _scratch: scratch };
        let elapsed = trial.run_round()?;
        Ok(Some((trial, elapsed)))
    }

    /// Runs one round of the benchmark and returns its duration.
    fn run_round(&mut self) -> Result<Duration, DiskError> {
        let began = Instant::now();
        let in_flight = self.disk.method().in_flight;
        self.write(SMALL_WRITES, PAGE, 1)?;
        self.write(LARGE_WRITES, LARGE_BYTES, in_flight)?;
        Ok(began.elapsed())
    }

    /// Writes `count` times `bytes` bytes durably, one after the other, with up to `in_flight`
    /// writes at once.
    fn write(&mut self, count: u64, bytes: usize, in_flight: usize) -> Result<(), DiskError> {
        const WAIT: crate::lsn::Micros = crate::lsn::Micros(1_000_000);

        let payload = aligned_bytes(bytes);
        let mut submitted = 0;
        let mut done = Vec::new();
        let mut finished = 0;

        while finished < count {
            while submitted < count && submitted - finished < in_flight as u64 {
                let at = submitted.saturating_mul(bytes as u64) % FILE_BYTES;
                let parts = vec![payload.clone()];
                self.disk.submit(
                    OpId(submitted),
                    DiskOp::Write { file: self.file, at, parts, dsync: true },
                );
                submitted += 1;
            }

            self.disk.reap(Some(WAIT), &mut done);
            for (_, result) in done.drain(..) {
                result?;
                finished += 1;
            }
        }

        Ok(())
    }
}

/// Returns `bytes` bytes that start at a page boundary in memory, as the log's blocks do.
fn aligned_bytes(bytes: usize) -> Bytes {
    let buffer = Bytes::from(vec![0x5a; bytes.saturating_add(PAGE)]);
    let skip = buffer.as_ptr().align_offset(PAGE).min(PAGE);
    buffer.slice(skip..skip.saturating_add(bytes))
}

/// Scratch file that is removed on drop.
struct ScratchFile(PathBuf);

impl Drop for ScratchFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(file = %self.0.display(), %error, "cannot remove a scratch file; the \
                next recovery removes it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_selected_method_meets_the_constraints_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        for backend in [Backend::Plain, Backend::IoUring] {
            let constraints =
                MethodConstraints { backend: Some(backend), ..MethodConstraints::default() };
            assert_eq!(choose_method(dir.path(), constraints).backend, backend);
        }

        let buffered = MethodConstraints { direct: Some(false), ..MethodConstraints::default() };
        assert_eq!(
            choose_method(dir.path(), buffered),
            WriteMethod {
                sync_mode: choose_method(dir.path(), buffered).sync_mode,
                ..WriteMethod::BUFFERED
            }
        );

        let two = MethodConstraints { in_flight: Some(3), ..MethodConstraints::default() };
        assert_eq!(choose_method(dir.path(), two).in_flight, 3);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn buffered_writes_are_selected_when_no_benchmark_is_possible() {
        let missing = Path::new("/no/such/directory");
        assert_eq!(choose_method(missing, MethodConstraints::default()), WriteMethod::BUFFERED);
    }
}
