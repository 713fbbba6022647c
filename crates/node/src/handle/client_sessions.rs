//! Issues the ids of client sessions.

use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

use super::StateHandle;
use crate::process::{on_runtime, random};
use crate::{Error, ReplicatedState, sessions};

impl<S: ReplicatedState> StateHandle<S> {
    /// Begins a client session, and returns its id for [`WriteOptions::once`].
    ///
    /// However late a write of this session is repeated, it never takes effect twice: it gets its
    /// first reply, or an error. The id works on every node of this group, or every replica of this
    /// shard, so you can hand it to a client. Nothing is written to the log.
    ///
    /// # Errors
    /// As a [local read](Self::read), but a witness asks its primary instead of failing.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    ///
    /// [`WriteOptions::once`]: crate::WriteOptions::once
    pub async fn new_session(&self) -> Result<u128, Error> {
        let owner = &self.owner;
        let committed = pin!(async { owner.committed(Instant::now() + owner.timeout()).await });
        Ok(sessions::issue(on_runtime(owner.runtime(), committed).await?, next_number()?))
    }
}

/// Counts from a random start, so that two processes are less likely to collide than random numbers
/// of the same length would be.
fn next_number() -> Result<u64, Error> {
    static NEXT: OnceLock<AtomicU64> = OnceLock::new();

    let next = match NEXT.get() {
        Some(next) => next,
        None => {
            let first = u64::try_from(random()? >> 64).unwrap_or_default();
            NEXT.get_or_init(|| AtomicU64::new(first))
        }
    };
    Ok(next.fetch_add(1, Ordering::Relaxed))
}
