//! Runs blocking archive calls for async code, on a detached thread that cannot keep the process
//! from exiting.

use crate::ArchiveError;

/// Calls the archive from an async task. The process can exit while the call hangs.
///
/// # Errors
/// Those of `work`, or no thread starts.
pub async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ArchiveError> + Send + 'static,
) -> Result<T, ArchiveError> {
    let (sender, result) = tokio::sync::oneshot::channel();

    crate::worker::spawn("archive", move || drop(sender.send(work())))?;

    let cause = "the thread that calls the archive has panicked";
    result.await.map_err(|_| ArchiveError::Local(cause.to_owned()))?
}
