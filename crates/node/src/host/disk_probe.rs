//! The disk probe, which periodically checks that a replica's data, log and store directories
//! accept writes.
//!
//! The probe reports the time since it last wrote and synced a page in *all* directories. It runs
//! on its own thread, so a write that fails or hangs only makes that time grow. The cluster's
//! failure detector, or the node itself in a group, decides how long is too long.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use outrigger_wal::internals::disk::Probe;
use outrigger_wal::{Micros, Shortage};
use parking_lot::Mutex;

use crate::error::Error;

/// How long the owner waits for the probe that is under way. The disk may hang.
const EXIT_WAIT: Duration = Duration::from_secs(2);

/// The thread that probes the disks. It exits when this is dropped, or once the write in which it
/// hangs returns.
#[derive(Debug)]
pub(crate) struct DiskProbe {
    age: ProbeAge,
    running: Option<mpsc::Sender<()>>,
    /// Closes when the thread exits.
    exited: Mutex<mpsc::Receiver<()>>,
}

impl Drop for DiskProbe {
    /// The first probe creates files, which must not appear once the directory has been given up.
    fn drop(&mut self) {
        self.running = None;
        self.exited.get_mut().recv_timeout(EXIT_WAIT).ok();
    }
}

/// The time since all directories last accepted a write.
#[derive(Clone, Debug)]
pub struct ProbeAge {
    started: Instant,
    interval: Duration,
    /// In microseconds since `started`.
    last_success: Arc<AtomicU64>,
    has_failed: Arc<AtomicBool>,
}

