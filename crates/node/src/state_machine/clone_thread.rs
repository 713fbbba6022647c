//! The thread that creates, uses and drops all clones of an in-memory state.
//!
//! Jobs run one after the other, so at most one clone exists at a time. A lock would ensure that
//! too, but allocators cache freed memory per thread. Every thread that had ever cloned the state
//! would then hold on to a clone's worth of memory.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use outrigger_replica::StoreError;
use outrigger_replica::internals::catch_panic;
use outrigger_wal::DiskError;
use parking_lot::{Mutex, MutexGuard};

pub(super) struct CloneThread {
    /// `None` ends the thread.
    jobs: mpsc::Sender<Option<Box<dyn FnOnce() + Send>>>,
    unfinished: Arc<Mutex<usize>>,
    thread: Option<JoinHandle<()>>,
}

impl CloneThread {
    pub(super) fn start() -> Result<Self, StoreError> {
        let (jobs, queue) = mpsc::channel::<Option<Box<dyn FnOnce() + Send>>>();
        let work = move || {
            while let Ok(Some(job)) = queue.recv() {
                job();
            }
        };

        let thread = crate::process::spawn_thread("state-clone", work)
            .map_err(|_| DiskError::no_thread("state-clone"))?;
        Ok(Self { jobs, unfinished: Arc::default(), thread: Some(thread) })
    }

    pub(super) fn is_busy(&self) -> bool {
        *self.unfinished.lock() > 0
    }

    /// Runs a job after the earlier ones, and waits for it.
    pub(super) fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let outcome = self.queue(self.unfinished.lock(), job);
        outcome.wait()
    }

    /// Starts a job at once, or returns `None` if the thread has another one.
    pub(super) fn try_start<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Option<Outcome<T>> {
        let unfinished = self.unfinished.lock();
        if *unfinished > 0 {
            return None;
        }
        Some(self.queue(unfinished, job))
    }

    fn queue<T: Send + 'static>(
        &self,
        mut count: MutexGuard<'_, usize>,
        job: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Outcome<T> {
        let (finished, outcome) = mpsc::channel();
        let unfinished = Arc::clone(&self.unfinished);
        *count += 1;

        let job = move || {
            let result = catch_panic(job).unwrap_or_else(|panic| {
                Err(StoreError::other(format_args!("the state machine panicked: {panic}")))
            });

            // ORDER: whoever has waited for this job finds the thread idle.
            *unfinished.lock() -= 1;
            finished.send(result).ok();
        };

        // If the thread is gone, the job is dropped, which its outcome reports.
        self.jobs.send(Some(Box::new(job))).ok();
        Outcome(outcome)
    }
}

impl Drop for CloneThread {
    /// Waits for the last clone, so that it does not exist beside the state that is opened next.
    fn drop(&mut self) {
        self.jobs.send(None).ok();
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

/// The result of a job. The job runs even if this is dropped.
pub(super) struct Outcome<T>(mpsc::Receiver<Result<T, StoreError>>);

impl<T> Outcome<T> {
    pub(super) fn wait(self) -> Result<T, StoreError> {
        self.0
            .recv()
            .map_err(|_| StoreError::other("the thread that clones the state has exited"))?
    }
}
