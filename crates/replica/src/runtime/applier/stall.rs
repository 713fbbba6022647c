//! Test hook that simulates a hung store: the replica keeps committing, but applies nothing.

use std::sync::Arc;

use super::{BATCH_DELAY, Queue, Urgency, Worker};
use crate::runtime::Replica;

impl Replica {
    /// Keeps records from the store until the result is dropped, as if `apply` hung. Closing the
    /// replica waits for that too. Needs the feature `testing`.
    #[doc(hidden)]
    #[must_use]
    pub fn stall_store(&self) -> impl Send + use<> {
        let queue = Arc::clone(&self.shared.applier.queue);
        loop {
            let worker = queue.state.lock().idle_worker.take();
            if worker.is_some() {
                return Stall { queue, worker };
            }
            std::thread::sleep(BATCH_DELAY);
        }
    }
}

/// Holds the only worker, without which nobody applies.
struct Stall {
    queue: Arc<Queue>,
    worker: Option<Worker>,
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.queue.state.lock().idle_worker = self.worker.take();
        self.queue.wake(Urgency::Awaited);
    }
}
