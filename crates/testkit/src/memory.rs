//! Peak memory of processes, sampled. It counts anonymous and shared memory, but not page cache and
//! mapped files, which the system can reclaim.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Pid;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Peak of each process, by its kind and its id.
type Peaks = BTreeMap<(&'static str, i32), u64>;

/// Samples the memory of processes until it is dropped.
#[derive(Debug)]
pub struct MemorySampler {
    watched: Arc<Mutex<Peaks>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl MemorySampler {
    /// Starts a sampler that watches no process yet.
    pub fn start() -> Self {
        Self::with_interval(SAMPLE_INTERVAL)
    }

    /// Like [`Self::start`]. A shorter interval catches shorter peaks, but costs more.
    pub fn with_interval(interval: Duration) -> Self {
        let watched: Arc<Mutex<Peaks>> = Arc::default();
        let stop = Arc::new(AtomicBool::new(false));
        let sampled = Arc::clone(&watched);
        let stopping = Arc::clone(&stop);
        let sample = move || {
            while !stopping.load(Ordering::Relaxed) {
                for ((_, pid), peak) in sampled.lock().iter_mut() {
                    *peak = (*peak).max(resident_bytes(*pid).unwrap_or(0));
                }
                std::thread::sleep(interval);
            }
        };
        // Without a thread, the run goes on and no memory is sampled.
        let thread = std::thread::Builder::new().name("memory".to_owned()).spawn(sample).ok();
        Self { watched, stop, thread }
    }

    /// Starts to sample a process of this kind.
    pub fn watch(&self, name: &'static str, pid: Pid) {
        self.watched.lock().entry((name, pid.as_raw_pid())).or_default();
    }

    /// Returns the highest peak of each kind.
    pub fn peaks(&self) -> BTreeMap<&'static str, u64> {
        let mut peaks = BTreeMap::new();
        for ((name, _), peak) in self.watched.lock().iter() {
            let highest: &mut u64 = peaks.entry(*name).or_default();
            *highest = (*highest).max(*peak);
        }
        peaks
    }
}

impl Drop for MemorySampler {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported.
            drop(thread.join());
        }
    }
}

/// Returns the anonymous and shared memory of a process, in bytes.
fn resident_bytes(pid: i32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = |name: &str| -> u64 {
        status
            .lines()
            .find_map(|line| {
                line.strip_prefix(name)?.trim().strip_suffix(" kB")?.trim().parse().ok()
            })
            .unwrap_or(0)
    };
    Some((kib("RssAnon:").saturating_add(kib("RssShmem:"))).saturating_mul(1024))
}
