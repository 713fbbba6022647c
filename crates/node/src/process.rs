//! Helpers that start threads and Tokio runtimes, draw random numbers, and convert a replica's
//! startup errors.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use outrigger_replica::ReplicaError;
use outrigger_wal::DiskError;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinError;

use crate::error::{Error, ErrorKind};

/// Interval at which [`release`] checks whether a store has no reader left.
pub(crate) const RELEASE_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Turns a replica's error into a command's, with advice where there is any.
pub fn replica_error(dir: &Path, error: ReplicaError) -> Error {
    let path = dir.to_owned();
    match error {
        ReplicaError::Exists { .. } => {
            Error::path(path, "already holds an instance", "choose another directory")
        }
        ReplicaError::Control { cause: outrigger_replica::ControlError::Missing, .. } => {
            Error::path(
                path,
                "holds no instance",
                "if its disk was lost, rebuild the instance instead of starting it empty",
            )
        }
        ReplicaError::Rebuilding { .. } => Error::path(
            path,
            "a rebuild of this replica was interrupted; a partly rebuilt replica cannot start",
            "run the rebuild again to finish it",
        ),
        // Its message names the directory already.
        error @ (ReplicaError::Locked(_) | ReplicaError::Volume(_)) => error.into(),
        error => Error::at(path, error),
    }
}

/// Resolves a path that is used for as long as a node runs, because the process may change its
/// working directory meanwhile.
pub(crate) fn absolute(path: &Path) -> Result<PathBuf, Error> {
    std::path::absolute(path).map_err(|cause| Error::file("cannot be resolved", path, cause))
}

/// Returns 128 random bits.
pub fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        let cause = error.to_string();
        Error::system("no random numbers are available", cause, "check the system's random source")
    })?;
    Ok(u128::from_le_bytes(bytes))
}

/// Returns a single-threaded tokio runtime.
pub fn build_runtime() -> Result<tokio::runtime::Runtime, Error> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|cause| {
        Error::system(
            "the network runtime cannot be started",
            cause,
            "check the limit of open files",
        )
    })
}

/// Starts a named thread.
pub fn spawn_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, Error> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work).map_err(|cause| {
        let message = format!("the thread `{name}` cannot be started: {cause}");
        Error::new(ErrorKind::System, message)
            .with_inner(DiskError::no_thread(name))
            .with_advice("check the process limit (ulimit -u)")
    })
}

/// A thread that runs tasks until this is dropped.
pub(crate) struct TaskThread {
    handle: Handle,
    _running: oneshot::Sender<()>,
}

impl TaskThread {
    pub(crate) fn start(name: &str) -> Result<Self, Error> {
        let runtime = build_runtime()?;
        let handle = runtime.handle().clone();
        let (running, dropped) = oneshot::channel::<()>();

        spawn_thread(name, move || {
            // Nothing is ever sent, so this returns when the sender is dropped.
            drop(runtime.block_on(dropped));
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, _running: running })
    }

    pub(crate) const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Starts a task. It is boxed, so that Tokio's task is not compiled for each type of state.
    pub(crate) fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.handle.spawn(task);
    }
}

/// Lets `work` use the clock, the timers and the sockets of `runtime`, while the calling task still
/// polls it.
///
/// The clock of an embedder's runtime may be paused. It then jumps to the next deadline whenever
/// that runtime is idle, as it is while our threads do the work, so every time limit would expire
/// at once. Spawning `work` instead would cost an allocation and two thread switches.
///
/// `work` is pinned by the caller, so that its state is not stored twice.
pub(crate) fn on_runtime<F: Future + Unpin>(
    runtime: &Handle,
    mut work: F,
) -> impl Future<Output = F::Output> {
    std::future::poll_fn(move |context| {
        let _within = runtime.enter();
        Pin::new(&mut work).poll(context)
    })
}

/// Runs blocking work on a thread for it, and passes on its panic.
///
/// The work is boxed, because Tokio's task is otherwise compiled again for every closure, and a
/// node has a dozen of those for each type of state.
pub(crate) fn blocking_task<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> {
    boxed_blocking_task(Box::new(work))
}

async fn boxed_blocking_task<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> T {
    output_of(tokio::task::spawn_blocking(work).await).await
}

/// Runs `work` as a task, which is aborted if the result is dropped. Work that holds a lock across
/// a wait needs this, because an embedder may stop polling a future without dropping it.
pub(crate) fn in_task<F>(runtime: &Handle, work: F) -> impl Future<Output = F::Output> + use<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut task = AbortOnDrop(runtime.spawn(work));
    async move { output_of(task.join().await).await }
}

struct AbortOnDrop<T>(tokio::task::JoinHandle<T>);

impl<T> AbortOnDrop<T> {
    async fn join(&mut self) -> Result<T, JoinError> {
        (&mut self.0).await
    }
}

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the output of a task that nobody has aborted, or passes on its panic.
async fn output_of<T>(joined: Result<T, JoinError>) -> T {
    match joined.map_err(JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and is about to drop this task.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Drops a store, or the lock that it shares, once its last reader is done. Many databases cannot
/// be opened twice.
pub(crate) async fn release<T: Send + Sync + 'static>(shared: Option<Arc<T>>) {
    while shared.as_ref().is_some_and(|shared| Arc::strong_count(shared) > 1) {
        tokio::time::sleep(RELEASE_INTERVAL).await;
    }
    blocking_task(move || drop(shared)).await;
}
