//! The limits on the writes, reads and feeds that wait on a node.
//!
//! Under overload, clients time out, and their server drops the futures of their requests. The work
//! of a write goes on all the same, so its [`Permit`] outlives the future until that work has ended.
//! But a caller that has its outcome must find its place free, whichever task still has the permit.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::runtime::Handle;

pub(crate) const MAX_PENDING_WRITES: usize = 16_384;
pub(crate) const MAX_PENDING_BYTES: usize = 256 << 20;
pub(crate) const MAX_PENDING_READS: usize = 65_536;
pub(crate) const MAX_FEEDS: usize = 4096;

/// The pause before a request is tried again, while no more than [`EAGER_REQUESTS`] wait.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(5);
const EAGER_REQUESTS: usize = 128;
const LONGEST_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How many requests of one kind wait, and how many may.
pub(crate) struct Limit {
    max_count: usize,
    max_bytes: usize,
    count: AtomicUsize,
    bytes: AtomicUsize,
    /// Waits for the work of the requests whose callers have gone.
    runtime: Handle,
}

/// One request's share of a [`Limit`], until it is released or dropped.
pub(crate) struct Permit {
    limit: Arc<Limit>,
    bytes: usize,
    is_held: AtomicBool,
}

impl Limit {
    pub(crate) fn new(max_count: usize, max_bytes: usize, runtime: Handle) -> Arc<Self> {
        Arc::new(Self { max_count, max_bytes, count: 0.into(), bytes: 0.into(), runtime })
    }

    pub(crate) fn of_count(max_count: usize, runtime: Handle) -> Arc<Self> {
        Self::new(max_count, usize::MAX, runtime)
    }

    /// Admits a request whose size is not known yet, so that a refused one is not even encoded. The
    /// last requests that are admitted may therefore exceed the limit on bytes.
    pub(crate) fn admit(self: &Arc<Self>) -> Option<Permit> {
        // LIMIT: the memory and the time that waiting requests take.
        if self.bytes.load(Ordering::Relaxed) >= self.max_bytes {
            return None;
        }
        let add = |count| (count < self.max_count).then_some(count + 1);
        self.count.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Permit { limit: Arc::clone(self), bytes: 0, is_held: true.into() })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.count.load(Ordering::Relaxed) >= self.max_count
    }

    /// Returns the pause before a request is tried again. It grows with the number that wait, so
    /// that their attempts leave the processor to the failover for which they wait.
    pub(crate) fn retry_interval(&self) -> Duration {
        let factor = self.count.load(Ordering::Relaxed).div_ceil(EAGER_REQUESTS).max(1);
        let interval = RETRY_INTERVAL.saturating_mul(factor.try_into().unwrap_or(u32::MAX));
        interval.min(LONGEST_RETRY_INTERVAL)
    }
}

impl Permit {
    /// Counts the bytes of the request, and lets its work share the permit.
    pub(crate) fn with_bytes(mut self, bytes: usize) -> Arc<Self> {
        self.limit.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        Arc::new(self)
    }

    /// Frees the request's place now, although its work may still share the permit.
    pub(crate) fn release(&self) {
        if self.is_held.swap(false, Ordering::Relaxed) {
            self.free_place();
        }
    }

    fn free_place(&self) {
        self.limit.count.fetch_sub(1, Ordering::Relaxed);
        self.limit.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.limit.runtime
    }

    /// Keeps the permit until `work` has ended.
    pub(crate) fn hold_until(self: Arc<Self>, work: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.limit.runtime.clone().spawn(async move {
            work.await;
            drop(self);
        });
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if *self.is_held.get_mut() {
            self.free_place();
        }
    }
}

/// Work that goes on with its permit, if it has one, when it is dropped before its end.
pub(crate) struct Outlasting<T: 'static> {
    work: Option<Pin<Box<dyn Future<Output = T> + Send>>>,
    permit: Option<Arc<Permit>>,
}

impl<T> Outlasting<T> {
    pub(crate) fn new(
        permit: Option<Arc<Permit>>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Self {
        Self { work: Some(Box::pin(work)), permit }
    }
}

impl<T> Future for Outlasting<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(work) = &mut self.work else { return Poll::Pending };
        let output = ready!(work.as_mut().poll(context));
        self.work = None;
        Poll::Ready(output)
    }
}

impl<T> Drop for Outlasting<T> {
    fn drop(&mut self) {
        if let Some((work, permit)) = self.work.take().zip(self.permit.take()) {
            permit.hold_until(Box::pin(async move { drop(work.await) }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_permit_that_is_still_shared_frees_its_place_once_when_it_is_released() {
        let limit = Limit::new(1, 10, Handle::current());
        let first = limit.admit().unwrap().with_bytes(10);
        let of_its_work = Arc::clone(&first);

        first.release();
        let _second = limit.admit().unwrap().with_bytes(3);

        drop((first, of_its_work));
        assert!(limit.admit().is_none());
        assert_eq!(limit.bytes.load(Ordering::Relaxed), 3);
    }
}
