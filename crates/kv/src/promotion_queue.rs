//! Queue for requests that arrive while the replica is being promoted. They wait here, so that
//! clients need not retry.
//!
//! Requests are processed in arrival order, before any later request, and the queue is bounded.
//! [`super::service`] decides how long they wait.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Limits of the queue: its requests, and their bytes together.
const MAX_REQUESTS: usize = 1024;
const MAX_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct PromotionQueue<T>(Mutex<QueueState<T>>);

#[derive(Debug)]
struct QueueState<T> {
    requests: VecDeque<T>,
    bytes: usize,
}

/// Result of offering a request to the queue.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Offer<T> {
    /// The request is the first in the queue, so the caller must make sure that the queue is
    /// drained.
    QueuedFirst,
    Queued,
    /// Not queued, because the replica serves and no other request waits.
    NotQueued(T),
    /// The queue is full. The request must not be processed, because it would overtake those that
    /// wait.
    Full(T),
}

impl<T> Default for PromotionQueue<T> {
    fn default() -> Self {
        Self(Mutex::new(QueueState { requests: VecDeque::new(), bytes: 0 }))
    }
}

impl<T> PromotionQueue<T> {
    /// Queues a request of this size if the replica does not serve yet (`must_wait`), or if others
    /// wait.
    pub(super) fn offer(&self, request: T, bytes: usize, must_wait: bool) -> Offer<T> {
        let mut state = self.0.lock();
        let is_first = state.requests.is_empty();
        if is_first && !must_wait {
            return Offer::NotQueued(request);
        }
        if state.requests.len() >= MAX_REQUESTS || state.bytes >= MAX_BYTES {
            return Offer::Full(request);
        }

        state.requests.push_back(request);
        state.bytes = state.bytes.saturating_add(bytes);
        if is_first { Offer::QueuedFirst } else { Offer::Queued }
    }

    /// Processes all queued requests in order. A request offered meanwhile waits for the lock, and
    /// need not be queued then.
    pub(super) fn drain(&self, mut process: impl FnMut(T)) {
        let mut state = self.0.lock();
        state.bytes = 0;
        std::mem::take(&mut state.requests).into_iter().for_each(&mut process);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_requests_are_processed_in_order_before_later_ones() {
        let queue = PromotionQueue::default();
        assert_eq!(queue.offer(0, 1, false), Offer::NotQueued(0));
        assert_eq!(queue.offer(1, 1, true), Offer::QueuedFirst);

        // The replica serves by now, but the first request is still queued.
        assert_eq!(queue.offer(2, 1, false), Offer::Queued);
        let mut drained = Vec::new();
        queue.drain(|request| drained.push(request));
        assert_eq!(drained, [1, 2]);
        assert_eq!(queue.offer(3, 1, false), Offer::NotQueued(3));
    }

    #[test]
    fn a_full_queue_refuses_requests_without_reordering() {
        let queue = PromotionQueue::default();
        assert_eq!(queue.offer(0, MAX_BYTES, true), Offer::QueuedFirst);
        assert_eq!(queue.offer(1, 1, true), Offer::Full(1));

        // Nor if the replica serves by now and has not drained the queue yet.
        assert_eq!(queue.offer(2, 1, false), Offer::Full(2));
        queue.drain(|_| ());

        for request in 0..MAX_REQUESTS {
            assert_ne!(queue.offer(request, 1, true), Offer::Full(request));
        }
        assert_eq!(queue.offer(7, 1, true), Offer::Full(7));
    }
}
