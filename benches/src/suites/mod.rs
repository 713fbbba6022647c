//! `outrigger-bench`: measures logs, replicas and clusters, together with what the bare machine
//! achieves in the same run.
//!
//! Our rounds alternate with those of the baselines, so that other activity of the machine affects
//! both. Ctrl-C ends a benchmark in order, and leaves nothing behind.

pub(crate) mod append;
#[cfg(feature = "cluster")]
mod bare_writer;
#[cfg(feature = "cluster")]
pub(crate) mod calm;
#[cfg(feature = "cluster")]
pub(crate) mod chaos;
#[cfg(feature = "cluster")]
mod cluster;
mod comparison;
mod concurrency;
mod counts;
mod cpu_time;
#[cfg(feature = "cluster")]
mod distance;
pub(crate) mod engine;
#[cfg(feature = "cluster")]
pub(crate) mod failover;
#[cfg(feature = "cluster")]
mod file_store;
#[cfg(feature = "cluster")]
pub(crate) mod group;
mod latency;
#[cfg(feature = "cluster")]
pub(crate) mod paths;
mod raw;
mod row;
#[cfg(feature = "cluster")]
pub(crate) mod rows;
#[cfg(feature = "cluster")]
pub(crate) mod scale;
pub(crate) mod stream;
#[cfg(feature = "cluster")]
mod tasks;
mod test_replica;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrigger_testkit::{Error, error_at};

use crate::output::print_error;
use crate::signals::{Interrupted, catch_stop};

/// How often a benchmark that waits for something checks for Ctrl-C.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Attempts to remove a directory in which files appear meanwhile.
const REMOVE_ATTEMPTS: u32 = 5;

/// Whether Ctrl-C was received. A thread of its own listens for it, because the callers of a
/// benchmark block.
#[derive(Clone, Debug)]
struct InterruptFlag(Arc<AtomicBool>);

impl InterruptFlag {
    fn new() -> Result<Self, Error> {
        let wait_for_stop = catch_stop()?;
        let interrupted = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&interrupted);
        let listen = move || {
            wait_for_stop();
            flag.store(true, Ordering::SeqCst);
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(listen)?;
        Ok(Self(interrupted))
    }

    /// Fails if Ctrl-C was received.
    fn check(&self) -> Result<(), Error> {
        if self.0.load(Ordering::SeqCst) { Err(Interrupted.into()) } else { Ok(()) }
    }

    /// Does the work, but drops it and fails as soon as Ctrl-C is received.
    #[cfg(feature = "cluster")]
    async fn run_until_interrupted<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let interruption = async {
            loop {
                if let Err(interrupted) = self.check() {
                    return interrupted;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        tokio::select! {
            done = work => done,
            interrupted = interruption => Err(interrupted),
        }
    }
}

/// Returns three addresses of this process alone, from this port on.
fn addresses(first_port: u16) -> Vec<String> {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    (first_port..first_port + 3).map(|port| format!("127.79.{high}.{low}:{port}")).collect()
}

fn load_average() -> String {
    std::fs::read_to_string("/proc/loadavg").unwrap_or_default().trim().to_owned()
}

/// Returns the directory of this run in `dir`, which is created if necessary. The path is absolute
/// and canonical, as configuration files need it.
fn run_dir(dir: &Path) -> Result<PathBuf, Error> {
    let absolute = std::fs::create_dir_all(dir).and_then(|()| dir.canonicalize());
    let absolute = absolute.map_err(|cause| error_at(dir, cause))?;
    Ok(absolute.join(format!("outrigger-bench-{}", std::process::id())))
}

/// Directory that is removed when this is dropped.
#[derive(Debug)]
struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Creates the directory in `dir`, which is created if necessary.
    fn new(dir: &Path) -> Result<Self, Error> {
        let path = run_dir(dir)?;
        let created = std::fs::create_dir_all(&path);
        created.map_err(|cause| error_at(&path, cause))?;
        Ok(Self(path))
    }

    fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let mut removed = std::fs::remove_dir_all(&self.0);
        for _ in 1..REMOVE_ATTEMPTS {
            // A log that was not closed may have been creating its next file.
            match &removed {
                Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => {}
                _ => break,
            }
            removed = std::fs::remove_dir_all(&self.0);
        }

        if let Err(error) = removed {
            print_error(format_args!("{}: cannot be removed: {error}", self.0.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Component;

    use super::*;

    #[test]
    fn a_run_directory_has_an_absolute_path() {
        let home = tempfile::tempdir().unwrap();
        let roundabout = home.path().join("one").join("..").join("two");
        for named in [Path::new("."), roundabout.as_path()] {
            let found = run_dir(named).unwrap();
            assert!(found.is_absolute(), "{}", found.display());
            assert!(found.components().all(|part| part != Component::ParentDir));
        }
        assert!(home.path().join("two").is_dir());
    }
}
