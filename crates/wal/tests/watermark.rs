//! Detection of waiters of a watermark.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use outrigger_wal::Lsn;
use outrigger_wal::internals::Watermark;

/// A caller that advances the watermark may delay work that no waiter needs, but no other work.
#[test]
fn is_awaited_counts_only_waiters_that_would_be_released() {
    let mark = Arc::new(Watermark::new(Lsn(10)));
    assert!(!mark.is_awaited(Lsn(u64::MAX)));
    let mut far = pin!(mark.wait(Lsn(u64::MAX)));
    let mut near = Box::pin(mark.wait(Lsn(20)));
    let mut context = Context::from_waker(Waker::noop());
    assert!(far.as_mut().poll(&mut context).is_pending());
    assert!(near.as_mut().poll(&mut context).is_pending());
    assert!(!mark.is_awaited(Lsn(19)));
    assert!(mark.is_awaited(Lsn(20)));

    drop(near);
    assert!(!mark.is_awaited(Lsn(20)), "it was given up");
    assert!(mark.is_awaited(Lsn(u64::MAX)));
}
