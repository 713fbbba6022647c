//! Cleans up the files of an interrupted rebuild after the old replica has been reopened.
//!
//! The files are kept at first, because the replica usually needs the rebuild again shortly, and
//! can then resume it. If the replica's log grows instead, the replica is following a primary or
//! has become one, so the files are deleted.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use outrigger_replica::Replica;
use outrigger_replica::internals::StagingDir;

use crate::error::Error;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The thread that deletes those files once the log grows. It stops when this is dropped.
pub(crate) struct SuspendedRebuild {
    running: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl SuspendedRebuild {
    /// Starts the thread, if `dir` has such files.
    pub(crate) fn watch(dir: &Path, replica: &Replica) -> Result<Option<Self>, Error> {
        if !StagingDir::is_suspended(dir) {
            return Ok(None);
        }

        let (running, owner) = mpsc::channel();
        let dir = dir.to_owned();
        let replica = replica.clone();
        let opened_at = replica.status().durable;
        let thread = crate::process::spawn_thread("rebuild-files", move || {
            while replica.status().durable <= opened_at {
                if owner.recv_timeout(CHECK_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }

            if let Err(error) = StagingDir::discard(&dir) {
                tracing::warn!(%error, "rebuilding/ is no longer needed, but cannot be removed");
            }
        })?;
        Ok(Some(Self { running: Some(running), thread: Some(thread) }))
    }
}

impl Drop for SuspendedRebuild {
    fn drop(&mut self) {
        // ORDER: the thread has exited before another rebuild can write to the directory.
        self.running = None;
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported.
            thread.join().ok();
        }
    }
}
