//! The future that waits for records of a [`Wal`](super::Wal) to become durable.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::driver::Shared;
use crate::error::Error;
use crate::group_wait::GroupWait;
use crate::lsn::Lsn;

/// The future of [`Wal::wait_durable`](super::Wal::wait_durable), which returns the durable LSN.
///
/// # Cancel safety
/// Dropping it only ends the wait. The records are still written.
#[must_use = "records are not durable until this wait has ended"]
pub struct DurableWait(pub(super) GroupWait<Arc<Shared>>);

impl DurableWait {
    /// Blocks the calling thread until the records are durable.
    ///
    /// # Errors
    /// [`Error::Poisoned`] or [`Error::Closed`] if they never will be.
    pub fn blocking(self) -> Result<Lsn, Error> {
        self.0.blocking()
    }
}

impl Future for DurableWait {
    type Output = Result<Lsn, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context)
    }
}

impl fmt::Debug for DurableWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DurableWait").finish_non_exhaustive()
    }
}
