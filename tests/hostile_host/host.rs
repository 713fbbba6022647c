//! What the embedder's process does to the library.

use std::ffi::c_int;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{env, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A low limit is reached sooner.
const MAX_DESCRIPTORS: u64 = 1_024;
/// Longer than the intervals of probes and reports, so that each of them meets the shortage.
const SHORTAGE: Duration = Duration::from_millis(700);
const SIGNAL_INTERVAL: Duration = Duration::from_millis(10);

static SIGNALS: AtomicU64 = AtomicU64::new(0);

pub(super) struct Host {
    dir: PathBuf,
}

impl Host {
    pub(super) fn new(dir: PathBuf) -> Self {
        // The other threads would keep a failed test running.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            std::process::exit(1);
        }));
        tracing_subscriber::fmt()
            .with_max_level(tracing_subscriber::filter::LevelFilter::WARN)
            .init();

        let limit = Rlimit { current: Some(MAX_DESCRIPTORS), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, limit).unwrap();
        Self { dir }
    }

    /// Calls `open` with a relative path, which means something else once this has returned.
    pub(super) fn open_relative<T>(&self, name: &str, open: impl FnOnce(&Path) -> T) -> T {
        env::set_current_dir(&self.dir).unwrap();
        let opened = open(Path::new(name));
        env::set_current_dir("/").unwrap();
        opened
    }

    /// Moves to a directory that no longer exists.
    pub(super) fn change_directory(&self, round: usize) {
        let dir = self.dir.join(format!("elsewhere-{round}"));
        fs::create_dir(&dir).unwrap();
        env::set_current_dir(&dir).unwrap();
        fs::remove_dir(&dir).unwrap();
    }
}

/// Takes every descriptor that is or becomes free, as a flood of connections does. `work` begins
/// during the shortage, and may have to wait for its end.
pub(super) fn without_descriptors(work: impl FnOnce()) {
    let original = File::open("/dev/null").unwrap();
    let take_all = || std::iter::from_fn(|| original.try_clone().ok());
    let mut taken = Vec::from_iter(take_all());
    let is_over = AtomicBool::new(false);

    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                taken.extend(take_all());
                thread::sleep(Duration::from_millis(1));
            }
            taken.clear();
        });
        scope.spawn(|| {
            thread::sleep(SHORTAGE);
            is_over.store(true, Ordering::Relaxed);
        });
        work();
    });
}

/// Interrupts the system calls of every thread, as a profiler does.
pub(super) fn send_signals(goes_on: &(impl Fn() -> bool + Sync)) {
    extern "C" fn count(_: c_int) {
        SIGNALS.fetch_add(1, Ordering::Relaxed);
    }

    // SAFETY: zeros are a valid `sigaction`, without `SA_RESTART`. The handler only counts, which a
    // signal handler may do.
    let installed = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = count as extern "C" fn(c_int) as usize;
        libc::sigaction(libc::SIGPROF, &action, std::ptr::null_mut())
    };
    assert_eq!(installed, 0);

    let mut threads: Vec<c_int> = Vec::new();
    while goes_on() {
        if let Ok(tasks) = fs::read_dir("/proc/self/task") {
            let names = tasks.flatten().map(|task| task.file_name());
            threads = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
        }

        for thread in &threads {
            // SAFETY: the call takes only numbers, and reaches only threads of this process.
            unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), *thread, libc::SIGPROF) };
        }
        thread::sleep(SIGNAL_INTERVAL);
    }
}

pub(super) fn signals() -> u64 {
    SIGNALS.load(Ordering::Relaxed)
}