impl DiskProbe {
    /// Starts to probe these directories, with `interval` between two probes.
    pub(crate) fn start(dirs: Vec<PathBuf>, interval: Duration) -> Result<Self, Error> {
        let age = ProbeAge {
            started: Instant::now(),
            interval,
            last_success: Arc::new(AtomicU64::new(0)),
            has_failed: Arc::default(),
        };

        let (running, owner) = mpsc::channel();
        let (alive, exited) = mpsc::channel();
        let thread_age = age.clone();
        let mut prober = DirectoryProber { dirs, probes: Vec::new(), failing: false };
        crate::process::spawn_thread("disk-probe", move || {
            let _alive = alive;
            loop {
                let has_succeeded = prober.probe();
                if has_succeeded {
                    thread_age.record_success();
                }
                thread_age.has_failed.store(!has_succeeded, Ordering::Relaxed);

                // Nothing is ever sent: the channel closes when the owner is dropped.
                if owner.recv_timeout(interval) != Err(mpsc::RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(Self { age, running: Some(running), exited: Mutex::new(exited) })
    }

    /// Returns the age of the last success, which stays up to date.
    pub(crate) fn age(&self) -> ProbeAge {
        self.age.clone()
    }
}

impl ProbeAge {
    /// Returns for how long the next success is overdue.
    pub fn delay(&self) -> Duration {
        self.since_success().saturating_sub(self.interval)
    }

    /// Returns whether the last probe ended with an error. One that only hangs has not failed.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    fn now(&self) -> Micros {
        Micros::from_elapsed(self.started.elapsed())
    }

    fn record_success(&self) {
        self.last_success.store(self.now().0, Ordering::Relaxed);
    }

    /// Returns the time since the last success, or since the start if there has been none.
    fn since_success(&self) -> Duration {
        let last = Micros(self.last_success.load(Ordering::Relaxed));
        self.now().since(last)
    }
}

struct DirectoryProber {
    dirs: Vec<PathBuf>,
    /// The probes that could be opened, in the order of `dirs`.
    probes: Vec<Probe>,
    failing: bool,
}

impl DirectoryProber {
    fn probe(&mut self) -> bool {
        match self.write() {
            Ok(()) => {
                if self.failing {
                    self.failing = false;
                    tracing::info!("the disk accepts writes again");
                }
                true
            }
            Err((dir, cause)) => {
                if !self.failing {
                    self.failing = true;
                    tracing::error!(
                        dir = %dir.display(), %cause,
                        "the disk does not accept writes; the replica may be replaced, so check \
                         the disk and its free space"
                    );
                }
                false
            }
        }
    }

    fn write(&mut self) -> Result<(), (PathBuf, std::io::Error)> {
        for (index, dir) in self.dirs.iter().enumerate() {
            let written = match self.probes.get_mut(index) {
                Some(probe) => probe.write(),
                None => open(dir).map(|probe| self.probes.push(probe)),
            };

            if let Err(cause) = written {
                return match Shortage::of(&cause) {
                    // The process lacks descriptors or memory, which says nothing about the disk.
                    Some(shortage) if shortage != Shortage::DiskSpace => Ok(()),
                    _ => Err((dir.clone(), cause)),
                };
            }
        }
        Ok(())
    }
}

fn open(dir: &Path) -> std::io::Result<Probe> {
    let probe = Probe::open(dir)?;
    if !probe.is_direct() {
        let dir = dir.display();
        tracing::warn!(%dir, "this file system does not support O_DIRECT; the disk is probed \
                              with synced writes");
    }
    Ok(probe)
}

#[cfg(test)]
mod tests {
    use outrigger_testkit::eventually;

    use super::*;
    use outrigger_wal::internals::disk::PROBE_NAME;

    fn prober(dirs: &[&Path]) -> DirectoryProber {
        let dirs = dirs.iter().map(|dir| (*dir).to_owned()).collect();
        DirectoryProber { dirs, probes: Vec::new(), failing: false }
    }

    #[test]
    fn a_probe_succeeds_only_if_both_directories_accept_writes() {
        let home = tempfile::tempdir().unwrap();
        let log = home.path().join("wal");
        let mut prober = prober(&[home.path(), &log]);
        assert!(!prober.probe(), "there is no log directory");

        std::fs::create_dir(&log).unwrap();
        assert!(prober.probe());
        for dir in [home.path(), &log] {
            assert!(dir.join(PROBE_NAME).exists());
        }
    }

    #[test]
    fn a_probe_has_failed_from_an_error_until_its_next_success() {
        let home = tempfile::tempdir().unwrap();
        let log = home.path().join("wal");
        let probe = DiskProbe::start(vec![log.clone()], Duration::from_millis(1)).unwrap();
        eventually("the probe reports the error", || probe.age().has_failed());

        std::fs::create_dir(&log).unwrap();
        eventually("the probe succeeds", || !probe.age().has_failed());
    }

    #[test]
    fn the_age_grows_until_a_write_succeeds() {
        let started = Instant::now().checked_sub(Duration::from_secs(5)).unwrap();
        let age = ProbeAge {
            started,
            interval: Duration::ZERO,
            last_success: Arc::new(AtomicU64::new(0)),
            has_failed: Arc::default(),
        };
        assert!(age.since_success() >= Duration::from_secs(5));

        age.record_success();
        assert!(age.since_success() < Duration::from_secs(5));
    }

    #[test]
    fn no_file_appears_after_a_probe_that_has_only_just_begun_is_dropped() {
        let home = tempfile::tempdir().unwrap();
        let dirs = Vec::from_iter((0..3).map(|number| home.path().join(number.to_string())));
        dirs.iter().for_each(|dir| std::fs::create_dir(dir).unwrap());

        let probe = DiskProbe::start(dirs.clone(), Duration::from_secs(60)).unwrap();
        let began = Instant::now();
        drop(probe);

        let are_all_created = dirs.iter().all(|dir| dir.join(PROBE_NAME).exists());
        assert!(are_all_created || began.elapsed() >= EXIT_WAIT);
    }

    #[test]
    fn the_thread_stops_with_its_owner() {
        let home = tempfile::tempdir().unwrap();
        let interval = Duration::from_millis(1);
        let probe = DiskProbe::start(vec![home.path().to_owned()], interval).unwrap();
        let age = probe.age();
        let path = home.path().join(PROBE_NAME);
        eventually("the probe is written three times", || {
            std::fs::read(&path).is_ok_and(|page| page.first() >= Some(&3))
        });

        drop(probe);

        // The thread held the only other reference.
        eventually("the thread exits", || Arc::strong_count(&age.last_success) == 1);
    }
}
