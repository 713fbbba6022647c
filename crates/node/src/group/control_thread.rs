//! Thread for the tasks of a node, so that they run even if the embedder's runtime is busy.

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::error::Error;

/// The thread exits soon after this is dropped.
#[derive(Debug)]
pub(super) struct ControlThread {
    handle: Handle,
    _running: oneshot::Sender<()>,
}

impl ControlThread {
    pub(super) fn start() -> Result<Self, Error> {
        let runtime = crate::process::runtime()?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel::<()>();
        let work = move || {
            // This ends when the sender is dropped.
            drop(runtime.block_on(ended));
            runtime.shutdown_background();
        };
        crate::process::spawn_thread("node", work)?;
        Ok(Self { handle, _running: running })
    }

    pub(super) const fn handle(&self) -> &Handle {
        &self.handle
    }
}
