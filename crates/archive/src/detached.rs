//! Calls to an archive from async code.

use crate::ArchiveError;

/// Calls the archive from an async task. The process can exit while the call hangs.
///
/// # Errors
/// Those of `work`, or no thread starts.
pub async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ArchiveError> + Send + 'static,
) -> Result<T, ArchiveError> {
    let (sender, result) = tokio::sync::oneshot::channel();

    // If the thread cannot be started, the channel closes, which is reported below.
    let thread = std::thread::Builder::new().name("archive".to_owned());
    thread.spawn(move || sender.send(work()).ok()).ok();

    let cause = "a thread has exited, or cannot be started; check the process limit (ulimit -u)";
    result.await.map_err(|_| ArchiveError::Local(cause.to_owned()))?
}
