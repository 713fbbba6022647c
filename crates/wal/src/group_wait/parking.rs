//! Blocks a thread on a future for a limited time, without an async runtime.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Returns `None` if the future is still pending after `timeout`.
pub(super) fn block_for<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    let began = Instant::now();
    let waker = unparker();
    let mut future = pin!(future);

    loop {
        if let Poll::Ready(done) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(done);
        }
        thread::park_timeout(timeout.checked_sub(began.elapsed())?);
    }
}

/// Returns a waker that unparks the calling thread.
pub(super) fn unparker() -> Waker {
    Waker::from(Arc::new(Unparker(thread::current())))
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
